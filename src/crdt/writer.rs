//! The registry write pipeline: apply in memory, commit to disk, then publish or roll back.
//!
//! Edits made before the next [`Writer::poll_output`] share a group commit. If it fails, they are
//! rolled back in reverse order. Rows from peers cannot be rolled back, so their commit is retried
//! until it succeeds, blocking other changes.
//!
//! Sans-IO, and rows are opaque. The daemon and the simulations both drive it by submitting inputs
//! and edits, then executing all outputs in order.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::{Mono, Now};

use crate::replica::{self, Replica, SyncState};
use crate::{Change, Hlc, Key, PutError, Write, WriteReceipt};

#[cfg(test)]
mod tests;

/// Maximum edits and inputs to submit before executing the outputs. Larger batches add latency
/// without improving disk throughput.
pub const BATCH_MAX: usize = 64;

/// Retry delay after a disk error. A full disk is unlikely to recover sooner.
const DISK_RETRY: Duration = Duration::from_secs(1);

/// A membership change relevant to replication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerChange {
    /// The nodes that are alive, and all that belong to the cluster.
    Members {
        alive: BTreeSet<NodeId>,
        known: BTreeSet<NodeId>,
    },
    /// A node came up; triggers anti-entropy.
    Connected(NodeId),
    /// A node is down, or a frame could not be sent to it.
    Unreachable(NodeId),
}

#[derive(Debug)]
enum Input {
    Frame(NodeId, Bytes),
    Peer(PeerChange),
}

/// An action for the caller to execute. `R` is an edit's receipt, which the caller uses to respond
/// to it.
#[derive(Debug)]
pub enum Output<R> {
    /// Send this frame. All rows in it are durable.
    Send { to: NodeId, frame: Bytes },
    /// Persist this atomically, then call [`Writer::handle_commit`].
    Commit(Commit<R>),
    /// Probe for disk recovery by writing and removing some data, then call
    /// [`Writer::handle_test`].
    TestDisk,
    /// Peers have changed these rows, and the changes are durable.
    Merged(Vec<Key>),
    /// These edits are durable, and have changed these rows.
    Acknowledge { keys: Vec<Key>, edits: Vec<R> },
    /// These edits failed to commit and were rolled back.
    Undone { keys: Vec<Key>, edits: Vec<R> },
}

/// A set of rows to persist atomically.
#[derive(Debug)]
pub struct Commit<R> {
    /// Rows to persist. For duplicate keys, the last row wins.
    pub changes: Vec<Change>,
    /// Keys to remove from the store.
    pub forgotten: Vec<Key>,
    /// The high-water mark of the clock.
    pub hlc: Hlc,
    /// The new state of the replication, if it has changed.
    pub saved: Option<SyncState>,
    edits: Vec<(R, WriteReceipt)>,
}

impl<R> Commit<R> {
    /// The receipts of the edits in this commit. Empty if the rows came from peers.
    pub fn edits(&self) -> impl ExactSizeIterator<Item = &R> {
        self.edits.iter().map(|(receipt, _)| receipt)
    }

    /// The keys of all rows that this commit changes or removes. Removed keys are included because
    /// they may have been visible until anti-entropy revealed their deletion.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let changed = self.changes.iter().map(|change| &change.key);
        changed.chain(&self.forgotten)
    }
}

/// The reason an edit was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("cannot write to this node's disk; free up disk space")]
    Blocked,
    #[error(transparent)]
    Put(#[from] PutError),
}

/// Serializes all changes to a [`Replica`].
///
/// Invariant: local edits and remote rows are never uncommitted at the same time. An edit therefore
/// only sees rows that are durable or in its own commit, and nothing depends on an edit that may be
/// rolled back.
#[derive(Debug)]
pub struct Writer<R> {
    replica: Replica,
    /// Edits applied in memory but not yet committed.
    edits: Vec<(R, WriteReceipt)>,
    /// Inputs deferred until the pending edits are committed; at most [`BATCH_MAX`].
    inputs: Vec<Input>,
    /// Whether a commit is in flight.
    is_committing: bool,
    /// A failed commit of remote rows, awaiting retry.
    failed_commit: Option<Commit<R>>,
    /// Time of the next disk retry. `None` while the disk is healthy.
    retry_at: Option<Mono>,
    /// The result of the last commit.
    result: Option<Output<R>>,
}

impl<R> Writer<R> {
    /// Creates a writer. `disk_works` is whether the last disk write succeeded.
    #[must_use]
    pub fn new(replica: Replica, disk_works: bool, now: Mono) -> Self {
        Self {
            replica,
            edits: Vec::new(),
            inputs: Vec::new(),
            is_committing: false,
            failed_commit: None,
            retry_at: (!disk_works).then_some(now),
            result: None,
        }
    }

    /// The underlying replica, including uncommitted rows.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Whether the last write to the disk succeeded.
    #[must_use]
    pub fn disk_works(&self) -> bool {
        self.retry_at.is_none()
    }

