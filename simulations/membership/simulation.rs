//! Simulated cluster for the membership state machine: hosts, network and faults.
//!
//! Also models the transport's closed-port detection. Scenarios are in the tests and the benchmark.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_gossip::{DisconnectReason, Event, Member, Membership, Output, Peer, State};

use crate::net::{Host, LinkConditions, Net, NetEvent};

#[derive(Debug, Clone)]
pub enum Message {
    Datagram(Bytes),
    /// A datagram from this host has passed the queue of a slow receiver.
    Dequeued(Host, Bytes),
    /// A connection to this host was refused (ICMP port unreachable).
    Refused(Host),
}

/// Socket buffer capacity of a paused process, in messages: 200 kB of small packets.
const SOCKET_BUFFER_CAPACITY: usize = 1500;

/// Acknowledgment timeout before the transport probes for a closed port.
const PORT_CHECK: Duration = Duration::from_millis(51);

/// Delay until a peer's port is found closed after the connection that monitors the peer has
/// closed.
const WATCH_CHECK: Duration = Duration::from_millis(7);

/// Start ID of preloaded members. Its magnitude is realistic because it affects the encoded packet
/// size.
const EPOCH: u64 = 1_800_000_000_000;

/// Time after a pause, partition or start before a member counts as healthy, to allow for
/// rejoining.
const REJOIN_GRACE: Duration = Duration::from_secs(6);

#[derive(Debug)]
struct HostState {
    membership: Option<Membership>,
    start: u64,
    /// Whether the host is powered off, so that not even the kernel responds.
    is_powered_off: bool,
    stalled: Option<Mono>,
    inbox: Vec<(Host, Message)>,
    /// The CPU time per received datagram, and the time at which the queue drains.
    service: Option<(Duration, Mono)>,
    wake: Option<Mono>,
    /// Start of the current fault-free period. `None` during a fault.
    healthy_since: Option<Mono>,
}

#[derive(Debug, Default, Clone, Copy)]
pub struct SimMetrics {
    pub packets: u64,
    pub bytes: u64,
    /// Healthy members that were declared down.
    pub false_downs: u64,
    pub suspicions: u64,
    pub renewals: u64,
}

pub struct Simulation {
    net: Net<Message>,
    host_states: Vec<HostState>,
    rng: Rng,
    is_partitioned: bool,
    /// The events of all members, in order.
    pub events: Vec<(Mono, Host, Event)>,
    /// Whether to record events. Large clusters produce too many.
    pub keeps_events: bool,
    pub count: SimMetrics,
}

/// Odd multiplier that maps host indexes to pseudo-random node IDs. Real IDs are random and
/// determine which members monitor each other.
const ID_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The multiplicative inverse of [`ID_MULTIPLIER`] modulo 2^64, which maps node IDs back to host indexes.
const ID_MULTIPLIER_INVERSE: u64 = 0xf1de_83e1_9937_733d;

pub fn node(host: Host) -> NodeId {
    NodeId((host as u64 + 1).wrapping_mul(ID_MULTIPLIER))
}

fn host(node: NodeId) -> Host {
    node.0.wrapping_mul(ID_MULTIPLIER_INVERSE) as Host - 1
}

fn address(host: Host) -> SocketAddr {
    SocketAddr::from((
        [10, (host >> 16) as u8, (host >> 8) as u8, host as u8],
        8374,
    ))
}

impl Simulation {
    /// Creates a simulation whose hosts run no processes yet.
    pub fn empty(seed: u64, hosts: usize, conditions: LinkConditions) -> Self {
        let mut rng = Rng::from_seed(seed);
        let net = Net::new(rng.child("net"), conditions);
        let host_state = |_| HostState {
            membership: None,
            start: 0,
            is_powered_off: false,
            stalled: None,
            inbox: Vec::new(),
            service: None,
            wake: None,
            healthy_since: None,
        };

        Self {
            net,
            host_states: (0..hosts).map(host_state).collect(),
            rng,
            is_partitioned: false,
            events: Vec::new(),
            keeps_events: true,
            count: SimMetrics::default(),
        }
    }

    /// Creates a cluster whose members have all joined through the first host.
    pub fn joined(seed: u64, hosts: usize, conditions: LinkConditions) -> Self {
        let mut sim = Self::empty(seed, hosts, conditions);
        for host in 0..hosts {
            sim.start(host, Some(0));
        }
        sim.run(REJOIN_GRACE);
        sim
    }

