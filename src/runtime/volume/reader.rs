//! Reads a tree that a hostile process may be changing.
//!
//! Paths are resolved from the root's descriptor one component at a time, with `O_NOFOLLOW`. An entry
//! is pinned with `O_PATH` before its type is checked, so a FIFO or a device is never opened.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, SeekFrom, StatxFlags, StatxTimestamp};
use rustix::io::Errno;

use super::{CHUNK, CopyError, Usage};

/// The longest relative path in bytes, which also bounds the depth of a tree.
pub(super) const PATH_MAX: usize = 4095;

/// The most data extents per file that are kept in memory. Holes beyond them are copied as zeros.
pub(super) const EXTENTS_MAX: usize = 1 << 20;

/// The SELinux label is assigned by each host's policy, so it is not copied.
pub(super) const SELINUX_LABEL: &[u8] = b"security.selinux";

/// The kernel's limit for an extended attribute, and for the list of their names, in bytes.
const XATTR_MAX: usize = 1 << 16;

pub(super) const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The status of an inode. Times are nanoseconds since the Unix epoch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stat {
    pub(super) kind: FileType,
    /// The device and inode numbers.
    pub(super) id: (u64, u64),
    pub(super) links: u32,
    pub(super) size: u64,
    pub(super) mtime: i128,
    pub(super) ctime: i128,
    allocated: u64,
    device: u64,
    pub(super) owner: (u32, u32),
    pub(super) mode: u32,
}

impl Stat {
    /// Returns the status of `name` in the directory `fd`, or of `fd` itself if `name` is empty.
    pub(super) fn at(fd: &OwnedFd, name: impl AsRef<OsStr>) -> io::Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let stat = fs::statx(fd, name.as_ref(), flags, StatxFlags::BASIC_STATS)?;
        let nanos = |time: StatxTimestamp| {
            i128::from(time.tv_sec) * NANOS_PER_SECOND + i128::from(time.tv_nsec)
        };
        Ok(Self {
            kind: FileType::from_raw_mode(stat.stx_mode.into()),
            id: (
                fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
                stat.stx_ino,
            ),
            links: stat.stx_nlink,
            size: stat.stx_size,
            mtime: nanos(stat.stx_mtime),
            ctime: nanos(stat.stx_ctime),
            allocated: stat.stx_blocks.saturating_mul(512),
            device: fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
            owner: (stat.stx_uid, stat.stx_gid),
            mode: u32::from(stat.stx_mode) & 0o7777,
        })
    }
}

/// The properties of an inode that are fixed when it is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File,
    Symlink(PathBuf),
    /// A FIFO, a socket, or a device with its number.
    Special(FileType, u64),
}

/// The mutable metadata that a copy preserves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Attributes {
    /// The user and group IDs.
    pub(super) owner: (u32, u32),
    pub(super) mode: u32,
    /// Nanoseconds since the Unix epoch.
    pub(super) mtime: i128,
    /// Extended attributes, which include ACLs and file capabilities.
    pub(super) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// An `O_PATH` descriptor, which refers to the same inode whatever happens to its name.
#[derive(Debug)]
pub(super) struct Inode {
    fd: OwnedFd,
    /// The status when the inode was pinned.
    pub(super) stat: Stat,
}

