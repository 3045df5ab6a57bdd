//! Registry replication: eager push plus anti-entropy repair.
//!
//! - **Push**: new rows are broadcast along a tree, without acknowledgement.
//! - **Anti-entropy**: nodes periodically compare root hashes. On a mismatch, a node descends the
//!   hash tree and fetches the rows that differ.
//! - **Tombstone GC**: once all of a writer's updates up to a timestamp have been fetched, the
//!   [`VersionVector`](crate::VersionVector) records it, and covered values cannot be
//!   resurrected even without a tombstone. A node may therefore rejoin after any absence: its stale
//!   rows are discarded and its unreplicated writes are kept.
//!
//! A deterministic sans-IO state machine. [`Writer`](crate::Writer) drives it and orders
//! commits, writes and frames.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now, Wall};

use crate::clock::Hlc;
use crate::registry::{Change, PutError, Registry, Write, WriteReceipt};
use crate::row::Key;
use crate::tree::TreeKey;

mod frame;
mod gc;
mod options;
mod peers;
mod pull;
mod push;
mod receive;
mod responder;
#[cfg(test)]
mod tests;

pub use frame::SyncState;
pub use options::{Options, TombstoneGc};
pub use peers::ReplicationLag;

use frame::{Frame, add_row};
use peers::PeerSyncState;
use pull::PullSession;
use push::RecentPushes;

/// An action for the caller to execute, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send this frame after everything before it is durable.
    Send { to: NodeId, frame: Bytes },
    /// Atomically persist changes from a peer or from tombstone GC. After a disk error, retry this
    /// output before writing or sending anything else.
    Commit {
        /// Rows to store and apply to the local view.
        changes: Vec<Change>,
        /// Keys to remove from the store, and from the local view if they are still visible there.
        forgotten: Vec<Key>,
        /// The clock's high-water mark.
        hlc: Hlc,
        /// The new [`SyncState`], if it changed. Must be stored atomically with the rows, or before
        /// them.
        saved: Option<SyncState>,
    },
}

/// Replication counters since startup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// Received rows that changed local state.
    pub rows_taken: u64,
    /// Number of completed anti-entropy fetches.
    pub repairs: u64,
    /// Number of aborted anti-entropy fetches.
    pub stalled: u64,
    /// Rows and frames that could not be decoded or merged.
    pub refused: u64,
    /// Sender and reason of the last rejected row or frame.
    pub last_refused: Option<String>,
    /// Frames that were dropped because the queue was full.
    pub dropped: u64,
    /// Tombstones garbage-collected.
    pub collected: u64,
}

/// One node's replica of the registry.
///
/// Invariant: an [`Output::Send`] only exposes durable data, either from an earlier
/// [`Output::Commit`] or from a local write passed to `Replica::publish`.
#[derive(Debug)]
pub struct Replica {
    registry: Registry,
    node: NodeId,
    /// Random id of this process, used by peers to detect restarts.
    process: u64,
    options: Options,
    rng: Rng,
    now: Now,
    alive: BTreeSet<NodeId>,
    known: BTreeSet<NodeId>,
    peers: BTreeMap<NodeId, PeerSyncState>,
    pull: Option<PullSession>,
    /// Incremented whenever an anti-entropy fetch changes local state, so that root hash mismatches
    /// found earlier are rechecked.
    generation: u64,
    recent: RecentPushes,
    out: VecDeque<(NodeId, Bytes)>,
    out_bytes: usize,
    /// Uncommitted rows, sorted in the store's optimal write order.
    dirty: BTreeMap<TreeKey, Bytes>,
    forgotten: BTreeSet<Key>,
    is_save_due: bool,
    synced: Wall,
    started_at: Mono,
    /// Timestamp of the last local write.
    own: Hlc,
    /// Whether the version vector may cover this node's own writes; see [`Replica::cover_own_writes`].
    covers_own_writes: bool,
    next_anti_entropy: Mono,
    next_gc: Mono,
    stats: Stats,
}