    /// Creates a cluster with preloaded, converged membership.
    pub fn preloaded(seed: u64, hosts: usize, conditions: LinkConditions) -> Self {
        let mut sim = Self::empty(seed, hosts, conditions);
        sim.keeps_events = false;

        let now = sim.now();
        let peers: Vec<Peer> = (0..hosts)
            .map(|host| Peer {
                node: node(host),
                address: address(host),
                start: EPOCH,
                incarnation: 0,
            })
            .collect();
        let mut members: Vec<Member> = peers
            .iter()
            .map(|peer| Member {
                peer: *peer,
                state: State::Alive,
                since: now,
            })
            .collect();
        members.sort_by_key(|member| member.peer.node);

        for (host, me) in peers.iter().enumerate() {
            let rng = sim.rng.child("member");
            // Stagger the members' starts, or their probe rounds would stay in lockstep forever.
            let started_at = now.after(Duration::from_micros(sim.rng.below(1_000_000)));
            let mut membership = Membership::new(*me, rng, started_at);
            membership.preload(&members, started_at);
            let host_state = &mut sim.host_states[host];
            host_state.start = EPOCH;
            host_state.membership = Some(membership);
            host_state.healthy_since = Some(now);
            sim.drain_outputs(host);
        }
        sim
    }

    pub fn now(&self) -> Mono {
        self.net.now()
    }

    pub fn hosts(&self) -> usize {
        self.host_states.len()
    }

    pub fn trace_hash(&self) -> u64 {
        self.net.trace_hash()
    }

    pub fn set_link_conditions(&mut self, conditions: LinkConditions) {
        self.net.set_link_conditions(conditions);
    }

    pub fn member(&self, host: Host) -> Option<&Membership> {
        self.host_states[host].membership.as_ref()
    }

    pub fn is_running(&self, host: Host) -> bool {
        self.host_states[host].membership.is_some()
    }

    // ---- faults ----

    /// Starts a process on a host, which joins through `seed`.
    pub fn start(&mut self, host: Host, seed: Option<Host>) {
        let host_state = &mut self.host_states[host];
        host_state.start += 1;
        host_state.is_powered_off = false;
        host_state.stalled = None;
        host_state.healthy_since = Some(self.net.now());
        host_state.inbox.clear();

        let me = Peer {
            node: node(host),
            address: address(host),
            start: host_state.start,
            incarnation: 0,
        };
        let rng = self.rng.child("member");
        let now = self.net.now();
        let mut membership = Membership::new(me, rng, now);

        if let Some(seed) = seed.filter(|seed| *seed != host) {
            // The transport knows the seed's identity from the handshake.
            let start = self.host_states[seed].start.max(1);
            let incarnation = 0;
            let incarnation = self.host_states[seed]
                .membership
                .as_ref()
                .map_or(incarnation, |membership| membership.me().incarnation);
            membership.join(
                Peer {
                    node: node(seed),
                    address: address(seed),
                    start,
                    incarnation,
                },
                now,
            );
        }

        self.host_states[host].membership = Some(membership);
        self.drain_outputs(host);
    }

    /// Starts a second process with the same data directory, at the address of another host.
    pub fn start_copy(&mut self, of: Host, at: Host, seed: Host) {
        let start = self.host_states[of].start + 1;
        let me = Peer {
            node: node(of),
            address: address(at),
            start,
            incarnation: 0,
        };
        let now = self.net.now();
        let mut membership = Membership::new(me, self.rng.child("copy"), now);

        membership.join(
            Peer {
                node: node(seed),
                address: address(seed),
                start: self.host_states[seed].start,
                incarnation: 0,
            },
            now,
        );

        self.host_states[at].membership = Some(membership);
        self.host_states[at].start = start;
        self.drain_outputs(at);
    }

    /// Powers off a host, which then drops all packets.
    pub fn lose_host(&mut self, host: Host) {
        self.end(host);
        self.host_states[host].is_powered_off = true;
    }

    /// Kills the process. The kernel reports its port as closed.
    pub fn kill(&mut self, host: Host) {
        self.end(host);
        self.host_states[host].is_powered_off = false;
    }

    /// Like [`Self::kill`], but the neighbors that monitor the process also detect the crash
    /// through their closed connections.
    pub fn kill_watched(&mut self, host: Host) {
        self.kill(host);
        for by in 0..self.hosts() {
            let watched = self.member(by).map(Membership::neighbours);
            if watched.is_some_and(|nodes| nodes.contains(&node(host))) {
                self.report_closed_port(host, by, WATCH_CHECK);
            }
        }
    }

    /// Notifies host `to` after `delay` that the port of host `of` is closed. Not subject to packet
    /// loss, because the real transport repeats the check every 10 ms.
    fn report_closed_port(&mut self, of: Host, to: Host, delay: Duration) {
        if !self.net.is_cut(of, to) {
            self.net
                .later(to, self.now().after(delay), Message::Refused(of));
        }
    }

    fn end(&mut self, host: Host) {
        let host_state = &mut self.host_states[host];
        host_state.membership = None;
        host_state.stalled = None;
        host_state.healthy_since = None;
        host_state.wake = None;
        host_state.inbox.clear();
    }

