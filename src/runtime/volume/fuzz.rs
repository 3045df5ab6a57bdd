//! Fuzz harness for the archives that a container controls.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use maelstrom_session::file_copy::Destination;
use tokio_util::sync::CancellationToken;

use super::extract::{Origin, extract};

/// Unpacking a seed, a move or a `maelctl cp` may fail, but changes nothing outside its destination.
pub fn archive(data: &[u8]) -> io::Result<()> {
    let sandbox = tempfile::tempdir()?;
    let root = sandbox.path();
    let archive = build(data)?;
    for name in ["seed", "move", "copy", "outside"] {
        fs::create_dir(root.join(name))?;
    }
    fs::write(root.join("outside/file"), "intact")?;
    let before = describe_outside(root)?;

    let cancel = CancellationToken::new();
    for (name, origin) in [
        ("seed", Origin::Seed(Path::new(""))),
        ("move", Origin::Move),
    ] {
        _ = extract(&mut archive.as_slice(), &root.join(name), origin, &cancel);
    }

    let copy = root.join("copy").display().to_string();
    let destination = Destination {
        path: &copy,
        name: "",
        keep_owners: false,
        is_local: true,
    };
    _ = destination.unpack(archive.as_slice());

    assert_eq!(describe_outside(root)?, before);
    Ok(())
}

/// Builds an archive, because raw input would rarely have valid checksums. NUL bytes separate the
/// entries. Each has a type, a name, a space, and its content or link target.
fn build(data: &[u8]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in data.split(|byte| *byte == 0).take(8) {
        let mut words = entry.splitn(2, |byte| *byte == b' ');
        let (Some([kind, name @ ..]), Some(mut content)) = (words.next(), words.next()) else {
            continue;
        };

        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::new(*kind));
        // Truncates what does not fit, and allows `..` unlike `set_path`.
        _ = header.as_old_mut().name.as_mut_slice().write_all(name);
        if matches!(kind, b'1' | b'2') {
            _ = header.set_link_name_literal(content);
            content = &[];
        }

        // Without root, any other owner would end the extraction at the first entry.
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        header.set_mode(0o750);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content)?;
    }
    archive.into_inner()
}

/// Describes everything next to the destinations.
fn describe_outside(root: &Path) -> io::Result<Vec<String>> {
    let mut lines = vec![fs::read_to_string(root.join("outside/file"))?];
    for path in ["", "outside", "outside/file"].map(|name| root.join(name)) {
        let meta = path.symlink_metadata()?;
        let entries = path.read_dir().map_or(0, Iterator::count);
        let status = (meta.mode(), meta.uid(), meta.nlink(), meta.modified()?);
        lines.push(format!("{path:?} {entries} {status:?}"));
    }
    Ok(lines)
}
