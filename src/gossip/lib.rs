//! Cluster membership: a sans-IO driver for [foca], an implementation of SWIM (Das, Gupta and
//! Motivala, DSN 2002).
//!
//! foca selects probe targets, pings directly and indirectly, and handles suspicion, refutation and
//! dissemination. The driver adds what sub-second timeouts need to avoid false positives:
//!
//! - `detector`: retransmission, evidence from the transport, and the local health awareness and
//!   buddy system of Lifeguard (Dadgar, Phillips and Currey, 2018).
//! - `congestion`: backoff while nodes are overloaded.
//! - `sync`: push-pull anti-entropy, because foca's `Feed` holds only one packet of members.
//! - `relay`: delivery through a third member, for nodes behind NAT.
//!
//! Time and randomness are arguments, so a seed reproduces a run.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod congestion;
mod detector;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod mass_failure;
mod member_list;
mod packet;
mod peer;
mod relay;
mod swim;
mod sync;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::peer::{Peer, is_different_process};

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_base::wire::WireError;

use self::detector::{Detector, SuspicionCause};
use self::mass_failure::MassFailureDetector;
use self::member_list::MemberList;
use self::packet::{PACKET_MAX, Packet};
use self::relay::RelayTable;
use self::swim::{GossipScope, MemberEntry, Swim};
use self::sync::AntiEntropy;

/// How often expired state is purged, rate limits are refilled and a down member is contacted.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Rate limit budget of each peer, in tokens per [`MAINTENANCE_INTERVAL`].
const TOKENS_MAX: u32 = 64;

/// Timer lateness that indicates a local stall, after which missing acks are no evidence of peer
/// failure.
const STALL_THRESHOLD: Duration = Duration::from_millis(300);

/// After a stall this long, buffered gossip may describe a partition that has since healed.
const LONG_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// How long gossip is discarded after a long stall, while the socket buffer drains.
const DRAIN_TIME: Duration = Duration::from_millis(100);

/// A member's state in the local view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = NodeState))]
pub enum State {
    Alive,
    /// Unresponsive to this node, but within the suspicion timeout. Other nodes still consider it
    /// alive.
    Suspect,
    /// Declared dead. Only a higher incarnation revives it.
    #[default]
    Down,
    /// Left gracefully.
    Left,
}

impl State {
    /// Whether the member counts as live. Suspects do, since they may merely be slow.
    pub fn is_live(self) -> bool {
        match self {
            Self::Alive | Self::Suspect => true,
            Self::Down | Self::Left => false,
        }
    }
}

/// Another member of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The member's latest incarnation.
    pub peer: Peer,
    pub state: State,
    /// Local time at which the member entered its current state.
    pub since: Mono,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member joined, or rejoined with a higher incarnation (possibly without a preceding
    /// `Down`).
    Up(Peer),
    /// A member stopped responding to this node.
    Suspect(Peer),
    /// A suspected member responded again.
    Trusted(Peer),
    /// A member was declared dead.
    Down(Peer),
    /// A member left gracefully.
    Left(Peer),
    /// This node's new identity, after peers declared it dead or reported a higher start epoch for
    /// its ID.
    Renewed(Peer),
    /// A node with our id runs at another address and started no earlier than this one: the data
    /// directory was copied. The caller must stop this node and report it.
    DuplicateNodeId { by: Peer },
    /// Mass failure state changed. True when over a third of the members fail at once; false when
    /// enough return or the timeout expires.
    Frozen(bool),
}

/// An action or event for the caller to handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram; it may be lost.
    Send {
        /// The recipient, which must authenticate with this node ID.
        to: Peer,
        /// Payload of at most 1,161 bytes.
        bytes: Bytes,
    },
    Event(Event),
}

/// The reason a peer connection closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The connection timed out or was closed. Inconclusive, because the network may be at fault.
    Closed,
    /// The port is unreachable, or a stateless reset arrived: the process is probably gone.
    Refused,
    /// The node shut down gracefully.
    Leaving,
}

