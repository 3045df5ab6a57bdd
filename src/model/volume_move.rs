//! State of a volume's latest move between nodes, and the access it grants each node.
//!
//! The *source* persists each stage before acting on it, so it always knows whether it still owns
//! the volume. The *target* puts data into the volume only after its copy is marked stale, and uses the copy
//! only after seeing the move complete. Safety does not depend on replication delay, so a move
//! needs neither a quorum nor a clock.
//!
//! A restore takes a volume without its owner's consent. It starts a new *epoch*, which wins over
//! all moves of earlier epochs; see [`super::volume_restore`].

use std::collections::BTreeSet;

use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};

/// The last move or restore of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The restore epoch: 0 until the first restore. Every restore raises it, and moves keep it.
    #[serde(default)]
    pub epoch: u64,
    /// Sequence number, increasing with each move of the volume.
    pub number: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub stage: Stage,
    /// The failure reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The nodes that hold or once held a stale or partial copy.
    pub stale: BTreeSet<NodeId>,
    /// The stale nodes that a restore could not fence, so that they may have continued to write.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub diverged: BTreeSet<NodeId>,
    /// The recovery point with which this epoch began, if by a failover. A copy that still equals it
    /// has not diverged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_point: Option<String>,
}

/// Stages of a move, in chronological order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The target checks that it can take the volume, and gets images and the data so far. Instances still run.
    Preparing,
    /// The instances stop, and then the rest of the data is copied.
    Copying,
    /// The move failed and the volume remains on the source node.
    Failed,
    /// The move completed and the volume is on the target node.
    Done,
}

/// Whether a node may mount a volume. Across several volumes, the most restrictive (greatest) value
/// applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum VolumeAccess {
    #[default]
    Open,
    /// Like `Paused`, but running instances stay: until their clients have exited in a move, or while
    /// this version cannot read where the volume is.
    Pausing,
    /// Temporarily denied while the volume is copied from this node or restored in place. Events
    /// are queued meanwhile.
    Paused,
    /// Denied, because the current data is on another node.
    Stale,
}

/// A failed precondition for starting a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MovePreconditionError {
    #[error("is already being moved")]
    InProgress,
    #[error("was just moved to another node; try again in a moment")]
    Elsewhere,
}

impl VolumeMove {
    /// Resolves concurrently written siblings. The most advanced one of the highest epoch wins, and
    /// every copy of an earlier epoch is stale.
    pub fn read<'a>(siblings: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let siblings = siblings.into_iter();
        let mut moves: Vec<_> = siblings
            .filter_map(|bytes| serde_json::from_slice::<Self>(bytes).ok())
            .collect();
        moves.sort_by_key(|volume_move| {
            (
                volume_move.epoch,
                volume_move.number,
                volume_move.stage,
                volume_move.to,
            )
        });
        if mutants::is(Mutant::MoveBeatsRestore) {
            moves.sort_by_key(|volume_move| volume_move.number.saturating_sub(volume_move.epoch));
        }

