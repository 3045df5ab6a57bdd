//! Joining, leaving and anti-entropy: members exchange their full lists on join, and when the
//! digests in their acks show that gossip missed an update.
//!
//! A list never proves a failure, because after a partition each side lists the other as down. The
//! member is notified instead, so that it rejoins with a new incarnation.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Identity as _;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::detector::SuspicionCause;
use super::member_list::fingerprint;
use super::packet::{ENTRIES_MAX, Packet, SyncKind};
use super::swim::{self, GossipScope, MemberEntry};
use super::{Event, Member, Membership, Peer, Phase, State, TOKENS_MAX};

/// The delay before a join is retried, which doubles on each attempt.
const JOIN_RETRY: Duration = Duration::from_millis(200);
const JOIN_ATTEMPTS: u32 = 6;

/// Fanout, number of rounds and interval of leave announcements.
const LEAVE_FANOUT: usize = 64;
const LEAVE_ROUNDS: u8 = 3;
const LEAVE_INTERVAL: Duration = Duration::from_millis(10);

/// Digests are expected to differ for this long after a change, while gossip converges.
const CONVERGENCE_TIME: Duration = Duration::from_millis(300);

/// The minimum interval between full syncs. It grows with the list, to bound their bandwidth.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(500);
const SYNC_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(10);

/// Under constant churn a sync is postponed for at most this many intervals.
const CHURN_INTERVALS: u32 = 6;

/// Rate limit tokens per member list. Allows four lists per second per peer.
const LIST_COST: u32 = TOKENS_MAX / 4;

/// Maximum number of recently departed members included in a list.
const LISTED_DEPARTED_MAX: usize = 256;

/// Cluster-wide rate of reconnection attempts to one down member, per second.
const RECONNECT_RATE: u64 = 10;

#[derive(Debug)]
struct PendingJoin {
    peer: Peer,
    attempts: u32,
    due: Mono,
}

#[derive(Debug, Default)]
pub(super) struct AntiEntropy {
    pub(super) has_synced: bool,
    pub(super) last_change: Mono,
    /// Time of the last sync or matching digest.
    last_sync: Mono,
    joins: BTreeMap<NodeId, PendingJoin>,
    /// The most recently reported peer that uses this node's ID, kept to avoid repeated reports.
    duplicate: Option<Peer>,
}

impl AntiEntropy {
    pub(super) fn due(&self) -> Option<Mono> {
        self.joins.values().map(|join| join.due).min()
    }
}

impl Membership {
    pub(super) fn start_join(&mut self, peer: Peer) {
        if peer.node == self.me().node {
            self.detect_duplicate_id(&peer);
        } else {
            self.send_join(peer, 0);
        }
    }

    pub(super) fn run_joins(&mut self) {
        let now = self.now;
        let due = self.sync.joins.extract_if(.., |_, join| join.due <= now);
        for (_, join) in due.collect::<Vec<_>>() {
            self.send_join(join.peer, join.attempts);
        }
    }

    fn send_join(&mut self, peer: Peer, attempts: u32) {
        if attempts == JOIN_ATTEMPTS || self.is_banned(peer.node) {
            return;
        }
        self.send_sync(peer, SyncKind::Pull, self.swim.get(peer.node));

        let join = PendingJoin {
            peer,
            attempts: attempts + 1,
            due: self.now.after(JOIN_RETRY * (1 << attempts)),
        };
        self.sync.joins.insert(peer.node, join);
    }

    pub(super) fn announce_leave(&mut self, sent: u8, now: Mono) {
        let packet = Packet::Sync {
            kind: SyncKind::Push,
            sender: swim::entry(*self.me(), State::Left),
            entries: Vec::new(),
        };

        // foca's member list is shuffled, so its first entries are a random sample.
        let members = self.swim.foca.iter_members().take(LEAVE_FANOUT);
        for peer in members.map(|entry| *entry.id()).collect::<Vec<_>>() {
            self.send(peer, &packet);
        }

        let sent = sent + 1;
        let due = now.after(LEAVE_INTERVAL);
        self.phase = if sent < LEAVE_ROUNDS {
            Phase::Leaving { sent, due }
        } else {
            Phase::Left
        };
    }

    /// Announces this node to a random down member, so that partitions heal. Replaces foca's own
    /// announce timer, which stops when no live member remains.
    pub(super) fn reconnect(&mut self) {
        let departed = self.members.departed();
        let down: Vec<Peer> = departed
            .filter(|member| member.state == State::Down)
            .map(|member| member.peer)
            .collect();

        // With more slots than down members, some rounds contact nobody, which keeps to `RECONNECT_RATE`.
        let slots = (down.len() as u64).max(self.alive_count() as u64 / RECONNECT_RATE);
        if let Some(peer) = down.get(self.rng.below(slots) as usize) {
            self.drive(|foca, runtime| foca.announce(*peer, runtime));
        }
    }

    /// Returns a digest of all live members including this node, so nodes with the same view have
    /// the same digest.
    pub(super) fn digest(&self) -> u32 {
        self.members.digest() ^ fingerprint(self.me())
    }

