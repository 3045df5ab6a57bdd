//! Sends a tree in several archives, each with what has changed since the one before.
//!
//! All but the last are written while the tree is in use. As for a [staging copy](super::staging), a file
//! counts as unchanged only if it was flushed and old enough when it was read. Of any other, the pieces are
//! sent whose hash has changed, so a store through a memory map or with `O_DIRECT` is never missed.
//!
//! The archives are those of [`super::archive`], with two further kinds of entry:
//!
//! - One with the record [`REMOVE`] deletes its path.
//! - One with the record [`PATCH`] gives a file that size. The map of its extents follows, and then a byte
//!   for each of their [`pieces`], which is 1 if the piece's content comes next.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use maelstrom_base::hash::hash64;
use rustix::fs::{FileType, OFlags};
use tar::EntryType;

use super::CopyError;
use super::archive::{END_OF_ARCHIVE, Headers, write_entry, write_map};
use super::reader::{self, Attributes, Entry, Inode, Stat, Walk};
use super::staging::{SLACK, has_writeback, now};

pub(super) const REMOVE: &str = "MAELSTROM.remove";
pub(super) const PATCH: &str = "MAELSTROM.patch";

/// The size of a piece in bytes. The hashes take a thousandth of the data's size.
pub(super) const PIECE: usize = 16 << 10;

/// Entries or pieces after which something is sent, so that the receiver does not time out.
const HEARTBEAT: usize = 4096;

/// What the receiver has of a tree.
#[derive(Debug, Default)]
pub(crate) struct Delta {
    sent: BTreeMap<PathBuf, Sent>,
    /// Entries with an earlier ctime become clean in the next archive.
    flushed_until: Option<i128>,
}

#[derive(Debug)]
struct Sent {
    stat: Stat,
    is_link: bool,
    /// Whether every later change shows in `stat`.
    is_clean: bool,
    /// The offsets and hashes of a file's pieces, in order.
    pieces: Vec<(u64, u64)>,
}

impl Sent {
    /// Whether the receiver can update its copy to `entry`. Other paths may be links to a file's copy.
    fn is_reusable(&self, entry: &Entry) -> bool {
        let is_same_file =
            self.stat.id == entry.stat.id && !self.is_link && entry.first_link.is_none();
        self.stat.kind == entry.stat.kind
            && (entry.stat.kind == FileType::Directory
                || entry.stat.kind == FileType::RegularFile && is_same_file)
    }

    fn is_current(&self, entry: &Entry) -> bool {
        let stamp = |stat: &Stat| (stat.id, stat.size, stat.ctime, stat.mtime);
        self.is_clean && entry.first_link.is_none() && stamp(&self.stat) == stamp(&entry.stat)
    }
}

impl Delta {
    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Lets the next archive find files that need not be read again. Not worth it for the last.
    pub(crate) fn flush(&mut self, tree: &Path) -> io::Result<()> {
        let settled = now() - SLACK;
        rustix::fs::syncfs(File::open(tree)?)?;
        self.flushed_until = has_writeback(tree)?.then_some(settled);
        Ok(())
    }

