//! The staging copy: a private mirror of a volume that is updated incrementally, like the memory of
//! a virtual machine in pre-copy live migration.
//!
//! A pass skips an entry whose inode, size and ctime match the index. That is only sound if every
//! later write changes the ctime, so an entry is indexed as clean under these conditions:
//!
//! - Its ctime was [`SLACK`] old when it was read, because timestamps are coarse (Git's "racily
//!   clean" problem).
//! - It was flushed before it was read. A store to a dirty memory-mapped page changes no timestamp,
//!   whereas the first store after writeback does.
//! - The host has not rebooted since. After a power failure, either tree may have new data with old
//!   timestamps. This also makes it unnecessary to flush the staging copy.
//!
//! Where the file system has reflinks, files are cloned instead of copied.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_io::clock::Clock;
use rustix::fs::{FileType, OFlags};
use tokio_util::sync::CancellationToken;

use super::reader::{self, Entry, Inode, Kind, NANOS_PER_SECOND, Walk, if_present};
use super::writer::{Writer, create_private_dir, remove_tree};
use super::{ByteCounter, CopyError, Usage, check_canceled, disk_space, usage};

/// The name of the staging copy in a volume's private directory.
pub(crate) const DIR: &str = "staging";

/// The coarsest timestamp granularity of a file system, in nanoseconds.
pub(super) const SLACK: i128 = 2 * NANOS_PER_SECOND;

/// The number of files after which a pass flushes the whole file system instead of each file.
const SYNCFS_THRESHOLD: u32 = 1000;

/// Attempts and interval for locking. A canceled pass or a replaced daemon releases the lock soon.
const LOCK_RETRY: (u32, Duration) = (600, Duration::from_millis(50));

/// tmpfs has no writeback, so its timestamps never reflect stores to memory-mapped pages.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Age in nanoseconds below which a file counts as being in use, so that its clone is not kept.
const ACTIVE_PERIOD: i128 = 3600 * NANOS_PER_SECOND;

/// How the content of a file gets into the staging copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingMethod {
    /// The file is compared with its copy, which takes as much space again.
    Copy,
    /// The copy shares the file's extents (`FICLONE`), as on XFS and btrfs.
    Reflink,
}

impl StagingMethod {
    /// Returns the best method that the file system of `dir` supports.
    pub(crate) fn detect(dir: &Path) -> Self {
        let clone = || {
            let from = tempfile::tempfile_in(dir)?;
            let to = tempfile::tempfile_in(dir)?;
            io::Result::Ok(rustix::fs::ioctl_ficlone(to, from)?)
        };
        clone().map_or(Self::Copy, |()| Self::Reflink)
    }
}

/// A consistent staging copy. It is valid until the volume is staged again.
#[derive(Debug, Clone)]
pub struct Staged {
    /// A directory whose path is stable, and which contains only the tree, as `data`.
    pub dir: PathBuf,
    pub usage: Usage,
    /// A random number that changes whenever the tree does. It also changes after a reboot or an
    /// interrupted update.
    pub version: u64,
    /// How long the writers were frozen, if any had to be.
    pub freeze: Option<Duration>,
    /// Whether the tables of a database were copied beforehand, by its online backup.
    pub is_online: bool,
}

/// What a pass beside the writers has left for the frozen one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backlog {
    /// The files to visit, and the size of those that are still being written.
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    /// How long comparing the latter has taken. Zero with reflinks.
    pub(crate) time: Duration,
}

/// The state of a volume's writers during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writers {
    Running,
    /// Running, with a log that repairs whatever a copy tears or misses.
    Logged,
    /// Frozen since before this time, as returned by [`now`].
    Frozen(i128),
}

/// What an entry of the copy was made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Source {
    /// A hash of the device and inode numbers.
    inode: u64,
    /// A hash of the size and timestamps, or zero unless the entry is clean.
    stamp: u64,
}

