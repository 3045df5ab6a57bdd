//! Translates `x-maelstrom.code` and `layers`: directories or zip files that become a component's code.
//!
//! A mount must look as it does under Docker Compose. A package instead omits secrets and ignored files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component as Part, Path, PathBuf};

use serde_json::json;
use tar::{EntryType, Header};

use super::service::Service;
use super::tree::{MAELIGNORE, Rules, at};
use super::yaml::Node;
use super::{Blob, ComposeFiles, LocalTree, Withheld};
use crate::model::blob::CONTENT_ENTRY;
use crate::model::units::round_bytes;

/// Maximum uncompressed size, about twice that of AWS Lambda. Every edit uploads the whole package.
const SIZE_MAX: u64 = 512 << 20;

/// How many omitted paths a note lists.
const OMITTED_SHOWN: usize = 8;

/// Whether a file of this name usually holds secrets.
pub fn is_env_file(name: &str) -> bool {
    let is_template = [".example", ".sample", ".template"]
        .iter()
        .any(|end| name.ends_with(end));
    !is_template && (name.ends_with(".env") || name.starts_with(".env.") || name == ".envrc")
}

impl Service<'_> {
    /// Adds the code and layers to the definition, and returns their archives.
    pub(super) fn read_packages(&mut self, files: &ComposeFiles, withheld: &Withheld) -> Vec<Blob> {
        let env_files = self
            .node
            .list("env_file")
            .iter()
            .filter_map(|one| one.get("path").unwrap_or(one).text());
        let env_files = BTreeSet::from_iter(env_files.map(|path| files.local_path(path)));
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
            let mut paths = Vec::from_iter(paths.into_iter().map(|path| files.local_path(path)));
            paths.retain(|path| self.may_read(path, &files.dir));
            let mut package = Package {
                excluded: &env_files | &files.env_files,
                withheld: withheld.clone(),
                ..Package::default()
            };
            if key == "code" && self.node.get("build").is_some() {
                // The local modules would shadow those that the build installed for the nodes' platform.
                package
                    .excluded
                    .extend(paths.iter().map(|path| path.join("node_modules")));
            }
            let added = paths
                .iter()
                .try_for_each(|path| package.add(path).map_err(at(path)));
            let blob = match added.and_then(|()| package.archive()) {
                Ok(blob) => blob,
                Err(error) => {
                    self.diagnostics.fail(format!(
                        "cannot package the {key} of {}: {error}",
                        self.component
                    ));
                    continue;
                }
            };
            if !package.omitted.is_empty() {
                let mut names = Vec::from_iter(
                    package
                        .omitted
                        .iter()
                        .map(String::as_str)
                        .take(OMITTED_SHOWN),
                );
                names.extend((package.omitted.len() > OMITTED_SHOWN).then_some("..."));
                self.diagnostics.note_global(format!(
                    "not uploaded: {}; to include an excluded path, add the line `!PATH` to {MAELIGNORE}",
                    names.join(", ")
                ));
            }
            if is_container {
                self.push(
                    "volumes",
                    &node,
                    json!({"type": "files", "source": blob.digest, "target": target}),
                );
            } else if key == "code" {
                self.set("files", &node, blob.digest.to_string());
            } else {
                self.diagnostics.error(
                    &node,
                    "`layers` requires an image; set `image`, or move the layer paths to `code`",
                );
            }
            blobs.push(blob);
        }
        blobs
    }
}

/// The merged content of directories and zip files. Later entries replace earlier ones, like Lambda layers.
#[derive(Default)]
struct Package {
    entries: BTreeMap<PathBuf, Entry>,
    size: u64,
    /// Local paths to omit.
    excluded: BTreeSet<PathBuf>,
    /// Omitted even if `.maelignore` includes them.
    withheld: Withheld,
    /// What was omitted without being listed in `.maelignore`.
    omitted: BTreeSet<String>,
}

enum Entry {
    Directory,
    Symlink(PathBuf),
    File { path: PathBuf, size: u64, mode: u32 },
    Unzipped { content: Vec<u8>, mode: u32 },
}