impl Inode {
    /// Returns a path for system calls that reject `O_PATH` descriptors. It resolves to the inode
    /// itself, even if that is a symbolic link.
    pub(super) fn proc_path(&self) -> String {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd())
    }

    pub(super) fn current_stat(&self) -> io::Result<Stat> {
        Stat::at(&self.fd, "")
    }

    pub(super) fn kind(&self) -> io::Result<Kind> {
        Ok(if self.stat.kind == FileType::Directory {
            Kind::Directory
        } else if self.stat.kind == FileType::RegularFile {
            Kind::File
        } else if self.stat.kind == FileType::Symlink {
            let target = fs::readlinkat(&self.fd, "", Vec::new())?;
            Kind::Symlink(OsString::from_vec(target.into_bytes()).into())
        } else {
            Kind::Special(self.stat.kind, self.stat.device)
        })
    }

    pub(super) fn attributes(&self) -> io::Result<Attributes> {
        let stat = self.current_stat()?;
        let path = self.proc_path();
        let mut names = Vec::with_capacity(XATTR_MAX);
        match fs::listxattr(&path, rustix::buffer::spare_capacity(&mut names)) {
            Ok(_) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }

        let mut xattrs = BTreeMap::new();
        let names = names.split(|byte| *byte == 0);
        for name in names.filter(|name| !name.is_empty() && *name != SELINUX_LABEL) {
            let mut value = vec![0; XATTR_MAX];
            match fs::getxattr(&path, name, &mut value[..]) {
                Ok(length) => _ = xattrs.insert(name.to_vec(), value[..length].to_vec()),
                // The attribute was removed after it was listed.
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Ok(Attributes {
            owner: stat.owner,
            mode: stat.mode,
            mtime: stat.mtime,
            xattrs,
        })
    }

    /// Opens the content of a regular file.
    pub(super) fn open(&self, access: OFlags) -> io::Result<File> {
        if self.stat.kind != FileType::RegularFile {
            return Err(Errno::INVAL.into());
        }
        let flags = access | OFlags::NOATIME | OFlags::CLOEXEC;
        Ok(fs::open(self.proc_path(), flags, Mode::empty())?.into())
    }
}

/// Resolves relative paths beneath a directory. The empty path is the directory itself.
#[derive(Debug)]
pub(super) struct Tree {
    root: Rc<OwnedFd>,
    /// The most recently used parent directory.
    cached: (OsString, Rc<OwnedFd>),
}

impl Tree {
    /// Opens `root`, whose own path is trusted.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let root = Rc::new(open_dir(fs::CWD, root.join(".").as_os_str())?);
        let cached = (OsString::new(), Rc::clone(&root));
        Ok(Self { root, cached })
    }

    /// Returns the parent directory of `path`, and its name there.
    pub(super) fn locate<'a>(&mut self, path: &'a Path) -> io::Result<(Rc<OwnedFd>, &'a OsStr)> {
        if path.as_os_str().len() > PATH_MAX {
            return Err(Errno::NAMETOOLONG.into());
        }

        let parent = path.parent().unwrap_or(path);
        if self.cached.0 != parent.as_os_str() {
            let (mut dir, rest) = match parent.strip_prefix(&self.cached.0) {
                Ok(rest) => (Rc::clone(&self.cached.1), rest),
                Err(_) => (Rc::clone(&self.root), parent),
            };
            for name in rest {
                if name == ".." || name == "/" {
                    return Err(Errno::XDEV.into());
                }
                dir = Rc::new(open_dir(&dir, name)?);
            }
            self.cached = (parent.into(), dir);
        }

        let name = path.file_name().unwrap_or_else(|| OsStr::new("."));
        Ok((Rc::clone(&self.cached.1), name))
    }

    pub(super) fn pin(&mut self, path: &Path) -> io::Result<Inode> {
        let (dir, name) = self.locate(path)?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = fs::openat(dir, name, flags, Mode::empty())?;
        let stat = Stat::at(&fd, "")?;
        Ok(Inode { fd, stat })
    }

    /// Returns the status of `path` and, for a directory, its sorted names. The status is read last,
    /// so it reflects any change during the listing.
    pub(super) fn read(&mut self, path: &Path) -> io::Result<(Stat, Vec<OsString>)> {
        let (parent, name) = self.locate(path)?;
        let stat = Stat::at(&parent, name)?;
        if stat.kind != FileType::Directory {
            return Ok((stat, Vec::new()));
        }

        let dir = open_dir(&parent, name)?;
        let mut names = list(&dir)?;
        names.sort_unstable();
        Ok((Stat::at(&dir, "")?, names))
    }
}

/// An entry of a [`Walk`].
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) path: PathBuf,
    pub(super) stat: Stat,
    /// The earlier entry to which this one is a hard link.
    pub(super) first_link: Option<PathBuf>,
}

/// A pre-order traversal that needs neither recursion nor a descriptor per level.
#[derive(Debug)]
pub(super) struct Walk {
    tree: Tree,
    /// The directories that are being visited, with their remaining names.
    stack: Vec<(PathBuf, std::vec::IntoIter<OsString>)>,
    first_links: BTreeMap<(u64, u64), PathBuf>,
    /// The total of the entries so far.
    pub(super) usage: Usage,
    /// Whether an entry was removed or replaced after it was listed.
    pub(super) has_raced: bool,
}

