//! Lists and archives a local file or directory, without `.git` and the entries of `.maelignore`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ignore::gitignore::Gitignore;
use tar::{EntryType, Header, HeaderMode};

use super::Withheld;
use super::blob::Blob;
use crate::base::wire;
use crate::model::blob::{CONTENT_ENTRY, Digest, VOLUMES};
use crate::model::seed::{BINARY_PROBE, Content, Entry, INDEX_MAX, Index};

pub(super) const MAELIGNORE: &str = ".maelignore";

/// A local path that is mounted. A missing one is an empty directory, as in Docker.
#[derive(Debug, Clone)]
pub struct LocalTree {
    pub path: PathBuf,
    pub project_dir: PathBuf,
    pub withheld: Withheld,
    /// The nested paths that are mounted separately, each with whether it is a file.
    pub mount_points: BTreeMap<PathBuf, bool>,
}

/// The entries of a [`LocalTree`], by relative path.
#[derive(Debug, Default)]
pub struct Listing {
    items: BTreeMap<PathBuf, Item>,
    /// The index, without its entries.
    index: Index,
}

#[derive(Debug)]
enum Item {
    Local(PathBuf, Box<Metadata>),
    /// An empty directory or file that belongs to root.
    Placeholder {
        is_file: bool,
    },
}

const EMPTY_DIRECTORY: Item = Item::Placeholder { is_file: false };

/// The ignore files of one name that apply in a directory, outermost first.
#[derive(Clone)]
pub(super) struct Rules(&'static str, Vec<Rc<Gitignore>>);

impl Rules {
    /// Reads the files above the tree, and returns whether they exclude it.
    pub(super) fn above(name: &'static str, tree: &LocalTree) -> (Self, bool) {
        let path = tree.path.as_path();
        let (mut rules, mut is_excluded) = (Self(name, Vec::new()), false);
        for step in Vec::from_iter(path.ancestors()).into_iter().rev() {
            is_excluded |= rules.exclude(step, !step.is_file());
            // Rules that exclude the whole project belong to another one.
            if is_excluded && tree.project_dir.starts_with(step) {
                (rules.1, is_excluded) = (Vec::new(), false);
            }
            if step != path {
                rules.enter(step);
            }
        }
        (rules, is_excluded)
    }

    pub(super) fn enter(&mut self, dir: &Path) {
        let file = dir.join(self.0);
        if file.is_file() {
            // Like Git, skip invalid patterns.
            self.1.push(Rc::new(Gitignore::new(file).0));
        }
    }

    fn exclude(&self, path: &Path, is_dir: bool) -> bool {
        self.verdict(path, is_dir) == Some(true)
    }

    /// Whether the innermost matching pattern excludes `path`. `None` if no pattern matches.
    pub(super) fn verdict(&self, path: &Path, is_dir: bool) -> Option<bool> {
        let mut matches = self.1.iter().rev().map(|file| file.matched(path, is_dir));
        matches
            .find(|one| !one.is_none())
            .map(|one| one.is_ignore())
    }
}

pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl LocalTree {
    /// Whether `.maelignore` excludes the whole path.
    pub fn is_excluded(&self) -> bool {
        Rules::above(MAELIGNORE, self).1
    }

    /// Lists the tree. Only its root may be reached through a symbolic link.
    ///
    /// # Errors
    /// A directory cannot be read; the error includes its path.
    pub fn list(&self) -> io::Result<Listing> {
        let mut listing = Listing::default();
        match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                listing.items.insert(PathBuf::new(), EMPTY_DIRECTORY);
            }
            root => self.walk(root.map_err(at(&self.path))?, &mut listing)?,
        }
        // Docker cannot create a mount point in a read-only mount.
        for (path, &is_file) in &self.mount_points {
            let Ok(path) = path.strip_prefix(&self.path) else {
                continue;
            };
            let is_leaf = |dir: &Path| listing.items.get(dir).is_some_and(|item| !item.is_dir());
            if !path.ancestors().any(is_leaf) {
                for dir in path.ancestors() {
                    listing
                        .items
                        .entry(dir.to_owned())
                        .or_insert(EMPTY_DIRECTORY);
                }
                listing
                    .items
                    .insert(path.to_owned(), Item::Placeholder { is_file });
                listing.index.mount_points.insert(path.into());
            }
        }
        Ok(listing)
    }

    fn walk(&self, root: Metadata, listing: &mut Listing) -> io::Result<()> {
        if !root.is_dir() && !root.is_file() {
            return Err(at(&self.path)(io::Error::other(
                "not a regular file or directory",
            )));
        }
        let Listing { items, index } = listing;
        let (own, is_excluded) = Rules::above(MAELIGNORE, self);
        let (git, is_untracked) = Rules::above(".gitignore", self);
        let is_withheld = |path: &Path, is_untracked: bool| {
            self.withheld.contains(path) || (self.withheld.untracked && is_untracked)
        };
        let is_excluded = is_excluded || is_withheld(&self.path, is_untracked);
        index.excluded.extend(is_excluded.then(OsString::new));
        index.untracked.extend(is_untracked.then(OsString::new));
        let mut open = Vec::new();
        if root.is_dir() && !is_excluded {
            open.push((self.path.clone(), PathBuf::new(), own, git));
        }
        let root = if root.is_file() && is_excluded {
            Item::Placeholder { is_file: true }
        } else {
            Item::Local(self.path.clone(), root.into())
        };
        items.insert(PathBuf::new(), root);
        while let Some((dir, parent, mut own, mut git)) = open.pop() {
            own.enter(&dir);
            git.enter(&dir);
            for entry in fs::read_dir(&dir).map_err(at(&dir))? {
                let entry = entry.map_err(at(&dir))?;
                let (path, name) = (entry.path(), parent.join(entry.file_name()));
                let kind = entry.file_type().map_err(at(&path))?;
                let is_special = !(kind.is_dir() || kind.is_file() || kind.is_symlink());
                if is_special || name.ends_with(".git") || self.mount_points.contains_key(&path) {
                    continue;
                }
                let is_untracked = git.exclude(&path, kind.is_dir());
                if own.exclude(&path, kind.is_dir()) || is_withheld(&path, is_untracked) {
                    index.excluded.insert(name.into());
                    continue;
                }
                if is_untracked {
                    index.untracked.insert(name.clone().into());
                }
                if kind.is_dir() {
                    open.push((path.clone(), name.clone(), own.clone(), git.clone()));
                }
                let metadata = entry.metadata().map_err(at(&path))?;
                items.insert(name, Item::Local(path, metadata.into()));
            }
        }
        Ok(())
    }
}

