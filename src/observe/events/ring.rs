//! Ring buffer of one node's latest entries, in blocks that are the unit of replication.

use std::collections::VecDeque;
use std::time::Duration;

use maelstrom_base::time::Wall;
use serde::{Deserialize, Serialize};

use crate::events::Entry;

/// The maximum number of entries in a block. Each new entry sends its whole block again: at some
/// 200 bytes per entry that is 1.5 KiB to each peer on average, about two packets.
const BLOCK_ENTRIES: usize = 16;

/// Size in bytes at which a block is sealed, so that long texts do not inflate it. The row limit is
/// 64 KiB.
const BLOCK_BYTES: usize = 4096;

/// Blocks retained per node. Their 512 entries cover 170 instance lifecycles and take 100 to 150
/// KiB. Every node holds all nodes' blocks: about 5 MiB with 50 nodes.
pub(crate) const BLOCKS_PER_NODE: usize = 32;

/// Maximum entries retained per node.
pub(crate) const ENTRIES_PER_NODE: usize = BLOCKS_PER_NODE * BLOCK_ENTRIES;

/// Largest backward clock step that is clamped. After a larger one, entries use the corrected time
/// so that time-range queries find them.
const BACKWARD_CLOCK_STEP_MAX: Duration = Duration::from_secs(60);

/// Consecutive entries of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBlock {
    /// Incarnation of the node that wrote the entries.
    pub incarnation: u64,
    pub name: String,
    /// The sequence number of the first entry, counted since node startup.
    pub first: u64,
    /// The entries, oldest first.
    pub entries: Vec<Entry>,
}

impl EventBlock {
    /// Encodes the block as a JSON row value, so that newer versions can add fields.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serializing strings and integers cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes the value of a row; `None` if it is not a block.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(Self::is_valid)
    }

    /// Whether the block's sequence numbers are plausible. Huge values are rejected because they
    /// could overflow.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.first < u64::MAX / 2
    }
}

fn size(entry: &Entry) -> usize {
    // Estimate about 100 bytes for the entry's other fields.
    100 + entry.text.len()
        + entry.output.lines().map(str::len).sum::<usize>()
        + entry.subject.parts().1.len()
        + entry.component.as_ref().map_or(0, String::len)
}

/// The latest entries of one node, in its current incarnation.
#[derive(Debug)]
pub struct EventRing {
    incarnation: u64,
    name: String,
    /// The total number of blocks created, including evicted ones.
    block_count: u64,
    blocks: VecDeque<EventBlock>,
    /// Size of the newest block in bytes.
    bytes: usize,
}

impl EventRing {
    /// An empty ring. `incarnation` must be greater than at any earlier start of this node.
    #[must_use]
    pub fn new(incarnation: u64, name: &str) -> Self {
        Self {
            incarnation,
            name: name.to_owned(),
            block_count: 0,
            blocks: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Appends an entry, and returns its block with that block's index among [`BLOCKS_PER_NODE`]. Timestamps
    /// are clamped across small backward clock steps to preserve order.
    pub fn push(&mut self, mut entry: Entry) -> (u64, &EventBlock) {
        let last = self
            .blocks
            .back()
            .and_then(|block| block.entries.last())
            .filter(|last| last.at.since(entry.at) <= BACKWARD_CLOCK_STEP_MAX);
        entry.at = entry.at.max(last.map_or(Wall(0), |last| last.at));

        let is_full =
            |block: &EventBlock| block.entries.len() >= BLOCK_ENTRIES || self.bytes >= BLOCK_BYTES;
        let next = self
            .blocks
            .back()
            .map_or(0, |block| block.first + block.entries.len() as u64);
        if self.blocks.back().is_none_or(is_full) {
            self.block_count += 1;
            self.bytes = 0;
            if self.blocks.len() == BLOCKS_PER_NODE {
                self.blocks.pop_front();
            }
            let incarnation = self.incarnation;
            let name = self.name.clone();
            self.blocks.push_back(EventBlock {
                incarnation,
                name,
                first: next,
                entries: Vec::new(),
            });
        }

        self.bytes += size(&entry);
        let index = self.block_count.saturating_sub(1) % BLOCKS_PER_NODE as u64;
        let newest = self.blocks.len() - 1;
        let block = &mut self.blocks[newest];
        block.entries.push(entry);
        (index, block)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_model::event_kind::EventKind;

    use super::*;
    use crate::events::Subject;

    fn entry(at: u64, text: &str) -> Entry {
        Entry::new(
            Wall(at),
            EventKind::Put,
            Subject::Component("api".into()),
            Some("api"),
            text,
        )
    }

    #[test]
    fn sequence_numbers_continue_and_block_slots_are_reused() {
        let mut ring = EventRing::new(7, "n0");
        let mut indexes = Vec::new();
        for at in 0..(ENTRIES_PER_NODE as u64 + 20) {
            let (index, block) = ring.push(entry(at, "x"));
            assert_eq!(block.first + block.entries.len() as u64 - 1, at);
            assert_eq!(EventBlock::parse(&block.encode()).as_ref(), Some(block));
            indexes.push(index);
        }
        indexes.dedup();
        let expected: Vec<u64> = (0..BLOCKS_PER_NODE as u64).chain([0, 1]).collect();
        assert_eq!(indexes, expected);
        assert_eq!(ring.blocks.len(), BLOCKS_PER_NODE);
    }

    #[test]
    fn long_texts_seal_a_block_well_below_the_row_limit() {
        let mut ring = EventRing::new(7, "n0");
        let lengths: Vec<usize> = (0..100)
            .map(|at| {
                let block = ring.push(entry(at, &"x".repeat(9999))).1;
                assert!(block.encode().len() < 2 * BLOCK_BYTES);
                block.entries.len()
            })
            .collect();
        assert!(
            lengths.iter().all(|length| *length < BLOCK_ENTRIES),
            "{lengths:?}"
        );
    }

    #[test]
    fn a_clock_that_was_set_back_keeps_the_order_unless_it_was_far_ahead() {
        let mut ring = EventRing::new(7, "n0");
        ring.push(entry(50, "a"));
        let block = ring.push(entry(20, "b")).1;
        assert_eq!(
            block
                .entries
                .iter()
                .map(|entry| entry.at.0)
                .collect::<Vec<_>>(),
            [50, 50]
        );
        ring.push(entry(1 << 40, "a clock that is far ahead"));
        assert_eq!(ring.push(entry(60, "c")).1.entries[3].at, Wall(60));
    }
}
