//! The quorum protocol of a volume restore, and the boot fence that complements it.
//!
//! The target node writes rows to its own replica, and polls the other nodes in three rounds:
//!
//! 1. It *proposes* a unique epoch above all that it knows, like a Paxos ballot, and waits until a
//!    majority has the proposal.
//! 2. After the download, a majority *confirms* that it has seen no higher proposal and no other
//!    restore. Majorities intersect, so at most one of two overlapping restores passes this round.
//! 3. It *commits* [`VolumeMove::restored`] and waits until a majority has that. A former owner that
//!    boots later learns of it at its [`BootFence`].
//!
//! A proposal locks nothing, so an interrupted restore needs no cleanup.
//!
//! [`VolumeRestore`] orders the [`Step`]s and decides when each is complete. The daemon and the
//! simulator execute them.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::volume_move::VolumeMove;

/// Whether a node may start instances on its volumes. In a cluster of three or more nodes, a
/// booting node must first sync with a majority, because they may have been restored elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BootFence {
    #[default]
    Open,
    /// The node has just started. Events are queued.
    Syncing,
    /// The sync is overdue. Events that need a new instance are rejected.
    Fenced,
}

impl BootFence {
    /// The reason for a start that the fence has refused.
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

/// The reason why the protocol ends without success.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error(
        "no quorum: a restore needs a majority of the {0} nodes. Start the unreachable nodes, or \
         confirm that they are powered off and use `--force`"
    )]
    NoQuorum(usize),
    #[error(
        "the restore is committed on this node, but a majority of the nodes has not acknowledged \
         it; the volume's previous node may keep accepting writes that will be missing from the \
         restored volume. Reconnect the nodes, or power off the previous node"
    )]
    Unacknowledged,
    #[error("a volume was moved to another node during the restore; try again")]
    OwnerChanged,
    #[error("this restore was superseded by another restore of volume {0}")]
    Superseded(String),
    #[error("the project's node is back, or has withdrawn its recovery point")]
    OfferReplaced,
}

/// What the target node does next. A *round* calls [`VolumeRestore::handle_poll`] until it succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Write the proposal, and run a round.
    Propose,
    /// Run a round, and then call [`VolumeRestore::check_owners`].
    Confirm,
    /// Pause [`VolumeRestore::volumes_to_pause`], and wait until their instances have stopped.
    Pause,
    /// Write [`VolumeRestore::record`], call [`VolumeRestore::commit`], and run a round.
    Commit,
}

/// One restore on its target node.
#[derive(Debug, Clone)]
pub struct VolumeRestore {
    node: NodeId,
    epoch: u64,
    /// The epochs before this restore.
    base: VolumeEpochs,
    /// The owner of each volume before this restore. A new volume has none.
    owners: BTreeMap<String, NodeId>,
    is_forced: bool,
    is_committed: bool,
    /// The nodes that have acknowledged the current round.
    acks: BTreeSet<NodeId>,
    /// The nodes that responded to the last poll.
    reachable: BTreeSet<NodeId>,
    /// The recovery point of a failover. No operator has agreed to give up the owner's copy, so that
    /// counts as diverged.
    failover_point: Option<String>,
}

impl VolumeRestore {
    /// Prepares a restore on `node`, whose replica has the epochs `base`. The first step is
    /// [`Step::Propose`].
    pub fn new(
        node: NodeId,
        base: VolumeEpochs,
        owners: BTreeMap<String, NodeId>,
        is_forced: bool,
    ) -> Self {
        let highest = base
            .values()
            .map(|epochs| epochs.proposed.max(epochs.committed));
        // The high half counts restores, and the low half breaks ties between nodes.
        let count = (highest.max().unwrap_or(0) >> 32) + 1;
        Self {
            node,
            epoch: (count << 32) | (hash64(&node.0.to_be_bytes()) >> 32),
            base,
            owners,
            is_forced,
            is_committed: false,
            acks: BTreeSet::new(),
            reachable: BTreeSet::new(),
            failover_point: None,
        }
    }

