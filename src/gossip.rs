//! Cluster membership: SWIM without IO. Packets, evidence from the transport and the time go in;
//! packets and events come out.
//!
//! foca (`swim`) decides which of two statements about a member holds. Whether a member is dead is
//! decided here (`probe`), because foca's own prober cannot meet our times: it pings at random, so
//! in 1 of 100 cases all nodes miss a dead member for 4.6 periods; it never notices that it is the
//! node itself that receives nothing (Lifeguard); and a suspicion is lost with the member that
//! raised it.
//!
//! Instead, the members form a ring in the order of their ids. Once a period each node sends its
//! successor a heartbeat, which the transport acknowledges. So two nodes watch each member: its
//! predecessor misses the acknowledgement, its successor the heartbeat. Updates are sent around the
//! ring with one copy and one receipt for each member (`broadcast`), where foca's random copies
//! tell most members several times. Views are compared by a digest in every heartbeat, and repaired
//! (`sync`).
//!
//! Knows nothing of sockets, connections or the registry. Time and randomness are arguments, so
//! that a seed reproduces a run.

mod broadcast;
mod mass_failure;
mod member_list;
mod packet;
mod peer;
mod probe;
mod settle;
mod swim;
mod sync;
mod times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::peer::{Peer, is_another};

use self::broadcast::Broadcast;
use self::mass_failure::MassFailure;
use self::member_list::MemberList;
use self::packet::Packet;
use self::probe::Detector;
use self::swim::Swim;
use self::sync::Sync;
use self::times::{CONTACT_DOWN_EVERY, PACKET_MAX, PROBE_PERIOD};
use crate::id::NodeId;
use crate::rng::Rng;
use crate::time::Mono;
use crate::wire::WireError;

/// How many members a leaving node tells itself; the others learn it from them.
const LEAVE_RECEIVERS: usize = 64;

/// How often it tells them, and the pause in between. At 20 % loss 1 of 100 members misses all
/// three, and learns it from others.
const LEAVE_ROUNDS: u8 = 3;
const LEAVE_INTERVAL: Duration = Duration::from_millis(10);

/// How often expired members are removed from the list.
const PURGE_EVERY: Duration = Duration::from_secs(60);

/// What this node believes of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    Alive,
    /// It does not answer this node, and still has time to do so. Other nodes take it for alive.
    Suspect,
    /// It was declared dead. Only a later incarnation brings it back.
    Down,
    /// It announced that it leaves.
    Left,
}

impl State {
    /// Whether it counts as running: a suspect may only be slow.
    pub fn is_live(self) -> bool {
        match self {
            Self::Alive | Self::Suspect => true,
            Self::Down | Self::Left => false,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        })
    }
}

/// Another member of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its latest incarnation.
    pub peer: Peer,
    pub state: State,
    /// When it entered this state, by our clock.
    pub since: Mono,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// New, or back in a later incarnation (perhaps without a `Down` of the earlier one).
    Up(Peer),
    /// Does not answer this node.
    Suspect(Peer),
    /// Answers this node again.
    Trusted(Peer),
    /// Was declared dead.
    Down(Peer),
    /// Announced that it leaves.
    Left(Peer),
    /// The others had declared this node dead, or knew a later start of it. This is its new
    /// identity.
    Renewed(Peer),
    /// A node with our id runs at another address and started no earlier than this one: the data
    /// directory was copied. The caller must stop this node and report it.
    Usurped { by: Peer },
    /// True: more than a third of the members vanished at once. False: enough of them came back, or
    /// the wait was long enough.
    Frozen(bool),
}

/// What the caller is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram; it may be lost.
    Send {
        /// Whoever answers at this address must prove the node id.
        to: Peer,
        /// At most 1,161 of them.
        bytes: Bytes,
    },
    Event(Event),
}

/// What the transport observed of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// Nothing at all came back in time after a packet, not even an acknowledgement.
    Silent,
    /// A connection timed out, or was closed without a goodbye.
    Closed,
    /// The port is unreachable, or a stateless reset arrived: the process is gone.
    Refused,
    /// It said goodbye.
    Leaving,
    /// Something authentic was received.
    Alive,
}

/// Why a packet was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPacket {
    /// Not a packet of membership, or one of a later release.
    #[error(transparent)]
    Malformed(#[from] WireError),
    #[error("the packet has {0} bytes; the limit is {PACKET_MAX}")]
    TooLong(usize),
    /// A field has an invalid value.
    #[error("the packet has no valid value for {0}")]
    Value(&'static str),
    /// The packet claims to come from another node.
    #[error("node {from} sent a packet that says it is from {claimed}")]
    Sender {
        /// The node that the packet names.
        claimed: NodeId,
        /// The node that sent it.
        from: NodeId,
    },
    /// The node was removed from the cluster.
    #[error("node {0} is banned from the cluster")]
    Banned(NodeId),
}

/// The membership as one node sees it. Pass in what arrives, call [`Membership::handle_timeout`] at
/// the time of [`Membership::poll_timeout`], and after each call take all outputs from
/// [`Membership::poll_output`].
pub struct Membership {
    me: Peer,
    rng: Rng,
    members: MemberList,
    swim: Swim,
    detector: Detector,
    broadcast: Broadcast,
    sync: Sync,
    mass_failure: MassFailure,
    rtt: BTreeMap<NodeId, Duration>,
    banned: BTreeSet<NodeId>,
    outputs: VecDeque<Output>,
    purge_next: Mono,
    /// Packets that are read before this time may have waited in the socket while this node was stalled.
    backlog_until: Mono,
    /// How many times the node still announces that it leaves, and when next.
    leaving: Option<(u8, Mono)>,
    usurper: Option<Peer>,
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Membership")
            .field("me", &self.me)
            .field("alive", &self.members.alive())
            .finish_non_exhaustive()
    }
}