    /// Makes the member leave gracefully and exit.
    pub fn leave(&mut self, host: Host) {
        let now = self.now();
        if let Some(membership) = &mut self.host_states[host].membership {
            membership.leave(now);
        }
        self.drain_outputs(host);
        self.kill(host);
    }

    /// Limits a host to processing `rate` datagrams per second, starting with a backlog that takes
    /// `busy` to clear.
    pub fn throttle(&mut self, host: Host, rate: u32, busy: Duration) {
        let cost = Duration::from_secs(1) / rate;
        self.host_states[host].service = Some((cost, self.now().after(busy)));
    }

    /// Pauses the process for a while.
    pub fn stall(&mut self, host: Host, time: Duration) {
        if self.is_running(host) {
            let until = self.now().after(time);
            self.host_states[host].stalled = Some(until);
            self.host_states[host].healthy_since = None;
            self.net.wake(host, until);
        }
    }

    /// Cuts these hosts off from the others. With `is_one_way`, only packets to these hosts are
    /// lost.
    pub fn partition(&mut self, side: &BTreeSet<Host>, is_one_way: bool) {
        self.is_partitioned = true;
        for &inner in side {
            for outer in (0..self.hosts()).filter(|outer| !side.contains(outer)) {
                self.net.cut(outer, inner);
                if !is_one_way {
                    self.net.cut(inner, outer);
                }
            }
        }

        self.host_states
            .iter_mut()
            .for_each(|host_state| host_state.healthy_since = None);
    }

    /// Puts all hosts except `public` behind NAT, so that they can reach only `public`.
    pub fn isolate_behind(&mut self, public: Host) {
        let private = (0..self.hosts()).filter(|host| *host != public);
        for from in private.clone() {
            private.clone().for_each(|to| self.net.cut(from, to));
        }
    }

    pub fn heal(&mut self) {
        self.is_partitioned = false;
        self.net.heal();
        let now = self.now();
        for host_state in self
            .host_states
            .iter_mut()
            .filter(|host_state| host_state.membership.is_some() && host_state.stalled.is_none())
        {
            host_state.healthy_since = Some(now);
        }
    }

    // ---- time ----

    pub fn run(&mut self, time: Duration) {
        let end = self.now().after(time);
        self.run_until(end, |_| false);
    }

    /// Runs the simulation until the condition holds or the timeout elapses. Returns whether the
    /// condition holds.
    pub fn wait(&mut self, timeout: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.now().after(timeout);
        while self.now() < end {
            if condition(self) {
                return true;
            }
            let step = self.now().after(Duration::from_millis(10)).min(end);
            self.run_until(step, |_| false);
        }
        condition(self)
    }

    fn run_until(&mut self, end: Mono, should_stop: impl Fn(&Self) -> bool) {
        while let Some(event) = self.net.next(end) {
            match event {
                NetEvent::Deliver { from, to, message } => self.deliver(from, to, message),
                NetEvent::Wake(host) => self.wake(host),
            }
            if should_stop(self) {
                return;
            }
        }
    }

    fn deliver(&mut self, from: Host, to: Host, message: Message) {
        let host_state = &mut self.host_states[to];
        if host_state.membership.is_none() {
            if !host_state.is_powered_off
                && matches!(message, Message::Datagram(_))
                && host_state.start > 0
            {
                self.report_closed_port(to, from, PORT_CHECK);
            }
            return;
        }

        if host_state.stalled.is_some() {
            if host_state.inbox.len() < SOCKET_BUFFER_CAPACITY {
                host_state.inbox.push((from, message));
            }
            return;
        }

        if let (Some((cost, idle_at)), Message::Datagram(bytes)) =
            (&mut host_state.service, &message)
        {
            let now = self.net.now();
            if idle_at.since(now) < *cost * SOCKET_BUFFER_CAPACITY as u32 {
                *idle_at = now.max(*idle_at).after(*cost);
                self.net
                    .later(to, *idle_at, Message::Dequeued(from, bytes.clone()));
            }
            return;
        }

        self.handle_message(from, to, message);
        self.drain_outputs(to);
    }

    fn handle_message(&mut self, from: Host, to: Host, message: Message) {
        let now = self.net.now();
        let sender_id = self.host_states[from]
            .membership
            .as_ref()
            .map_or_else(|| node(from), |membership| membership.me().node);

        let Some(membership) = &mut self.host_states[to].membership else {
            return;
        };
        match message {
            Message::Datagram(bytes) => {
                // Rejected packets are normal, for example from an earlier incarnation or a banned
                // node.
                let _ = membership.handle_datagram(sender_id, &bytes, now);
            }
            Message::Dequeued(from, bytes) => {
                self.handle_message(from, to, Message::Datagram(bytes))
            }
            Message::Refused(host) => {
                membership.handle_evidence(node(host), DisconnectReason::Refused, now)
            }
        }
    }