/// The reason a packet was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PacketError {
    /// Not a membership packet, or from a newer version.
    #[error(transparent)]
    Malformed(#[from] WireError),
    #[error("gossip packet too large: {0} bytes; the limit is {PACKET_MAX}")]
    TooLong(usize),
    #[error("invalid gossip message: {0}")]
    Swim(String),
    #[error("a gossip packet cannot be relayed more than once")]
    NestedRelay,
    /// The packet claims to come from another node.
    #[error("node {from} sent a gossip packet claiming to be from {claimed}")]
    Sender {
        /// The sender claimed in the packet.
        claimed: NodeId,
        /// The authenticated sender.
        from: NodeId,
    },
    /// The node was removed from the cluster.
    #[error("node {0} was removed from the cluster")]
    Banned(NodeId),
}

/// The membership state machine. Feed it incoming datagrams, call [`Membership::handle_timeout`] at
/// the deadline from [`Membership::poll_timeout`], and drain [`Membership::poll_output`] after each
/// call.
///
/// # Examples
/// ```
/// use maelstrom_base::{id::NodeId, rng::Rng, time::Mono};
/// use maelstrom_gossip::{Membership, Output, Peer, State};
///
/// let peers = [0, 1].map(|n: u8| Peer {
///     node: NodeId(u64::from(n) + 1),
///     address: ([10, 0, 0, n + 1], 7000).into(),
///     start: 1,
///     incarnation: 0,
/// });
/// let now = Mono(0);
/// let mut nodes = peers.map(|me| Membership::new(me, Rng::from_seed(me.node.0), now));
/// nodes[0].join(peers[1], now);
///
/// // The caller does the IO: here, one round trip.
/// for (from, to) in [(0, 1), (1, 0)] {
///     while let Some(output) = nodes[from].poll_output() {
///         if let Output::Send { bytes, .. } = output {
///             nodes[to].handle_datagram(peers[from].node, &bytes, now)?;
///         }
///     }
/// }
/// assert_eq!(nodes[0].state(peers[1].node), Some(State::Alive));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Membership {
    swim: Swim,
    members: MemberList,
    detector: Detector,
    sync: AntiEntropy,
    routes: RelayTable,
    mass_failure: MassFailureDetector,
    banned: BTreeSet<NodeId>,
    tokens_spent: BTreeMap<NodeId, u32>,
    outputs: VecDeque<Output>,
    rng: Rng,
    /// The timestamp passed to the most recent method call.
    now: Mono,
    next_maintenance: Mono,
    discard_gossip_until: Mono,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Leaving { sent: u8, due: Mono },
    Left,
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Membership")
            .field("me", self.me())
            .field("alive", &self.alive_count())
            .finish_non_exhaustive()
    }
}

impl Membership {
    /// Creates a membership with no other members.
    pub fn new(me: Peer, mut rng: Rng, now: Mono) -> Self {
        Self {
            swim: Swim::new(me.plain(), rng.child("swim")),
            members: MemberList::default(),
            detector: Detector::default(),
            sync: AntiEntropy::default(),
            routes: RelayTable::default(),
            mass_failure: MassFailureDetector::default(),
            banned: BTreeSet::new(),
            tokens_spent: BTreeMap::new(),
            outputs: VecDeque::new(),
            rng,
            now,
            next_maintenance: now.after(MAINTENANCE_INTERVAL),
            discard_gossip_until: Mono(0),
            phase: Phase::Running,
        }
    }

    /// The identity given to [`Self::new`], in its latest incarnation.
    pub fn me(&self) -> &Peer {
        self.swim.foca.identity()
    }

    /// Joins a peer that the transport has connected to, and fetches its member list. Retries for
    /// about six seconds.
    pub fn join(&mut self, peer: Peer, now: Mono) {
        self.step(now, |this| this.start_join(peer.plain()));
    }

