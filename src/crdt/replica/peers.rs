//! Per-peer anti-entropy state and scheduling.
//!
//! Only one fetch runs at a time: disk throughput and the completeness check at its end allow no
//! more, and most peers offer the same rows.

use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::{Mono, Wall};

use crate::replica::Replica;
use crate::replica::frame::Frame;
use crate::replica::pull::PullSession;

/// Maximum number of tracked peers; well above the largest simulated cluster.
const PEERS_MAX: usize = 16 * 1024;

/// Factor by which `own_writes_cover_delay` is extended while this node has not yet synced with every member:
/// by default, from an hour to a day.
const UNSYNCED_DELAY_FACTOR: u32 = 24;

/// Replication status relative to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicationLag {
    /// The last time both replicas were in sync.
    pub equal_at: Option<Mono>,
    /// Whether the replicas differed in the last anti-entropy round.
    pub differs: bool,
    /// Whether this node has fully caught up with the peer at least once since startup.
    pub is_heard: bool,
}

#[derive(Debug, Default)]
pub(super) struct PeerSyncState {
    equal_at: Option<Mono>,
    equal_wall: Wall,
    differs: bool,
    /// Time of the next root hash exchange.
    check: Option<Mono>,
    /// Time of the next fetch from this peer, and the replica's `generation` when the root hash
    /// mismatch was found.
    pull: Option<(Mono, u64)>,
    /// Number of fetches since the replicas were last in sync.
    step: u32,
    was_useful: bool,
    /// Whether this node has fully caught up with the peer at least once since startup.
    pub(super) is_heard: bool,
}

impl PeerSyncState {
    pub(super) fn stop(&mut self) {
        self.check = None;
        self.pull = None;
    }

    /// Deadline of the next hash exchange or fetch. Fetches are deferred while another is running.
    pub(super) fn due(&self, is_fetching: bool) -> Option<Mono> {
        let pull = if is_fetching {
            None
        } else {
            self.pull.map(|(at, _)| at)
        };
        [self.check, pull].into_iter().flatten().min()
    }
}

impl Replica {
    /// The last known replication status of a peer.
    #[must_use]
    pub fn lag(&self, peer: NodeId) -> ReplicationLag {
        let state = self.peers.get(&peer);
        ReplicationLag {
            equal_at: state.and_then(|state| state.equal_at),
            differs: state.is_some_and(|state| state.differs),
            is_heard: state.is_some_and(|state| state.is_heard),
        }
    }

    /// The peers with which this node has fully caught up at least once since startup.
    pub(crate) fn heard(&self) -> impl Iterator<Item = NodeId> {
        let peers = self.peers.iter();
        peers.filter_map(|(node, peer)| peer.is_heard.then_some(*node))
    }

    /// The last time this node was verified in sync with every known member.
    pub(super) fn synced(&mut self) -> Wall {
        let equal = self
            .known
            .iter()
            .map(|peer| self.peers.get(peer).map_or(Wall(0), |peer| peer.equal_wall));
        self.synced = self.synced.max(equal.min().unwrap_or_default());
        self.synced
    }

    /// Extends the version vector over this node's own writes, once that is safe. After a restore
    /// from backup, peers may hold writes by this node that it lacks; covering those too early
    /// would make them look deleted.
    pub(super) fn cover_own_writes(&mut self) {
        let is_heard = |peer: &NodeId| self.peers.get(peer).is_some_and(|peer| peer.is_heard);
        let time = self.now.mono.since(self.started_at);
        let after = self.options.own_writes_cover_delay;
        let is_certain = time >= after
            && (time >= after * UNSYNCED_DELAY_FACTOR || self.known.iter().all(is_heard));
        if !self.covers_own_writes && is_certain {
            self.covers_own_writes = true;
            if self.own > self.registry.context().seen(self.node) {
                self.registry.raise_own(self.own);
                self.is_save_due = true;
            }
        }
    }

