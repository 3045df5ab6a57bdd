//! The order in which the registry changes: write in memory, commit to disk, then publish or undo.
//!
//! Edits that are made before the next [`Writer::poll_output`] share one commit. If the disk refuses
//! them, they are undone, the last one first. Rows of peers cannot be undone: their commit is
//! repeated until the disk takes it, and nothing else changes meanwhile.
//!
//! Does no IO and knows nothing of what rows mean. The daemon and the simulations drive it in the
//! same way: they hand over inputs and edits, and then carry out all outputs in order.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::base::id::NodeId;
use crate::base::mutants::{self, Bug};
use crate::base::time::{Mono, Now};
use crate::crdt::replica::{self, Replica, SyncState};
use crate::crdt::{Change, Hlc, Key, PutError, Write, Written};

#[cfg(test)]
mod tests;

/// How many edits and inputs a caller may hand over before it carries out the outputs. With more, the
/// first edit would wait longer without making the disk faster.
pub const BATCH_MAX: usize = 64;

/// The pause before a disk that failed is tried again. A full disk is not emptied faster.
const DISK_RETRY: Duration = Duration::from_secs(1);

/// A change of the members that the registry must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerChange {
    /// The nodes that are alive, and all that belong to the cluster.
    Members {
        alive: BTreeSet<NodeId>,
        known: BTreeSet<NodeId>,
    },
    /// A node is up, or up again: compare the registries.
    Connected(NodeId),
    /// A node is down, or a frame could not be sent to it.
    Unreachable(NodeId),
}

#[derive(Debug)]
enum Input {
    Frame(NodeId, Bytes),
    Peer(PeerChange),
}

/// What the caller has to do. `R` is the receipt of an edit: what the caller needs to answer it.
#[derive(Debug)]
pub enum Output<R> {
    /// Send this frame. All rows in it are durable.
    Send { to: NodeId, frame: Bytes },
    /// Store this in one step, and then call [`Writer::handle_commit`].
    Commit(Commit<R>),
    /// Write something that takes room and remove it again, and then call [`Writer::handle_test`].
    /// Otherwise nobody would notice that a disk works again.
    TestDisk,
    /// Peers have changed these rows, and the changes are durable.
    Merged(Vec<Key>),
    /// These edits are durable, and have changed these rows.
    Acknowledge { keys: Vec<Key>, edits: Vec<R> },
    /// The disk refused these edits. The rows are as they were before.
    Undone { keys: Vec<Key>, edits: Vec<R> },
}

/// Rows that become durable together, or not at all.
#[derive(Debug)]
pub struct Commit<R> {
    /// Rows to store. If a key occurs twice, the later row counts.
    pub changes: Vec<Change>,
    /// Keys to remove from the store.
    pub forgotten: Vec<Key>,
    /// The high-water mark of the clock.
    pub hlc: Hlc,
    /// The new state of the replication, if it has changed.
    pub saved: Option<SyncState>,
    edits: Vec<(R, Written)>,
}

impl<R> Commit<R> {
    /// The receipts of the edits in it. There are none if the rows are from peers.
    pub fn edits(&self) -> impl ExactSizeIterator<Item = &R> {
        self.edits.iter().map(|(receipt, _)| receipt)
    }

    /// All rows that it changes. A forgotten row may have been in effect, if a peer proved that it was
    /// deleted.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let changed = self.changes.iter().map(|change| &change.key);
        changed.chain(&self.forgotten)
    }
}

/// Why an edit was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("cannot write to the disk of this node; free some space")]
    Blocked,
    #[error(transparent)]
    Put(#[from] PutError),
}

/// The only way to change a [`Replica`].
///
/// Invariant: edits and rows of peers never wait for the disk at the same time. So an edit only sees rows
/// that are durable or in its own commit, and nothing is built on an edit that may be undone.
#[derive(Debug)]
pub struct Writer<R> {
    replica: Replica,
    /// Edits that are made in memory and wait for their commit.
    edits: Vec<(R, Written)>,
    /// Inputs that are handled after these edits: [`BATCH_MAX`] at most.
    inputs: Vec<Input>,
    /// Whether the caller has a commit and has not yet reported the result.
    is_committing: bool,
    /// Rows of peers that the disk has refused.
    refused: Option<Commit<R>>,
    /// When the disk is tried again. `None` while it works.
    retry_at: Option<Mono>,
    /// The result of the last commit.
    result: Option<Output<R>>,
}

impl<R> Writer<R> {
    /// `disk_works`: whether the last write to the disk succeeded.
    #[must_use]
    pub fn new(replica: Replica, disk_works: bool, now: Mono) -> Self {
        Self {
            replica,
            edits: Vec::new(),
            inputs: Vec::new(),
            is_committing: false,
            refused: None,
            retry_at: (!disk_works).then_some(now),
            result: None,
        }
    }

