//! Failure detection: heartbeats around the ring, pings by other members, suspicion and the
//! verdict.
//!
//! Decides from silence and evidence alone; foca and the member list record the result. A member
//! has one probe at a time. Round 0 is a ping, or the heartbeat that was not acknowledged. In round
//! 1 and each later one this node pings again and asks up to three other members to ping as well.
//! They report whether they reached the member; each that did not is an accuser. A member that has
//! not answered by the end of round 1 is suspect. Any authentic packet from it, at any time, ends
//! the probe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::packet::{Packet, View};
use super::times::{ACCUSERS, HELPERS, PROBE_PERIOD, PROBE_TIMEOUT, SUSPICION};
use super::{Event, Member, Membership, Peer, State};
use crate::hash::Hash64;
use crate::id::NodeId;
use crate::time::Mono;

/// The most probes and indirect pings at a time. A node in a cluster of 50 has 3; these limits
/// bound memory.
const PROBES_MAX: usize = 128;
const INDIRECT_PINGS_MAX: usize = 256;

/// The worst value of this node's own health, as in Lifeguard.
const HEALTH_MAX: u32 = 8;

/// The length of a suspicion in thousandths of the shortest, by the number of accusers wanted (row,
/// K) and found (column, C). This is Lifeguard's formula with its factor of 6: `6 - 5 * ln(C + 1) /
/// ln(K + 1)`. A table, so that no result depends on floating point.
const SUSPICION_FACTORS: [[u32; 4]; 4] = [
    [1000, 1000, 1000, 1000],
    [6000, 1000, 1000, 1000],
    [6000, 2845, 1000, 1000],
    [6000, 3500, 2038, 1000],
];

/// Why a member is probed. Later variants weigh more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Its heartbeat or its acknowledgement is missing, its connection was lost, or another member
    /// believes it dead. Each of these may be the fault of the way to it.
    Routine,
    /// Its port is closed: one ping, then the verdict.
    Refused,
}

#[derive(Debug)]
struct Probe {
    cause: Cause,
    round: u32,
    /// When the round ends.
    due: Mono,
    suspect_since: Option<Mono>,
    accusers: BTreeSet<NodeId>,
    /// Whether other members were asked in this round, and whether any of them answered.
    asked: bool,
    answered: bool,
    /// The shortest suspicion at the distance of this member.
    suspicion: Duration,
    /// How many accusers are needed for the shortest suspicion.
    wanted: usize,
}

impl Probe {
    fn verdict_at(&self) -> Option<Mono> {
        let row = SUSPICION_FACTORS[self.wanted.min(3)];
        Some(
            self.suspect_since?
                .after(self.suspicion * row[self.accusers.len().min(3)] / 1000),
        )
    }

    fn wake(&self) -> Mono {
        self.verdict_at().map_or(self.due, |at| at.min(self.due))
    }
}

/// A ping on behalf of another member.
#[derive(Debug)]
struct IndirectPing {
    /// When to ping once more; `None` after that.
    again: Option<Mono>,
    due: Mono,
}

#[derive(Debug)]
pub(super) struct Detector {
    probes: BTreeMap<NodeId, Probe>,
    /// By the member to ping and the member that asked.
    indirect_pings: BTreeMap<(NodeId, NodeId), IndirectPing>,
    /// This node's own health. 0 is good; each step makes it slower to blame others.
    health: u32,
    ring_next: Mono,
    /// The receiver of the last heartbeat, unless the acknowledgement is missing.
    heartbeat_to: Option<NodeId>,
    /// This node's predecessor on the ring, and when it was last heard.
    watch: Option<(NodeId, Mono)>,
}

impl Detector {
    pub(super) fn new(ring_next: Mono) -> Self {
        Self {
            probes: BTreeMap::new(),
            indirect_pings: BTreeMap::new(),
            health: 0,
            ring_next,
            heartbeat_to: None,
            watch: None,
        }
    }

    pub(super) fn due(&self) -> Option<Mono> {
        let probes = self.probes.values().map(Probe::wake);
        let indirect_pings = self
            .indirect_pings
            .values()
            .map(|indirect_ping| indirect_ping.again.unwrap_or(indirect_ping.due));
        let watch = self
            .watch
            .map(|(_, heard)| heard.after(self.predecessor_timeout()));
        probes
            .chain(indirect_pings)
            .chain(watch)
            .chain(Some(self.ring_next))
            .min()
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.probes.remove(&node);
    }