    /// Handles a datagram from an authenticated node. Never panics on any input.
    ///
    /// # Errors
    /// The packet was rejected. The membership remains usable.
    pub fn handle_datagram(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        now: Mono,
    ) -> Result<(), PacketError> {
        self.step(now, |this| this.receive(from, bytes))
            .unwrap_or(Ok(()))
    }

    /// Handles the end of the connection to a node.
    pub fn handle_evidence(&mut self, node: NodeId, evidence: DisconnectReason, now: Mono) {
        let Some(peer) = self.members.live(node) else {
            return;
        };
        self.step(now, |this| match evidence {
            DisconnectReason::Closed => {}
            DisconnectReason::Refused => this.suspect(node, SuspicionCause::PortClosed),
            DisconnectReason::Leaving => {
                this.apply(swim::entry(peer, State::Left), GossipScope::Cluster)
            }
        });
    }

    /// Sets the round-trip time to a node, as measured by the transport. Timeouts adapt to it.
    pub fn set_rtt(&mut self, node: NodeId, rtt: Duration) {
        self.detector.rtt.insert(node, rtt);
    }

    /// Leaves the cluster gracefully. Keep calling [`Self::handle_timeout`] and taking outputs until
    /// [`Self::poll_timeout`] is `None`, about 20 ms later. All other input is ignored from now on.
    pub fn leave(&mut self, now: Mono) {
        if self.phase == Phase::Running {
            self.announce_leave(0, now);
        }
    }

    /// Bans all current and future incarnations of a node. Only its down state is gossiped, so the
    /// ban must be applied on every member.
    pub fn ban(&mut self, node: NodeId, now: Mono) {
        if node == self.me().node {
            return;
        }
        self.step(now, |this| {
            if let Some(peer) = this.members.live(node) {
                this.apply(MemberEntry::down(peer), GossipScope::Cluster);
            }
            this.banned.insert(node);
            this.members.remove(node);
            this.apply(MemberEntry::down(Peer::tombstone(node)), GossipScope::Local);
        });
    }

    pub fn is_banned(&self, node: NodeId) -> bool {
        self.banned.contains(&node)
    }

    /// Returns the next deadline for [`Self::handle_timeout`], or `None` once this node has left.
    pub fn poll_timeout(&self) -> Option<Mono> {
        match self.phase {
            Phase::Running => {
                let timers = [
                    Some(self.next_maintenance),
                    self.swim.next_gossip,
                    self.detector.due(),
                    self.sync.due(),
                    self.mass_failure.due(),
                ];
                timers.into_iter().flatten().min()
            }
            Phase::Leaving { due, .. } => Some(due),
            Phase::Left => None,
        }
    }

    /// Fires the timers that are due. Early and late calls are harmless.
    pub fn handle_timeout(&mut self, now: Mono) {
        if let Phase::Leaving { sent, due } = self.phase
            && due <= now
        {
            self.announce_leave(sent, now);
        }

        self.step(now, |this| {
            this.run_detector();
            this.run_gossip();
            this.run_joins();
            this.run_maintenance();
            this.thaw();
        });
    }