    pub(super) fn compare_digest(&mut self, peer: Peer, digest: u32) {
        if digest == self.digest() {
            self.sync.has_synced = true;
            self.sync.last_sync = self.now;
            return;
        }

        let mut interval =
            SYNC_INTERVAL_MIN.max(SYNC_INTERVAL_PER_MEMBER * self.alive_count() as u32);
        if self.now.since(self.sync.last_change) < CONVERGENCE_TIME {
            interval *= CHURN_INTERVALS;
        }
        if self.now.since(self.sync.last_sync) >= interval {
            self.sync.last_sync = self.now;
            self.send_list(peer, SyncKind::Pull);
        }
    }

    pub(super) fn handle_sync(
        &mut self,
        kind: SyncKind,
        sender: MemberEntry,
        entries: Vec<MemberEntry>,
    ) {
        let peer = *sender.id();
        let is_leaving = !swim::state_of(&sender).is_live();
        self.apply(sender, GossipScope::Cluster);
        if is_leaving {
            return;
        }

        let is_member = self.members.live(peer.node) == Some(peer);
        let mut needs_correction = !is_member;
        for entry in entries {
            if entry.id().node == self.me().node {
                needs_correction |= self.refute(entry);
            } else if is_member {
                self.merge(entry);
            }
        }
        if needs_correction {
            self.send_correction(peer);
        }

        match kind {
            SyncKind::Pull => self.send_list(peer, SyncKind::Response),
            SyncKind::Response if is_member => {
                self.sync.has_synced = true;
                self.sync.joins.remove(&peer.node);
            }
            SyncKind::Push | SyncKind::Response => {}
        }
    }

    fn merge(&mut self, entry: MemberEntry) {
        let peer = *entry.id();
        let theirs = swim::state_of(&entry);
        let known = self.members.get(peer.node);
        match known.filter(|member| member.peer == peer) {
            Some(ours) if ours.state.is_live() == theirs.is_live() => {}
            Some(_) if theirs != State::Left => {
                // Both syncing nodes notify the disputed member, because it may be reachable from
                // only one of them.
                if self.take_tokens(peer.node, 1) {
                    self.send_sync(peer, SyncKind::Push, [MemberEntry::down(peer)]);
                }
                self.suspect(peer.node, SuspicionCause::Reported);
            }
            Some(_) | None => self.apply(entry, GossipScope::Local),
        }
    }

    /// Handles a peer's entry for this node. Returns whether the peer must be corrected.
    fn refute(&mut self, entry: MemberEntry) -> bool {
        let me = *self.me();
        let claimed = *entry.id();
        let state = entry.state();
        if state != foca::State::Down && self.detect_duplicate_id(&claimed) {
            return false;
        }

        if claimed.wins_over(&me) {
            // Adopt an identity that supersedes the claimed one. This node's start epoch went
            // backward, for example because its data directory was restored.
            let address = me.address;
            if let Some(renewed) = (Peer { address, ..claimed }).renew() {
                self.drive(|foca, runtime| foca.change_identity(renewed, runtime));
            }
        } else if claimed == me {
            match state {
                foca::State::Alive => return false,
                // Ignore a suspicion that was already refuted, or foca would gossip again for each
                // retransmission.
                foca::State::Suspect if entry.incarnation() < self.swim.incarnation => {}
                foca::State::Suspect | foca::State::Down => self.apply(entry, GossipScope::Cluster),
            }
        }
        true
    }

    /// Whether a live peer with our node ID is a process that supersedes this one. Reports it once.
    pub(super) fn detect_duplicate_id(&mut self, peer: &Peer) -> bool {
        let is_duplicate = peer.address != self.me().address && peer.start >= self.me().start;
        if is_duplicate && self.sync.duplicate.replace(*peer) != Some(*peer) {
            self.emit(Event::DuplicateNodeId { by: *peer });
        }
        is_duplicate
    }

    /// Sends a peer our current identity and our entry for it.
    pub(super) fn send_correction(&mut self, to: Peer) {
        if self.take_tokens(to.node, 1) {
            self.send_sync(to, SyncKind::Push, self.swim.get(to.node));
        }
    }

    fn send_list(&mut self, to: Peer, mut kind: SyncKind) {
        if !self.take_tokens(to.node, LIST_COST) {
            return;
        }

        let entries: Vec<MemberEntry> = self
            .live_members()
            .chain(self.members.departed().take(LISTED_DEPARTED_MAX))
            .map(|Member { peer, state, .. }| swim::entry(*peer, *state))
            .collect();

        // Only the first page asks for the peer's list, so that the peer sends it once.
        for page in entries.chunks(ENTRIES_MAX) {
            self.send_sync(to, kind, page.iter().cloned());
            if kind == SyncKind::Pull {
                kind = SyncKind::Push;
            }
        }
    }

    fn send_sync(
        &mut self,
        to: Peer,
        kind: SyncKind,
        entries: impl IntoIterator<Item = MemberEntry>,
    ) {
        self.send(to, &self.sync_packet(kind, entries.into_iter().collect()));
    }

    pub(super) fn sync_packet(&self, kind: SyncKind, entries: Vec<MemberEntry>) -> Packet {
        Packet::Sync {
            kind,
            sender: MemberEntry::new(*self.me(), self.swim.incarnation, foca::State::Alive),
            entries,
        }
    }
}
