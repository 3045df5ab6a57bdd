//! Times foca's probes and suspicions, and retransmits while they are pending.
//!
//! A silent host is detected after about 1.1 s: 0.15 s until some member probes it, 0.25 s for the
//! probe and 0.7 s of suspicion. Timeouts are counted in rounds of [`RETRY_INTERVAL`] plus the
//! member's round-trip time and the congestion backoff, so they stretch when networks or nodes are slow.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use foca::{ProbeNumber, Timer, TimerToken};
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::congestion::CongestionEstimator;
use super::packet::{Packet, SyncKind};
use super::swim::{self, GossipScope, MemberEntry};
use super::{Event, Member, Membership, Peer, State};

/// SWIM's protocol period. An idle node sends only one ping and one ack per period.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(250);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Caps the RTT estimate, which a stalled peer inflates.
const RTT_MAX: Duration = Duration::from_secs(1);

/// Retries of a probe, each with new indirect probes. At 20 % loss a single attempt fails about once
/// in 13 probes, and the whole cluster would gossip about it.
const PROBE_RETRIES: u32 = 4;

/// Suspicion timeout: the number of rounds a suspect has to refute.
const SUSPICION_ROUNDS: u32 = 14;

/// Suspicion timeout in rounds if the suspect's host reports the port as closed.
const PORT_CLOSED_ROUNDS: u32 = 2;

/// Suspicion timeout in rounds while local connectivity is in doubt. Six is Lifeguard's multiplier.
const ISOLATED_ROUNDS: u32 = 6 * SUSPICION_ROUNDS;

/// Number of rounds between notifications to a suspect while this node is isolated. Limits traffic,
/// because an isolated node suspects many members.
const ISOLATED_NOTICE_ROUNDS: u32 = 8;

/// The consecutive failed probes after which this node considers itself isolated. One dead member
/// causes at most two, around a reshuffle of the probe order.
const ISOLATION_THRESHOLD: u32 = 3;

/// Limit on suspicions raised from peers' member lists, which bounds the traffic that a list can
/// trigger.
const REPORTED_MAX: usize = 32;

/// The cause of a suspicion, ordered from weakest to strongest evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SuspicionCause {
    /// A peer's member list reports the member as down.
    Reported,
    ProbeFailed,
    PortClosed,
}

#[derive(Debug)]
struct Probe {
    target: Peer,
    number: ProbeNumber,
    ping: Bytes,
    retries: u32,
    due: Mono,
}

#[derive(Debug)]
struct Suspicion {
    /// The suspect's entry in foca's member list. The suspicion ends when that entry changes.
    entry: MemberEntry,
    cause: SuspicionCause,
    rounds: u32,
    due: Mono,
    /// Whether another probe has succeeded meanwhile, which shows that this node's network works.
    has_connectivity: bool,
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    pub(super) rtt: BTreeMap<NodeId, Duration>,
    pub(super) congestion: CongestionEstimator,
    token: TimerToken,
    /// Deadline at which foca evaluates its probe and starts the next. Deferred while `probe` is
    /// pending.
    next_probe: Option<Mono>,
    probe: Option<Probe>,
    suspicions: BTreeMap<NodeId, Suspicion>,
    consecutive_failures: u32,
}

impl Detector {
    pub(super) fn due(&self) -> Option<Mono> {
        let probe = self.probe.as_ref().map(|probe| probe.due);
        let suspicions = self.suspicions.values().map(|suspicion| suspicion.due);
        suspicions.chain(probe.or(self.next_probe)).min()
    }

    /// Restarts all probe and suspicion timeouts. Called when missing acks were caused by a local
    /// stall or isolation.
    pub(super) fn restart(&mut self) {
        if let Some(probe) = &mut self.probe {
            probe.retries = 0;
        }
        for suspicion in self.suspicions.values_mut() {
            suspicion.rounds = 0;
            suspicion.has_connectivity = false;
            suspicion.cause = suspicion.cause.min(SuspicionCause::ProbeFailed);
        }
    }

    /// Resets the detector after this node was declared down, because foca has abandoned its probe.
    pub(super) fn handle_renewal(&mut self) {
        self.probe = None;
        self.restart();
    }

    fn is_isolated(&self) -> bool {
        self.consecutive_failures >= ISOLATION_THRESHOLD
    }

