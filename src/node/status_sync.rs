//! Sends the status of this node to its peers, and keeps theirs.
//!
//! Each peer first gets all of the status and then the changes, one delta at a time. Decides when
//! to send; [`maelstrom_crdt::status`] decides what.
//!
//! Cursors and rows outlive timeouts and a peer's being declared down. Both are symptoms of overload,
//! which full syncs would make worse, so only a peer that lacks earlier writes gets one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_crdt::status::{Cursor, DeltaAck, DeltaError, StatusDelta, StatusReplica};
use maelstrom_crdt::{Key, Row};
use maelstrom_gossip::Peer;

use super::Request;
use super::timers::TimerQueue;

/// Batching window for deltas. Warm requests never wait for it, and a cold start takes longer. At
/// 1,000 changes per second it saves 90 % of deltas.
const BATCH_TIME: Duration = Duration::from_millis(10);

/// Backoff after failed requests.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The replicated status of all nodes, with per-peer replication progress.
#[derive(Debug)]
pub(super) struct StatusSync {
    replica: StatusReplica,
    /// The live peers.
    peers: BTreeMap<NodeId, PeerState>,
    /// The cursors of the peers that are down.
    suspended: BTreeMap<NodeId, (Peer, Cursor)>,
    /// Nodes that have sent no delta since they went down. Their rows are hidden.
    stale: BTreeSet<NodeId>,
    /// Whether a row for all peers has changed since the last poll.
    has_broadcast: bool,
    deltas: TimerQueue<NodeId>,
    refreshes: TimerQueue<NodeId>,
    rng: Rng,
}

/// Replication progress of this node's status to one peer.
#[derive(Debug)]
struct PeerState {
    peer: Peer,
    cursor: Cursor,
    /// Request number of the in-flight delta, and the cursor to adopt once the delta is
    /// acknowledged.
    pending: Option<(u64, Cursor)>,
    /// Another delta must follow the pending one.
    is_dirty: bool,
    failures: u32,
    /// The number of the pending [`Request::RefreshStatus`].
    pending_refresh: Option<u64>,
    refresh_failures: u32,
}

impl PeerState {
    /// Schedules a delta, without shortening a backoff.
    fn notify(&mut self, deltas: &mut TimerQueue<NodeId>, now: Mono) {
        if self.pending.is_some() {
            self.is_dirty = true;
        } else if !deltas.contains(&self.peer.node) {
            deltas.set(&self.peer.node, Some(now.after(BATCH_TIME)));
        }
    }
}

impl StatusSync {
    pub(super) fn new(epoch: u64, rng: Rng) -> Self {
        Self {
            replica: StatusReplica::new(epoch),
            peers: BTreeMap::new(),
            suspended: BTreeMap::new(),
            stale: BTreeSet::new(),
            has_broadcast: false,
            deltas: TimerQueue::default(),
            refreshes: TimerQueue::default(),
            rng,
        }
    }

    /// Sets a row of this node, or removes it.
    pub(super) fn set(&mut self, key: Key, row: Option<Row>) {
        self.has_broadcast |= self.replica.set(key, row);
    }

    /// Sets or removes a row that is unicast to `reader`.
    pub(super) fn set_for(&mut self, reader: NodeId, key: Key, row: Option<Row>, now: Mono) {
        if self.replica.set_for(reader, key, row)
            && let Some(state) = self.peers.get_mut(&reader)
        {
            state.notify(&mut self.deltas, now);
        }
    }

    /// Returns a status row of another node, unless that node's rows are stale.
    pub(super) fn get(&self, owner: NodeId, key: &Key) -> Option<&Row> {
        if self.stale.contains(&owner) {
            return None;
        }
        self.replica.get(owner, key)
    }

    /// Applies a delta of a peer, and returns the keys that changed.
    pub(super) fn apply(
        &mut self,
        owner: NodeId,
        delta: StatusDelta,
    ) -> Result<(DeltaAck, Vec<Key>), DeltaError> {
        if delta.from == 0 && self.stale.contains(&owner) {
            // Discard the retained rows when a full sync arrives, because a node restored from
            // backup may reuse their version numbers.
            self.replica.drop_owner(owner);
        }

        let (ack, changed) = self.replica.apply(owner, delta)?;
        if ack == DeltaAck::Applied && self.stale.remove(&owner) {
            return Ok((ack, self.replica.keys_of(owner)));
        }
        Ok((ack, changed))
    }

    /// Handles a change of this node's identity. Sends nothing unless the epoch changed, because
    /// peers that declared this node down request a refresh.
    pub(super) fn handle_renewed(&mut self, me: Peer, now: Mono) {
        if self
            .replica
            .raise_epoch(me.start, u64::from(me.incarnation))
        {
            for (node, state) in &mut self.peers {
                state.cursor = Cursor::default();
                state.pending = None;
                self.deltas.set(node, Some(now));
            }
        }
    }

