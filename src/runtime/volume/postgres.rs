//! Finds a running Postgres in a volume, and reads the files that its online backup needs.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, OFlags};

use super::CopyError;
use super::reader::{Tree, Walk, if_present};

/// How deep a data directory may lie, and how many entries are searched for it. The official image has
/// it at the root or in `18/docker`.
const DEPTH_MAX: usize = 3;
const SEARCHED_MAX: usize = 1000;

/// The limit for the small files that are read. `pg_control` has 8 KiB.
const FILE_MAX: u64 = 64 << 10;

/// The data directory of a server that was running when it was read.
#[derive(Debug, Clone)]
pub(crate) struct DataDirectory {
    /// The root of the volume, and the path below it.
    root: PathBuf,
    path: PathBuf,
    /// The user and group IDs of the server.
    pub(crate) owner: (u32, u32),
    pub(crate) major_version: u32,
    /// Where the server listens in its container: the directory of its socket, or an address.
    pub(crate) host: String,
    pub(crate) port: String,
}

impl DataDirectory {
    /// Returns the one that is closest to the `root` of a volume.
    pub(crate) fn find(root: &Path) -> io::Result<Option<Self>> {
        let mut tree = Tree::open(root)?;
        let mut pending = VecDeque::from([PathBuf::new()]);
        for _ in 0..SEARCHED_MAX {
            let Some(path) = pending.pop_front() else {
                break;
            };
            let Some((stat, names)) = if_present(tree.read(&path))? else {
                continue;
            };

            let has = |name: &str| names.iter().any(|it| it == name);
            if has("PG_VERSION") && has("postmaster.pid") {
                return if_present(Self::read(root, path, stat.owner));
            }
            if path.iter().count() < DEPTH_MAX {
                pending.extend(names.iter().take(SEARCHED_MAX).map(|name| path.join(name)));
            }
        }
        Ok(None)
    }

    fn read(root: &Path, path: PathBuf, owner: (u32, u32)) -> io::Result<Self> {
        let text = |name| {
            let bytes = read_file(root, &path.join(name))?;
            io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let major_version = text("PG_VERSION")?.trim().parse().unwrap_or(0);

        // The lines are the PID, the directory, the start time, the port and the socket's directory.
        let lock = text("postmaster.pid")?;
        let line = |index| lock.lines().nth(index).filter(|it| !it.is_empty());
        Ok(Self {
            root: root.to_owned(),
            owner,
            major_version,
            host: line(4).unwrap_or("127.0.0.1").to_owned(),
            port: line(3).unwrap_or("5432").to_owned(),
            path,
        })
    }

    /// The directory with the tables and indexes. The log covers all of it, unlike the configuration.
    pub(crate) fn tables(&self) -> PathBuf {
        self.path.join("base")
    }

    pub(crate) fn control_file(&self) -> PathBuf {
        self.path.join("global/pg_control")
    }

    pub(crate) fn label_file(&self) -> PathBuf {
        self.path.join("backup_label")
    }

    /// What an online backup of this layout could miss, if anything.
    pub(crate) fn obstacle(&self) -> Result<Option<&'static str>, CopyError> {
        if self.major_version < 10 {
            return Ok(Some("it is older than version 10"));
        }
        let mut tree = Tree::open(&self.root)?;
        if tree.read(&self.path.join("pg_wal"))?.0.kind != FileType::Directory {
            return Ok(Some("its log, pg_wal, is a link to another directory"));
        }
        if !tree.read(&self.path.join("pg_tblspc"))?.1.is_empty() {
            return Ok(Some("it has tablespaces"));
        }
        if if_present(tree.read(&self.label_file()))?.is_some() {
            return Ok(Some("it has the backup_label of another backup"));
        }

        let mut walk = Walk::new(&self.root, &self.tables())?;
        while let Some(entry) = walk.next_entry()? {
            let is_plain = entry.stat.kind == FileType::RegularFile && entry.stat.links <= 1;
            if !is_plain && entry.stat.kind != FileType::Directory {
                return Ok(Some("its tables have links, as after `pg_upgrade --link`"));
            }
        }
        Ok(None)
    }

    /// Whether the server of this directory has a replication slot.
    pub(crate) fn has_slot(&self, name: &str) -> io::Result<bool> {
        let path = self.path.join("pg_replslot").join(name);
        Ok(if_present(Tree::open(&self.root)?.read(&path))?.is_some())
    }

    pub(crate) fn read_control(&self) -> io::Result<Vec<u8>> {
        read_untorn(|| read_file(&self.root, &self.control_file()))
    }
}

/// Repeats a read of `pg_control` until two agree, because one can overlap with a write.
pub(super) fn read_untorn(mut read: impl FnMut() -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    for _ in 0..10 {
        let first = read()?;
        if first == read()? {
            return Ok(first);
        }
    }
    Err(io::Error::other("pg_control keeps changing"))
}

fn read_file(root: &Path, path: &Path) -> io::Result<Vec<u8>> {
    let file = Tree::open(root)?.pin(path)?.open(OFlags::RDONLY)?;
    let mut content = Vec::new();
    file.take(FILE_MAX).read_to_end(&mut content)?;
    Ok(content)
}
