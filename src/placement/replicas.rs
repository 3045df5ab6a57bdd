//! Which nodes keep the copies of what a project has brought.
//!
//! Any two nodes will do, because a node that needs an artifact asks all others. Rendezvous hashing only
//! spreads the copies, and lets the nodes agree without messages on who makes a missing one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::base::hash::Hash64;
use crate::base::id::NodeId;
use crate::model::blob::Digest;

/// How many nodes keep each artifact, so that any one node may be lost.
pub const COPIES: usize = 2;

/// The nodes in the order in which they are asked for a blob, or asked to keep it.
pub fn ranked(digest: Digest, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut nodes = Vec::from_iter(nodes);
    nodes.sort_by_cached_key(|node| {
        let mut hash = Hash64::default();
        hash.bytes(&digest.0);
        hash.bytes(&node.0.to_le_bytes());
        (Reverse(hash.finish()), *node)
    });
    nodes
}

/// The copies that an artifact lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub count: usize,
    /// Who is asked for them, in this order. A node may refuse, because its disk is full.
    pub candidates: Vec<NodeId>,
    /// The holder that asks, if no release does.
    pub asker: Option<NodeId>,
}

/// `holders` are the live nodes that have all blobs of the artifact, and `staying` those that are not being
/// drained: a copy on any other node is about to go.
pub fn shortage(
    digest: Digest,
    holders: &BTreeSet<NodeId>,
    staying: &BTreeSet<NodeId>,
) -> Shortage {
    let kept = holders.intersection(staying).count();
    Shortage {
        count: COPIES.min(staying.len()).saturating_sub(kept),
        candidates: ranked(digest, staying.difference(holders).copied()),
        asker: ranked(digest, holders.iter().copied()).first().copied(),
    }
}