        let mut winner = moves.pop()?;
        for loser in &moves {
            if loser.epoch != winner.epoch {
                winner.diverged.insert(loser.holder());
                winner.fence(loser);
            }
        }
        Some(winner)
    }

    /// Whether this is a completed move to `node`, as opposed to a restore.
    pub fn has_moved_to(&self, node: NodeId) -> bool {
        self.stage == Stage::Done && self.to == node && self.number > self.epoch
    }

    /// The record of a restore on node `to` of a volume that `from` owned. `is_reachable` tells
    /// whether `from` will learn of it right away.
    pub fn restored(
        last: Option<&Self>,
        epoch: u64,
        from: NodeId,
        to: NodeId,
        is_reachable: bool,
    ) -> Self {
        let former = (from != to).then_some(from);
        let mut next = Self {
            epoch,
            // Transfers identify their move by its number, so it must not repeat one that the
            // former owner uses concurrently.
            number: epoch,
            from,
            to,
            stage: Stage::Done,
            problem: None,
            stale: former.into_iter().collect(),
            diverged: if is_reachable {
                Default::default()
            } else {
                former.into_iter().collect()
            },
            failover_point: None,
        };

        if let Some(last) = last {
            next.fence(last);
        }
        // Whatever earlier epochs say, the restored copy is current.
        debug_assert!(!next.stale.contains(&to));
        next
    }

    /// Marks all copies of an earlier epoch as stale.
    fn fence(&mut self, earlier: &Self) {
        self.stale.extend(&earlier.stale);
        self.stale.insert(earlier.holder());
        self.diverged.extend(&earlier.diverged);
        let holder = self.holder();
        self.stale.remove(&holder);
        self.diverged.remove(&holder);
    }

    /// Pauses the volume on its owner for an in-place restore. This is a move from `node` to
    /// itself, so it is aborted like any other after a crash.
    ///
    /// # Errors
    /// As for [`Self::begin`].
    pub fn pause(last: Option<&Self>, node: NodeId) -> Result<Self, MovePreconditionError> {
        if let Some(last) = last.filter(|last| last.is_moved_by(node) && last.to == node) {
            return Ok(last.clone());
        }
        Ok(Self {
            stage: Stage::Copying,
            ..Self::begin(last, node, node)?
        })
    }

    /// Starts the move that follows `last`. Only node `from` may write it.
    ///
    /// # Errors
    /// A move is in progress, or `from` does not own the volume.
    pub fn begin(
        last: Option<&Self>,
        from: NodeId,
        to: NodeId,
    ) -> Result<Self, MovePreconditionError> {
        match last {
            Some(last) if last.is_in_progress() => Err(MovePreconditionError::InProgress),
            Some(last) if last.access(from) != VolumeAccess::Open => {
                Err(MovePreconditionError::Elsewhere)
            }
            Some(_) | None => Ok(Self {
                epoch: last.map_or(0, |last| last.epoch),
                number: last.map_or(0, |last| last.number).saturating_add(1),
                from,
                to,
                stage: Stage::Preparing,
                problem: None,
                stale: last.map(|last| last.stale.clone()).unwrap_or_default(),
                diverged: last.map(|last| last.diverged.clone()).unwrap_or_default(),
                failover_point: last.and_then(|last| last.failover_point.clone()),
            }),
        }
    }

    /// Returns the next stage. Call once the target is prepared, and again once its copy is
    /// durable.
    #[must_use]
    pub fn advanced(&self) -> Self {
        let mut next = self.clone();
        match self.stage {
            Stage::Preparing => {
                next.stage = Stage::Copying;
                next.stale.insert(self.to);
                next.diverged.remove(&self.to);
            }
            Stage::Copying => {
                next.stage = Stage::Done;
                next.stale.remove(&self.to);
                if mutants::is(Mutant::OldCopyUsed) {
                    return next;
                }
                next.stale.insert(self.from);
            }
            Stage::Failed | Stage::Done => {}
        }
        next
    }

    /// Marks an in-progress move as failed, leaving the volume with the source.
    #[must_use]
    pub fn failed(&self, problem: &str) -> Self {
        let mut next = self.clone();
        if self.is_in_progress() {
            next.stage = Stage::Failed;
            next.problem = Some(problem.to_owned());
        }
        next
    }

    pub fn is_in_progress(&self) -> bool {
        self.stage < Stage::Failed
    }

    /// Whether a restore must wait for this move, because its source can still complete it.
    pub fn blocks_restore(&self, live: &BTreeSet<NodeId>) -> bool {
        self.is_in_progress() && self.from != self.to && live.contains(&self.from)
    }

    /// The node that has the data.
    pub fn holder(&self) -> NodeId {
        match self.stage {
            Stage::Done => self.to,
            Stage::Preparing | Stage::Copying | Stage::Failed => self.from,
        }
    }

    /// Whether `node` is responsible for executing or aborting the move.
    pub fn is_moved_by(&self, node: NodeId) -> bool {
        self.is_in_progress() && self.from == node
    }

    /// Whether `node` must correct a node binding that points to a node with a stale copy. Such a
    /// binding comes from a write that had not yet seen this move.
    pub fn corrects(&self, node: NodeId, bound_node: NodeId) -> bool {
        !self.is_in_progress() && self.holder() == node && self.stale.contains(&bound_node)
    }

    pub fn access(&self, node: NodeId) -> VolumeAccess {
        if self.stale.contains(&node) {
            VolumeAccess::Stale
        } else if self.stage == Stage::Copying && self.from == node {
            VolumeAccess::Paused
        } else {
            VolumeAccess::Open
        }
    }

    /// Whether the source node may start reading the volume. `instances` counts the instances that
    /// mount it on that node, including starting and stopping ones.
    pub fn may_read(&self, instances: usize) -> bool {
        if mutants::is(Mutant::CopiedInUse) {
            return self.stage == Stage::Copying;
        }
        self.stage == Stage::Copying && instances == 0
    }

    /// Whether `node` may write incoming data for move `number` into its local copy of the volume.
    pub fn may_write(&self, node: NodeId, number: u64) -> bool {
        (self.stage, self.to, self.number) == (Stage::Copying, node, number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn copying() -> VolumeMove {
        VolumeMove::begin(None, A, B)
            .expect("the move may begin")
            .advanced()
    }

    #[test]
    fn only_the_node_with_the_data_may_mount_the_volume_or_move_it() {
        use VolumeAccess::{Open, Paused, Stale};
        let done = copying().advanced();
        let failed = copying().failed("no room");
        for (last, access) in [
            (copying(), [Paused, Stale]),
            (done.failed("too late"), [Stale, Open]),
            (failed.advanced(), [Open, Stale]),
        ] {
            assert_eq!([A, B].map(|node| last.access(node)), access, "{last:?}");
            let begins = [A, B].map(|node| VolumeMove::begin(Some(&last), node, NodeId(3)).is_ok());
            assert_eq!(begins, access.map(|access| access == Open), "{last:?}");
        }
    }

    #[test]
    fn completed_move_wins_over_a_concurrent_abort() {
        let done = copying().advanced();
        let failed = copying().failed("node removed");
        let rows = [&failed, &done, &copying()]
            .map(|volume_move| serde_json::to_vec(volume_move).expect("JSON"));
        assert_eq!(VolumeMove::read(rows.iter().map(Vec::as_slice)), Some(done));
    }

    fn merged(siblings: [&VolumeMove; 2]) -> VolumeMove {
        let encoded = siblings.map(|volume_move| serde_json::to_vec(volume_move).expect("JSON"));
        let rows = encoded.iter().map(Vec::as_slice);
        let winner = VolumeMove::read(rows.clone());
        assert_eq!(winner, VolumeMove::read(rows.rev()));
        winner.expect("a winner")
    }

    #[test]
    fn restore_wins_over_any_number_of_moves_and_fences_their_targets() {
        let mut last = copying().advanced();
        for to in (3..6).map(NodeId) {
            let next = VolumeMove::begin(Some(&last), last.holder(), to);
            last = next.expect("the move may begin").advanced().advanced();
        }
        let winner = merged([&last, &VolumeMove::restored(None, 1, A, B, false)]);
        assert_eq!(winner.holder(), B);
        assert_eq!(winner.stale, [1, 3, 4, 5].map(NodeId).into());
        assert_eq!(winner.diverged, [A, NodeId(5)].into());
    }

    #[test]
    fn loser_of_two_restores_is_stale_until_the_volume_moves_there() {
        let loser = VolumeMove::restored(None, 1, A, B, true);
        let winner = merged([&loser, &VolumeMove::restored(None, 2, A, A, true)]);
        assert_eq!(winner.access(A), VolumeAccess::Open);
        assert_eq!(winner.access(B), VolumeAccess::Stale);
        assert!(VolumeMove::pause(Some(&winner), B).is_err());
        let moved = VolumeMove::begin(Some(&winner), A, B).expect("the move may begin");
        let moved = merged([&loser, &moved.advanced().advanced()]);
        assert_eq!((moved.epoch, moved.access(B)), (2, VolumeAccess::Open));
        assert!(moved.diverged.is_empty());
    }
}