    fn round(&self, node: NodeId) -> Duration {
        RETRY_INTERVAL + self.rtt(node) + self.congestion.backoff()
    }

    pub(super) fn rtt(&self, node: NodeId) -> Duration {
        // A node without a connection has no RTT sample, so assume the highest known RTT.
        let rtt = self.rtt.get(&node).or_else(|| self.rtt.values().max());
        rtt.copied().unwrap_or_default().min(RTT_MAX)
    }
}

impl Membership {
    /// Schedules a timer requested by foca. Ignores `SendIndirectProbe`, which
    /// [`Self::start_probe`] already covers.
    pub(super) fn schedule(&mut self, timer: Timer<Peer>, delay: Duration) {
        if let Timer::ProbeRandomMember(token) = timer {
            self.detector.token = token;
            let backoff = 2 * self.detector.congestion.backoff();
            self.detector.next_probe = Some(self.now.after(delay + backoff));
        } else if let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = timer
            && self.swim.get(member_id.node)
                == Some(MemberEntry::new(
                    member_id,
                    incarnation,
                    foca::State::Suspect,
                ))
        {
            self.suspect(member_id.node, SuspicionCause::ProbeFailed);
        }
    }

    pub(super) fn start_probe(&mut self, target: Peer, number: ProbeNumber, ping: Bytes) {
        self.detector.congestion.record_sent(number, self.now);
        self.detector.probe = Some(Probe {
            target,
            number,
            ping,
            retries: 0,
            due: self.now.after(self.detector.round(target.node)),
        });
    }

    /// Handles a probe ack. Only timely acks count as proof of local connectivity, because a node
    /// that cannot send still receives other packets.
    pub(super) fn handle_ack(&mut self, number: ProbeNumber) {
        let detector = &mut self.detector;
        if detector.is_isolated() {
            detector.restart();
        }

        if let Some(probe) = detector.probe.take_if(|probe| probe.number == number) {
            detector.consecutive_failures = 0;
            for suspicion in detector.suspicions.values_mut() {
                suspicion.has_connectivity = true;
            }
            // Fire the indirect probe timer, which foca requires in every probe cycle. It sends
            // nothing after an ack.
            self.probe_indirectly(probe.target);
        }
    }

    pub(super) fn run_detector(&mut self) {
        let now = self.now;
        if let Some(probe) = self.detector.probe.take_if(|probe| probe.due <= now) {
            self.retry_probe(probe);
        }

        let detector = &mut self.detector;
        if detector.probe.is_none() && detector.next_probe.take_if(|due| *due <= now).is_some() {
            self.fire(Timer::ProbeRandomMember(self.detector.token));
            if self.detector.is_isolated() {
                // Discard pending gossip: an isolated node's suspicions are probably false, and
                // spreading them would add to any congestion.
                self.swim.discard_updates();
            }
        }

        let suspicions = &mut self.detector.suspicions;
        let due = suspicions.extract_if(.., |_, suspicion| suspicion.due <= now);
        for (_, suspicion) in due.collect::<Vec<_>>() {
            self.run_suspicion(suspicion);
        }
    }

    fn retry_probe(&mut self, mut probe: Probe) {
        if probe.retries == PROBE_RETRIES {
            let failures = &mut self.detector.consecutive_failures;
            *failures = failures.saturating_add(1);
            return;
        }

        let is_live = self.members.live(probe.target.node) == Some(probe.target);
        // Probe a relayed member indirectly only on the last retry: behind NAT, all twelve packets
        // would pass through the same relay.
        if !is_live
            || !self.routes.is_relayed(probe.target.node)
            || probe.retries + 1 == PROBE_RETRIES
        {
            self.probe_indirectly(probe.target);
        }

        if is_live {
            let digest = self.digest();
            let message = probe.ping.clone();
            self.retransmit(
                probe.target,
                &Packet::Swim { digest, message },
                probe.retries,
            );
            self.detector.congestion.record_sent(probe.number, self.now);
            probe.retries += 1;
            probe.due = self.now.after(self.detector.round(probe.target.node));
            self.detector.probe = Some(probe);
        }
    }

    fn probe_indirectly(&mut self, probed_id: Peer) {
        let token = self.detector.token;
        self.fire(Timer::SendIndirectProbe { probed_id, token });
    }

