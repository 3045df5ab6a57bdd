//! The foca instance: its configuration and inputs, and the handling of its packets, timers and
//! notifications.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Codec as _, Incarnation, Message, NoCustomBroadcast, OwnedNotification,
    Timer,
};
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;

use super::detector::PROBE_INTERVAL;
use super::packet::{Codec, MESSAGE_MAX, Packet};
use super::{Event, Member, Membership, PacketError, Peer, State, TOKENS_MAX};

/// How often pending updates are gossiped, each time to three members.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(50);

/// The rounds of gossip that are sent immediately when a member comes or goes, so that the change
/// spreads at network latency.
const BURST_ROUNDS: usize = 3;

/// Rate limit tokens per gossip burst. Allows eight bursts per second, so that mass churn does not
/// overload the nodes further.
const BURST_COST: u32 = TOKENS_MAX / 8;

/// Incarnation number that marks a `Down` entry as a graceful leave, for which foca has no state.
pub(super) const LEAVE_INCARNATION: Incarnation = Incarnation::MAX;

type Foca = foca::Foca<Peer, Codec, Rng, NoCustomBroadcast>;
type FocaRuntime = AccumulatingRuntime<Peer>;

/// A member and its state, as foca stores and gossips it.
pub(super) type MemberEntry = foca::Member<Peer>;

pub(super) fn entry(peer: Peer, state: State) -> MemberEntry {
    match state {
        State::Alive | State::Suspect => MemberEntry::alive(peer),
        State::Down => MemberEntry::down(peer),
        State::Left => MemberEntry::new(peer, LEAVE_INCARNATION, foca::State::Down),
    }
}

/// Converts a foca entry to a member state. Never returns `Suspect`, which a node reports only
/// after its own probe fails.
pub(super) fn state_of(entry: &MemberEntry) -> State {
    match entry.state() {
        foca::State::Alive | foca::State::Suspect => State::Alive,
        foca::State::Down if entry.incarnation() == LEAVE_INCARNATION => State::Left,
        foca::State::Down => State::Down,
    }
}

/// Whether an update is gossiped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GossipScope {
    Local,
    Cluster,
}

pub(super) struct Swim {
    pub(super) foca: Foca,
    /// foca's own incarnation number, which it exposes only in message headers.
    pub(super) incarnation: Incarnation,
    pub(super) next_gossip: Option<Mono>,
}

impl Swim {
    pub(super) fn new(me: Peer, rng: Rng) -> Self {
        Self {
            foca: Foca::new(me, config(0), rng, Codec),
            incarnation: 0,
            next_gossip: None,
        }
    }

    pub(super) fn get(&self, node: NodeId) -> Option<MemberEntry> {
        let mut entries = self.foca.iter_membership_state();
        entries.find(|entry| entry.id().node == node).cloned()
    }

    fn has_updates(&self) -> bool {
        self.foca.updates_backlog() > 0 && self.foca.num_members() > 0
    }

    /// Discards pending gossip. foca cannot clear its queue, so this exhausts the transmissions
    /// without sending them.
    pub(super) fn discard_updates(&mut self) {
        while self.has_updates() && self.foca.gossip(FocaRuntime::new()).is_ok() {}
    }
}

/// Builds the foca configuration for a cluster size. Ack and suspicion timeouts are not set here,
/// because the failure detector tracks them per member.
fn config(members: usize) -> foca::Config {
    foca::Config {
        probe_period: PROBE_INTERVAL,
        max_transmissions: NonZeroU8::MIN.saturating_add(8 + (members + 1).ilog2() as u8),
        max_packet_size: NonZeroUsize::MIN.saturating_add(MESSAGE_MAX - 1),
        // Set only so that foca emits `RemoveDown` timers. `MemberList` decides when an entry
        // actually expires.
        remove_down_after: Some(Duration::MAX),
        notify_down_members: true,
        ..foca::Config::simple()
    }
}

