//! Directed tests of small clusters and of the wire format. Randomized ones are in
//! `simulations/membership.rs`.

use foca::{Codec as _, Header, Message};
use maelstrom_base::rng::Rng;
use proptest::prelude::*;

use super::packet::{Codec, ENTRIES_MAX, MESSAGE_MAX, SyncKind};
use super::*;

fn peer(node: u64) -> Peer {
    Peer {
        node: NodeId(node),
        address: ([10, 0, 0, node as u8], 8374).into(),
        start: 1_700_000_000_000,
        incarnation: 0,
    }
}

fn ms(ms: u64) -> Mono {
    Mono(ms * 1_000_000)
}

fn sync(kind: SyncKind, sender: Peer, entries: impl IntoIterator<Item = MemberEntry>) -> Packet {
    Packet::Sync {
        kind,
        sender: MemberEntry::alive(sender),
        entries: entries.into_iter().collect(),
    }
}

fn swim(src: Peer, dst: Peer, message: Message<Peer>, updates: &[MemberEntry]) -> Packet {
    let header = Header {
        src,
        src_incarnation: 0,
        dst,
        message,
    };
    let mut bytes = Vec::new();
    Codec.encode_header(&header, &mut bytes).expect("a header");
    bytes.extend((updates.len() as u16).to_be_bytes());
    for update in updates {
        Codec.encode_member(update, &mut bytes).expect("an update");
    }
    let message = bytes.into();
    Packet::Swim { digest: 0, message }
}

fn relayed(origin: u64, target: u64, packet: &Packet) -> Packet {
    Packet::Relayed {
        origin: NodeId(origin),
        target: NodeId(target),
        packet: packet.encode(),
    }
}

/// Nodes 0 to n - 1 on a network without latency.
struct Cluster {
    nodes: Vec<Membership>,
    now: u64,
}

impl Cluster {
    fn new(size: u64) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            now: 0,
        };
        (0..size).for_each(|_| cluster.add());
        cluster.run(2000, |_, _| true);
        cluster
    }

    fn add(&mut self) {
        let id = self.nodes.len() as u64;
        let mut node = Membership::new(peer(id), Rng::from_seed(id), ms(self.now));
        node.join(peer(0), ms(self.now));
        self.nodes.push(node);
    }

    /// Runs for some milliseconds, delivering packets over the links that are up. Returns all events.
    fn run(&mut self, time: u64, is_up: fn(u64, u64) -> bool) -> Vec<(u64, Event)> {
        let mut events = Vec::new();
        for _ in 0..time / 5 {
            self.now += 5;
            let now = ms(self.now);
            let nodes = &mut self.nodes;
            nodes.iter_mut().for_each(|node| node.handle_timeout(now));
            let next = |node: &mut Membership| Some((node.me().node, node.poll_output()?));
            while let Some((from, output)) = nodes.iter_mut().find_map(next) {
                match output {
                    Output::Event(event) => events.push((from.0, event)),
                    Output::Send { to, bytes } if is_up(from.0, to.node.0) => {
                        let result = nodes[to.node.0 as usize].handle_datagram(from, &bytes, now);
                        assert!(matches!(result, Ok(()) | Err(PacketError::Banned(_))));
                    }
                    Output::Send { .. } => {}
                }
            }
        }
        events
    }

    /// Delivers a packet to node 0.
    fn inject(&mut self, from: u64, packet: &Packet) -> Result<(), PacketError> {
        self.nodes[0].handle_datagram(NodeId(from), &packet.encode(), ms(self.now))
    }

    /// Delivers a gossip packet with `updates` from node 1 to node 0.
    fn gossip(&mut self, updates: &[MemberEntry]) {
        let packet = swim(peer(1), peer(0), Message::Gossip, updates);
        self.inject(1, &packet).expect("a valid packet");
    }

    fn report_closed_port(&mut self, by: usize, of: u64) {
        self.nodes[by].handle_evidence(NodeId(of), DisconnectReason::Refused, ms(self.now));
    }

    fn state(&self, by: usize, of: u64) -> Option<State> {
        self.nodes[by].state(NodeId(of))
    }
}

fn without_2(from: u64, to: u64) -> bool {
    from != 2 && to != 2
}

#[test]
fn a_joining_node_gets_a_list_of_several_pages_at_once() {
    let mut cluster = Cluster::new(30);
    cluster.add();
    cluster.run(5, |from, to| from + to == 30 && from * to == 0);
    assert_eq!(cluster.nodes[30].alive_count(), 30);
    assert!(cluster.nodes[30].has_synced());
}