    /// Writes the next archive. Nothing may change `tree` during the last. After an error, it has no end
    /// marker, and no further one can follow.
    pub(crate) fn write(
        &mut self,
        tree: &Path,
        is_last: bool,
        output: &mut dyn Write,
    ) -> Result<(), CopyError> {
        let flushed_until = self.flushed_until.take();
        let mut old = std::mem::take(&mut self.sent);
        let mut walk = Walk::new(tree, Path::new(""))?;
        let root = walk.next_entry()?.ok_or(CopyError::Changed)?;
        let root_inode = walk.open(&root)?.ok_or(CopyError::Changed)?;

        for count in 0.. {
            if count % HEARTBEAT == 0 {
                write_entry(&root, &root_inode, output)?;
                output.flush()?;
            }
            let Some(entry) = walk.next_entry()? else {
                break;
            };
            // tar cannot represent sockets, which are useless without their process.
            if entry.stat.kind == FileType::Socket {
                continue;
            }
            if old.get(&entry.path).is_some_and(|it| it.is_current(&entry)) {
                self.sent.extend(old.remove_entry(&entry.path));
                continue;
            }

            let failed = |error| CopyError::at(&entry.path, error);
            let has_first = entry.first_link.as_ref().is_none_or(|first| {
                self.sent
                    .get(first)
                    .is_some_and(|it| it.stat.id == entry.stat.id)
            });
            let Some(inode) = walk.open(&entry).map_err(failed)?.filter(|_| has_first) else {
                walk.has_raced = true;
                continue;
            };

            let pieces =
                write_change(&entry, &inode, old.remove(&entry.path), output).map_err(failed)?;
            walk.has_raced |= inode.current_stat()?.ctime != entry.stat.ctime;
            let is_link = entry.first_link.is_some();
            let sent = Sent {
                stat: entry.stat,
                is_link,
                is_clean: !is_link && flushed_until.is_some_and(|until| entry.stat.ctime < until),
                pieces,
            };
            self.sent.insert(entry.path, sent);
        }

        if is_last && walk.has_raced {
            return Err(CopyError::Changed);
        }
        for path in old.keys() {
            write_removal(path, output)?;
        }
        Ok(output.write_all(&END_OF_ARCHIVE)?)
    }
}

/// Splits extents at the multiples of [`PIECE`], so that a new hole shifts no other piece.
pub(super) fn pieces(extents: &[Range<u64>]) -> impl Iterator<Item = (u64, usize)> {
    extents.iter().flat_map(|extent| {
        let Range { start, end } = *extent;
        let boundary = move |offset: u64| (offset | (PIECE as u64 - 1)).saturating_add(1).min(end);
        let offsets = std::iter::successors(Some(start), move |offset| Some(boundary(*offset)));
        let offsets = offsets.take_while(move |offset| *offset < end);
        offsets.map(move |offset| (offset, (boundary(offset) - offset) as usize))
    })
}

/// Brings the receiver from the entry `before` to `entry`. Returns the new [`Sent::pieces`].
fn write_change(
    entry: &Entry,
    inode: &Inode,
    mut before: Option<Sent>,
    output: &mut dyn Write,
) -> io::Result<Vec<(u64, u64)>> {
    if before.take_if(|it| !it.is_reusable(entry)).is_some() {
        write_removal(&entry.path, output)?;
    }
    if entry.stat.kind != FileType::RegularFile || entry.first_link.is_some() {
        write_entry(entry, inode, output)?;
        return Ok(Vec::new());
    }

    let file = inode.open(OFlags::RDONLY)?;
    let extents = reader::extents(&file, inode.stat.size)?;
    let mut headers = Headers::new(&inode.attributes()?);
    headers.add(PATCH.as_bytes(), inode.stat.size.to_string().as_bytes());
    headers.write(&entry.path, EntryType::Regular, 0, output)?;
    write_map(&extents, inode.stat.size, output)?;

    let known = before.map(|it| it.pieces).unwrap_or_default();
    let mut buffer = reader::chunk_buffer(inode.stat.size.min(PIECE as u64));
    let mut sent = Vec::new();
    for (offset, length) in pieces(&extents) {
        let content = &mut buffer[..length];
        reader::read_padded(&file, content, offset)?;
        let piece = (offset, hash64(content));
        sent.push(piece);

        if known.binary_search(&piece).is_ok() {
            output.write_all(&[0])?;
        } else {
            output.write_all(&[1])?;
            output.write_all(content)?;
        }
        if sent.len() % HEARTBEAT == 0 {
            output.flush()?;
        }
    }
    Ok(sent)
}

fn write_removal(path: &Path, output: &mut dyn Write) -> io::Result<()> {
    let mut headers = Headers::new(&Attributes::default());
    headers.add(REMOVE.as_bytes(), b"1");
    headers.write(path, EntryType::Regular, 0, output)
}