impl Membership {
    pub(super) fn handle_swim(
        &mut self,
        from: NodeId,
        digest: u32,
        message: &[u8],
    ) -> Result<(), PacketError> {
        let header = Codec.decode_header(message)?;
        self.check_sender(from, &header.src)?;

        // Send a correction if the sender uses an outdated identity for itself or for this node,
        // because foca does not.
        let is_superseded = |known: &Member| known.peer.wins_over(&header.src);
        if header.dst != *self.me() || self.members.get(from).is_some_and(is_superseded) {
            self.send_correction(header.src);
            return Ok(());
        }

        self.try_drive(|foca, runtime| foca.handle_data(message, runtime))
            .map_err(|error| PacketError::Swim(error.to_string()))?;

        if let Message::Ack(number) = header.message {
            let rtt = self.detector.rtt(from);
            self.detector.congestion.record_ack(number, rtt, self.now);
        }

        if let Message::Ack(probe_number) | Message::ForwardedAck { probe_number, .. } =
            header.message
            && self.members.live(from).is_some()
        {
            self.handle_ack(probe_number);
            self.compare_digest(header.src, digest);
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, entry: MemberEntry, scope: GossipScope) {
        let broadcast = scope == GossipScope::Cluster;
        self.drive(|foca, runtime| foca.apply_many([entry].into_iter(), broadcast, runtime));
    }

    pub(super) fn fire(&mut self, timer: Timer<Peer>) {
        self.drive(|foca, runtime| foca.handle_timer(timer, runtime));
    }

    /// Schedules gossip for pending updates. `has_changed`: the set of live members just changed.
    pub(super) fn disseminate(&mut self, has_changed: bool) {
        if has_changed {
            self.sync.last_change = self.now;
            let is_congested = self.detector.congestion.backoff() > GOSSIP_INTERVAL;
            if self.swim.has_updates()
                && !is_congested
                && self.take_tokens(self.me().node, BURST_COST)
            {
                for _ in 0..BURST_ROUNDS {
                    self.gossip();
                }
            }
        }

        // Schedule gossip only while updates are pending. foca's periodic gossip would also wake an
        // idle node.
        if self.swim.has_updates() && self.swim.next_gossip.is_none() {
            let interval = GOSSIP_INTERVAL + 2 * self.detector.congestion.backoff();
            self.swim.next_gossip = Some(self.now.after(interval));
        }
    }

    pub(super) fn run_gossip(&mut self) {
        let now = self.now;
        if self.swim.next_gossip.take_if(|due| *due <= now).is_some() {
            self.gossip();
        }
    }

    fn gossip(&mut self) {
        if self.swim.has_updates() {
            self.drive(|foca, runtime| foca.gossip(runtime));
        }
    }

    /// Calls foca with local input and ignores errors, which only indicate redundant input such as
    /// an outdated timer.
    pub(super) fn drive(
        &mut self,
        call: impl FnOnce(&mut Foca, &mut FocaRuntime) -> Result<(), foca::Error>,
    ) {
        let _ = self.try_drive(call);
    }

    /// Calls foca and handles all of its output.
    fn try_drive(
        &mut self,
        call: impl FnOnce(&mut Foca, &mut FocaRuntime) -> Result<(), foca::Error>,
    ) -> Result<(), foca::Error> {
        let me = *self.me();
        let size = self.swim.foca.num_members();
        let mut runtime = FocaRuntime::new();
        let result = call(&mut self.swim.foca, &mut runtime);

        if *self.me() != me {
            // Apply an empty update, because after an identity change foca resumes probing only on
            // the next update.
            let foca = &mut self.swim.foca;
            foca.apply_many(std::iter::empty(), false, &mut runtime)?;
            self.swim.incarnation = 0;
            self.detector.handle_renewal();
            self.emit(Event::Renewed(*self.me()));
        }

        while let Some(notification) = runtime.to_notify() {
            if let OwnedNotification::MemberUp(peer)
            | OwnedNotification::MemberDown(peer)
            | OwnedNotification::Rename(_, peer) = notification
            {
                self.reindex(peer);
            }
        }

        while let Some((to, message)) = runtime.to_send() {
            self.transmit(to, message);
        }

        while let Some((delay, timer)) = runtime.to_schedule() {
            if let Timer::RemoveDown(peer) = timer {
                // This timer is the only indication that foca marked a previously unknown member as
                // down.
                self.reindex(peer);
            } else {
                self.schedule(timer, delay);
            }
        }

        let foca = &mut self.swim.foca;
        if foca.num_members() != size {
            foca.set_config(config(foca.num_members()))?;
        }
        result
    }

    /// Copies foca's entry for a node into the member list.
    fn reindex(&mut self, Peer { node, .. }: Peer) {
        if node == self.me().node || self.is_banned(node) {
            return;
        }
        let Some(entry) = self.swim.get(node) else {
            return;
        };

        let peer = *entry.id();
        let state = state_of(&entry);
        let is_current = |old: &Member| old.peer == peer && old.state.is_live() == state.is_live();
        if !self.members.get(node).is_some_and(is_current) {
            self.update_member(peer, state);
        }
    }

    fn transmit(&mut self, to: Peer, message: Bytes) {
        let mut updates = &message[..];
        if let Ok(header) = Codec.decode_header(&mut updates)
            && header.src == *self.me()
        {
            self.swim.incarnation = header.src_incarnation;
            if let Message::Ping(number) = header.message {
                // Strip the piggybacked updates, which could be outdated by the time the ping is
                // retransmitted.
                let ping = message.slice(..message.len() - updates.len());
                self.start_probe(to, number, ping);
            }
        }

        let digest = self.digest();
        self.send(to, &Packet::Swim { digest, message });
    }
}