    /// Resumes replication to a peer that came up or requested a refresh. Even an empty delta
    /// confirms the peer's retained rows, or reveals that they were lost.
    pub(super) fn resume(&mut self, peer: Peer, now: Mono) {
        let state = self.peers.entry(peer.node).or_insert_with(|| {
            // Request a refresh: a peer that is unaware of having been declared down would not send
            // a delta.
            if self.stale.contains(&peer.node) {
                self.refreshes.set(&peer.node, Some(now));
            }
            let suspended = self.suspended.remove(&peer.node);
            let (peer, cursor) = suspended.unwrap_or_else(|| (peer, Cursor::default()));
            PeerState {
                peer,
                cursor,
                pending: None,
                is_dirty: false,
                failures: 0,
                pending_refresh: None,
                refresh_failures: 0,
            }
        });

        if state.peer.start != peer.start {
            state.cursor = Cursor::default();
            state.failures = 0;
        }

        // Stop waiting for any in-flight delta, since the peer may have closed its connection.
        state.peer = peer;
        state.pending = None;
        self.deltas.set(&peer.node, Some(now));
    }

    /// Stops sending to a node that is gone, hides its rows, and returns their keys.
    pub(super) fn suspend(&mut self, node: NodeId) -> Vec<Key> {
        if let Some(state) = self.peers.remove(&node) {
            self.suspended.insert(node, (state.peer, state.cursor));
        }
        self.deltas.set(&node, None);
        self.refreshes.set(&node, None);
        self.stale.insert(node);
        self.replica.keys_of(node)
    }

    /// Frees the rows of the suspended nodes whose process cannot return.
    pub(super) fn prune(&mut self, may_return: impl Fn(NodeId) -> bool) {
        self.suspended.retain(|node, _| {
            let is_kept = may_return(*node) || !self.stale.contains(node);
            if !is_kept {
                self.replica.drop_owner(*node);
            }
            is_kept
        });
    }

    /// Returns the next request that is due. `number` correlates its response.
    pub(super) fn poll_request(&mut self, now: Mono, number: u64) -> Option<(Peer, Request)> {
        if std::mem::take(&mut self.has_broadcast) {
            for state in self.peers.values_mut() {
                state.notify(&mut self.deltas, now);
            }
        }

        if let Some(node) = self.refreshes.pop_due(now) {
            let state = self.peers.get_mut(&node)?;
            state.pending_refresh = Some(number);
            return Some((state.peer, Request::RefreshStatus));
        }

        let node = self.deltas.pop_due(now)?;
        let state = self.peers.get_mut(&node)?;
        let (delta, cursor) = self.replica.delta(node, state.cursor);
        state.pending = Some((number, cursor));
        state.is_dirty = !cursor.is_all(self.replica.head());
        Some((state.peer, Request::StatusDelta(delta)))
    }

    /// Handles the response to delta `number`, or `None` if the call failed.
    pub(super) fn handle_ack(
        &mut self,
        node: NodeId,
        number: u64,
        ack: Option<DeltaAck>,
        now: Mono,
    ) {
        let Some(state) = self.peers.get_mut(&node) else {
            return;
        };
        let Some((_, cursor)) = state.pending.take_if(|(pending, _)| *pending == number) else {
            return;
        };

        match ack {
            Some(DeltaAck::Applied) => {
                state.cursor = cursor;
                state.failures = 0;
                if state.is_dirty {
                    state.notify(&mut self.deltas, now);
                }
            }
            Some(DeltaAck::NeedFullSync) if state.cursor != Cursor::default() => {
                state.cursor = Cursor::default();
                self.deltas.set(&node, Some(now));
            }
            // Retry with backoff: the peer is unreachable or busy, or considers this node down.
            // Deltas are idempotent, so the cursor stays valid.
            Some(DeltaAck::NeedFullSync) | None => {
                state.failures = state.failures.saturating_add(1);
                let delay = RETRY_BACKOFF.pause(state.failures, self.rng.next_u64());
                self.deltas.set(&node, Some(now.after(delay)));
            }
        }
    }

    /// Handles the response to the [`Request::RefreshStatus`] with this number.
    pub(super) fn handle_refresh(
        &mut self,
        node: NodeId,
        number: u64,
        is_granted: bool,
        now: Mono,
    ) {
        if let Some(state) = self.peers.get_mut(&node)
            && state
                .pending_refresh
                .take_if(|pending| *pending == number)
                .is_some()
            && !is_granted
        {
            state.refresh_failures = state.refresh_failures.saturating_add(1);
            let delay = RETRY_BACKOFF.pause(state.refresh_failures, self.rng.next_u64());
            self.refreshes.set(&node, Some(now.after(delay)));
        }
    }

    /// Returns the next deadline for [`Self::poll_request`].
    pub(super) fn poll_timeout(&self) -> Option<Mono> {
        let next = [&self.deltas, &self.refreshes].map(TimerQueue::first);
        next.into_iter().flatten().map(|(due, _)| *due).min()
    }
}
