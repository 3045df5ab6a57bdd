//! Writes a private tree whose names and symbolic links are untrusted.
//!
//! Only differences are written, because restic reads every file whose ctime has changed.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{
    self, AtFlags, FallocateFlags, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps,
    XattrFlags,
};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::reader::{self, Attributes, Inode, Kind, NANOS_PER_SECOND, Stat, Tree};
use super::{check_canceled, disk_space};

/// The usual block size of a file system, in bytes.
const BLOCK: usize = 4096;

/// Bytes written between checks of the free space, which applications consume concurrently.
const SPACE_CHECK_INTERVAL: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct Writer<'a> {
    pub(super) tree: Tree,
    /// Whether the tree was modified, possibly by an operation that failed.
    pub(super) has_changed: bool,
    root: PathBuf,
    /// Bytes that may be written before the next check of the free space.
    allowance: u64,
    cancel: &'a CancellationToken,
}

impl<'a> Writer<'a> {
    /// Opens `root`, and creates it if it is missing.
    pub(super) fn open(root: &Path, cancel: &'a CancellationToken) -> io::Result<Self> {
        create_private_dir(root)?;
        Ok(Self {
            tree: Tree::open(root)?,
            has_changed: false,
            root: root.to_owned(),
            allowance: 0,
            cancel,
        })
    }

    /// Permits the use of the disk space that is reserved for applications.
    pub(super) fn use_reserve(&mut self) {
        self.allowance = u64::MAX;
    }

    /// Creates an entry, which must not exist.
    pub(super) fn create(&mut self, path: &Path, kind: &Kind) -> io::Result<Inode> {
        let mode = Mode::RWXU;
        self.edit_parent(path, |dir, name| {
            Ok(match kind {
                Kind::Directory => fs::mkdirat(dir, name, mode),
                Kind::File => fs::mknodat(dir, name, FileType::RegularFile, mode, 0),
                Kind::Symlink(target) => fs::symlinkat(target, dir, name),
                Kind::Special(kind, device) => fs::mknodat(dir, name, *kind, mode, *device),
            }?)
        })?;
        self.tree.pin(path)
    }

    /// Creates `path` as a hard link to `target` in the same tree.
    pub(super) fn link(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let (target_dir, target) = self.tree.locate(target)?;
        self.edit_parent(path, |dir, name| {
            Ok(fs::linkat(target_dir, target, dir, name, AtFlags::empty())?)
        })
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.edit_parent(path, remove_at)
    }

    /// Sets a file to `size` bytes, with data in the ascending `extents` and holes elsewhere. `read`
    /// fills a buffer with the data at an offset.
    pub(super) fn set_content(
        &mut self,
        inode: &Inode,
        size: u64,
        extents: &[Range<u64>],
        mut read: impl FnMut(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let file = inode.open(OFlags::RDWR)?;
        let old_size = inode.stat.size;
        if size != old_size {
            self.has_changed = true;
            file.set_len(size)?;
        }

        let mut new = reader::chunk_buffer(size);
        let mut old = reader::chunk_buffer(size);
        let mut position = 0;
        for (offset, length) in reader::chunks(extents) {
            check_canceled(self.cancel)?;
            self.ensure_hole(&file, position..offset.min(old_size))?;
            position = offset + length as u64;

            let new = &mut new[..length];
            let old = &mut old[..length];
            read(new, offset)?;
            if offset < old_size {
                file.read_exact_at(old, offset)?;
                if new == old {
                    continue;
                }
            }

            self.write_at(&file, new, offset)?;
        }

        self.ensure_hole(&file, position..size.min(old_size))
    }

    /// Sets a file to `size` bytes, with holes outside the ascending `extents`. Returns it for
    /// [`Self::write_at`].
    pub(super) fn set_extents(
        &mut self,
        inode: &Inode,
        size: u64,
        extents: &[Range<u64>],
    ) -> io::Result<File> {
        let file = inode.open(OFlags::RDWR)?;
        file.set_len(size)?;

        let mut position = 0;
        for extent in extents.iter().chain([&(size..size)]) {
            self.ensure_hole(&file, position..extent.start.min(inode.stat.size))?;
            position = extent.end;
        }
        Ok(file)
    }

    pub(super) fn write_at(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.begin_write(bytes.len())?;
        file.write_all_at(bytes, offset)
    }

    /// Empties a file, and returns it for writing.
    pub(super) fn truncate(&mut self, inode: &Inode) -> io::Result<File> {
        self.has_changed = true;
        inode.open(OFlags::RDWR | OFlags::TRUNC)
    }

    /// Sets the metadata. Call it after [`Self::set_content`], which changes the modification time.
    pub(super) fn set_attributes(&mut self, inode: &Inode, new: &Attributes) -> io::Result<()> {
        let old = inode.attributes()?;
        if old == *new {
            return Ok(());
        }

        self.begin_write(new.xattrs.values().map(Vec::len).sum())?;
        // This includes ACLs that were inherited from the parent directory.
        for name in old
            .xattrs
            .keys()
            .filter(|name| !new.xattrs.contains_key(*name))
        {
            fs::removexattr(inode.proc_path(), &name[..])?;
        }
        apply(inode, new)
    }

    fn ensure_hole(&mut self, file: &File, range: Range<u64>) -> io::Result<()> {
        if !range.is_empty()
            && reader::seek(file, SeekFrom::Data(range.start))?.is_some_and(|at| at < range.end)
        {
            self.has_changed = true;
            punch(file, range)?;
        }
        Ok(())
    }

    /// Adds or removes a name but keeps its directory's modification time, so that entries can be
    /// written in any order.
    fn edit_parent(
        &mut self,
        path: &Path,
        edit: impl FnOnce(&OwnedFd, &OsStr) -> io::Result<()>,
    ) -> io::Result<()> {
        self.begin_write(BLOCK)?;
        let (dir, name) = self.tree.locate(path)?;
        let mtime = Stat::at(&dir, "")?.mtime;
        edit(&dir, name)?;
        Ok(fs::futimens(dir, &timestamps(mtime))?)
    }

    /// Accounts for a write, and fails if it could use the reserve for applications.
    fn begin_write(&mut self, bytes: usize) -> io::Result<()> {
        check_canceled(self.cancel)?;
        let bytes = bytes.next_multiple_of(BLOCK) as u64;
        if self.allowance < bytes {
            self.allowance = disk_space(&self.root)?
                .spare
                .min(SPACE_CHECK_INTERVAL + bytes);
        }
        self.allowance = self.allowance.checked_sub(bytes).ok_or(Errno::NOSPC)?;
        self.has_changed = true;
        Ok(())
    }
}

/// Creates a directory that only its owner can enter, unless it exists. Parents are not created, so
/// that a removed volume does not reappear.
pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Removes a file or a tree that no container can reach, if it exists. Unlike `remove_dir_all`, this
/// cannot overflow the stack, and fails at a mount point instead of emptying it.
pub(crate) fn remove_tree(path: &Path) -> io::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    match reader::if_present(File::open(parent))? {
        Some(parent) => remove_at(&parent.into(), name),
        None => Ok(()),
    }
}