    fn peer(&mut self, peer: NodeId) -> Option<&mut PeerSyncState> {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&peer) {
            return None;
        }
        Some(self.peers.entry(peer).or_default())
    }

    /// Schedules an anti-entropy round with `peer` within the given time.
    pub(super) fn check_soon(&mut self, peer: NodeId, within: Duration) {
        let at = self.now.mono.after(within);
        if let Some(state) = self.peer(peer) {
            state.check = Some(state.check.map_or(at, |check| check.min(at)));
        }
    }

    pub(super) fn send_root(&mut self, to: NodeId, is_response: bool) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.check = None;
        }

        let root = self.registry.root();
        let context = self.registry.context().digest();
        self.send(
            to,
            Frame::Root {
                root,
                context,
                answer: is_response,
                busy: self.pull.is_some(),
            }
            .encode(),
        );
    }

    pub(super) fn on_root(
        &mut self,
        from: NodeId,
        root: u64,
        context: u64,
        is_response: bool,
        busy: bool,
    ) {
        let is_equal = root == self.registry.root();
        let is_same = is_equal && context == self.registry.context().digest();
        let now = self.now;
        let generation = self.generation;
        let is_fetching = self.pull.as_ref().is_some_and(|pull| pull.peer == from);
        let Some(peer) = self.peers.get(&from) else {
            return;
        };

        let wait = if peer.step == 0 {
            Duration::ZERO
        } else {
            self.options
                .retry(peer.step, peer.was_useful, &mut self.rng)
        };

        let Some(peer) = self.peer(from) else { return };
        peer.differs = !is_equal;
        if is_equal {
            peer.equal_at = Some(now.mono);
            peer.equal_wall = now.wall;
            peer.is_heard = true;
        }

        if is_same {
            peer.pull = None;
            peer.step = 0;
        } else if !busy && !is_fetching && peer.pull.is_none_or(|(_, seen)| seen != generation) {
            peer.pull = Some((now.mono.after(wait), generation));
        }

        self.cover_own_writes();
        self.handle_peers();
        if !is_response {
            self.send_root(from, true);
        }
    }

    /// Runs the hash exchanges and the fetch that are due.
    pub(super) fn handle_peers(&mut self) {
        let now = self.now.mono;
        let checks: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.check.is_some_and(|at| at <= now))
            .map(|(id, _)| *id)
            .collect();
        for peer in checks {
            self.send_root(peer, false);
        }

        while self.pull.is_none() {
            let due = self
                .peers
                .iter()
                .filter_map(|(id, peer)| peer.pull.map(|(at, seen)| (at, *id, seen)));
            let Some((_, id, seen)) = due.filter(|(at, ..)| *at <= now).min() else {
                return;
            };
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.pull = None;
            }

            if seen == self.generation {
                self.start_pull(id);
            } else {
                // Another fetch may have resolved the mismatch, so compare again first.
                self.send_root(id, false);
            }
        }
    }

    fn start_pull(&mut self, peer: NodeId) {
        let session = self.rng.next_u64();
        self.pull = Some(PullSession::new(
            peer,
            session,
            self.now.mono.after(self.options.stall),
        ));

        let groups = if self.registry.is_empty() {
            Vec::new()
        } else {
            self.registry.tree().groups().to_vec()
        };
        self.send(peer, Frame::Ask { session, groups }.encode());
    }

    /// Aborts the fetch, keeping the rows received so far.
    pub(super) fn end_pull(&mut self) {
        let Some(pull) = self.pull.take() else { return };
        self.stats.stalled += 1;
        self.after_pull(pull.peer, pull.has_changed);

        let generation = self.generation;
        let Some(step) = self.peers.get(&pull.peer).map(|peer| peer.step) else {
            return;
        };
        let wait = self.options.retry(step, pull.has_changed, &mut self.rng);
        let at = self.now.mono.after(wait);
        if self.alive.contains(&pull.peer)
            && let Some(peer) = self.peers.get_mut(&pull.peer)
        {
            peer.pull = Some((at, generation));
        }
    }

    pub(super) fn after_pull(&mut self, peer: NodeId, has_changed: bool) {
        if has_changed {
            self.generation += 1;
        }
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.step = peer.step.saturating_add(1);
            peer.was_useful = has_changed;
        }
    }
}
