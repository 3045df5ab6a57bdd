//! Copies the directory trees of volumes, for moves, snapshots and seeds.
//!
//! A copy preserves owners, modes, modification times, symbolic and hard links, extended attributes,
//! ACLs and holes. This code runs as root on trees and archives that a container controls, so all
//! access goes through one `reader` and one `writer`, which never follow a symbolic link.
//!
//! Functions that are not `async` block. Dropping a future or a stream cancels its blocking work.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use maelstrom_base::hash::Hash64;
use maelstrom_base::time::Wall;
use maelstrom_io::disk::try_on_disk;
use rustix::fs::FileType;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::reader::{Entry, Walk};

pub(super) mod archive;
pub(super) mod delta;
mod error;
pub(super) mod extract;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub(super) mod merge;
pub(super) mod postgres;
pub(super) mod reader;
pub(super) mod staging;
pub(super) mod writer;

pub use error::CopyError;
pub use staging::{Staged, StagingMethod};

/// Bytes that are read, compared and written at a time. Two chunks fit in the CPU's L2 cache.
const CHUNK: usize = 128 << 10;

/// Bounds of the disk space that is reserved for applications, in bytes. The minimum is above the
/// watermarks at which a node drains because of disk pressure.
const RESERVE_MIN: u64 = 32 << 20;
const RESERVE_MAX: u64 = 5 << 30;

/// Upper bound of the inodes that are reserved for applications.
const INODE_RESERVE_MAX: u64 = 50_000;

/// Counts the bytes that a copy has processed, for progress reports.
pub type ByteCounter = Arc<AtomicU64>;

/// The size of a tree. A file with several hard links counts once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Allocated bytes, as reported by `du`.
    pub bytes: u64,
    /// The total length of the regular files, including holes.
    pub apparent_bytes: u64,
    /// Like `apparent_bytes`, except that every hard link counts. restic reads this much.
    pub expanded_bytes: u64,
    /// The number of entries other than directories.
    pub files: u64,
}

impl std::ops::Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            apparent_bytes: self.apparent_bytes.saturating_add(other.apparent_bytes),
            expanded_bytes: self.expanded_bytes.saturating_add(other.expanded_bytes),
            files: self.files + other.files,
        }
    }
}

/// The capacity of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub total: u64,
    /// Free space above the reserve for applications, which is 10% of the disk and at most 5 GiB.
    /// Zero if inodes are running out.
    pub spare: u64,
}

/// Returns the capacity of the file system that contains `path`.
///
/// # Errors
/// The path does not exist or is not accessible.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(path)?;
    let total = disk.f_blocks.saturating_mul(disk.f_frsize);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let spare = if disk.f_favail < (disk.f_files / 10).min(INODE_RESERVE_MAX) {
        0
    } else {
        free.saturating_sub((total / 10).clamp(RESERVE_MIN, RESERVE_MAX))
    };
    Ok(DiskSpace { total, spare })
}

/// Deallocates the zero blocks of all files under `dir`, and keeps their metadata. Nothing else may
/// write to the tree meanwhile.
///
/// # Errors
/// Any IO error, except that the file system does not support holes.
pub fn punch_holes(dir: &Path) -> io::Result<()> {
    let mut walk = Walk::new(dir, Path::new(""))?;
    while let Some(entry) = walk.next_entry().map_err(io::Error::other)? {
        if entry.stat.kind == FileType::RegularFile
            && entry.first_link.is_none()
            && let Some(inode) = walk.open(&entry)?
        {
            match writer::sparsify(&inode) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => break,
                result => result?,
            }
        }
    }
    Ok(())
}

/// Measures a tree, which may be in use.
pub(super) fn usage(tree: &Path, cancel: &CancellationToken) -> Result<Usage, CopyError> {
    let mut walk = Walk::new(tree, Path::new(""))?;
    while walk.next_entry()?.is_some() {
        check_canceled(cancel)?;
    }
    Ok(walk.usage)
}

