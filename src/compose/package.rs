//! Translates `x-maelstrom.code` and `layers`: directories or zip files that become a component's code.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Component as Part, Path, PathBuf};

use maelstrom_base::text::Join as _;
use maelstrom_model::units::round_bytes;
use serde_json::json;

use super::filter::{MAELIGNORE, has_secret_name};
use super::mounts::not_uploaded;
use super::service::Service;
use super::tree::{Item, Keep, at};
use super::yaml::Node;
use super::{Blob, ComposeFiles, Filter, Listing, LocalTree};

/// Maximum uncompressed size, about twice that of AWS Lambda. Every edit uploads the whole package.
const SIZE_MAX: u64 = 512 << 20;

/// How many omitted paths a note lists.
const OMITTED_SHOWN: usize = 8;

impl Service<'_> {
    /// Adds the code and layers to the definition, and returns their archives.
    pub(super) fn read_packages(&mut self, files: &ComposeFiles, filter: &Filter) -> Vec<Blob> {
        let is_container = self.doc.get("image").is_some() || self.extension("image").is_some();
        let mut blobs = Vec::new();
        for (key, target) in [("code", "/var/task"), ("layers", "/opt")] {
            let Some(node) = self.extension(key).cloned() else {
                continue;
            };
            let paths: Option<Vec<_>> = node.items().iter().map(Node::text).collect();
            let Some(paths) = paths else {
                self.diagnostics.error(
                    &node,
                    format!("`{key}` must contain paths to directories or zip files"),
                );
                continue;
            };
            let mut paths: Vec<_> = paths
                .into_iter()
                .map(|path| files.local_path(path))
                .collect();
            paths.retain(|path| self.may_read(path, &files.dir));

            let names = paths.iter().map(|path| self.disk.key(path)).join(", ");
            let memo = format!("{key}:{}:{names}", self.name);
            let digest = if self.disk.is_stored {
                let digest = self.disk.recall(&memo).map(str::to_owned);
                if digest.is_none() {
                    self.diagnostics.error(&node, not_uploaded(&names));
                }
                digest
            } else {
                self.package(key, &paths, filter).map(|blob| {
                    let digest = blob.digest.to_string();
                    self.disk.remember(memo, &digest);
                    blobs.push(blob);
                    digest
                })
            };

            match digest {
                Some(digest) if is_container => {
                    let mount = json!({"type": "files", "source": digest, "target": target});
                    self.push("volumes", &node, mount);
                }
                Some(digest) if key == "code" => self.set("files", &node, digest),
                Some(_) => self.diagnostics.error(
                    &node,
                    "`layers` requires an image; set `image`, or move the layer paths to `code`",
                ),
                None => {}
            }
        }
        blobs
    }

    /// Archives the `paths` of the key `code` or `layers`.
    fn package(&self, key: &str, paths: &[PathBuf], filter: &Filter) -> Option<Blob> {
        let mut filter = filter.clone();
        filter.only_sources = true;
        if key == "code" && self.node.get("build").is_some() {
            // The local modules would shadow those that the build installed for the nodes' platform,
            // so they are omitted like secrets.
            let modules = paths.iter().map(|path| path.join("node_modules"));
            filter
                .secrets
                .extend(modules.filter_map(|path| path.canonicalize().ok()));
        }

        let mut package = Package::default();
        let added = paths
            .iter()
            .try_for_each(|path| package.add(path, &filter).map_err(at(path)));
        let blob = added.and_then(|()| package.archive()).map_err(|error| {
            let component = &self.component;
            self.diagnostics
                .fail(format!("cannot package the {key} of {component}: {error}"));
        });
        let blob = blob.ok()?;

        let omitted = &package.listing.omitted;
        if !omitted.is_empty() {
            let shown = omitted.iter().take(OMITTED_SHOWN);
            let mut names: Vec<_> = shown.map(|path| path.to_string_lossy()).collect();
            if omitted.len() > OMITTED_SHOWN {
                names.push("...".into());
            }
            let mut note = format!("not uploaded: {}", names.join(", "));
            // Code is stored unencrypted, so an env file must stay out of it.
            if names.iter().all(|name| !name.contains(".env")) {
                note += &format!("; to include a path, add the line `!PATH` to {MAELIGNORE}");
            }
            self.diagnostics.note_global(note);
        }
        Some(blob)
    }
}