impl Replica {
    /// Creates a replica from a restored registry and its persisted sync state.
    #[must_use]
    pub fn new(
        mut registry: Registry,
        node: NodeId,
        saved: SyncState,
        options: Options,
        mut rng: Rng,
        now: Now,
    ) -> Self {
        let own = registry
            .registers()
            .map(|(_, register)| register.latest_of(node))
            .max()
            .unwrap_or_default();
        registry.adopt(&saved.context);
        let next_anti_entropy = now.mono.after(options.anti_entropy_interval(&mut rng));

        Self {
            registry,
            node,
            process: rng.next_u64(),
            rng,
            now,
            alive: BTreeSet::new(),
            known: BTreeSet::new(),
            peers: BTreeMap::new(),
            pull: None,
            generation: 0,
            recent: RecentPushes::default(),
            out: VecDeque::new(),
            out_bytes: 0,
            dirty: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            is_save_due: false,
            synced: saved.synced,
            started_at: now.mono,
            own,
            covers_own_writes: false,
            next_anti_entropy,
            next_gc: now.mono.after(options.collect_every),
            stats: Stats::default(),
            options,
        }
    }

    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Writes rows locally. No other commit may be pending. Persist the result, then call
    /// [`Replica::publish`], or [`Replica::undo`] on failure.
    ///
    /// # Errors
    /// See [`Registry::write`].
    pub(super) fn write(&mut self, batch: Vec<Write>, now: Wall) -> Result<WriteReceipt, PutError> {
        let receipt = self.registry.write(batch, now)?;
        if mutants::is(Mutant::ShownEarly) {
            self.publish(&receipt.changed, self.now);
        }
        Ok(receipt)
    }

    /// Reverts a write that could not be made durable.
    pub(super) fn undo(&mut self, receipt: WriteReceipt) {
        self.registry.undo(receipt);
    }

    /// Broadcasts local writes, which must already be durable.
    pub(super) fn publish(&mut self, changes: &[Change], now: Now) {
        self.now = now;

        let own = changes
            .iter()
            .filter_map(|change| self.registry.register(&change.key))
            .map(|register| register.latest_of(self.node))
            .max()
            .unwrap_or_default();
        self.own = self.own.max(own);
        if self.covers_own_writes {
            self.registry.raise_own(self.own);
        }

        let mut rows = Vec::new();
        for change in changes {
            if !rows.is_empty() && rows.len() + change.encoded.len() > self.options.push_frame {
                self.push(std::mem::take(&mut rows).into());
            }
            add_row(&mut rows, &change.key, &change.encoded);
        }
        if !rows.is_empty() {
            self.push(rows.into());
        }
    }

    fn push(&mut self, rows: Bytes) {
        let id = self.rng.next_u64();
        self.forward(self.node, id, 0, rows);
    }

    /// Forwards rows to this node's children in the broadcast tree rooted at `origin`.
    fn forward(&mut self, origin: NodeId, id: u64, depth: u8, rows: Bytes) {
        let flat = self.options.flat;
        let fan_out = self.options.fan_out;
        let children = push::children(origin, self.node, &self.members(origin), flat, fan_out);

        // Retain the rows, so that if a child in the broadcast tree fails, this node can resend
        // them to that child's children.
        let keep_rows = self.alive.len() >= flat && !children.is_empty();
        self.recent
            .add(self.now.mono, id, origin, depth, &rows, keep_rows);
        self.send_push(&children, origin, id, depth, rows);
    }

    fn send_push(&mut self, to: &[NodeId], origin: NodeId, id: u64, depth: u8, rows: Bytes) {
        if to.is_empty() {
            return;
        }
        let frame = Frame::Push {
            origin: origin.0,
            id,
            depth,
            rows,
        }
        .encode();
        for to in to {
            self.send(*to, frame.clone());
        }
    }

    /// The members of the broadcast tree rooted at `origin`. Includes `origin` even if it is
    /// considered down.
    fn members(&self, origin: NodeId) -> BTreeSet<NodeId> {
        let mut members = self.alive.clone();
        members.extend([self.node, origin]);
        members
    }

    /// Queues a frame. If the queue is full, drops it and relies on anti-entropy.
    fn send(&mut self, to: NodeId, frame: Bytes) {
        if self.out_bytes + frame.len() > self.options.queue {
            self.stats.dropped += 1;
            self.check_soon(to, Duration::from_secs(1));
            return;
        }

        self.out_bytes += frame.len();
        self.out.push_back((to, frame));
    }

    /// Sets the nodes that are alive, and those that belong to the cluster (alive or down, but
    /// neither left nor removed).
    pub fn set_members(
        &mut self,
        mut alive: BTreeSet<NodeId>,
        mut known: BTreeSet<NodeId>,
        now: Now,
    ) {
        self.now = now;
        alive.remove(&self.node);
        known.remove(&self.node);
        let fresh: Vec<NodeId> = alive.difference(&self.alive).copied().collect();

        self.peers
            .retain(|peer, _| known.contains(peer) || alive.contains(peer));
        if self
            .pull
            .as_ref()
            .is_some_and(|pull| !alive.contains(&pull.peer))
        {
            self.end_pull();
        }
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| !alive.contains(id)) {
            peer.stop();
        }