    /// Starts a suspicion of a live member, or strengthens the current one.
    pub(super) fn suspect(&mut self, node: NodeId, cause: SuspicionCause) {
        let (Some(peer), Some(known)) = (self.members.live(node), self.swim.get(node)) else {
            return;
        };

        let suspicions = &mut self.detector.suspicions;
        if let Some(current) = suspicions.get_mut(&node)
            && current.entry == known
        {
            if cause == SuspicionCause::PortClosed && current.cause != cause {
                // Restart the suspicion timeout, because a stateless reset may come from a live
                // process that needs time to reconnect.
                current.rounds = 0;
            }
            current.cause = current.cause.max(cause);
        } else if cause > SuspicionCause::Reported || suspicions.len() < REPORTED_MAX {
            let entry = MemberEntry::new(peer, known.incarnation(), foca::State::Suspect);
            self.apply(entry.clone(), GossipScope::Local);
            self.run_suspicion(Suspicion {
                entry,
                cause,
                rounds: 0,
                due: self.now,
                has_connectivity: false,
            });
        }

        if cause == SuspicionCause::ProbeFailed {
            self.set_live_state(peer, State::Suspect, Event::Suspect(peer));
        }
    }

    fn run_suspicion(&mut self, mut suspicion: Suspicion) {
        let peer = *suspicion.entry.id();
        let incarnation = suspicion.entry.incarnation();
        if self.swim.get(peer.node).as_ref() != Some(&suspicion.entry) {
            // Workaround: foca 2.0.0 sends `TurnUndead` on `ChangeSuspectToDown` even after a
            // refutation, which makes a healthy member change its identity. So drop the timer.
            return self.set_live_state(peer, State::Alive, Event::Trusted(peer));
        }

        let (rounds, scope) = self.suspicion_timeout(&suspicion);
        if suspicion.rounds < rounds {
            // Notify the suspect directly, so that it can refute without waiting for gossip
            // (Lifeguard's buddy system).
            let packet = self.sync_packet(SyncKind::Push, vec![suspicion.entry.clone()]);
            if suspicion.rounds < SUSPICION_ROUNDS && !self.detector.is_isolated() {
                self.retransmit(peer, &packet, suspicion.rounds);
            } else if suspicion.rounds.is_multiple_of(ISOLATED_NOTICE_ROUNDS) {
                self.retransmit(peer, &packet, suspicion.rounds / ISOLATED_NOTICE_ROUNDS);
            }
            suspicion.rounds += 1;
            suspicion.due = self.now.after(self.detector.round(peer.node));
            self.detector.suspicions.insert(peer.node, suspicion);
        } else if scope == GossipScope::Cluster && incarnation != swim::LEAVE_INCARNATION {
            self.fire(Timer::ChangeSuspectToDown {
                member_id: peer,
                incarnation,
                token: self.detector.token,
            });
        } else {
            self.apply(MemberEntry::down(peer), scope);
        }
    }

    /// Returns the suspicion timeout in rounds, and whether the verdict is gossiped. A node that
    /// may itself be faulty must not get healthy members evicted cluster-wide.
    fn suspicion_timeout(&self, suspicion: &Suspicion) -> (u32, GossipScope) {
        let is_healthy = suspicion.has_connectivity && !self.detector.is_isolated();
        // If the suspect is the last live peer, no other member can confirm connectivity, and
        // gossip would stay queued until it is stale.
        let is_last = self.alive_count() == 1;
        match suspicion.cause {
            SuspicionCause::PortClosed if is_last => (PORT_CLOSED_ROUNDS, GossipScope::Local),
            SuspicionCause::PortClosed => (PORT_CLOSED_ROUNDS, GossipScope::Cluster),
            _ if is_last => (SUSPICION_ROUNDS, GossipScope::Local),
            _ if !is_healthy => (ISOLATED_ROUNDS, GossipScope::Local),
            SuspicionCause::Reported => (SUSPICION_ROUNDS, GossipScope::Local),
            SuspicionCause::ProbeFailed => (SUSPICION_ROUNDS, GossipScope::Cluster),
        }
    }

    fn set_live_state(&mut self, peer: Peer, state: State, event: Event) {
        if self.members.live(peer.node) == Some(peer) && self.state(peer.node) != Some(state) {
            let since = self.now;
            self.members.insert(Member { peer, state, since });
            self.emit(event);
        }
    }
}
