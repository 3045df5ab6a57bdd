//! Replica placement for uploaded artifacts.
//!
//! Any two nodes suffice, because a node that needs an artifact queries all peers. Rendezvous
//! hashing only spreads the replicas, and lets nodes agree without messages on which one repairs
//! under-replication.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::NodeId;
use maelstrom_model::blob::Digest;

/// Replication factor, which tolerates the loss of any one node.
pub(crate) const REPLICATION_FACTOR: usize = 2;

/// Ranks the nodes for fetching or storing a blob.
pub fn ranked(digest: Digest, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut nodes: Vec<_> = nodes.into_iter().collect();
    nodes.sort_by_cached_key(|node| {
        let mut hash = Hash64::default();
        hash.bytes(&digest.0);
        hash.bytes(&node.0.to_le_bytes());
        (Reverse(hash.finish()), *node)
    });
    nodes
}

/// An artifact's missing replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderReplication {
    pub count: usize,
    /// The replicas on nodes that are not draining.
    pub kept: usize,
    /// Candidate nodes in order of preference. A node may decline because its disk is full.
    pub candidates: Vec<NodeId>,
    /// The node with a replica that initiates replication, unless a release initiates it.
    pub asker: Option<NodeId>,
}

/// Computes an artifact's missing replicas. `holders` are the live nodes with all its blobs. Only
/// replicas on `staying` nodes, which are not draining, count.
pub fn under_replication(
    digest: Digest,
    holders: &BTreeSet<NodeId>,
    staying: &BTreeSet<NodeId>,
) -> UnderReplication {
    let kept = holders.intersection(staying).count();
    UnderReplication {
        count: REPLICATION_FACTOR.min(staying.len()).saturating_sub(kept),
        kept,
        candidates: ranked(digest, staying.difference(holders).copied()),
        asker: ranked(digest, holders.iter().copied()).first().copied(),
    }
}
