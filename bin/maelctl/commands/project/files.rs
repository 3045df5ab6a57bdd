//! `maelctl project show --save-files`: writes out the Compose files that a release keeps.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_admin::api::{Checkout, CheckoutQuery};
use maelstrom_base::text::Join as _;

use crate::commands::deploy::kept::no_files;
use crate::context::Context;
use crate::exit::Failure;

pub(super) async fn run(
    name: &str,
    release: Option<u32>,
    to: &Path,
    context: &Context,
) -> Result<(), Failure> {
    let query = CheckoutQuery {
        release,
        values: false,
    };
    let kept = context.client.checkout(name, &query).await?;
    if kept.files.is_empty() {
        return Err(no_files(name));
    }
    // Whoever has deployed chose the names, so they must meet nothing that is here.
    if fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_some()) {
        let problem = format!("directory {} is not empty", to.display());
        return Err(Failure::other(problem).hint("name a new directory"));
    }

    let mut written = Vec::new();
    for (place, content) in places(&kept).into_iter().zip(kept.files.values()) {
        let path = to.join(place);
        write(&path, content)
            .map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))?;
        written.push(path);
    }
    let text = written.iter().map(|it| it.display()).join("\n");
    context.show(&written, &text, &text)
}

/// The path of each file below the deepest directory that has them all, and the project directory.
fn places(kept: &Checkout) -> Vec<PathBuf> {
    let normal = |name: &str| {
        let mut path = PathBuf::new();
        for part in Path::new(&kept.directory).join(name).components() {
            match part {
                Component::Normal(part) => path.push(part),
                Component::ParentDir => _ = path.pop(),
                Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            }
        }
        path
    };

    let paths: Vec<_> = kept.files.keys().map(|it| normal(it)).collect();
    let dir = normal("");
    let root = dir
        .ancestors()
        .find(|root| paths.iter().all(|it| it.starts_with(root)));
    let places = paths.iter().filter_map(|it| it.strip_prefix(root?).ok());
    places.map(Path::to_owned).collect()
}

/// A file may have a password typed into it, so only its owner can read it.
fn write(path: &Path, encoded: &str) -> io::Result<()> {
    fs::create_dir_all(path.with_file_name(""))?;
    let content = BASE64_STANDARD.decode(encoded).map_err(io::Error::other)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(&content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_their_layout_and_stay_inside_the_directory() {
        for (names, expected) in [
            (
                ["compose.yaml", "db/compose.yaml"],
                ["compose.yaml", "db/compose.yaml"],
            ),
            (
                ["../base.yaml", "compose.yaml"],
                ["base.yaml", "shop/compose.yaml"],
            ),
            (["../../../../etc/x", "/root/y"], ["etc/x", "root/y"]),
        ] {
            let kept = Checkout {
                directory: "/srv/shop".to_owned(),
                files: names.map(|it| (it.to_owned(), String::new())).into(),
                ..Checkout::default()
            };
            assert_eq!(places(&kept), expected.map(PathBuf::from));
        }
    }
}
