//! Lists and archives a local file or directory, as far as its [`Filter`] allows.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use maelstrom_base::wire;
use maelstrom_model::blob::{CONTENT_ENTRY, Digest, VOLUMES};
use maelstrom_model::seed::{BINARY_PROBE, Content, Entry, INDEX_MAX, Index};
use tar::{EntryType, Header, HeaderMode};

use super::blob::Blob;
use super::filter::{Filter, GITIGNORE, MAELIGNORE, Rules};

/// A local path that is uploaded. A missing one is an empty directory, as in Docker.
#[derive(Debug, Clone)]
pub struct LocalTree {
    pub path: PathBuf,
    pub project_dir: PathBuf,
    pub filter: Filter,
    /// The nested paths that are mounted separately, each with whether it is a file.
    pub mount_points: BTreeMap<PathBuf, bool>,
}

/// The entries of a [`LocalTree`], by relative path.
#[derive(Debug, Default)]
pub struct Listing {
    pub(super) items: BTreeMap<PathBuf, Item>,
    /// What the [`Filter`] omitted.
    pub(super) omitted: BTreeSet<PathBuf>,
    /// The index, without its entries.
    index: Index,
}

/// A local entry, or else a placeholder or an entry of a zip file, which belong to root.
#[derive(Debug)]
pub(super) enum Item {
    Local(PathBuf, Box<Metadata>),
    Directory,
    File {
        content: Vec<u8>,
        is_executable: bool,
    },
    Symlink(PathBuf),
}

const EMPTY_FILE: Item = Item::File {
    content: Vec::new(),
    is_executable: false,
};

/// The local attributes that an archive keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// Only executable bits. Any user can read everything, and every checkout gives the same archive.
    Executable,
    /// Also the owner and mode of each entry that not every user can read.
    Privacy,
    /// All owners, modes and modification times.
    Everything,
}

pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl LocalTree {
    /// Whether `.maelignore` excludes the whole path. If that file is invalid, [`Self::list`] says so.
    pub fn is_excluded(&self) -> bool {
        Rules::above(MAELIGNORE, self).is_ok_and(|(_, is_excluded)| is_excluded)
    }

    /// Lists the tree. Only its root may be reached through a symbolic link.
    ///
    /// # Errors
    /// A directory or a `.maelignore` cannot be read; the error includes its path.
    pub fn list(&self) -> io::Result<Listing> {
        let mut listing = Listing::default();
        match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                listing.items.insert(PathBuf::new(), Item::Directory);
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
                        .or_insert(Item::Directory);
                }
                let placeholder = if is_file { EMPTY_FILE } else { Item::Directory };
                listing.items.insert(path.to_owned(), placeholder);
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

        let Listing {
            items,
            omitted,
            index,
        } = listing;
        let (own, is_listed) = Rules::above(MAELIGNORE, self)?;
        let (git, is_untracked) = Rules::above(GITIGNORE, self)?;
        let is_included = own.verdict(&self.path, root.is_dir()) == Some(false);
        // The project itself is no secret, whatever its name.
        let is_omitted = self.path != self.project_dir
            && self.filter.omits(&self.path, is_untracked, is_included);
        let is_excluded = is_listed || is_omitted;
        index.excluded.extend(is_excluded.then(OsString::new));
        index.untracked.extend(is_untracked.then(OsString::new));

        let mut open = Vec::new();
        if root.is_dir() && !is_excluded {
            open.push((self.path.clone(), PathBuf::new(), own, git));
        }
        let root = if root.is_file() && is_excluded {
            EMPTY_FILE
        } else {
            Item::Local(self.path.clone(), root.into())
        };
        items.insert(PathBuf::new(), root);

        while let Some((dir, parent, mut own, mut git)) = open.pop() {
            own.enter(&dir)?;
            git.enter(&dir)?;
            for entry in fs::read_dir(&dir).map_err(at(&dir))? {
                let entry = entry.map_err(at(&dir))?;
                let path = entry.path();
                let name = parent.join(entry.file_name());
                let kind = entry.file_type().map_err(at(&path))?;
                let is_special = !(kind.is_dir() || kind.is_file() || kind.is_symlink());
                if is_special || name.ends_with(".git") || self.mount_points.contains_key(&path) {
                    continue;
                }

                let verdict = own.verdict(&path, kind.is_dir());
                if verdict == Some(true) {
                    index.excluded.insert(name.into());
                    continue;
                }
                let is_untracked = git.verdict(&path, kind.is_dir()) == Some(true);
                if self
                    .filter
                    .omits(&path, is_untracked, verdict == Some(false))
                {
                    index.excluded.insert(name.clone().into());
                    omitted.insert(name);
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
    pub(crate) fn files(&self) -> BTreeSet<&Path> {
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
            && let Some(file) = self.items.insert(PathBuf::new(), Item::Directory)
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
        self.archive(&Path::new(VOLUMES).join(volume), Keep::Everything)
    }

    /// Archives the tree for a `files` mount, or as code.
    pub(super) fn files_archive(&self, keep: Keep) -> io::Result<Blob> {
        self.archive(Path::new(CONTENT_ENTRY), keep)
    }

    fn archive(&self, prefix: &Path, keep: Keep) -> io::Result<Blob> {
        Blob::written(|file| {
            let mut archive = tar::Builder::new(file);
            for (name, item) in &self.items {
                // `join` would add a trailing slash to the root.
                let path: PathBuf = prefix.iter().chain(name).collect();
                item.append(&mut archive, &path, keep).map_err(at(name))?;
            }
            archive.finish()
        })
    }

    fn local(&self) -> impl Iterator<Item = (&Path, &Metadata)> {
        self.items.values().filter_map(|item| match item {
            Item::Local(path, metadata) => Some((path.as_path(), &**metadata)),
            Item::Directory | Item::File { .. } | Item::Symlink(_) => None,
        })
    }
}

impl Item {
    pub(super) fn is_dir(&self) -> bool {
        match self {
            Self::Local(_, metadata) => metadata.is_dir(),
            Self::Directory => true,
            Self::File { .. } | Self::Symlink(_) => false,
        }
    }

    /// The length of a regular file, and zero for other entries.
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Local(_, metadata) if metadata.is_file() => metadata.len(),
            Self::File { content, .. } => content.len() as u64,
            Self::Local(..) | Self::Directory | Self::Symlink(_) => 0,
        }
    }

    fn owner_and_mode(&self) -> ((u32, u32), u32) {
        match self {
            Self::Local(_, metadata) => {
                ((metadata.uid(), metadata.gid()), metadata.mode() & 0o7777)
            }
            Self::File { is_executable, .. } if !is_executable => ((0, 0), 0o644),
            Self::File { .. } | Self::Directory | Self::Symlink(_) => ((0, 0), 0o755),
        }
    }

    fn link_target(&self) -> io::Result<Option<PathBuf>> {
        match self {
            Self::Local(path, metadata) if metadata.is_symlink() => fs::read_link(path).map(Some),
            Self::Symlink(target) => Ok(Some(target.clone())),
            Self::Local(..) | Self::Directory | Self::File { .. } => Ok(None),
        }
    }

    /// The content of a regular file, and nothing for other entries.
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        match self {
            Self::Local(path, metadata) if metadata.is_file() => Ok(Box::new(File::open(path)?)),
            Self::File { content, .. } => Ok(Box::new(content.as_slice())),
            Self::Local(..) | Self::Directory | Self::Symlink(_) => Ok(Box::new(io::empty())),
        }
    }

    fn entry(&self) -> io::Result<Entry> {
        let content = if self.is_dir() {
            Content::Directory
        } else if let Some(target) = self.link_target()? {
            Content::Symlink(target.into())
        } else {
            let mut file = self.open()?;
            let mut head = Vec::new();
            (&mut file).take(BINARY_PROBE).read_to_end(&mut head)?;
            Content::File {
                size: self.size(),
                hash: Digest::of(head.as_slice().chain(file))?.0,
                is_binary: head.contains(&0),
            }
        };
        let (owner, mode) = self.owner_and_mode();
        Ok(Entry {
            content,
            owner,
            mode,
        })
    }

    fn header(&self, keep: Keep) -> Header {
        let mut header = Header::new_gnu();
        let ((user, group), mode) = self.owner_and_mode();
        header.set_uid(user.into());
        header.set_gid(group.into());
        header.set_mode(mode);
        header.set_size(self.size());
        let public = if self.is_dir() { 0o055 } else { 0o044 };
        let is_private = mode & public != public;
        match self {
            Self::Local(_, metadata) if keep == Keep::Everything => header.set_metadata(metadata),
            Self::Local(_, metadata) if keep == Keep::Privacy && is_private => {
                header.set_metadata(metadata);
                // A file that was only touched must not cause a release.
                header.set_mtime(0);
            }
            Self::Local(_, metadata) => {
                header.set_metadata_in_mode(metadata, HeaderMode::Deterministic)
            }
            Self::Directory => header.set_entry_type(EntryType::Directory),
            Self::File { .. } => header.set_entry_type(EntryType::Regular),
            Self::Symlink(_) => header.set_entry_type(EntryType::Symlink),
        }
        header
    }

    fn append(
        &self,
        archive: &mut tar::Builder<impl Write>,
        name: &Path,
        keep: Keep,
    ) -> io::Result<()> {
        let mut header = self.header(keep);
        // `append_link` normalizes a target that fits in the header, which would differ from the index.
        if let Some(target) = self.link_target()?
            && header
                .set_link_name_literal(target.as_os_str().as_encoded_bytes())
                .is_err()
        {
            return archive.append_link(&mut header, name, target);
        }
        // The archive stays well-formed if the length changes.
        let content = self.open()?.chain(io::repeat(0)).take(self.size());
        archive.append_data(&mut header, name, content)
    }
}