impl Source {
    fn of(Entry { stat, .. }: &Entry) -> Self {
        let stamp = [stat.size.into(), stat.ctime, stat.mtime].map(i128::to_le_bytes);
        Self {
            inode: hash64([stat.id.0.to_le_bytes(), stat.id.1.to_le_bytes()].as_flattened()),
            stamp: hash64(stamp.as_flattened()) | 1,
        }
    }

    fn dirty(self) -> Self {
        Self { stamp: 0, ..self }
    }
}

/// Sources by the hash of their path. An entry is marked dirty before its copy is modified, so the
/// index stays valid when a pass is aborted.
type Index = BTreeMap<u64, Source>;

/// Exclusive access to the staging copy of a volume.
#[derive(Debug)]
pub(crate) struct Staging {
    live: PathBuf,
    dir: PathBuf,
    method: StagingMethod,
    index: Index,
    version: u64,
    usage: Usage,
    pub(crate) backlog: Backlog,
    /// A directory that passes leave as [`Self::update_logged`] has copied it, and its size.
    logged: Option<(PathBuf, Usage)>,
    /// Excludes canceled work that is still running, and the other daemon during an upgrade.
    _lock: File,
}

impl Staging {
    /// Locks the staging copy of the tree `live`, which is kept in the directory `private`.
    pub(crate) fn open(
        live: &Path,
        private: &Path,
        method: StagingMethod,
        cancel: &CancellationToken,
    ) -> Result<Self, CopyError> {
        create_private_dir(private)?;
        let lock = lock(private, cancel)?;

        let dir = private.join(DIR);
        let file = dir.with_extension("index");
        let saved = if dir.join("data").exists() {
            load_index(&file).ok()
        } else {
            None
        };

        // Without the file, the next daemon distrusts the copy if this one dies before `save`.
        remove_tree(&file)?;
        let (version, index) = saved.unwrap_or_else(|| (fastrand::u64(..), Index::new()));
        Ok(Self {
            live: live.to_owned(),
            dir,
            method,
            index,
            version,
            usage: Usage::default(),
            backlog: Backlog::default(),
            logged: None,
            _lock: lock,
        })
    }

    /// Fails if the copy is known not to fit. The growth of an indexed copy is checked as it happens.
    fn check_space(&self, cancel: &CancellationToken) -> Result<(), CopyError> {
        create_private_dir(&self.dir)?;
        let mut needed = 0;
        if self.index.is_empty() && self.method == StagingMethod::Copy {
            let present = usage(&self.dir, cancel)?.bytes;
            needed = usage(&self.live, cancel)?.bytes.saturating_sub(present);
        }

        if disk_space(&self.dir)?.spare <= needed {
            return Err(CopyError::NoSpace);
        }
        Ok(())
    }

    /// Copies what has changed, and adds the bytes that it reads to `copied`. Returns whether the copy
    /// equals the volume as it was when the pass began. With running writers, that is only certain
    /// if every entry was clean.
    pub(crate) fn update(
        &mut self,
        writers: Writers,
        copied: &ByteCounter,
        cancel: &CancellationToken,
    ) -> Result<bool, CopyError> {
        self.pass(Path::new(""), writers, copied, cancel)
    }

    /// Copies the directory `path` while its writers are [`Writers::Logged`]. Later passes leave it out.
    pub(crate) fn update_logged(
        &mut self,
        path: PathBuf,
        cancel: &CancellationToken,
    ) -> Result<(), CopyError> {
        self.pass(&path, Writers::Logged, &ByteCounter::default(), cancel)?;
        self.logged = Some((path, self.usage));
        Ok(())
    }

    /// Lets passes cover the whole volume again, because the log turned out to be incomplete.
    pub(crate) fn forget_logged(&mut self) {
        self.logged = None;
    }

    pub(crate) fn live(&self) -> &Path {
        &self.live
    }