impl Listing {
    /// The local paths of the regular files.
    pub fn files(&self) -> BTreeSet<&Path> {
        let files = self.local().filter(|(_, metadata)| metadata.is_file());
        files.map(|(path, _)| path).collect()
    }

    /// Returns a file that has been modified since it was listed.
    pub fn modified(&self) -> Option<&Path> {
        let state = |file: &Metadata| (file.len(), file.mtime(), file.mtime_nsec());
        let mut files = self.local().filter(|(_, metadata)| metadata.is_file());
        let found = files
            .find(|(path, old)| !fs::metadata(path).is_ok_and(|new| state(&new) == state(old)));
        found.map(|(path, _)| path)
    }

    /// Lays the tree out as a volume, which keeps a single file in a directory.
    #[must_use]
    pub fn into_volume(mut self) -> Self {
        if self
            .items
            .get(Path::new(""))
            .is_some_and(|root| !root.is_dir())
            && let Some(file) = self.items.insert(PathBuf::new(), EMPTY_DIRECTORY)
        {
            self.items.insert(CONTENT_ENTRY.into(), file);
        }
        self
    }

    /// Hashes the files. Returns the encoded [`Index`], and whether it is empty.
    ///
    /// # Errors
    /// A file cannot be read, or there are too many.
    pub fn index(&self) -> io::Result<(Blob, bool)> {
        let mut index = self.index.clone();
        for (name, item) in &self.items {
            index
                .entries
                .insert(name.into(), item.entry().map_err(at(name))?);
        }
        let bytes = wire::encode(&index).map_err(io::Error::other)?;
        // The decoder counts integers at their full width.
        if bytes.len() > INDEX_MAX / 2 {
            return Err(io::Error::other(
                "the directory contains too many files to upload; exclude some in `.maelignore`",
            ));
        }
        Ok((Blob::of_bytes(&bytes)?, index.is_empty()))
    }

