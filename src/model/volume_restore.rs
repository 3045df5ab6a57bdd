//! The quorum protocol of a volume restore, and the boot gate that complements it.
//!
//! The target node writes rows to its own replica, and polls the other nodes in three rounds:
//!
//! 1. It *proposes* a unique epoch above all that it knows, like a Paxos ballot, and waits until a
//!    majority has the proposal.
//! 2. After the download, a majority *confirms* that it has seen no higher proposal and no other
//!    restore. Majorities intersect, so at most one of two overlapping restores passes this round.
//! 3. It *commits* [`VolumeMove::restored`](super::volume_move::VolumeMove::restored) and waits
//!    until a majority has that. A former owner that boots later learns of it at its [`BootGate`].
//!
//! A proposal locks nothing, so an interrupted restore needs no cleanup.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};

/// Whether a node may start instances on its volumes. In a cluster of three or more nodes, a
/// booting node must first sync with a majority, because they may have been restored elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BootGate {
    #[default]
    Open,
    /// The node has just started. Events are queued.
    Syncing,
    /// The sync is overdue. Events that need a new instance are rejected.
    Fenced,
}

impl BootGate {
    /// The reason for a start that the gate has refused.
    pub const REASON: &str = "the node that stores the volume is fenced until it has synced with \
        a majority of the nodes, because the volume may have been restored \
        elsewhere; start the offline nodes or, if they are lost and the volume \
        was not restored, run `maelctl node unfence NODE`";
}

/// The restore epochs of one volume in one node's replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Epochs {
    pub proposed: u64,
    pub committed: u64,
}

/// Restore epochs by volume name.
pub type VolumeEpochs = BTreeMap<String, Epochs>;

/// Another restore of the named volume has won.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this restore was superseded by another restore of volume {0}")]
pub struct Superseded(pub String);

/// Collects the acknowledgments for one restore on its target node.
#[derive(Debug, Clone)]
pub struct RestoreQuorum {
    epoch: u64,
    /// The epochs before this restore.
    base: VolumeEpochs,
    is_committed: bool,
    /// The nodes that have acknowledged the current round.
    acks: BTreeSet<NodeId>,
}

impl RestoreQuorum {
    /// Begins the proposal round on `node`, whose replica has the epochs `base`.
    pub fn new(node: NodeId, base: VolumeEpochs) -> Self {
        let highest = base
            .values()
            .map(|epochs| epochs.proposed.max(epochs.committed));
        // The high half counts restores, and the low half breaks ties between nodes.
        let count = (highest.max().unwrap_or(0) >> 32) + 1;
        Self {
            epoch: (count << 32) | (hash64(&node.0.to_be_bytes()) >> 32),
            base,
            is_committed: false,
            acks: BTreeSet::new(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn volumes(&self) -> BTreeSet<String> {
        self.base.keys().cloned().collect()
    }

    /// Begins a confirmation round. Only responses to later requests may be passed on.
    pub fn confirm(&mut self) {
        self.acks.clear();
    }

    /// Begins the last round, once the restore is durable in the local replica.
    pub fn commit(&mut self) {
        self.acks.clear();
        self.is_committed = true;
    }

    /// Handles the durable epochs of a node, which may be the local one.
    ///
    /// # Errors
    /// The node knows of a restore that wins over this one.
    pub fn handle_response(
        &mut self,
        from: NodeId,
        epochs: &VolumeEpochs,
    ) -> Result<(), Superseded> {
        let mut has_all = true;
        for (volume, base) in &self.base {
            let theirs = epochs.get(volume).copied().unwrap_or_default();
            let (seen, is_outdated) = if self.is_committed {
                (theirs.committed, false)
            } else {
                (theirs.proposed, theirs.committed > base.committed)
            };
            has_all &= seen >= self.epoch;
            if mutants::is(Mutant::SupersededRestore) {
                continue;
            }
            if seen > self.epoch || is_outdated {
                return Err(Superseded(volume.clone()));
            }
        }
        if has_all {
            self.acks.insert(from);
        }
        Ok(())
    }

    /// Returns a volume of which another restore has committed since this one began.
    pub fn restored_meanwhile(&self, epochs: &VolumeEpochs) -> Option<&String> {
        self.base.iter().find_map(|(volume, base)| {
            (epochs.get(volume)?.committed > base.committed).then_some(volume)
        })
    }

    /// Whether a majority of `members` has acknowledged the current round.
    pub fn is_reached(&self, members: &BTreeSet<NodeId>) -> bool {
        is_majority(&self.acks, members)
    }
}

/// Whether `nodes` include more than half of `members`.
pub fn is_majority(nodes: &BTreeSet<NodeId>, members: &BTreeSet<NodeId>) -> bool {
    nodes.intersection(members).count() * 2 > members.len()
}

/// Merges concurrently written proposals. The highest epoch wins.
pub fn read_proposal<'a>(siblings: impl IntoIterator<Item = &'a [u8]>) -> Option<u64> {
    let siblings = siblings.into_iter();
    siblings
        .filter_map(|bytes| serde_json::from_slice(bytes).ok())
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epochs(proposed: u64, committed: u64) -> VolumeEpochs {
        [(
            "data".to_owned(),
            Epochs {
                proposed,
                committed,
            },
        )]
        .into()
    }

    #[test]
    fn each_round_needs_its_own_majority_of_members() {
        let members = [1, 2, 3, 4].map(NodeId).into();
        let mut quorum = RestoreQuorum::new(NodeId(1), epochs(0, 0));
        let epoch = quorum.epoch();
        for (lagging, current) in [
            (epochs(0, 0), epochs(epoch, 0)),
            // A mere proposal does not undo a committed restore.
            (epochs(epoch, 0), epochs(epoch + 1, epoch)),
        ] {
            for (node, theirs) in [(1, &current), (2, &current), (9, &current), (3, &lagging)] {
                assert_eq!(quorum.handle_response(NodeId(node), theirs), Ok(()));
                assert!(!quorum.is_reached(&members));
            }
            assert_eq!(quorum.handle_response(NodeId(3), &current), Ok(()));
            assert!(quorum.is_reached(&members));
            quorum.commit();
        }
    }

    #[test]
    fn higher_proposal_or_intervening_commit_supersedes_a_restore() {
        let mut first = RestoreQuorum::new(NodeId(2), epochs(0, 0));
        let mut second = RestoreQuorum::new(NodeId(1), epochs(first.epoch(), 0));
        let proposed = epochs(second.epoch(), 0);
        assert!(first.handle_response(NodeId(3), &proposed).is_err());
        assert!(second.handle_response(NodeId(3), &proposed).is_ok());
        let committed = epochs(second.epoch(), first.epoch());
        assert!(second.handle_response(NodeId(3), &committed).is_err());
    }
}