    pub(crate) fn taking_over(self, failover_point: Option<String>) -> Self {
        Self {
            failover_point,
            ..self
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn volumes(&self) -> BTreeSet<String> {
        self.base.keys().cloned().collect()
    }

    /// Whether the restore overwrites the owner's copy of `volume`.
    pub fn is_in_place(&self, volume: &str) -> bool {
        self.owners.get(volume) == Some(&self.node)
    }

    /// The volumes that an instance on the target node may mount.
    pub fn volumes_to_pause(&self, has_users: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let mut volumes = self.volumes();
        volumes.retain(|volume| match self.owners.get(volume) {
            Some(owner) => *owner == self.node,
            // A component without a binding could start here at any time.
            None => has_users(volume),
        });
        volumes
    }

    /// The steps after which the data on the target node may be replaced.
    pub fn steps_before_swap(&self) -> &'static [Step] {
        if self.volumes_to_pause(|_| true).is_empty() {
            &[Step::Confirm]
        } else {
            &[Step::Confirm, Step::Pause, Step::Confirm]
        }
    }

    /// The steps that follow once the new data is durable.
    pub fn steps_after_swap(&self) -> &'static [Step] {
        // Flushing the data may have taken long. An in-place restore cannot yield any more, because
        // it has replaced the owner's copy.
        if self.base.keys().any(|volume| self.is_in_place(volume)) {
            &[Step::Commit]
        } else {
            &[Step::Confirm, Step::Commit]
        }
    }

    /// Handles the durable epochs of the nodes that responded to a poll, including the local one.
    /// Returns whether the round is complete, in which case the next poll begins a new round.
    /// `is_late` tells whether the round has timed out.
    ///
    /// # Errors
    /// Another restore wins, or no majority of `members` has acknowledged the round in time.
    pub fn handle_poll(
        &mut self,
        responses: &BTreeMap<NodeId, VolumeEpochs>,
        members: &BTreeSet<NodeId>,
        is_late: bool,
    ) -> Result<bool, ProtocolError> {
        for (node, epochs) in responses {
            self.handle_response(*node, epochs)?;
        }
        self.reachable = responses.keys().copied().collect();

        // A forced restore also waits if a majority responds, so that it gives up no guarantee
        // needlessly.
        let is_waived = self.is_forced && (is_late || !is_majority(&self.reachable, members));
        if is_waived || is_majority(&self.acks, members) {
            self.acks.clear();
            Ok(true)
        } else if !is_late {
            Ok(false)
        } else if self.is_committed {
            Err(ProtocolError::Unacknowledged)
        } else {
            Err(ProtocolError::NoQuorum(members.len()))
        }
    }