    /// Returns the next output. Call repeatedly until `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// All other members, ordered by node ID. Those that are down or left are retained for 24 hours,
    /// up to 4,096 of them.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter()
    }

    /// The members that are alive or suspect.
    pub fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| member.state.is_live())
    }

    /// The state of a member; `None` if it is unknown.
    pub fn state(&self, node: NodeId) -> Option<State> {
        Some(self.members.get(node)?.state)
    }

    /// The members whose processes the transport should watch: the next alive one by node ID in each
    /// direction, so that every member has two watchers.
    pub fn neighbours(&self) -> BTreeSet<NodeId> {
        self.members.neighbours(self.me().node)
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn alive_count(&self) -> usize {
        self.members.live_count()
    }

    /// Whether this node has synchronized with another member. Until then its list may be partial.
    pub fn has_synced(&self) -> bool {
        self.sync.has_synced
    }

    /// Whether more than a third of the members failed at once, so that placement should pause.
    pub fn is_frozen(&self) -> bool {
        self.mass_failure.is_frozen()
    }

    /// Adds members without events or packets, for simulations too large to join node by node.
    pub fn preload(&mut self, members: &[Member], now: Mono) {
        let me = self.me().node;
        self.now = now;
        for member in members.iter().filter(|member| member.peer.node != me) {
            self.members.insert(*member);
            self.apply(swim::entry(member.peer, member.state), GossipScope::Local);
        }
    }

    /// Advances the clock and handles one input, unless this node is leaving.
    fn step<T>(&mut self, now: Mono, input: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.phase != Phase::Running {
            return None;
        }

        let delay = now.since(self.poll_timeout()?.max(self.now));
        self.now = now;
        if delay > STALL_THRESHOLD {
            self.detector.restart();
            self.swim.discard_updates();
        }
        if delay > LONG_STALL_THRESHOLD {
            self.discard_gossip_until = now.after(DRAIN_TIME);
        }

        let digest = self.members.digest();
        let result = input(self);
        self.disseminate(self.members.digest() != digest);
        Some(result)
    }

    fn handle_packet(&mut self, from: NodeId, packet: Packet) -> Result<(), PacketError> {
        match packet {
            Packet::Swim { .. } if self.now < self.discard_gossip_until => Ok(()),
            Packet::Swim { digest, message } => self.handle_swim(from, digest, &message),
            Packet::Sync {
                kind,
                sender,
                entries,
            } => {
                self.check_sender(from, sender.id())?;
                self.handle_sync(kind, sender, entries);
                Ok(())
            }
            Packet::Relayed { .. } => Err(PacketError::NestedRelay),
        }
    }

    /// Checks that the sender named in a packet is the authenticated peer and is not this node.
    fn check_sender(&mut self, from: NodeId, sender: &Peer) -> Result<(), PacketError> {
        let claimed = sender.node;
        if claimed == from {
            if from != self.me().node {
                return Ok(());
            }
            self.detect_duplicate_id(sender);
        }
        Err(PacketError::Sender { claimed, from })
    }

    fn run_maintenance(&mut self) {
        if self.next_maintenance > self.now {
            return;
        }
        self.next_maintenance = self.now.after(MAINTENANCE_INTERVAL);
        self.tokens_spent.clear();

        for peer in self.members.expired(self.now) {
            self.members.remove(peer.node);
            self.fire(foca::Timer::RemoveDown(peer));
        }

        let is_member = |node: &NodeId| self.members.get(*node).is_some();
        self.detector.rtt.retain(|node, _| is_member(node));
        self.routes.retain(is_member);
        self.reconnect();
    }

    /// Charges the rate limit of a node. Returns false if it is exhausted.
    fn take_tokens(&mut self, node: NodeId, cost: u32) -> bool {
        let spent = self.tokens_spent.entry(node).or_default();
        *spent = spent.saturating_add(cost);
        *spent <= TOKENS_MAX
    }

    /// Copies a member's state from foca into the member list, and emits the resulting events.
    fn update_member(&mut self, peer: Peer, state: State) {
        debug_assert!(peer.node != self.me().node && !self.is_banned(peer.node));

        let was_live = self.members.live(peer.node).is_some();
        let since = self.now;
        self.members.insert(Member { peer, state, since });

        match state {
            State::Alive | State::Suspect => {
                self.emit(Event::Up(peer));
                self.thaw();
            }
            State::Down if was_live => {
                self.emit(Event::Down(peer));
                if self
                    .mass_failure
                    .lost(peer.node, self.alive_count() + 1, self.now)
                {
                    self.emit(Event::Frozen(true));
                }
            }
            State::Left if was_live => self.emit(Event::Left(peer)),
            State::Down | State::Left => {}
        }
    }

    fn thaw(&mut self) {
        if self.mass_failure.thaws(self.alive_count() + 1, self.now) {
            self.emit(Event::Frozen(false));
        }
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}

pub mod relay_policy;
#[cfg(test)]
mod tests;