    /// Gives the copy a file that the volume lacks, or has with other content, until the next pass. It
    /// gets the attributes of the file `model`.
    pub(crate) fn overlay(&mut self, path: &Path, model: &Path, content: &[u8]) -> io::Result<()> {
        for path in path.ancestors().take(2) {
            self.index
                .entry(key(path))
                .and_modify(|it| *it = it.dirty());
        }
        self.version = fastrand::u64(..);

        let cancel = CancellationToken::new();
        let mut writer = Writer::open(&self.dir.join("data"), &cancel)?;
        let attributes = writer.tree.pin(model)?.attributes()?;
        writer.remove(path)?;
        let inode = writer.create(path, &Kind::File)?;
        inode.open(OFlags::WRONLY)?.write_all(content)?;
        writer.set_attributes(&inode, &attributes)
    }

    fn pass(
        &mut self,
        start: &Path,
        writers: Writers,
        copied: &ByteCounter,
        cancel: &CancellationToken,
    ) -> Result<bool, CopyError> {
        self.check_space(cancel)?;

        let tree = self.dir.join("data");
        let mut mirror = Mirror {
            walk: Walk::new(&self.live, start)?,
            skipped: self.logged.as_ref().map(|(path, _)| &**path),
            backlog: Backlog::default(),
            writer: Writer::open(&tree, cancel)?,
            tree: &tree,
            index: &mut self.index,
            method: self.method,
            writers,
            copied,
            has_writeback: has_writeback(&self.live)?,
            flushes: 0,
            flushed_until: i128::MIN,
        };

        let pass = mirror.run(cancel);
        if mirror.writer.has_changed {
            self.version = fastrand::u64(..);
        }
        let logged = self.logged.as_ref().map(|(_, usage)| *usage);
        self.usage = mirror.walk.usage + logged.unwrap_or_default();
        self.backlog = Backlog {
            files: mirror.walk.usage.files,
            ..mirror.backlog
        };
        pass
    }

