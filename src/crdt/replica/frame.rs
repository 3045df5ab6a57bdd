//! Wire format of the replication protocol.
//!
//! Frames are self-contained and may be lost, duplicated or reordered. Registers are sent in their
//! stored encoding, so kinds from newer releases pass through.

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_base::wire::{self, WireError};
use serde::{Deserialize, Serialize};

use crate::clock::Hlc;
use crate::context::{VersionVector, WRITERS_MAX};
use crate::row::{KEY_MAX, Key, REGISTER_MAX};
use crate::tree::FAN_OUT;

/// Maximum keys per row request. 16,384 (hash, digest) pairs take 256 KiB, and comparing 100,000
/// mostly shared rows takes seven requests.
pub(super) const ITEMS_MAX: usize = 16 * 1024;

/// Maximum ranges per row request: one per bucket.
pub(super) const RANGES_MAX: usize = FAN_OUT * FAN_OUT;

/// Maximum frame size in bytes: [`super::Options::chunk`] (1 MiB) of rows, one maximum-size
/// register by which the last row may overshoot, and 256 KiB for other fields.
pub(crate) const FRAME_MAX: usize = (1 << 20) + REGISTER_MAX + KEY_MAX + (256 << 10);

/// Bytes preallocated for a frame's fields other than rows.
const FRAME_OVERHEAD: usize = 64;

/// A frame decoding error. The sender is faulty or runs a newer release.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The frame was decoded, but its contents are inconsistent.
    #[error("invalid replication frame: {0}")]
    Invalid(&'static str),
}

/// A replication protocol message. Append new variants only at the end, for wire compatibility.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// The sender's root hash and version vector digest. `answer` marks a response, which gets no
    /// reply. `busy` means the sender is itself fetching and is not worth fetching from yet.
    Root {
        root: u64,
        context: u64,
        answer: bool,
        busy: bool,
    },
    /// Rows that were written on `origin` and have passed `depth` relays.
    Push {
        origin: u64,
        id: u64,
        depth: u8,
        rows: Bytes,
    },
    /// Starts an anti-entropy fetch. `groups` holds the requester's top-level hash tree sums, and
    /// is empty if the requester has no rows.
    Ask { session: u64, groups: Vec<u64> },
    /// Response to `Ask`: the row count, the version vector, a mask of differing groups and their
    /// bucket sums. The sums are omitted if either side is empty. `process` changes when the
    /// responder restarts.
    Digests {
        session: u64,
        rows: u64,
        context: Vec<(u64, u64)>,
        mask: u64,
        buckets: Bytes,
        process: u64,
    },
    /// Requests the rows in ascending, inclusive hash ranges. `items` lists the requester's (key
    /// hash, digest) pairs in those ranges, sorted.
    Want {
        session: u64,
        seq: u32,
        ranges: Vec<(u64, u64)>,
        items: Bytes,
    },
    /// Response to `Want`: the rows that are missing or different at the requester, and the hashes
    /// that only the requester has. If `next` is set, the response is truncated and the requester
    /// resumes at that hash.
    Rows {
        session: u64,
        seq: u32,
        next: Option<u64>,
        absent: Bytes,
        rows: Bytes,
        process: u64,
    },
}

impl Frame {
    /// Encodes the frame; this cannot fail for frames that are built here.
    pub(super) fn encode(&self) -> Bytes {
        let rows = match self {
            Self::Push { rows, .. } | Self::Rows { rows, .. } => rows.len(),
            Self::Root { .. } | Self::Ask { .. } | Self::Digests { .. } | Self::Want { .. } => 0,
        };
        wire::encode_sized(self, rows + FRAME_OVERHEAD)
            .unwrap_or_default()
            .into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let frame = wire::decode::<Self, FRAME_MAX>(bytes)?;
        frame.check().map(|()| frame)
    }