    fn handle_response(
        &mut self,
        from: NodeId,
        epochs: &VolumeEpochs,
    ) -> Result<(), ProtocolError> {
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
                return Err(ProtocolError::Superseded(volume.clone()));
            }
        }

        if has_all {
            self.acks.insert(from);
        }
        Ok(())
    }

    /// Compares the current owners with those that the steps were chosen for.
    ///
    /// # Errors
    /// They differ.
    pub fn check_owners(&self, owners: &BTreeMap<String, NodeId>) -> Result<(), ProtocolError> {
        if *owners == self.owners {
            Ok(())
        } else {
            Err(ProtocolError::OwnerChanged)
        }
    }

    /// Returns the row that commits the restore of `volume`, whose current row is `last` and whose
    /// owner is `from`.
    ///
    /// # Errors
    /// Another restore of the volume has committed since this one began.
    pub fn record(
        &self,
        volume: &str,
        last: Option<&VolumeMove>,
        from: NodeId,
    ) -> Result<VolumeMove, ProtocolError> {
        let base = self.base.get(volume).map_or(0, |base| base.committed);
        if last.is_some_and(|last| last.epoch > base) {
            return Err(ProtocolError::Superseded(volume.to_owned()));
        }

        let is_reachable = self.reachable.contains(&from) && self.failover_point.is_none();
        Ok(VolumeMove {
            failover_point: self.failover_point.clone(),
            ..VolumeMove::restored(last, self.epoch, from, self.node, is_reachable)
        })
    }

    /// Notes that the restore is durable in the local replica.
    pub fn commit(&mut self) {
        self.is_committed = true;
    }

    pub fn is_committed(&self) -> bool {
        self.is_committed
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

    /// A restore on `node` of a volume that node 1 owns.
    fn restore_on(node: u64, base: VolumeEpochs) -> VolumeRestore {
        let owners = [("data".to_owned(), NodeId(1))].into();
        VolumeRestore::new(NodeId(node), base, owners, false)
    }

    /// Polls a cluster of four members, of which `nodes` respond with `epochs`.
    fn poll(
        restore: &mut VolumeRestore,
        nodes: &[u64],
        epochs: &VolumeEpochs,
        is_late: bool,
    ) -> Result<bool, ProtocolError> {
        let responses = nodes.iter().map(|node| (NodeId(*node), epochs.clone()));
        let members = [1, 2, 3, 4].map(NodeId).into();
        restore.handle_poll(&responses.collect(), &members, is_late)
    }

    #[test]
    fn each_round_needs_its_own_majority_of_members() {
        let mut restore = restore_on(1, epochs(0, 0));
        let epoch = restore.epoch();
        for (lagging, current, is_committed) in [
            (epochs(0, 0), epochs(epoch, 0), false),
            (epochs(0, 0), epochs(epoch, 0), false),
            // A mere proposal does not undo a committed restore.
            (epochs(epoch, 0), epochs(epoch + 1, epoch), true),
        ] {
            if is_committed {
                restore.commit();
            }
            for (node, theirs) in [(1, &current), (2, &current), (9, &current), (3, &lagging)] {
                assert_eq!(poll(&mut restore, &[node], theirs, false), Ok(false));
            }
            assert_eq!(poll(&mut restore, &[3], &current, false), Ok(true));
        }
    }

    #[test]
    fn higher_proposal_or_intervening_commit_supersedes_a_restore() {
        let mut first = restore_on(2, epochs(0, 0));
        let mut second = restore_on(1, epochs(first.epoch(), 0));
        let proposed = epochs(second.epoch(), 0);
        assert!(poll(&mut first, &[3], &proposed, false).is_err());
        assert!(poll(&mut second, &[3], &proposed, false).is_ok());
        let committed = epochs(second.epoch(), first.epoch());
        assert!(poll(&mut second, &[3], &committed, false).is_err());
        let last = first.record("data", None, NodeId(1)).unwrap();
        assert!(second.record("data", Some(&last), NodeId(2)).is_err());
    }

    #[test]
    fn late_round_tells_whether_the_restore_is_committed() {
        let mut restore = restore_on(1, epochs(0, 0));
        let late = |restore: &mut _| poll(restore, &[1, 2, 3], &epochs(0, 0), true);
        assert_eq!(late(&mut restore), Err(ProtocolError::NoQuorum(4)));
        restore.commit();
        assert_eq!(late(&mut restore), Err(ProtocolError::Unacknowledged));
    }

    #[test]
    fn forced_restore_waits_only_for_a_majority_that_responds() {
        let lagging = epochs(0, 0);
        let mut restore = VolumeRestore::new(NodeId(1), lagging.clone(), BTreeMap::new(), true);
        assert_eq!(poll(&mut restore, &[1, 2, 3], &lagging, false), Ok(false));
        assert_eq!(poll(&mut restore, &[1, 2, 3], &lagging, true), Ok(true));
        assert_eq!(poll(&mut restore, &[1, 2], &lagging, false), Ok(true));
    }

    #[test]
    fn owner_that_missed_the_last_poll_may_have_diverged() {
        let mut restore = restore_on(2, epochs(0, 0));
        let proposed = epochs(restore.epoch(), 0);
        for (nodes, has_diverged) in [([1, 2, 3], false), ([2, 3, 4], true)] {
            assert_eq!(poll(&mut restore, &nodes, &proposed, false), Ok(true));
            let record = restore.record("data", None, NodeId(1)).unwrap();
            assert_eq!(record.diverged.contains(&NodeId(1)), has_diverged);
        }
    }

    #[test]
    fn restore_confirms_last_before_it_overwrites_or_fences_the_current_data() {
        use Step::{Commit, Confirm, Pause};
        let in_place = restore_on(1, epochs(0, 0));
        assert_eq!(in_place.steps_before_swap(), [Confirm, Pause, Confirm]);
        assert_eq!(in_place.steps_after_swap(), [Commit]);
        let elsewhere = restore_on(2, epochs(0, 0));
        assert_eq!(elsewhere.steps_before_swap(), [Confirm]);
        assert_eq!(elsewhere.steps_after_swap(), [Confirm, Commit]);
    }
}