    /// Deletes the clones of files that are in use. A write to a shared extent takes new space and
    /// fragments the file, which makes the next clone slower. The other clones cost nothing, and let
    /// restic skip their files.
    pub(crate) fn release_clones(&mut self) -> Result<(), CopyError> {
        let tree = self.dir.join("data");
        let cancel = CancellationToken::new();
        if self.method == StagingMethod::Copy || !tree.exists() {
            return Ok(());
        }

        let mut walk = Walk::new(&tree, Path::new(""))?;
        let mut writer = Writer::open(&tree, &cancel)?;
        writer.use_reserve();
        while let Some(Entry { path, stat, .. }) = walk.next_entry()? {
            if stat.kind == FileType::RegularFile && stat.mtime > now() - ACTIVE_PERIOD {
                self.index.remove(&key(&path));
                writer.remove(&path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn discard(&mut self) -> io::Result<()> {
        self.index = Index::new();
        self.version = fastrand::u64(..);
        remove_tree(&self.dir)
    }

    /// Writes the index and releases the lock.
    pub(crate) fn save(self, freeze: Option<Duration>) -> io::Result<Staged> {
        let mut file = BufWriter::new(File::create(self.dir.with_extension("index"))?);
        let header = [boot_id()?, self.version, self.index.len() as u64];
        let entries = self
            .index
            .iter()
            .map(|(path, source)| [*path, source.inode, source.stamp]);
        for record in std::iter::once(header).chain(entries) {
            file.write_all(record.map(u64::to_le_bytes).as_flattened())?;
        }
        file.flush()?;

        Ok(Staged {
            dir: self.dir,
            usage: self.usage,
            version: self.version,
            freeze,
            is_online: self.logged.is_some(),
        })
    }
}

/// Returns the wall-clock time in nanoseconds, rounded up so that no existing ctime is later.
pub(crate) fn now() -> i128 {
    (i128::from(Clock::wall().0) + 1) * 1_000_000
}

pub(super) fn has_writeback(tree: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statfs(tree)?.f_type != TMPFS_MAGIC)
}

/// The state of one pass.
struct Mirror<'a> {
    walk: Walk,
    skipped: Option<&'a Path>,
    backlog: Backlog,
    writer: Writer<'a>,
    tree: &'a Path,
    index: &'a mut Index,
    method: StagingMethod,
    writers: Writers,
    copied: &'a ByteCounter,
    has_writeback: bool,
    flushes: u32,
    /// Files with an earlier ctime were flushed with the whole file system.
    flushed_until: i128,
}

impl Mirror<'_> {
    fn run(&mut self, cancel: &CancellationToken) -> Result<bool, CopyError> {
        let writers = self.writers;
        let mut is_consistent = true;
        loop {
            check_canceled(cancel)?;
            let read_at = now();
            let Some(entry) = self.walk.next_entry()? else {
                break;
            };
            if self.skipped == Some(&entry.path) {
                self.walk.skip_children(&entry);
                continue;
            }
            let failed = |error| CopyError::at(&entry.path, error);
            let key = key(&entry.path);
            let source = Source::of(&entry);

            if let Some(first) = &entry.first_link {
                let was_linked = self.link(&entry, first).map_err(failed)?;
                is_consistent &= was_linked || writers != Writers::Running;
                continue;
            }

            if self.index.get(&key) == Some(&source) {
                continue;
            }
            let Some(inode) = self.walk.open(&entry).map_err(failed)? else {
                continue;
            };

            // A ctime in the future, after the clock was set back, changes with a write as well.
            let is_settled = !(read_at - SLACK..now() + SLACK).contains(&entry.stat.ctime);
            // Flushing would prolong a freeze.
            let is_frozen = matches!(writers, Writers::Frozen(_));
            let becomes_clean = is_settled && !is_frozen && self.has_writeback;
            match self.copy(&entry, &inode, becomes_clean) {
                Ok(()) if becomes_clean => _ = self.index.insert(key, source),
                Ok(()) => self.note_backlog(&entry, read_at),
                Err(error) => return Err(failed(error)),
            }

            is_consistent &= match writers {
                Writers::Running | Writers::Logged => false,
                // This detects writers that Docker does not list, such as processes on the host.
                Writers::Frozen(since) => {
                    let ctime = inode.current_stat()?.ctime;
                    ctime == entry.stat.ctime && !(since..now()).contains(&ctime)
                }
            };
        }
        Ok(is_consistent && !self.walk.has_raced)
    }

    fn note_backlog(&mut self, entry: &Entry, read_at: i128) {
        self.backlog.bytes = self.backlog.bytes.saturating_add(entry.stat.size);
        if self.method == StagingMethod::Copy {
            self.backlog.time += Duration::from_nanos((now() - read_at).try_into().unwrap_or(0));
        }
    }

    fn copy(&mut self, entry: &Entry, inode: &Inode, becomes_clean: bool) -> io::Result<()> {
        let path = &entry.path;
        let kind = inode.kind()?;
        let source = Source::of(entry).dirty();

        // A copy with other hard links may only be overwritten with the inode that they mirror.
        let is_same_inode = self.mirrors(path, source);
        let may_overwrite =
            |old: &Inode| kind == Kind::Directory || old.stat.links == 1 || is_same_inode;
        let copy = match if_present(self.writer.tree.pin(path))? {
            Some(old) if old.kind()? == kind && may_overwrite(&old) => old,
            Some(_) => {
                self.remove(path)?;
                self.writer.create(path, &kind)?
            }
            None => self.writer.create(path, &kind)?,
        };
        self.index.insert(key(path), source);

        if kind == Kind::Directory {
            for name in self.writer.tree.read(path)?.1 {
                if self.walk.children().binary_search(&name).is_err() {
                    self.remove(&path.join(name))?;
                }
            }
        } else if kind == Kind::File {
            let file = inode.open(OFlags::RDONLY)?;
            if becomes_clean && entry.stat.ctime >= self.flushed_until {
                self.flush(&file)?;
            }
            match self.method {
                StagingMethod::Copy => self.copy_content(&file, inode.stat.size, &copy)?,
                // Only the frozen pass clones a file that is being written. It would have to wait for
                // the dirty pages, and a clone made now would just fragment the file.
                StagingMethod::Reflink if self.writers == Writers::Running && !becomes_clean => {
                    self.writer.truncate(&copy)?;
                    file.sync_data()?;
                }
                StagingMethod::Reflink => {
                    // btrfs refuses to clone a file that has the attribute `nodatacow`.
                    if rustix::fs::ioctl_ficlone(self.writer.truncate(&copy)?, &file).is_err() {
                        let empty = self.writer.tree.pin(path)?;
                        self.copy_content(&file, inode.stat.size, &empty)?;
                    }
                }
            }
        }

        self.writer.set_attributes(&copy, &inode.attributes()?)
    }

    fn copy_content(&mut self, file: &File, size: u64, copy: &Inode) -> io::Result<()> {
        let extents = reader::extents(file, size)?;
        self.writer
            .set_content(copy, size, &extents, |buffer, offset| {
                self.copied
                    .fetch_add(buffer.len() as u64, Ordering::Relaxed);
                // A truncation changes the ctime, so such a copy is never taken for a clean one.
                reader::read_padded(file, buffer, offset)
            })
    }

    fn flush(&mut self, file: &File) -> io::Result<()> {
        self.flushes += 1;
        if self.flushes == SYNCFS_THRESHOLD {
            self.flushed_until = now() - SLACK;
            rustix::fs::syncfs(file)?;
        }
        file.sync_data()
    }

    /// Makes the copy of `entry` a hard link to `first`. Returns whether it already was one.
    fn link(&mut self, entry: &Entry, first: &Path) -> io::Result<bool> {
        let source = Source::of(entry).dirty();
        if !self.mirrors(first, source) {
            self.walk.has_raced = true;
            return Ok(false);
        }

        let old = if_present(self.writer.tree.pin(&entry.path))?.map(|old| old.stat.id);
        let was_linked = old == Some(self.writer.tree.pin(first)?.stat.id);
        if !was_linked {
            self.remove(&entry.path)?;
            self.writer.link(&entry.path, first)?;
        }
        self.index.insert(key(&entry.path), source);
        Ok(was_linked)
    }

    /// Whether the copy at `path` was made from the same inode as `source`.
    fn mirrors(&self, path: &Path, source: Source) -> bool {
        self.index
            .get(&key(path))
            .is_some_and(|old| old.inode == source.inode)
    }

    /// Removes a subtree from the index and the copy. Its files can return with the same ctime, if
    /// their directory was renamed.
    fn remove(&mut self, path: &Path) -> io::Result<()> {
        let mut walk = Walk::new(self.tree, path)?;
        while let Some(entry) = walk.next_entry().map_err(io::Error::other)? {
            self.index.remove(&key(&entry.path));
        }
        self.writer.remove(path)
    }
}

fn key(path: &Path) -> u64 {
    hash64(path.as_os_str().as_bytes())
}

fn lock(dir: &Path, cancel: &CancellationToken) -> Result<File, CopyError> {
    let dir = File::open(dir)?;
    for _ in 0..LOCK_RETRY.0 {
        check_canceled(cancel)?;
        match dir.try_lock() {
            Ok(()) => return Ok(dir),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY.1),
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
    }
    Err(CopyError::Busy)
}

/// Returns the version and the index that [`Staging::save`] wrote since the host booted.
fn load_index(path: &Path) -> io::Result<(u64, Index)> {
    let mut file = BufReader::new(File::open(path)?);
    let [boot, version, count] = read_record(&mut file)?;
    if boot != boot_id()? {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let entries = (0..count).map(|_| {
        read_record(&mut file).map(|[path, inode, stamp]| (path, Source { inode, stamp }))
    });
    Ok((version, entries.collect::<io::Result<_>>()?))
}

fn read_record(file: &mut impl Read) -> io::Result<[u64; 3]> {
    let mut record = [[0; 8]; 3];
    file.read_exact(record.as_flattened_mut())?;
    Ok(record.map(u64::from_le_bytes))
}

fn boot_id() -> io::Result<u64> {
    Ok(hash64(&fs::read("/proc/sys/kernel/random/boot_id")?))
}