        self.alive = alive;
        self.known = known;

        // When a large cluster starts, all peers are new; anti-entropy with a few of them suffices.
        for peer in fresh.into_iter().take(self.options.flat) {
            let spread = self.rng.below(100);
            self.check_soon(peer, Duration::from_millis(spread));
        }
    }

    /// Starts an anti-entropy round with a newly connected peer.
    pub(crate) fn connected(&mut self, peer: NodeId, now: Now) {
        self.now = now;
        self.send_root(peer, false);
    }

    /// Handles a send failure or a peer going down. Aborts all exchanges with the peer and resends
    /// recent pushes to its children in the broadcast tree.
    pub(crate) fn unreachable(&mut self, peer: NodeId, now: Now) {
        self.now = now;
        if let Some(state) = self.peers.get_mut(&peer) {
            state.stop();
        }
        if self.pull.as_ref().is_some_and(|pull| pull.peer == peer) {
            self.end_pull();
        }

        let flat = self.options.flat;
        let fan_out = self.options.fan_out;
        let mut resend = Vec::new();
        for (origin, id, depth, rows) in self.recent.since(now.mono) {
            let mut members = self.members(origin);
            members.insert(peer);
            if push::children(origin, self.node, &members, flat, fan_out).contains(&peer) {
                resend.push((
                    push::children(origin, peer, &members, flat, fan_out),
                    origin,
                    id,
                    depth,
                    rows.clone(),
                ));
            }
        }

        for (children, origin, id, depth, rows) in resend {
            self.send_push(&children, origin, id, depth, rows);
        }
    }

    /// The deadline for the next call to [`Replica::handle_timeout`].
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Mono> {
        let peers = self
            .peers
            .values()
            .filter_map(|peer| peer.due(self.pull.is_some()))
            .min();
        let pull = self.pull.as_ref().map(|pull| pull.deadline);
        let compare = (!self.alive.is_empty()).then_some(self.next_anti_entropy);
        [peers, pull, compare, Some(self.next_gc)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles all expired timers.
    pub(crate) fn handle_timeout(&mut self, now: Now) {
        self.now = now;
        if self
            .pull
            .as_ref()
            .is_some_and(|pull| pull.deadline <= now.mono)
        {
            self.end_pull();
        }

        if self.next_gc <= now.mono {
            self.next_gc = now.mono.after(self.options.collect_every);
            self.cover_own_writes();
            self.collect();
        }

        if self.next_anti_entropy <= now.mono {
            self.next_anti_entropy = now
                .mono
                .after(self.options.anti_entropy_interval(&mut self.rng));
            let index = self.rng.below(self.alive.len() as u64);
            if let Some(peer) = self
                .alive
                .iter()
                .nth(usize::try_from(index).unwrap_or(0))
                .copied()
            {
                self.send_root(peer, false);
            }
        }

        self.handle_peers();
    }

    /// Whether the next output is a commit.
    pub(super) fn must_commit(&self) -> bool {
        !self.dirty.is_empty() || !self.forgotten.is_empty() || self.is_save_due
    }

    /// Returns the next output. Pending commits take priority.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        if self.must_commit() {
            let changes = std::mem::take(&mut self.dirty)
                .into_iter()
                .map(|(tree_key, encoded)| Change {
                    key: tree_key.key,
                    encoded,
                })
                .collect();
            let forgotten = std::mem::take(&mut self.forgotten).into_iter().collect();
            let saved = std::mem::take(&mut self.is_save_due).then(|| SyncState {
                synced: self.synced(),
                context: self.registry.context().clone(),
            });
            return Some(Output::Commit {
                changes,
                forgotten,
                hlc: self.registry.hlc(),
                saved,
            });
        }

        let (to, frame) = self.poll_frame()?;
        Some(Output::Send { to, frame })
    }

    /// The next frame to send, unless a commit has to come first.
    pub(super) fn poll_frame(&mut self) -> Option<(NodeId, Bytes)> {
        if self.must_commit() {
            return None;
        }
        let (to, frame) = self.out.pop_front()?;
        self.out_bytes -= frame.len();
        Some((to, frame))
    }
}