impl Package {
    fn add(&mut self, path: &Path) -> io::Result<()> {
        match fs::metadata(path)? {
            found if found.is_dir() => self.add_directory(path),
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

    fn add_directory(&mut self, root: &Path) -> io::Result<()> {
        // A directory that is itself ignored is build output, to which the outer rules do not apply.
        let tree = LocalTree {
            path: root.to_owned(),
            project_dir: root.to_owned(),
            mount_points: BTreeMap::new(),
            withheld: Withheld::default(),
        };
        let above = |name: &'static str| Rules::above(name, &tree).0;
        let mut open = vec![(PathBuf::new(), above(MAELIGNORE), above(".gitignore"))];
        while let Some((parent, mut own, mut git)) = open.pop() {
            let dir = root.join(&parent);
            own.enter(&dir);
            git.enter(&dir);
            for entry in fs::read_dir(&dir).map_err(at(&parent))? {
                let entry = entry?;
                let (path, name) = (entry.path(), parent.join(entry.file_name()));
                let found = entry.metadata().map_err(at(&name))?;
                let verdict = own.verdict(&path, found.is_dir());
                if verdict == Some(true) || name.ends_with(".git") || name.ends_with("__pycache__")
                {
                    continue;
                }
                // Git ignores installed modules, but the code needs them.
                let is_module = name.iter().any(|part| part == "node_modules");
                let is_omitted = (!is_module && git.verdict(&path, found.is_dir()) == Some(true))
                    || is_private(&name)
                    || self.excluded.contains(&path)
                    || (found.is_dir() && path.join("pyvenv.cfg").exists());
                if (is_omitted && verdict.is_none()) || self.withheld.contains(&path) {
                    self.omitted.insert(name.display().to_string());
                    continue;
                }
                self.reserve(&name, if found.is_file() { found.len() } else { 0 })?;
                if found.is_dir() {
                    open.push((name.clone(), own.clone(), git.clone()));
                    self.entries.insert(name, Entry::Directory);
                } else if found.is_symlink() {
                    self.entries
                        .insert(name, Entry::Symlink(fs::read_link(path)?));
                } else if found.is_file() {
                    self.entries.insert(
                        name,
                        Entry::File {
                            path,
                            size: found.len(),
                            mode: found.mode(),
                        },
                    );
                }
            }
        }
        Ok(())
    }

    /// Reads a zip file into memory, so that none of its names reaches the local file system.
    fn add_zip(&mut self, path: &Path) -> io::Result<()> {
        let mut zip = zip::ZipArchive::new(io::BufReader::new(File::open(path)?))?;
        for index in 0..zip.len() {
            let mut file = zip.by_index(index)?;
            let written = PathBuf::from(file.name().replace('\\', "/"));
            let name =
                PathBuf::from_iter(written.components().filter(|part| *part != Part::CurDir));
            if !name
                .components()
                .all(|part| matches!(part, Part::Normal(_)))
            {
                let text = format!(
                    "zip entry {written:?} is an absolute path or contains `..`; create the zip file from inside the code directory"
                );
                return Err(io::Error::other(text));
            }
            if let Some(private) = name.ancestors().find(|one| is_private(one)) {
                self.omitted.insert(private.display().to_string());
                continue;
            }
            let (size, mut content) = (file.size(), Vec::new());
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
                if !self.entries.contains_key(dir) {
                    self.reserve(dir, dir.as_os_str().len() as u64)?;
                    self.entries.insert(dir.to_owned(), Entry::Directory);
                }
            }
            let entry = if file.is_dir() {
                Entry::Directory
            } else if file.is_symlink() {
                Entry::Symlink(String::from_utf8(content).map_err(io::Error::other)?.into())
            } else {
                Entry::Unzipped {
                    content,
                    mode: file.unix_mode().unwrap_or(0o755),
                }
            };
            self.entries.insert(name, entry);
        }
        Ok(())
    }

    /// Writes a reproducible archive, which depends only on names, contents and executable bits.
    fn archive(&mut self) -> io::Result<Blob> {
        self.entries.insert(PathBuf::new(), Entry::Directory);
        Blob::written(|file| {
            let mut archive = tar::Builder::new(file);
            for (name, entry) in &self.entries {
                if let Some(dir) = name.parent()
                    && !matches!(self.entries.get(dir), Some(Entry::Directory))
                {
                    return Err(io::Error::other(format!(
                        "path conflict: {name:?} is inside {dir:?}, which is not a directory"
                    )));
                }
                let path = PathBuf::from_iter(Path::new(CONTENT_ENTRY).iter().chain(name));
                entry.append(&mut archive, &path).map_err(at(name))?;
            }
            archive.finish()
        })
    }
}

fn is_private(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    is_env_file(&name) || name == ".git" || name == ".npmrc"
}

impl Entry {
    fn append(&self, archive: &mut tar::Builder<impl io::Write>, name: &Path) -> io::Result<()> {
        let header = |kind: EntryType, size: u64, mode: u32| {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(size);
            header.set_mode(if mode & 0o100 == 0 { 0o644 } else { 0o755 });
            header.set_uid(0);
            header.set_gid(0);
            header
        };
        match self {
            Self::Directory => archive.append_data(
                &mut header(EntryType::Directory, 0, 0o755),
                name,
                io::empty(),
            ),
            Self::Symlink(target) => {
                archive.append_link(&mut header(EntryType::Symlink, 0, 0o755), name, target)
            }
            Self::Unzipped { content, mode } => archive.append_data(
                &mut header(EntryType::Regular, content.len() as u64, *mode),
                name,
                content.as_slice(),
            ),
            Self::File { path, size, mode } => {
                let mut content = File::open(path)?.take(*size);
                archive.append_data(
                    &mut header(EntryType::Regular, *size, *mode),
                    name,
                    &mut content,
                )?;
                if content.limit() > 0 || content.get_ref().metadata()?.len() != *size {
                    return Err(io::Error::other(
                        "file changed while it was being read; try again",
                    ));
                }
                Ok(())
            }
        }
    }
}