impl Membership {
    /// A node that knows no other member yet.
    pub fn new(me: Peer, mut rng: Rng, now: Mono) -> Self {
        let me = me.plain();
        let swim = Swim::new(me, rng.child("swim"));
        // Neighbours that start together must not ping at the same time.
        let phase = Duration::from_nanos(
            rng.below(u64::try_from(PROBE_PERIOD.as_nanos()).unwrap_or(u64::MAX)),
        );
        let detector = Detector::new(now.after(phase));
        Self {
            me,
            rng,
            members: MemberList::default(),
            swim,
            detector,
            broadcast: Broadcast::default(),
            sync: Sync::new(now.after(CONTACT_DOWN_EVERY)),
            mass_failure: MassFailure::default(),
            rtt: BTreeMap::new(),
            banned: BTreeSet::new(),
            outputs: VecDeque::new(),
            purge_next: now.after(PURGE_EVERY),
            backlog_until: Mono(0),
            leaving: None,
            usurper: None,
        }
    }

    /// The identity of this node: the one given to `new`, in its latest incarnation.
    pub fn me(&self) -> &Peer {
        &self.me
    }

    /// Handles a datagram from a node whose id the transport has proved. Accepts any bytes; never
    /// panics.
    ///
    /// # Errors
    /// Says why the packet was refused. Worth a log line at most: the sender may run a later
    /// release.
    pub fn handle_datagram(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        now: Mono,
    ) -> Result<(), BadPacket> {
        self.check_own_delay(now);
        if self.leaving.is_some() {
            return Ok(());
        }
        if self.banned.contains(&from) {
            return Err(BadPacket::Banned(from));
        }
        if bytes.len() > PACKET_MAX {
            return Err(BadPacket::TooLong(bytes.len()));
        }
        self.handle_packet(from, Packet::decode(bytes)?, now)
    }

    fn handle_packet(&mut self, from: NodeId, packet: Packet, now: Mono) -> Result<(), BadPacket> {
        match packet {
            Packet::Intro {
                join,
                me: sender,
                you,
            } => {
                self.check_sender(from, &sender)?;
                self.handle_intro(join, sender, you, now)?;
            }
            Packet::Leave(sender) => {
                self.check_sender(from, &sender)?;
                self.record_and_broadcast(sender, State::Left, now);
            }
            _ if from == self.me.node => {
                return Err(BadPacket::Sender {
                    claimed: self.me.node,
                    from,
                });
            }
            Packet::Ping(view) => self.handle_ping(from, view, now),
            Packet::Ack(view) | Packet::Heartbeat(view) => self.handle_view(from, view, now),
            Packet::PingRequest(target) => self.handle_ask(from, target, now),
            Packet::Reached(target) => self.heard(target, now),
            Packet::Silent(target) => self.accuse(from, target, now),
            Packet::List(entries) => self.handle_list(from, entries, now),
            Packet::Update { peer, state, .. } if self.is_stale(&peer, state, now) => {}
            Packet::Update { peer, state, until } => {
                self.handle_update(from, (peer, state), until, now)
            }
            Packet::UpdateAck(sign) => self.handle_update_ack(from, sign, now),
            Packet::Sums { answer, sums } => self.handle_sums(from, answer, &sums, now),
        }
        Ok(())
    }

    /// A sender that is named in a packet must be the node that the transport authenticated, and
    /// cannot be this node.
    fn check_sender(&mut self, from: NodeId, sender: &Peer) -> Result<(), BadPacket> {
        if sender.node != from {
            return Err(BadPacket::Sender {
                claimed: sender.node,
                from,
            });
        }
        if from == self.me.node {
            self.is_usurped(sender, State::Alive);
            return Err(BadPacket::Sender {
                claimed: from,
                from,
            });
        }
        Ok(())
    }

    /// Handles an observation of the transport.
    pub fn handle_evidence(&mut self, node: NodeId, evidence: Evidence, now: Mono) {
        self.check_own_delay(now);
        if self.leaving.is_some() || self.banned.contains(&node) {
            return;
        }
        let Some(member) = self.members.get(node).cloned() else {
            return;
        };
        match evidence {
            Evidence::Silent => self.miss_beat(node, now),
            Evidence::Closed => self.start_probe(node, probe::Cause::Routine, now),
            Evidence::Refused => self.start_probe(node, probe::Cause::Refused, now),
            Evidence::Leaving => self.record_and_broadcast(member.peer, State::Left, now),
            Evidence::Alive => match member.state {
                State::Alive | State::Suspect => self.heard(node, now),
                State::Down => self.introduce(&member.peer, now),
                State::Left => {}
            },
        }
    }