#[test]
fn a_refuted_suspicion_does_not_make_the_member_change_its_identity() {
    let mut cluster = Cluster::new(3);
    let is_suspected = |events: Vec<_>| events.contains(&(0, Event::Suspect(peer(2))));
    assert!((0..300).any(|_| is_suspected(cluster.run(5, without_2))));
    let events = cluster.run(10_000, |_, _| true);
    assert!(events.contains(&(0, Event::Trusted(peer(2)))));
    assert_eq!(*cluster.nodes[2].me(), peer(2));
}

/// Documents the foca bug that `run_suspicion` works around. If this test fails, the bug was fixed
/// upstream.
#[test]
fn foca_evicts_a_member_on_a_stale_suspicion_timer() {
    let mut cluster = Cluster::new(3);
    cluster.report_closed_port(0, 2);
    assert_eq!(cluster.run(1000, |_, _| true), []);
    cluster.nodes[0].fire(foca::Timer::ChangeSuspectToDown {
        member_id: peer(2),
        incarnation: 0,
        token: 0,
    });
    cluster.run(5, |_, _| true);
    assert_eq!(cluster.nodes[2].me().incarnation, 1);
}

#[test]
fn a_closed_port_is_a_crash_unless_it_is_refuted() {
    let mut cluster = Cluster::new(3);
    cluster.report_closed_port(0, 2);
    // Nodes 0 and 2 can communicate only through node 1.
    assert_eq!(cluster.run(5000, |from, to| from + to != 2), []);
    cluster.report_closed_port(0, 2);
    let down = [0, 1].map(|by| (by, Event::Down(peer(2))));
    assert_eq!(cluster.run(100, without_2), down);
}

#[test]
fn a_crash_at_the_highest_incarnation_number_is_not_a_leave() {
    let mut cluster = Cluster::new(3);
    cluster.gossip(&[MemberEntry::new(
        peer(2),
        swim::LEAVE_INCARNATION,
        foca::State::Alive,
    )]);
    cluster.report_closed_port(0, 2);
    cluster.run(100, without_2);
    assert_eq!(cluster.state(1, 2), Some(State::Down));
}

#[test]
fn the_last_other_member_is_declared_down_without_delay() {
    let mut cluster = Cluster::new(2);
    cluster.run(1250, |_, _| false);
    assert_eq!(cluster.state(0, 1), Some(State::Down));
    assert!(!cluster.nodes[0].is_frozen());
}

#[test]
fn a_leave_reaches_members_that_missed_it_and_the_node_falls_silent() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[2].leave(ms(cluster.now));
    let left = [0, 1].map(|by| (by, Event::Left(peer(2))));
    assert_eq!(cluster.run(3000, |from, to| (from, to) != (2, 1)), left);
    assert_eq!(cluster.nodes[2].poll_timeout(), None);
}

#[test]
fn a_ban_outlasts_restarts_gossip_relays_and_retention() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].ban(NodeId(2), ms(cluster.now));
    cluster.run(100, without_2);
    assert_eq!(cluster.state(1, 2), Some(State::Down));
    cluster.now += 25 * 3_600_000;
    cluster.run(1000, without_2);
    let restarted = Peer {
        start: peer(2).start + 1,
        ..peer(2)
    };
    let join = sync(SyncKind::Pull, restarted, []);
    let banned = Err(PacketError::Banned(NodeId(2)));
    assert_eq!(cluster.inject(2, &join), banned);
    assert_eq!(cluster.inject(1, &relayed(2, 0, &join)), banned);
    cluster.gossip(&[MemberEntry::alive(restarted)]);
    assert_eq!(cluster.state(0, 2), None);
    assert_eq!(cluster.nodes[0].swim.foca.num_members(), 1);
}

#[test]
fn a_spoofed_sender_is_rejected() {
    let mut cluster = Cluster::new(1);
    let join = sync(SyncKind::Pull, peer(2), []);
    let ping = swim(peer(2), peer(0), Message::Ping(0), &[]);
    let claimed = NodeId(2);
    let from = NodeId(3);
    for packet in [relayed(2, 1, &ping), relayed(3, 0, &ping), join, ping] {
        let result = cluster.inject(3, &packet);
        assert_eq!(result, Err(PacketError::Sender { claimed, from }));
    }
    assert_eq!(cluster.nodes[0].alive_count(), 0);
}