/// A time just after the last change to a tree. Ignores timestamps in the future, which a clock that was set
/// back has left.
pub(super) fn last_change(tree: &Path, cancel: &CancellationToken) -> Result<Wall, CopyError> {
    /// The kernel takes timestamps from a clock that lags by up to one tick.
    const TICK: Duration = Duration::from_millis(10);

    let mut last = 0;
    let mut walk = Walk::new(tree, Path::new(""))?;
    while let Some(Entry { stat, .. }) = walk.next_entry()? {
        check_canceled(cancel)?;
        if stat.ctime > last && stat.ctime <= staging::now() {
            last = stat.ctime;
        }
    }
    Ok(Wall((last / 1_000_000).try_into().unwrap_or_default()).after(TICK))
}

/// A hash that changes with any entry of a tree, but not with a reboot.
pub(super) fn fingerprint(tree: &Path, cancel: &CancellationToken) -> Result<u64, CopyError> {
    let mut hash = Hash64::default();
    let mut walk = Walk::new(tree, Path::new(""))?;
    while let Some(Entry { path, stat, .. }) = walk.next_entry()? {
        check_canceled(cancel)?;
        let stamp = [stat.id.1.into(), stat.size.into(), stat.ctime].map(i128::to_le_bytes);
        hash.bytes(path.as_os_str().as_encoded_bytes());
        hash.bytes(stamp.as_flattened());
    }
    Ok(hash.finish())
}

/// The [`fingerprint`] that a tree has had since `time`, or `None` if it has changed after that.
pub(super) fn fingerprint_since(
    tree: &Path,
    time: Wall,
    cancel: &CancellationToken,
) -> Result<Option<u64>, CopyError> {
    // In the other order, a change between the two walks would be missed.
    let fingerprint = fingerprint(tree, cancel)?;
    Ok((last_change(tree, cancel)? <= time).then_some(fingerprint))
}

/// Runs `work` on the blocking pool, with a token that is canceled when the future is dropped.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce(&CancellationToken) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    let cancel = CancellationToken::new();
    let _guard = cancel.clone().drop_guard();
    try_on_disk(move || work(&cancel)).await
}

pub(super) fn check_canceled(cancel: &CancellationToken) -> io::Result<()> {
    if cancel.is_cancelled() {
        return Err(canceled());
    }
    Ok(())
}

fn canceled() -> io::Error {
    io::Error::other("the volume copy was canceled")
}

/// Streams the output of blocking `work`.
pub(super) fn produce(
    work: impl FnOnce(&mut dyn Write) -> Result<(), CopyError> + Send + 'static,
) -> stream::BoxStream<'static, Result<Bytes, CopyError>> {
    // A few chunks let the disk and the network work in parallel.
    let (sender, mut receiver) = mpsc::channel(4);
    let result = stream::once(blocking(move |_| {
        let mut output = BufWriter::with_capacity(CHUNK, ChannelWriter(sender));
        work(&mut output)?;
        Ok(output.flush()?)
    }));
    let failure = result.filter_map(|result| std::future::ready(result.err().map(Err)));
    let chunks = stream::poll_fn(move |task| receiver.poll_recv(task));
    stream::select(chunks.map(Ok), failure).boxed()
}

/// Feeds `input` to blocking `work`.
pub(super) async fn consume<T: Send + 'static>(
    input: impl AsyncRead + Unpin + Send + 'static,
    work: impl FnOnce(&mut dyn Read, &CancellationToken) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    blocking(move |cancel| {
        let input = BlockingReader { input, cancel };
        work(&mut BufReader::with_capacity(CHUNK, input), cancel)
    })
    .await
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| canceled())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct BlockingReader<'a, R> {
    input: R,
    cancel: &'a CancellationToken,
}

impl<R: AsyncRead + Unpin> Read for BlockingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.cancel.run_until_cancelled(self.input.read(buffer));
        Handle::current().block_on(read).ok_or_else(canceled)?
    }
}

#[cfg(test)]
mod tests;