fn remove_at(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let mut dir = parent.try_clone()?;
    let mut names = vec![name.to_owned()];
    let mut ancestors = Vec::new();
    loop {
        let Some(name) = names.last() else {
            let Some((id, remaining)) = ancestors.pop() else {
                return Ok(());
            };
            (dir, names) = (reader::open_dir(&dir, OsStr::new(".."))?, remaining);
            if Stat::at(&dir, "")?.id != id {
                return Err(Errno::STALE.into());
            }
            continue;
        };

        let removed = match fs::unlinkat(&dir, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => fs::unlinkat(&dir, name, AtFlags::REMOVEDIR),
            result => result,
        };
        match removed {
            Ok(()) | Err(Errno::NOENT) => _ = names.pop(),
            Err(Errno::NOTEMPTY) => {
                let id = Stat::at(&dir, "")?.id;
                dir = reader::open_dir(&dir, name)?;
                ancestors.push((id, std::mem::replace(&mut names, reader::list(&dir)?)));
                if names.is_empty() {
                    return Err(Errno::NOTEMPTY.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Replaces the zero blocks of a regular file with holes.
pub(super) fn sparsify(inode: &Inode) -> io::Result<()> {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    let attributes = inode.attributes()?;
    let file = inode.open(OFlags::RDWR)?;
    let mut buffer = reader::chunk_buffer(inode.stat.size);

    // The end of the last block with data. The gaps between extents are punched too, because restic
    // preallocates them.
    let mut position = 0;
    for (offset, length) in reader::chunks(&reader::extents(&file, inode.stat.size)?) {
        file.read_exact_at(&mut buffer[..length], offset)?;
        for (block, start) in buffer[..length]
            .chunks(BLOCK)
            .zip((offset..).step_by(BLOCK))
        {
            if *block != ZEROS[..block.len()] {
                punch(&file, position..start)?;
                position = start + block.len() as u64;
            }
        }
    }

    punch(&file, position..inode.stat.size)?;
    if inode.attributes()? != attributes {
        apply(inode, &attributes)?;
    }
    Ok(())
}

fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    if !range.is_empty() {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fs::fallocate(file, flags, range.start, range.end - range.start)?;
    }
    Ok(())
}

fn apply(inode: &Inode, attributes: &Attributes) -> io::Result<()> {
    let path = inode.proc_path();
    let (user, group) = attributes.owner;
    // The owner comes first, because changing it clears capabilities and the set-user-ID bit.
    std::os::unix::fs::chown(&path, Some(user), Some(group))?;

    for (name, value) in &attributes.xattrs {
        fs::setxattr(&path, &name[..], value, XattrFlags::empty()).map_err(|error| {
            let name = name[..name.len().min(255)].escape_ascii();
            io::Error::other(format!("cannot set extended attribute {name}: {error}"))
        })?;
    }

    if inode.stat.kind != FileType::Symlink {
        fs::chmod(&path, Mode::from_raw_mode(attributes.mode))?;
    }
    let times = timestamps(attributes.mtime);
    Ok(fs::utimensat(fs::CWD, &path, &times, AtFlags::empty())?)
}

fn timestamps(mtime: i128) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: fs::UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: mtime.div_euclid(NANOS_PER_SECOND) as _,
            tv_nsec: mtime.rem_euclid(NANOS_PER_SECOND) as _,
        },
    }
}