#[test]
fn our_id_at_another_address_is_reported_once_unless_it_is_an_earlier_start() {
    let copy = Peer {
        address: peer(9).address,
        ..peer(0)
    };
    let earlier = Peer { start: 1, ..copy };
    let report = |about| sync(SyncKind::Push, peer(1), [MemberEntry::alive(about)]);
    for (from, packet, count) in [
        (0, sync(SyncKind::Pull, copy, []), 1),
        (1, report(copy), 1),
        (1, report(earlier), 0),
    ] {
        let mut cluster = Cluster::new(2);
        for _ in 0..2 {
            assert_eq!(cluster.inject(from, &packet).is_ok(), from == 1);
        }
        let expected = vec![(0, Event::DuplicateNodeId { by: copy }); count];
        assert_eq!(cluster.run(5, |_, _| true), expected);
    }
}

#[test]
fn a_node_whose_start_counter_was_reset_supersedes_its_known_identity() {
    for state in [State::Alive, State::Down, State::Left] {
        let mut cluster = Cluster::new(2);
        let mut known = Peer {
            start: peer(2).start + 10,
            incarnation: 3,
            ..peer(2)
        };
        cluster.gossip(&[swim::entry(known, state)]);
        cluster.add();
        let events = cluster.run(100, |_, _| true);
        known.incarnation += 1;
        assert!(events.contains(&(2, Event::Renewed(known))), "{state}");
        assert!(events.contains(&(1, Event::Up(known))), "{state}");
    }
}

#[test]
fn a_member_that_is_only_known_as_down_is_contacted_and_rejoins() {
    let mut cluster = Cluster::new(2);
    cluster.gossip(&[MemberEntry::down(peer(2))]);
    let lone = Membership::new(peer(2), Rng::from_seed(2), ms(cluster.now));
    cluster.nodes.push(lone);
    cluster.run(3000, |_, _| true);
    assert!(cluster.nodes.iter().all(|node| node.alive_count() == 2));
}

#[test]
fn list_does_not_prove_failure_and_third_member_notifies_the_suspect() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].apply(MemberEntry::down(peer(2)), GossipScope::Local);
    let events = cluster.run(5000, |from, to| from == 0 || to == 0);
    assert!(!events.contains(&(0, Event::Down(peer(2)))));
    assert_eq!(cluster.state(1, 2), Some(State::Alive));
}

#[test]
fn gossip_that_was_buffered_during_a_long_stall_is_discarded() {
    let mut cluster = Cluster::new(3);
    cluster.now += 14_000;
    cluster.gossip(&[MemberEntry::down(peer(2))]);
    assert_eq!(cluster.run(2000, |_, _| true), []);
    cluster.gossip(&[MemberEntry::down(peer(2))]);
    assert_eq!(cluster.state(0, 2), Some(State::Down));
}

#[test]
fn a_stall_restarts_suspicions() {
    let mut cluster = Cluster::new(3);
    cluster.report_closed_port(0, 2);
    cluster.run(95, without_2);
    cluster.now += 500;
    assert_eq!(cluster.run(2000, |_, _| true), []);
}

#[test]
fn deaths_that_were_queued_before_a_stall_are_not_gossiped() {
    let mut cluster = Cluster::new(3);
    cluster.report_closed_port(0, 2);
    cluster.run(100, |_, _| false);
    assert_eq!(cluster.state(0, 2), Some(State::Down));
    cluster.now += 10_000;
    let events = cluster.run(2000, |_, _| true);
    assert!(!events.contains(&(1, Event::Down(peer(2)))));
}

#[test]
fn departed_members_are_bounded_and_expire_in_foca_too() {
    let mut cluster = Cluster::new(2);
    let node = &mut cluster.nodes[0];
    for id in 0..member_list::DEPARTED_MAX as u64 + 50 {
        node.apply(swim::entry(peer(id + 10), State::Left), GossipScope::Local);
        node.set_rtt(NodeId(id + 10), Duration::ZERO);
    }
    for (at, expected) in [(4000, member_list::DEPARTED_MAX), (25 * 3_600_000, 0)] {
        node.handle_timeout(ms(at));
        assert_eq!(node.members().count(), expected + 1);
        assert_eq!(node.swim.foca.iter_membership_state().len(), expected + 1);
        assert_eq!(node.detector.rtt.len(), expected);
    }
}

#[test]
fn lists_and_corrections_are_rate_limited() {
    let outdated = Peer {
        start: 1,
        ..peer(0)
    };
    for (packet, limit) in [
        (sync(SyncKind::Pull, peer(1), []), 4),
        (swim(peer(1), outdated, Message::Ping(0), &[]), 64),
    ] {
        let mut cluster = Cluster::new(2);
        for _ in 0..2 {
            (0..1000).for_each(|_| cluster.inject(1, &packet).expect("a valid packet"));
            assert_eq!(cluster.nodes[0].outputs.len(), limit);
            cluster.run(1000, |_, _| true);
        }
    }
}

