//! Cached rendezvous ranking of nodes for one component. Hashing 1,000 nodes takes microseconds,
//! for each of up to 100,000 components.
//!
//! The ranking ignores eligibility and includes departed nodes, so a node loss does not invalidate
//! it.

use maelstrom_base::id::NodeId;

use crate::rendezvous::{InverseWeight, Key};

/// Number of ranked nodes cached in addition to twice the desired instance count. With 10% of nodes
/// down or full, only one placement search in 10^8 needs more, and 100,000 components take 24 MB.
const SPARE_NODES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RankedNode {
    pub(super) cost: u64,
    pub(super) node: NodeId,
    pub(super) host: u32,
}

/// The nodes with the lowest cost, in order. Invariant: no omitted node is cheaper than a kept one.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeRanking {
    entries: Vec<RankedNode>,
    complete: bool,
}

impl NodeRanking {
    /// Returns the number of nodes to cache for this desired count.
    pub(super) fn kept(count: u32) -> usize {
        SPARE_NODES + 2 * count as usize
    }

    /// Ranks all nodes and keeps the first `keep`, or all.
    pub(super) fn build(
        key: &Key,
        hosts: impl Iterator<Item = (NodeId, InverseWeight, u32)>,
        keep: Option<usize>,
    ) -> Self {
        let mut all = hosts.map(|(node, inverse_weight, host)| RankedNode {
            cost: key.cost(node, inverse_weight),
            node,
            host,
        });
        let mut entries: Vec<_> = all.by_ref().take(keep.unwrap_or(usize::MAX)).collect();
        entries.sort_unstable();

        let mut complete = true;
        // Insertion is cheap overall, because few of the remaining nodes rank high enough to be
        // kept.
        for new in all {
            complete = false;
            if entries.pop_if(|last| new < *last).is_some() {
                entries.insert(entries.partition_point(|entry| *entry < new), new);
            }
        }
        Self { entries, complete }
    }

    pub(super) fn is_built(&self) -> bool {
        self.complete || !self.entries.is_empty()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete
    }

    pub(super) fn get(&self, position: usize) -> Option<RankedNode> {
        self.entries.get(position).copied()
    }

    pub(super) fn first(&self, count: usize) -> &[RankedNode] {
        &self.entries[..count]
    }

    pub(super) fn last(&self) -> Option<RankedNode> {
        self.entries.last().copied()
    }

    /// The rank position just after this node, whether or not the node is retained.
    pub(super) fn after(&self, cost: u64, node: NodeId) -> usize {
        self.entries
            .partition_point(|entry| (entry.cost, entry.node) <= (cost, node))
    }

    /// Adds a new node, if it ranks high enough to be kept.
    pub(super) fn insert(&mut self, new: RankedNode) {
        if self.complete || self.last().is_some_and(|last| new < last) {
            self.entries.insert(self.after(new.cost, new.node), new);
        }
    }

    pub(super) fn purge(&mut self, host: u32) {
        self.entries.retain(|entry| entry.host != host);
    }

    /// Shrinks the list if it holds far more than `keep` entries.
    pub(super) fn trim(&mut self, keep: usize) {
        if self.entries.len() > keep + SPARE_NODES {
            self.entries.truncate(keep);
            self.entries.shrink_to_fit();
            self.complete = false;
        }
    }
}