    /// Archives the tree as the seed of `volume`, with owners, modes and modification times.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn seed_archive(&self, volume: &str) -> io::Result<Blob> {
        self.archive(&Path::new(VOLUMES).join(volume), HeaderMode::Complete)
    }

    /// Archives the tree for a `files` mount. Reproducible: depends only on names, contents and
    /// executable bits. All entries are world-readable.
    pub(super) fn files_archive(&self) -> io::Result<Blob> {
        self.archive(Path::new(CONTENT_ENTRY), HeaderMode::Deterministic)
    }

    fn archive(&self, prefix: &Path, mode: HeaderMode) -> io::Result<Blob> {
        Blob::written(|file| {
            let mut archive = tar::Builder::new(file);
            for (name, item) in &self.items {
                // `join` would add a trailing slash to the root.
                let path = PathBuf::from_iter(prefix.iter().chain(name));
                item.append(&mut archive, &path, mode).map_err(at(name))?;
            }
            archive.finish()
        })
    }

    fn local(&self) -> impl Iterator<Item = (&Path, &Metadata)> {
        self.items.values().filter_map(|item| match item {
            Item::Local(path, metadata) => Some((path.as_path(), &**metadata)),
            Item::Placeholder { .. } => None,
        })
    }
}

impl Item {
    fn is_dir(&self) -> bool {
        match self {
            Self::Local(_, metadata) => metadata.is_dir(),
            Self::Placeholder { is_file } => !is_file,
        }
    }

    fn entry(&self) -> io::Result<Entry> {
        let content = match self {
            _ if self.is_dir() => Content::Directory,
            Self::Placeholder { .. } => Content::File {
                size: 0,
                hash: Digest::of(io::empty())?.0,
                is_binary: false,
            },
            Self::Local(path, metadata) if metadata.is_symlink() => {
                Content::Symlink(fs::read_link(path)?.into())
            }
            Self::Local(path, metadata) => {
                let (file, mut head) = (File::open(path)?, Vec::new());
                (&file).take(BINARY_PROBE).read_to_end(&mut head)?;
                let hash = Digest::of(head.as_slice().chain(file))?.0;
                Content::File {
                    size: metadata.len(),
                    hash,
                    is_binary: head.contains(&0),
                }
            }
        };
        let (owner, mode) = match self {
            Self::Local(_, metadata) => {
                ((metadata.uid(), metadata.gid()), metadata.mode() & 0o7777)
            }
            Self::Placeholder { is_file } => ((0, 0), if *is_file { 0o644 } else { 0o755 }),
        };
        Ok(Entry {
            content,
            owner,
            mode,
        })
    }

    fn append(
        &self,
        archive: &mut tar::Builder<impl Write>,
        name: &Path,
        mode: HeaderMode,
    ) -> io::Result<()> {
        let mut header = Header::new_gnu();
        let Self::Local(path, metadata) = self else {
            header.set_entry_type(if self.is_dir() {
                EntryType::Directory
            } else {
                EntryType::Regular
            });
            header.set_mode(self.entry()?.mode);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            return archive.append_data(&mut header, name, io::empty());
        };
        header.set_metadata_in_mode(metadata, mode);
        if metadata.is_symlink() {
            // `append_link` normalizes a target that fits in the header, which would differ from the index.
            let target = fs::read_link(path)?;
            if header
                .set_link_name_literal(target.as_os_str().as_encoded_bytes())
                .is_err()
            {
                return archive.append_link(&mut header, name, target);
            }
        } else if metadata.is_file() {
            // The archive stays well-formed if the length changes.
            let content = File::open(path)?.chain(io::repeat(0)).take(metadata.len());
            return archive.append_data(&mut header, name, content);
        }
        archive.append_data(&mut header, name, io::empty())
    }
}