    fn wake(&mut self, host: Host) {
        let now = self.net.now();
        if let Some(until) = self.host_states[host].stalled {
            if until > now {
                return;
            }

            self.host_states[host].stalled = None;
            self.host_states[host].healthy_since = (!self.is_partitioned).then_some(now);
            let inbox = std::mem::take(&mut self.host_states[host].inbox);

            // Randomize whether the process handles its timeout or its messages first.
            if self.rng.below(2) == 0 {
                self.timeout(host, now);
            }
            for (from, message) in inbox {
                self.handle_message(from, host, message);
            }

            self.timeout(host, now);
            self.host_states[host].wake = None;
            self.drain_outputs(host);
        } else if self.host_states[host].wake == Some(now) {
            self.host_states[host].wake = None;
            self.timeout(host, now);
            self.drain_outputs(host);
        }
    }

    fn timeout(&mut self, host: Host, now: Mono) {
        if let Some(membership) = &mut self.host_states[host].membership
            && membership.poll_timeout().is_some_and(|due| due <= now)
        {
            membership.handle_timeout(now);
        }
    }

    /// Executes a member's outputs and schedules its next wake-up.
    fn drain_outputs(&mut self, from: Host) {
        let now = self.net.now();
        while let Some(output) = self.host_states[from]
            .membership
            .as_mut()
            .and_then(Membership::poll_output)
        {
            match output {
                Output::Send { to, bytes } => {
                    self.count.packets += 1;
                    self.count.bytes += bytes.len() as u64;
                    assert!(bytes.len() <= 1162, "longer than a datagram");

                    let SocketAddr::V4(address) = to.address else {
                        panic!("no such address")
                    };
                    let [_, high, middle, low] = address.ip().octets();
                    let to = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
                    if to < self.host_states.len() {
                        self.net.send(from, to, Message::Datagram(bytes));
                    }
                }
                Output::Event(event) => self.note(from, event, now),
            }
        }

        let due = self.host_states[from]
            .membership
            .as_ref()
            .and_then(Membership::poll_timeout);
        let host_state = &mut self.host_states[from];
        if let Some(due) = due.map(|due| due.max(now))
            && host_state.wake.is_none_or(|wake| due < wake)
        {
            host_state.wake = Some(due);
            self.net.wake(from, due);
        }
    }

    fn note(&mut self, by: Host, event: Event, now: Mono) {
        match event {
            Event::Suspect(_) => self.count.suspicions += 1,
            Event::Renewed(_) => self.count.renewals += 1,
            Event::Down(peer) => {
                let subject = &self.host_states[host(peer.node)];
                let is_healthy = subject
                    .healthy_since
                    .is_some_and(|since| now.since(since) > REJOIN_GRACE);
                let is_this = subject
                    .membership
                    .as_ref()
                    .is_some_and(|membership| *membership.me() == peer);
                self.count.false_downs += u64::from(is_healthy && is_this && !self.is_partitioned);
                self.net.trace((by as u64) << 32 | peer.node.0);
            }
            Event::Up(_)
            | Event::Trusted(_)
            | Event::Left(_)
            | Event::DuplicateNodeId { .. }
            | Event::Frozen(_) => {}
        }

        if self.keeps_events {
            self.events.push((now, by, event));
        }
    }

    // ---- observations ----

    /// Returns the membership state of host `of` in the view of host `by`.
    pub fn seen(&self, by: Host, of: Host) -> Option<State> {
        self.member(by)?.state(node(of))
    }

    pub fn running(&self) -> impl Iterator<Item = Host> + '_ {
        (0..self.hosts()).filter(|host| self.is_running(*host))
    }

    /// Whether all other running members see host `of` in `state`.
    pub fn all_see(&self, of: Host, state: State) -> bool {
        self.running()
            .filter(|by| *by != of)
            .all(|by| self.seen(by, of) == Some(state))
    }

    /// Whether all running members see each other alive.
    pub fn is_converged(&self) -> bool {
        self.running().all(|host| self.all_see(host, State::Alive))
    }

    /// The pairs of running members where the first does not see the second alive.
    pub fn unconverged_pairs(&self) -> Vec<(Host, Host, Option<State>)> {
        let mut pairs = Vec::new();
        for by in self.running() {
            for of in self.running().filter(|of| *of != by) {
                if self.seen(by, of) != Some(State::Alive) {
                    pairs.push((by, of, self.seen(by, of)));
                }
            }
        }
        pairs
    }

    pub fn any_event(&self, is: impl Fn(Host, &Event) -> bool) -> bool {
        self.events.iter().any(|(_, by, event)| is(*by, event))
    }
}