#[test]
fn the_wire_format_is_stable() {
    let start = [253, 0, 0x68, 0xe5, 0xcf, 0x8b, 1, 0, 0];
    let id = |node| {
        [
            &[node, 0, 10, 0, 0, node, 251, 0xb6, 0x20][..],
            &start,
            &[0],
        ]
        .concat()
    };
    let ping = swim(peer(1), peer(2), Message::Ping(7), &[]);
    let expected = [&[1, 0, 0, 43][..], &id(1), &[0], &id(2), &[0, 7, 0, 0]].concat();
    assert_eq!(ping.encode(), expected);
    let pull = sync(SyncKind::Pull, peer(1), [MemberEntry::down(peer(2))]);
    let expected = [&[1, 1, 1][..], &id(1), &[0, 0, 1], &id(2), &[0, 2]].concat();
    assert_eq!(pull.encode(), expected);
}

#[test]
fn the_largest_packets_fit_a_datagram_when_relayed() {
    let longest = swim::entry(Peer::tombstone(NodeId(u64::MAX)), State::Left);
    let list = Packet::Sync {
        kind: SyncKind::Response,
        sender: longest.clone(),
        entries: vec![longest; ENTRIES_MAX],
    };
    let gossip = Packet::Swim {
        digest: u32::MAX,
        message: vec![0; MESSAGE_MAX].into(),
    };
    for packet in [list, gossip] {
        for packet in [relayed(u64::MAX, u64::MAX, &packet), packet] {
            assert_eq!(Packet::decode(&packet.encode()), Ok(packet));
        }
    }
}

fn any_peer() -> impl Strategy<Value = Peer> {
    let incarnation = prop::sample::select(&[0, 0, 0, 1, 2, u32::MAX][..]);
    (0..5_u64, 0..6_u64, incarnation).prop_map(|(node, variant, incarnation)| Peer {
        node: NodeId(node),
        address: peer(node + variant / 5).address,
        start: peer(0).start + variant / 4,
        incarnation,
    })
}

fn any_entry() -> impl Strategy<Value = MemberEntry> {
    let states = &[foca::State::Alive, foca::State::Suspect, foca::State::Down][..];
    let incarnation = prop::sample::select(&[0, 1, u16::MAX][..]);
    (any_peer(), incarnation, prop::sample::select(states))
        .prop_map(|(peer, incarnation, state)| MemberEntry::new(peer, incarnation, state))
}

proptest! {
    #[test]
    fn no_sequence_of_packets_panics_or_separates_the_member_list_from_foca(
        inputs in prop::collection::vec(
            (any_peer(), 0..8_u8, prop::collection::vec(any_entry(), 0..4), any::<(u8, u8)>(), 0..400_u64),
            0..40,
        ),
    ) {
        let mut node = Membership::new(peer(0), Rng::from_seed(0), ms(0));
        let mut now = 0;
        for (from, kind, entries, (position, noise), delay) in inputs {
            let me = *node.me();
            let packet = match kind {
                0 => sync(SyncKind::Pull, from, entries),
                1 => sync(SyncKind::Response, from, entries),
                2 => relayed(from.node.0, 0, &sync(SyncKind::Push, from, entries)),
                3 => swim(from, me, Message::TurnUndead, &entries),
                4 => swim(from, me, Message::Ack(noise % 4), &entries),
                _ => swim(from, me, Message::Ping(0), &entries),
            };
            let mut bytes = packet.encode().to_vec();
            if noise < 32 {
                bytes.truncate(position.into());
            } else if let Some(byte) = bytes.get_mut(usize::from(position)) {
                *byte ^= noise;
            }
            now += delay;
            let _ = node.handle_datagram(from.node, &bytes, ms(now));
            node.handle_timeout(ms(now));
            let mut expected: Vec<Peer> = node.swim.foca.iter_members().map(|entry| *entry.id()).collect();
            expected.sort_by_key(|peer| peer.node);
            prop_assert_eq!(node.alive_count(), expected.len());
            prop_assert_eq!(node.live_members().map(|member| member.peer).collect::<Vec<_>>(), expected);
            prop_assert_eq!(node.state(NodeId(0)), None);
            prop_assert!(node.poll_timeout() > Some(ms(now)));
        }
    }
}