    fn period(&self) -> Duration {
        PROBE_PERIOD * (4 + self.health) / 4
    }

    /// How long the predecessor may be silent: a period, and the time that it needs to try again
    /// after a loss.
    fn predecessor_timeout(&self) -> Duration {
        self.period() + PROBE_TIMEOUT * 5 / 2
    }
}

impl Membership {
    // ---- incoming packets ----

    /// Handles an authentic packet from a member: it is alive.
    pub(super) fn heard(&mut self, node: NodeId, now: Mono) {
        if let Some((watched, at)) = &mut self.detector.watch
            && *watched == node
        {
            *at = now;
        }
        let askers: Vec<NodeId> = self
            .detector
            .indirect_pings
            .range((node, NodeId(0))..=(node, NodeId(u64::MAX)))
            .map(|((_, asker), _)| *asker)
            .collect();
        for asker in askers {
            self.detector.indirect_pings.remove(&(node, asker));
            self.answer(asker, &Packet::Reached(node));
        }
        let Some(probe) = self.detector.probes.remove(&node) else {
            return;
        };
        if probe.round == 0 {
            self.detector.health = self.detector.health.saturating_sub(1);
        }
        if probe.suspect_since.is_some()
            && let Some(member) = self.members.live(node).cloned()
        {
            self.members.set(member.peer, State::Alive, now);
            self.event(Event::Trusted(member.peer));
            self.rewatch(now);
        }
    }

    /// The same, if the sender is the incarnation that is alive in our list.
    pub(super) fn heard_incarnation(&mut self, peer: &Peer, now: Mono) {
        if self
            .members
            .live(peer.node)
            .is_some_and(|member| member.peer == *peer)
        {
            self.heard(peer.node, now);
        }
    }

    pub(super) fn handle_ping(&mut self, from: NodeId, view: View, now: Mono) {
        if let Some(member) = self.identify(from, view, now) {
            let packet = Packet::Ack(self.view(&member.peer));
            self.send(&member.peer, &packet);
        }
    }

    /// Handles an `Ack` or a heartbeat.
    pub(super) fn handle_view(&mut self, from: NodeId, view: View, now: Mono) {
        self.identify(from, view, now);
    }

    /// Returns the sender if both nodes know each other's current incarnation; otherwise introduces
    /// this node to it.
    fn identify(&mut self, from: NodeId, view: View, now: Mono) -> Option<std::sync::Arc<Member>> {
        let known = self.members.get(from).cloned();
        let pair = known.as_ref().map(|member| pair(&member.peer, &self.me));
        match (known, self.members.live(from).is_some()) {
            (Some(member), true) if pair == Some(view.pair) => {
                self.heard(from, now);
                self.compare(&member, view.digest, now);
                Some(member)
            }
            (Some(member), _) => {
                self.introduce(&member.peer, now);
                None
            }
            // Its address is unknown, so it cannot be answered. It will join by itself.
            (None, _) => None,
        }
    }

    /// Another member cannot reach `target` and asks this node to try.
    pub(super) fn handle_ask(&mut self, from: NodeId, target: NodeId, now: Mono) {
        if target == self.me.node {
            self.answer(from, &Packet::Reached(target));
            return;
        }
        let gone = self
            .members
            .get(target)
            .filter(|member| member.state == State::Left);
        if let Some(peer) = gone.map(|member| member.peer) {
            // The broadcast has missed the asker, which would take the silence for a crash. The asker
            // has nobody to tell, so its part of the ring is empty.
            let (state, until) = (State::Left, NodeId(from.0.wrapping_add(1)));
            return self.answer(from, &Packet::Update { peer, state, until });
        }
        if self.members.live(target).is_none() {
            self.answer(from, &Packet::Silent(target));
            return;
        }
        if self.members.live(from).is_none()
            || self.detector.indirect_pings.len() >= INDIRECT_PINGS_MAX
        {
            return;
        }
        let timeout = self.timeout(target);
        let indirect_ping = IndirectPing {
            again: Some(now.after(timeout / 2)),
            due: now.after(timeout),
        };
        self.detector
            .indirect_pings
            .insert((target, from), indirect_ping);
        self.ping(target);
    }