    /// Sets the round-trip time to a node as the transport measured it. Timeouts adapt to it.
    pub fn set_rtt(&mut self, node: NodeId, rtt: Duration) {
        if self.members.get(node).is_some() {
            self.rtt.insert(node, rtt);
        }
    }

    /// Announces that this node leaves. Keep taking outputs and calling `handle_timeout` until
    /// `poll_timeout` is `None`, some 20 ms; after that this membership does nothing more.
    pub fn leave(&mut self, now: Mono) {
        if self.leaving.is_none() {
            self.leaving = Some((LEAVE_ROUNDS, now));
            self.send_leave(now);
        }
    }

    fn send_leave(&mut self, now: Mono) {
        let Some((remaining, at)) = self.leaving else {
            return;
        };
        if remaining == 0 || at > now {
            return;
        }
        self.leaving = Some((remaining - 1, now.after(LEAVE_INTERVAL)));
        let packet = Packet::Leave(self.me).encode();
        for member in self
            .members
            .pick(LEAVE_RECEIVERS, self.me.node, &mut self.rng)
        {
            self.outputs.push_back(Output::Send {
                to: member.peer,
                bytes: packet.clone(),
            });
        }
    }

    /// Removes a node and refuses it from now on. The other nodes learn that it is down, but each
    /// must be told of the ban itself.
    pub fn ban(&mut self, node: NodeId, now: Mono) {
        self.check_own_delay(now);
        if node != self.me.node && !self.banned.contains(&node) {
            if let Some(member) = self.members.live(node).cloned() {
                self.record_and_broadcast(member.peer, State::Down, now);
            }
            self.banned.insert(node);
            self.drop_member(node);
        }
    }

    /// Lifts a ban, and drops the member from the list if it is down or left.
    pub fn forget(&mut self, node: NodeId) {
        self.banned.remove(&node);
        if self.members.live(node).is_none() {
            self.drop_member(node);
        }
    }

    pub fn is_banned(&self, node: NodeId) -> bool {
        self.banned.contains(&node)
    }

    pub fn banned(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.banned.iter().copied()
    }

    /// When to call [`Membership::handle_timeout`]; never again if `None`.
    pub fn poll_timeout(&self) -> Option<Mono> {
        if let Some((remaining, at)) = self.leaving {
            return (remaining > 0).then_some(at);
        }
        let fixed = [
            Some(self.purge_next),
            self.broadcast.due(),
            self.mass_failure.due(),
            self.sync.due(),
        ];
        fixed.into_iter().flatten().chain(self.detector.due()).min()
    }

    /// Runs everything that is due. Calls that come too early or too late do no harm; long delays
    /// are noticed.
    pub fn handle_timeout(&mut self, now: Mono) {
        if self.leaving.is_some() {
            self.send_leave(now);
            return;
        }
        self.check_own_delay(now);
        self.run_detector(now);
        self.run_broadcast(now);
        self.run_sync(now);
        if self.purge_next <= now {
            self.purge_next = now.after(PURGE_EVERY);
            for node in self.members.expired(now) {
                self.drop_member(node);
            }
        }
        self.thaw(now);
    }

    /// The next output; take them until `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// All known members except this node, by node id. Includes those that are down or left, for 24
    /// hours and at most 4,096 of them.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().map(AsRef::as_ref)
    }

    /// All members that are alive or suspect. A suspect is sent everything that the others are
    /// sent.
    pub fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| member.state.is_live())
    }

    /// The state of a member; `None` if it is unknown.
    pub fn state(&self, node: NodeId) -> Option<State> {
        Some(self.members.get(node)?.state)
    }

    /// The nearest live members on both sides of the ring, which this node is to watch closely. So
    /// every member is watched by two.
    pub fn neighbours(&self) -> BTreeSet<NodeId> {
        let me = self.me.node;
        [
            self.members.successor(me, |_| false),
            self.members.predecessor(me),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// How many other members are alive or suspect.
    pub fn alive_count(&self) -> usize {
        self.members.alive()
    }

    /// Whether this node has the member list of another one. Until then there may be many members
    /// that it does not know.
    pub fn is_informed(&self) -> bool {
        self.sync.is_informed
    }

    /// Whether more than a third of the members vanished at once, and nothing should be moved
    /// because of it yet.
    pub fn is_frozen(&self) -> bool {
        self.mass_failure.is_frozen()
    }

    /// Fills the member list without events or packets: a simulation of 10,000 nodes cannot afford
    /// 10,000 joins with 10,000 members each. The simulated nodes share the members.
    pub fn preload(&mut self, members: &[Arc<Member>], now: Mono) {
        self.members.fill(members, self.me.node);
        self.rewatch(now);
    }
}

#[cfg(test)]
mod tests;