    /// Whether edits are rejected because a commit is pending.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.failed_commit.is_some() || self.is_committing || self.replica.must_commit()
    }

    /// The peers with which this node has fully caught up since startup. `None` while some of their
    /// rows have not been reported in [`Output::Merged`].
    #[must_use]
    pub fn synced_peers(&self) -> Option<BTreeSet<NodeId>> {
        (!self.is_blocked() && self.result.is_none()).then(|| self.replica.heard().collect())
    }

    /// Applies an edit atomically in memory and returns the changed keys. The receipt is returned
    /// in [`Output::Acknowledge`] or [`Output::Undone`], even for a no-op, because the existing
    /// value may come from an uncommitted edit.
    ///
    /// # Errors
    /// On error, nothing is changed and `receipt` is not called.
    pub fn write(
        &mut self,
        writes: Vec<Write>,
        now: Now,
        receipt: impl FnOnce(&WriteReceipt, &Replica) -> R,
    ) -> Result<Vec<Key>, WriteError> {
        if self.is_blocked() {
            return Err(WriteError::Blocked);
        }

        let written = self.replica.write(writes, now.wall)?;
        let keys = written
            .changed
            .iter()
            .map(|change| change.key.clone())
            .collect();
        self.edits.push((receipt(&written, &self.replica), written));
        Ok(keys)
    }

    /// Queues a frame received from a peer. An invalid frame is counted in [`replica::Stats`] and
    /// ignored.
    pub fn handle_frame(&mut self, from: NodeId, frame: Bytes) {
        self.inputs.push(Input::Frame(from, frame));
    }

    pub fn handle_peer(&mut self, change: PeerChange) {
        self.inputs.push(Input::Peer(change));
    }

    /// Handles the result of an [`Output::Commit`].
    pub fn handle_commit(&mut self, commit: Commit<R>, is_durable: bool, now: Now) {
        self.is_committing = false;
        self.handle_test(is_durable, now.mono);

        let keys = commit.keys().cloned().collect();
        match (commit.edits.is_empty(), is_durable) {
            (true, true) => self.result = Some(Output::Merged(keys)),
            (true, false) => self.failed_commit = Some(commit),
            (false, true) => {
                self.replica.publish(&commit.changes, now);
                let edits = commit.edits.into_iter().map(|(edit, _)| edit).collect();
                self.result = Some(Output::Acknowledge { keys, edits });
            }
            (false, false) => {
                let (edits, mut receipt): (_, Vec<_>) = commit.edits.into_iter().unzip();
                if mutants::is(Mutant::UndoneInOrder) {
                    receipt.reverse();
                }
                for undo in receipt.into_iter().rev() {
                    self.replica.undo(undo);
                }
                self.result = Some(Output::Undone { keys, edits });
            }
        }
    }

    /// Handles the result of an [`Output::TestDisk`] probe.
    pub fn handle_test(&mut self, is_durable: bool, now: Mono) {
        self.retry_at = (!is_durable).then(|| now.after(DISK_RETRY));
    }

    /// The deadline for the next call to [`Writer::poll_output`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Mono> {
        let replica = if self.is_blocked() {
            None
        } else {
            self.replica.poll_timeout()
        };
        replica.into_iter().chain(self.retry_at).min()
    }

    /// Returns the next action. Call until it returns `None`.
    pub fn poll_output(&mut self, now: Now) -> Option<Output<R>> {
        if self.result.is_some() {
            // Emit frames before the commit result, so that peers commit while this node applies
            // the change.
            let frame = self.replica.poll_frame();
            let send = frame.map(|(to, frame)| Output::Send { to, frame });
            return send.or_else(|| self.result.take());
        }
        if self.is_committing {
            return None;
        }

        if !self.edits.is_empty() {
            return Some(self.commit_edits());
        }

        // Inputs may merge remote rows, so they wait until no local edit is uncommitted.
        for input in std::mem::take(&mut self.inputs) {
            self.apply(input, now);
        }

        let is_retry_due = self.retry_at.is_some_and(|at| at <= now.mono);
        if self.failed_commit.is_some() {
            let commit = self.failed_commit.take_if(|_| is_retry_due)?;
            return Some(self.commit(commit));
        }

        let mut output = self.replica.poll_output();
        if output.is_none() && self.replica.poll_timeout().is_some_and(|at| at <= now.mono) {
            self.replica.handle_timeout(now);
            output = self.replica.poll_output();
        }
        match output {
            Some(replica::Output::Send { to, frame }) => Some(Output::Send { to, frame }),
            Some(replica::Output::Commit {
                changes,
                forgotten,
                hlc,
                saved,
            }) => Some(self.commit(Commit {
                changes,
                forgotten,
                hlc,
                saved,
                edits: Vec::new(),
            })),
            None => is_retry_due.then_some(Output::TestDisk),
        }
    }

    fn apply(&mut self, input: Input, now: Now) {
        let replica = &mut self.replica;
        match input {
            // Drop incoming frames while a failed commit awaits retry; anti-entropy repairs the
            // loss.
            Input::Frame(..) if self.failed_commit.is_some() => {}
            Input::Frame(from, bytes) => _ = replica.handle_frame(from, &bytes, now),
            Input::Peer(PeerChange::Members { alive, known }) => {
                replica.set_members(alive, known, now);
            }
            Input::Peer(PeerChange::Connected(peer)) => replica.connected(peer, now),
            Input::Peer(PeerChange::Unreachable(peer)) => replica.unreachable(peer, now),
        }
    }

    fn commit_edits(&mut self) -> Output<R> {
        debug_assert!(!self.is_blocked(), "remote rows are uncommitted");

        let edits = std::mem::take(&mut self.edits);
        let changes: Vec<Change> = edits
            .iter()
            .flat_map(|(_, receipt)| &receipt.changed)
            .cloned()
            .collect();

        if changes.is_empty() {
            let edits = edits.into_iter().map(|(edit, _)| edit).collect();
            let keys = Vec::new();
            return Output::Acknowledge { keys, edits };
        }
        self.commit(Commit {
            changes,
            forgotten: Vec::new(),
            hlc: self.replica.registry().hlc(),
            saved: None,
            edits,
        })
    }

    fn commit(&mut self, commit: Commit<R>) -> Output<R> {
        self.is_committing = true;
        Output::Commit(commit)
    }
}