impl Walk {
    /// Visits `start`, which is relative to `root`, and everything below it.
    pub(super) fn new(root: &Path, start: &Path) -> io::Result<Self> {
        Ok(Self {
            tree: Tree::open(root)?,
            stack: vec![(PathBuf::new(), vec![start.into()].into_iter())],
            first_links: BTreeMap::new(),
            usage: Usage::default(),
            has_raced: false,
        })
    }

    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>, CopyError> {
        while let Some((dir, names)) = self.stack.last_mut() {
            let Some(path) = names.next().map(|name| dir.join(name)) else {
                self.stack.pop();
                continue;
            };
            let found = if_present(self.tree.read(&path));
            let Some((stat, names)) = found.map_err(|error| CopyError::at(&path, error))? else {
                self.has_raced = true;
                continue;
            };

            let mut first_link = None;
            if stat.kind == FileType::Directory {
                self.stack.push((path.clone(), names.into_iter()));
            } else if stat.links > 1 {
                first_link = self.first_links.get(&stat.id).cloned();
                self.first_links
                    .entry(stat.id)
                    .or_insert_with(|| path.clone());
            }

            let usage = &mut self.usage;
            if stat.kind == FileType::RegularFile {
                usage.expanded_bytes = usage.expanded_bytes.saturating_add(stat.size);
            }
            if first_link.is_none() {
                usage.bytes = usage.bytes.saturating_add(stat.allocated);
                usage.files += u64::from(stat.kind != FileType::Directory);
                if stat.kind == FileType::RegularFile {
                    usage.apparent_bytes = usage.apparent_bytes.saturating_add(stat.size);
                }
            }

            return Ok(Some(Entry {
                path,
                stat,
                first_link,
            }));
        }
        Ok(None)
    }

    /// Returns the sorted names in the latest entry, which must be a directory.
    pub(super) fn children(&self) -> &[OsString] {
        self.stack.last().map_or(&[], |(_, names)| names.as_slice())
    }

    /// Pins the latest entry. If it was removed or replaced, returns `None` and skips its children.
    pub(super) fn open(&mut self, entry: &Entry) -> io::Result<Option<Inode>> {
        let inode = if_present(self.tree.pin(&entry.path))?
            .filter(|inode| (inode.stat.id, inode.stat.kind) == (entry.stat.id, entry.stat.kind));
        if inode.is_none() {
            self.has_raced = true;
            self.skip_children(entry);
        }
        Ok(inode)
    }

    /// Leaves out what is below the latest entry.
    pub(super) fn skip_children(&mut self, entry: &Entry) {
        self.stack.pop_if(|(dir, _)| *dir == entry.path);
    }
}

/// Returns the ranges of a file's first `size` bytes that are not holes.
pub(super) fn extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut end = 0;
    while end < size
        && let Some(start) = seek(file, SeekFrom::Data(end))?.filter(|start| *start < size)
    {
        end = match seek(file, SeekFrom::Hole(start))? {
            Some(hole) if extents.len() + 1 < EXTENTS_MAX => hole.min(size),
            _ => size,
        };
        extents.push(start..end);
    }
    Ok(extents)
}

/// Fills `buffer` from a file that may have been truncated, with zeros beyond its end.
pub(super) fn read_padded(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while let count @ 1.. =
        rustix::io::retry_on_intr(|| rustix::io::pread(file, &mut *buffer, offset))?
    {
        buffer = &mut buffer[count..];
        offset += count as u64;
    }
    buffer.fill(0);
    Ok(())
}

/// Finds the next data or hole. `None` at the end of the file.
pub(super) fn seek(file: &File, to: SeekFrom) -> io::Result<Option<u64>> {
    match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Splits extents into offsets and lengths of at most [`CHUNK`] bytes.
pub(super) fn chunks(extents: &[Range<u64>]) -> impl Iterator<Item = (u64, usize)> {
    extents.iter().flat_map(|extent| {
        let offsets = extent.clone().step_by(CHUNK);
        offsets.map(|offset| (offset, (extent.end - offset).min(CHUNK as u64) as usize))
    })
}

/// Allocates a buffer for the chunks of a file of `size` bytes.
pub(super) fn chunk_buffer(size: u64) -> Vec<u8> {
    vec![0; size.min(CHUNK as u64) as usize]
}

pub(super) fn open_dir(parent: impl std::os::fd::AsFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(parent, name, flags, Mode::empty())?)
}

pub(super) fn list(dir: &OwnedFd) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in fs::Dir::read_from(dir)? {
        let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
        if name != "." && name != ".." {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns `None` if a path does not exist, or leads through something other than a directory.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => Ok(None),
        Ok(_) | Err(_) => result.map(Some),
    }
}