    fn check(&self) -> Result<(), FrameError> {
        let is_valid = match self {
            Self::Root { .. } | Self::Push { .. } => true,
            Self::Ask { groups, .. } => groups.is_empty() || groups.len() == FAN_OUT,
            Self::Digests {
                context,
                mask,
                buckets,
                ..
            } => {
                let sums = mask.count_ones() as usize * FAN_OUT * 8;
                context.len() <= WRITERS_MAX && (buckets.is_empty() || buckets.len() == sums)
            }
            Self::Want { ranges, items, .. } => {
                ranges.len() <= RANGES_MAX
                    && ranges.iter().all(|(first, last)| first <= last)
                    && ranges.is_sorted_by(|a, b| a.1 < b.0)
                    && items.len() % 16 == 0
                    && items.len() / 16 <= ITEMS_MAX
            }
            Self::Rows { absent, .. } => absent.len() % 8 == 0 && absent.len() / 8 <= ITEMS_MAX,
        };

        if is_valid {
            Ok(())
        } else {
            Err(FrameError::Invalid(
                "a list in the message has an invalid length or sort order",
            ))
        }
    }
}

/// Encodes numbers as bytes; [`unpack`] reads them.
pub(super) fn pack(words: impl IntoIterator<Item = u64>) -> Bytes {
    words.into_iter().flat_map(u64::to_le_bytes).collect()
}

pub(super) fn unpack(bytes: &Bytes) -> impl Iterator<Item = u64> {
    bytes
        .as_chunks::<8>()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word))
}

/// Reads pairs of numbers, as in [`Frame::Want`].
pub(super) fn pairs(bytes: &Bytes) -> Vec<(u64, u64)> {
    let words: Vec<u64> = unpack(bytes).collect();
    words
        .as_chunks::<2>()
        .0
        .iter()
        .map(|[hash, digest]| (*hash, *digest))
        .collect()
}

/// Appends a row to a list of rows: length and bytes of the key, length and bytes of the register.
pub(super) fn add_row(rows: &mut Vec<u8>, key: &Key, register: &[u8]) {
    let key = key.to_bytes();
    rows.extend_from_slice(&u16::try_from(key.len()).unwrap_or(u16::MAX).to_le_bytes());
    rows.extend_from_slice(&key);
    rows.extend_from_slice(
        &u32::try_from(register.len())
            .unwrap_or(u32::MAX)
            .to_le_bytes(),
    );
    rows.extend_from_slice(register);
}

/// Iterator over an encoded row list. Stops after the first error.
pub(super) struct RowIter<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for RowIter<'a> {
    /// The bytes of the key and of the register.
    type Item = Result<(&'a [u8], &'a [u8]), FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let row = self.split();
        if row.is_none() {
            self.0 = &[];
        }
        Some(row.ok_or(FrameError::Invalid("an entry is truncated")))
    }
}

impl<'a> RowIter<'a> {
    fn split(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        let (len, rest) = self.0.split_first_chunk::<2>()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (register, rest) =
            rest.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
        self.0 = rest;
        Some((key, register))
    }
}

pub(super) fn version_vector_to_wire(context: &VersionVector) -> Vec<(u64, u64)> {
    context
        .iter()
        .map(|(writer, at)| (writer.0, at.0))
        .collect()
}

pub(super) fn version_vector_from_wire(list: &[(u64, u64)]) -> VersionVector {
    list.iter()
        .map(|(writer, at)| (NodeId(*writer), Hlc(*at)))
        .collect()
}

/// Replication metadata persisted alongside the rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncState {
    /// The last time this node was verified in sync with every known member; 0 if never.
    pub synced: Wall,
    /// The version vector. Tombstones that it covers may be missing from the rows.
    pub context: VersionVector,
}

impl SyncState {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        wire::encode(&(self.synced.0, version_vector_to_wire(&self.context))).unwrap_or_default()
    }

    /// Decodes the persisted sync state.
    ///
    /// # Errors
    /// The bytes are invalid. The node must not start in that case, as deleted rows could be
    /// resurrected.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        // Size limit: two varints of at most nine bytes per writer, plus 64 bytes for the other
        // fields.
        const LIMIT: usize = WRITERS_MAX * 18 + 64;
        let (synced, context) = wire::decode::<(u64, Vec<(u64, u64)>), LIMIT>(bytes)?;
        Ok(Self {
            synced: Wall(synced),
            context: version_vector_from_wire(&context),
        })
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_testing::fixtures::assert_compatible;

    use super::*;

    #[test]
    fn released_frames_are_compatible() {
        assert_compatible::<Frame>("Frame");
    }
}