/// The merged content of directories and zip files. Later entries replace earlier ones, like Lambda layers.
#[derive(Default)]
struct Package {
    listing: Listing,
    size: u64,
}

impl Package {
    fn add(&mut self, path: &Path, filter: &Filter) -> io::Result<()> {
        match fs::metadata(path)? {
            found if found.is_dir() => self.add_directory(path, filter),
            found if found.is_file() => self.add_zip(path),
            _ => Err(io::Error::other("not a directory or zip file")),
        }
    }

    /// Counts an entry and its header towards [`SIZE_MAX`], before it is read.
    fn reserve(&mut self, name: &Path, size: u64) -> io::Result<()> {
        self.size = self.size.saturating_add(size).saturating_add(512);
        if self.size <= SIZE_MAX {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the code package exceeds the size limit of {} at file {name:?}; add unneeded files to {MAELIGNORE}, or build an image",
            round_bytes(SIZE_MAX)
        )))
    }

    fn add_directory(&mut self, root: &Path, filter: &Filter) -> io::Result<()> {
        let tree = LocalTree {
            path: root.to_owned(),
            // A directory that is itself ignored is build output, to which the outer rules do not apply.
            project_dir: root.to_owned(),
            mount_points: BTreeMap::new(),
            filter: filter.clone(),
        };

        let listing = tree.list()?;
        self.listing.omitted.extend(listing.omitted);
        for (name, item) in listing.items {
            self.reserve(&name, item.size())?;
            self.listing.items.insert(name, item);
        }
        Ok(())
    }

    /// Reads a zip file into memory, so that none of its names reaches the local file system.
    fn add_zip(&mut self, path: &Path) -> io::Result<()> {
        let mut zip = zip::ZipArchive::new(io::BufReader::new(File::open(path)?))?;
        for index in 0..zip.len() {
            let mut file = zip.by_index(index)?;
            let written = PathBuf::from(file.name().replace('\\', "/"));
            let name: PathBuf = written
                .components()
                .filter(|part| *part != Part::CurDir)
                .collect();
            if !name
                .components()
                .all(|part| matches!(part, Part::Normal(_)))
            {
                let text = format!(
                    "zip entry {written:?} is an absolute path or contains `..`; create the zip file from inside the code directory"
                );
                return Err(io::Error::other(text));
            }

            let is_omitted = |path: &&Path| has_secret_name(path) || path.ends_with(".git");
            if let Some(omitted) = name.ancestors().find(is_omitted) {
                self.listing.omitted.insert(omitted.to_owned());
                continue;
            }

            let size = file.size();
            let mut content = Vec::new();
            self.reserve(&name, size)?;
            // Reading past the end verifies the checksum.
            (&mut file)
                .take(size + 1)
                .read_to_end(&mut content)
                .map_err(at(&name))?;
            if content.len() as u64 != size {
                return Err(io::Error::other(format!(
                    "zip entry {name:?} does not match its declared size; recreate the zip file"
                )));
            }

            for dir in name.ancestors().skip(1) {
                if !self.listing.items.contains_key(dir) {
                    self.reserve(dir, dir.as_os_str().len() as u64)?;
                    self.listing.items.insert(dir.to_owned(), Item::Directory);
                }
            }

            let item = if file.is_dir() {
                Item::Directory
            } else if file.is_symlink() {
                Item::Symlink(String::from_utf8(content).map_err(io::Error::other)?.into())
            } else {
                Item::File {
                    content,
                    is_executable: file.unix_mode().is_none_or(|mode| mode & 0o100 != 0),
                }
            };
            self.listing.items.insert(name, item);
        }
        Ok(())
    }

    fn archive(&mut self) -> io::Result<Blob> {
        let items = &mut self.listing.items;
        items.insert(PathBuf::new(), Item::Directory);
        for name in items.keys() {
            if let Some(dir) = name.parent()
                && !items.get(dir).is_some_and(Item::is_dir)
            {
                return Err(io::Error::other(format!(
                    "path conflict: {name:?} is inside {dir:?}, which is not a directory"
                )));
            }
        }

        // The image chooses the user, who must be able to run a checkout of any owner and umask.
        let blob = self.listing.files_archive(Keep::Executable)?;
        match self.listing.modified() {
            Some(path) => Err(io::Error::other(format!(
                "{path:?} changed while it was being read; try again"
            ))),
            None => Ok(blob),
        }
    }
}