    /// Its rows include those that are not durable yet.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Whether the last write to the disk succeeded.
    #[must_use]
    pub fn disk_works(&self) -> bool {
        self.retry_at.is_none()
    }

    /// Whether edits are refused, because rows of peers wait for the disk.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.refused.is_some() || self.is_committing || self.replica.must_commit()
    }

    /// Makes an edit in memory: all of its writes or none. Returns the changed keys. The receipt comes back
    /// in [`Output::Acknowledge`] or [`Output::Undone`]; also that of an edit that changes nothing, because
    /// the value may be from an earlier edit that is not durable yet.
    ///
    /// # Errors
    /// Nothing was changed, and `receipt` is not called.
    pub fn write(
        &mut self,
        writes: Vec<Write>,
        now: Now,
        receipt: impl FnOnce(&Written, &Replica) -> R,
    ) -> Result<Vec<Key>, WriteError> {
        if self.is_blocked() {
            return Err(WriteError::Blocked);
        }
        let written = self.replica.write(writes, now.wall)?;
        let keys = written.changed.iter().map(|change| change.key.clone());
        let keys = keys.collect();
        self.edits.push((receipt(&written, &self.replica), written));
        Ok(keys)
    }

    /// A frame from a peer. An invalid frame is counted in [`replica::Stats`] and ignored.
    pub fn handle_frame(&mut self, from: NodeId, frame: Bytes) {
        self.inputs.push(Input::Frame(from, frame));
    }

    pub fn handle_peer(&mut self, change: PeerChange) {
        self.inputs.push(Input::Peer(change));
    }

    /// The result of [`Output::Commit`].
    pub fn handle_commit(&mut self, commit: Commit<R>, is_durable: bool, now: Now) {
        self.is_committing = false;
        self.handle_test(is_durable, now.mono);
        let keys = commit.keys().cloned().collect();
        match (commit.edits.is_empty(), is_durable) {
            (true, true) => self.result = Some(Output::Merged(keys)),
            (true, false) => self.refused = Some(commit),
            (false, true) => {
                self.replica.publish(&commit.changes, now);
                let edits = commit.edits.into_iter().map(|(edit, _)| edit).collect();
                self.result = Some(Output::Acknowledge { keys, edits });
            }
            (false, false) => {
                let (edits, mut written): (_, Vec<_>) = commit.edits.into_iter().unzip();
                if mutants::is(Bug::UndoneInOrder) {
                    written.reverse();
                }
                for one in written.into_iter().rev() {
                    self.replica.undo(one);
                }
                self.result = Some(Output::Undone { keys, edits });
            }
        }
    }

    /// The result of [`Output::TestDisk`].
    pub fn handle_test(&mut self, is_durable: bool, now: Mono) {
        self.retry_at = (!is_durable).then(|| now.after(DISK_RETRY));
    }

    /// When [`Writer::poll_output`] has to be called again.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Mono> {
        let replica = self.replica.poll_timeout().filter(|_| !self.is_blocked());
        replica.into_iter().chain(self.retry_at).min()
    }

    /// The next thing to do. Call it until it returns `None`.
    pub fn poll_output(&mut self, now: Now) -> Option<Output<R>> {
        if self.result.is_some() {
            // Frames go first, so that peers commit while this node applies the change.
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
        for input in std::mem::take(&mut self.inputs) {
            self.apply(input, now);
        }
        let is_retry_due = self.retry_at.is_some_and(|at| at <= now.mono);
        if self.refused.is_some() {
            let commit = self.refused.take_if(|_| is_retry_due)?;
            return Some(self.commit(commit));
        }
        let output = self.replica.poll_output().or_else(|| {
            self.replica.poll_timeout().filter(|at| *at <= now.mono)?;
            self.replica.handle_timeout(now);
            self.replica.poll_output()
        });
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
            // The next comparison with the peer makes up for it.
            Input::Frame(..) if self.refused.is_some() => {}
            Input::Frame(from, bytes) => _ = replica.handle_frame(from, &bytes, now),
            Input::Peer(PeerChange::Members { alive, known }) => {
                replica.set_members(alive, known, now);
            }
            Input::Peer(PeerChange::Connected(peer)) => replica.connected(peer, now),
            Input::Peer(PeerChange::Unreachable(peer)) => replica.unreachable(peer, now),
        }
    }

    fn commit_edits(&mut self) -> Output<R> {
        let edits = std::mem::take(&mut self.edits);
        let changes = edits.iter().flat_map(|(_, written)| &written.changed);
        let changes: Vec<Change> = changes.cloned().collect();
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