    /// Handles the report of a member that could not reach the one we probe.
    pub(super) fn accuse(&mut self, from: NodeId, target: NodeId, now: Mono) {
        if self.members.live(from).is_none() {
            return;
        }
        self.heard(from, now);
        if let Some(probe) = self.detector.probes.get_mut(&target) {
            probe.answered = true;
            probe.accusers.insert(from);
        }
    }

    // ---- timeouts ----

    pub(super) fn run_detector(&mut self, now: Mono) {
        let indirect_pings = self
            .detector
            .indirect_pings
            .iter()
            .filter(|(_, indirect_ping)| indirect_ping.again.unwrap_or(indirect_ping.due) <= now);
        for (target, asker) in indirect_pings.map(|(key, _)| *key).collect::<Vec<_>>() {
            let again = self
                .detector
                .indirect_pings
                .get_mut(&(target, asker))
                .and_then(|indirect_ping| indirect_ping.again.take());
            if again.is_some() {
                self.ping(target);
            } else {
                self.detector.indirect_pings.remove(&(target, asker));
                self.answer(asker, &Packet::Silent(target));
            }
        }
        let probes = self
            .detector
            .probes
            .iter()
            .filter(|(_, probe)| probe.wake() <= now);
        for node in probes.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.run_probe(node, now);
        }
        if self.detector.ring_next <= now {
            self.detector.ring_next = now.after(self.detector.period());
            self.send_heartbeat();
        }
        if let Some((node, heard)) = self.detector.watch
            && heard.after(self.detector.predecessor_timeout()) <= now
        {
            // Once a period, whatever the result.
            self.detector.watch = Some((node, now));
            self.start_probe(node, Cause::Routine, now);
        }
    }

    /// Sends a heartbeat to the next member on the ring that is not being probed.
    fn send_heartbeat(&mut self) {
        if self.detector.heartbeat_to.is_some() {
            // The last one arrived, which Lifeguard counts as a sign of good health.
            self.detector.health = self.detector.health.saturating_sub(1);
        }
        self.detector.heartbeat_to = self.next_on_ring();
        if let Some(member) = self
            .detector
            .heartbeat_to
            .and_then(|node| self.members.get(node))
            .cloned()
        {
            let packet = Packet::Heartbeat(self.view(&member.peer));
            self.send(&member.peer, &packet);
        }
    }

    /// The transport received nothing after a packet to this member, usually a heartbeat.
    pub(super) fn miss_beat(&mut self, node: NodeId, now: Mono) {
        if self.detector.heartbeat_to == Some(node) {
            self.detector.heartbeat_to = None;
        }
        // The unanswered packet was round 0.
        if self.add_probe(node, Cause::Routine, now) {
            self.run_probe(node, now);
        }
    }

    fn next_on_ring(&self) -> Option<NodeId> {
        self.members.successor(self.me.node, |node| {
            self.detector.probes.contains_key(&node)
        })
    }

    /// Finds out whether a member is alive. A running probe continues, with the weightier cause.
    pub(super) fn start_probe(&mut self, node: NodeId, cause: Cause, now: Mono) {
        let due = now.after(self.timeout(node));
        if self.add_probe(node, cause, due) {
            self.ping(node);
        }
    }

    /// Returns whether the probe is new.
    fn add_probe(&mut self, node: NodeId, cause: Cause, due: Mono) -> bool {
        if self.members.live(node).is_none() {
            return false;
        }
        if let Some(probe) = self.detector.probes.get_mut(&node) {
            probe.cause = probe.cause.max(cause);
            return false;
        }
        if self.detector.probes.len() >= PROBES_MAX {
            return false;
        }
        let timeout = self.timeout(node);
        let others = self.members.alive().saturating_sub(1);
        let probe = Probe {
            cause,
            round: 0,
            due,
            suspect_since: None,
            accusers: BTreeSet::new(),
            asked: false,
            answered: false,
            // Keeps the profile's ratio of suspicion to timeout for members that are farther away
            // than the profile expects.
            suspicion: SUSPICION.max(timeout * 6),
            wanted: ACCUSERS.min(others),
        };
        self.detector.probes.insert(node, probe).is_none()
    }

    fn run_probe(&mut self, node: NodeId, now: Mono) {
        let timeout = self.timeout(node);
        let (Some(member), Some(probe)) = (
            self.members.live(node).cloned(),
            self.detector.probes.get_mut(&node),
        ) else {
            self.detector.forget(node);
            return;
        };
        let confirmed = matches!(probe.cause, Cause::Refused);
        if confirmed || probe.verdict_at().is_some_and(|at| at <= now) {
            self.detector.forget(node);
            self.record_and_broadcast(member.peer, State::Down, now);
            // It may still hear this, and come back in a new incarnation.
            self.send_intro(&member.peer, false, Some((member.peer, State::Down)));
            return;
        }
        if probe.asked && !probe.answered {
            // Not even the helpers answered, so this node is more likely the problem.
            self.detector.health = (self.detector.health + 1).min(HEALTH_MAX);
        }
        let suspect = probe.round >= 1 && probe.suspect_since.is_none();
        if suspect {
            probe.suspect_since = Some(now);
        }
        probe.round += 1;
        probe.due = now.after(timeout * 3 / 2);
        probe.answered = false;
        let helpers = self.members.pick(HELPERS, node, &mut self.rng);
        probe.asked = !helpers.is_empty();
        if suspect {
            self.members.set(member.peer, State::Suspect, now);
            self.event(Event::Suspect(member.peer));
            self.rewatch(now);
            // The suspect's successor on the ring is no longer watched by it: send that one a
            // heartbeat now.
            self.detector.ring_next = now;
            // It may be silent because it knows another process under our node id; then it must
            // learn our address.
            self.introduce(&member.peer, now);
        }
        // The suspect itself is pinged first: its answer refutes the suspicion.
        self.ping(node);
        for helper in helpers {
            self.send(&helper.peer, &Packet::PingRequest(node));
        }
    }

    /// Our event loop was stalled, so silence proves nothing. All probes start again, no member is
    /// suspect, and unconfirmed reports of deaths are not repeated.
    pub(super) fn start_over(&mut self, now: Mono) {
        self.detector.health = (self.detector.health + 1).min(HEALTH_MAX);
        self.detector.indirect_pings.clear();
        self.forget_deaths();
        if let Some((_, heard)) = &mut self.detector.watch {
            *heard = now;
        }
        let again: Vec<NodeId> = self.detector.probes.keys().copied().collect();
        for node in again {
            // Counts as heard, and so as alive. If it is not, the new probe finds out.
            self.heard(node, now);
            self.start_probe(node, Cause::Routine, now);
        }
    }

    /// Updates this node's predecessor after the list changed.
    pub(super) fn rewatch(&mut self, now: Mono) {
        let predecessor = self.members.predecessor(self.me.node);
        if predecessor != self.detector.watch.map(|(node, _)| node) {
            self.detector.watch = predecessor.map(|node| (node, now));
        }
    }

    // ---- helpers ----

    /// The timeout of a ping to this member, longer if this node's own health is bad.
    fn timeout(&self, node: NodeId) -> Duration {
        let far = self.rtt.get(&node).map_or(Duration::ZERO, |rtt| *rtt * 3);
        PROBE_TIMEOUT.max(far) * (2 + self.detector.health) / 2
    }

    fn ping(&mut self, node: NodeId) {
        if let Some(member) = self.members.get(node).cloned() {
            let packet = Packet::Ping(self.view(&member.peer));
            self.send(&member.peer, &packet);
        }
    }

    fn answer(&mut self, node: NodeId, packet: &Packet) {
        if let Some(member) = self.members.live(node).cloned() {
            self.send(&member.peer, packet);
        }
    }

    pub(super) fn view(&self, to: &Peer) -> View {
        View {
            pair: pair(&self.me, to),
            digest: self.members.digest(&self.me),
        }
    }
}

/// A hash of the incarnations of sender and receiver.
fn pair(from: &Peer, to: &Peer) -> u32 {
    let mut hash = Hash64::default();
    for peer in [from, to] {
        hash.word(peer.start);
        hash.word(u64::from(peer.incarnation));
    }
    hash.finish() as u32
}
