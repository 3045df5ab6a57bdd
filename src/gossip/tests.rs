//! Tests of small clusters that are driven by hand, and of the packet format.

use proptest::prelude::*;

use super::packet::View;
use super::*;
use crate::rng::Rng;

fn peer(node: u64) -> Peer {
    let address = format!("10.0.0.{}:8374", node % 250 + 1)
        .parse()
        .expect("an address");
    Peer {
        node: NodeId(node),
        address,
        start: 1_700_000_000_000,
        incarnation: 0,
    }
}

fn alone(node: u64) -> Membership {
    Membership::new(peer(node), Rng::from_seed(node), Mono(0))
}

fn outputs(node: &mut Membership) -> Vec<Output> {
    std::iter::from_fn(|| node.poll_output()).collect()
}

fn events(node: &mut Membership) -> Vec<Event> {
    let event = |output| match output {
        Output::Event(event) => Some(event),
        Output::Send { .. } => None,
    };
    outputs(node).into_iter().filter_map(event).collect()
}

fn ms(ms: u64) -> Mono {
    Mono(ms * 1_000_000)
}

/// Delivers packets between the nodes at once until none are left; packets to other nodes are lost.
fn carry(nodes: &mut [&mut Membership], now: Mono) -> Vec<(NodeId, Event)> {
    carry_if(|_, _| true, nodes, now)
}

/// The same where not all links work.
fn carry_if(
    passes: fn(u64, u64) -> bool,
    nodes: &mut [&mut Membership],
    now: Mono,
) -> Vec<(NodeId, Event)> {
    let mut events = Vec::new();
    loop {
        let mut packets = Vec::new();
        for node in nodes.iter_mut() {
            let from = node.me().node;
            while let Some(output) = node.poll_output() {
                match output {
                    Output::Send { to, bytes } => packets.push((from, to.node, bytes)),
                    Output::Event(event) => events.push((from, event)),
                }
            }
        }
        if packets.is_empty() {
            return events;
        }
        for (from, to, bytes) in packets {
            let to = nodes.iter_mut().find(|node| node.me().node == to);
            if let Some(node) = to.filter(|node| passes(from.0, node.me().node.0)) {
                node.handle_datagram(from, &bytes, now)
                    .expect("a packet of ours");
            }
        }
    }
}

fn trio() -> [Membership; 3] {
    let (mut a, mut b, mut c) = (alone(1), alone(2), alone(3));
    b.join(peer(1), ms(1));
    c.join(peer(1), ms(1));
    // Long enough for all rounds of updates; no ping is due that could fail.
    for at in 1..200 {
        [&mut a, &mut b, &mut c]
            .into_iter()
            .for_each(|node| node.handle_timeout(ms(at)));
        carry(&mut [&mut a, &mut b, &mut c], ms(at));
    }
    [a, b, c]
}

#[test]
fn two_that_join_one_know_each_other() {
    let [a, b, c] = trio();
    assert_eq!(
        [a.alive_count(), b.alive_count(), c.alive_count()],
        [2, 2, 2]
    );
    assert_eq!(
        b.members()
            .map(|member| member.peer.node.0)
            .collect::<Vec<_>>(),
        [1, 3]
    );
}

#[test]
fn a_death_that_is_read_right_after_a_long_stall_counts_only_when_it_is_repeated() {
    let [mut a, ..] = trio();
    let report = Packet::Update {
        peer: peer(3),
        state: State::Down,
        until: NodeId(3),
    };
    let mut read_at = |at| {
        a.handle_timeout(ms(at));
        a.handle_datagram(NodeId(2), &report.encode(), ms(at))
            .expect("a packet of ours");
        events(&mut a).contains(&Event::Down(peer(3)))
    };
    assert!(!read_at(14_000), "it may be 14 s old");
    assert!(read_at(14_120));
}

#[test]
fn a_refused_port_is_a_crash_after_one_ping() {
    let [mut a, mut b, _] = trio();
    let mut down = Vec::new();
    a.handle_evidence(NodeId(3), Evidence::Refused, ms(202));
    for at in 202..340 {
        a.handle_timeout(ms(at));
        b.handle_timeout(ms(at));
        down.extend(carry(&mut [&mut a, &mut b], ms(at)));
    }
    assert_eq!(
        down,
        [
            (NodeId(1), Event::Down(peer(3))),
            (NodeId(2), Event::Down(peer(3)))
        ]
    );
}

#[test]
fn a_heartbeat_without_acknowledgement_counts_as_an_unanswered_round() {
    let [mut a, mut b, _] = trio();
    a.handle_evidence(NodeId(3), Evidence::Silent, ms(202));
    let asked = outputs(&mut a)
        .into_iter()
        .filter_map(|output| match output {
            Output::Send { to, bytes } => Some((to.node.0, bytes[1])),
            Output::Event(_) => None,
        });
    // A ping of our own, and a request to the other member to try.
    assert_eq!(asked.collect::<Vec<_>>(), [(3, 1), (2, 3)]);
    let mut down = Vec::new();
    for at in 203..1500 {
        a.handle_timeout(ms(at));
        b.handle_timeout(ms(at));
        down.extend(carry(&mut [&mut a, &mut b], ms(at)));
    }
    assert!(
        down.contains(&(NodeId(2), Event::Down(peer(3)))),
        "{down:?}"
    );
}

#[test]
fn evidence_against_a_living_node_does_no_harm() {
    let [mut a, mut b, mut c] = trio();
    a.handle_evidence(NodeId(3), Evidence::Refused, ms(202));
    a.handle_evidence(NodeId(2), Evidence::Closed, ms(202));
    b.handle_evidence(NodeId(3), Evidence::Silent, ms(202));
    for at in 202..600 {
        [&mut a, &mut b, &mut c]
            .into_iter()
            .for_each(|node| node.handle_timeout(ms(at)));
        assert_eq!(carry(&mut [&mut a, &mut b, &mut c], ms(at)), []);
    }
}

#[test]
fn a_lost_connection_is_no_verdict_if_one_more_member_cannot_reach_the_node() {
    let [mut a, mut b, mut c] = trio();
    a.handle_evidence(NodeId(3), Evidence::Closed, ms(202));
    for at in 202..2000 {
        // Node 3 is out of reach for two rounds of pings, and then only for node 1.
        let passes: fn(u64, u64) -> bool = match at < 600 {
            true => |from, to| from != 3 && to != 3,
            false => |from, to| from == 2 || to == 2,
        };
        let mut nodes = [&mut a, &mut b, &mut c];
        nodes.iter_mut().for_each(|one| one.handle_timeout(ms(at)));
        let events = carry_if(passes, &mut nodes, ms(at));
        let is_down = |(_, event): &(NodeId, Event)| matches!(event, Event::Down(_));
        assert!(!events.iter().any(is_down), "at {at} ms: {events:?}");
    }
}

#[test]
fn a_goodbye_is_heard_as_leaving_and_the_leaver_falls_silent() {
    let [mut a, mut b, mut c] = trio();
    c.leave(ms(205));
    let heard = carry(&mut [&mut a, &mut b, &mut c], ms(205));
    assert_eq!(
        heard,
        [
            (NodeId(1), Event::Left(peer(3))),
            (NodeId(2), Event::Left(peer(3)))
        ]
    );
    while let Some(at) = c.poll_timeout() {
        c.handle_timeout(at);
    }
    outputs(&mut c);
    c.handle_timeout(ms(10_000));
    assert_eq!(outputs(&mut c), []);
}

#[test]
fn a_member_that_missed_a_goodbye_hears_of_it_when_it_asks_for_a_ping() {
    let [mut a, mut b, mut c] = trio();
    c.leave(ms(205));
    carry_if(|_, to| to != 2, &mut [&mut a, &mut b, &mut c], ms(205));
    let ask = Packet::PingRequest(NodeId(3)).encode();
    a.handle_datagram(NodeId(2), &ask, ms(206))
        .expect("a packet");
    let heard = carry(&mut [&mut a, &mut b], ms(206));
    assert_eq!(heard, [(NodeId(2), Event::Left(peer(3)))]);
}

#[test]
fn a_banned_node_is_refused_and_gone_from_the_list() {
    let [mut a, mut b, mut c] = trio();
    a.ban(NodeId(3), ms(205));
    assert!(a.is_banned(NodeId(3)) && a.members().all(|member| member.peer.node != NodeId(3)));
    carry(&mut [&mut a, &mut b], ms(205));
    assert_eq!(
        b.members()
            .find(|member| member.peer.node == NodeId(3))
            .map(|member| member.state),
        Some(State::Down)
    );
    c.join(peer(1), ms(206));
    let Some(Output::Send { bytes, .. }) = c.poll_output() else {
        panic!("no packet")
    };
    assert_eq!(
        a.handle_datagram(NodeId(3), &bytes, ms(206)),
        Err(BadPacket::Banned(NodeId(3)))
    );
    a.forget(NodeId(3));
    assert_eq!(a.handle_datagram(NodeId(3), &bytes, ms(207)), Ok(()));
    assert_eq!(a.alive_count(), 2);
}

#[test]
fn a_packet_in_the_name_of_another_is_refused() {
    let mut a = alone(1);
    let bytes = Packet::Intro {
        join: true,
        me: peer(2),
        you: None,
    }
    .encode();
    let refused = BadPacket::Sender {
        claimed: NodeId(2),
        from: NodeId(3),
    };
    assert_eq!(a.handle_datagram(NodeId(3), &bytes, ms(1)), Err(refused));
    assert_eq!(a.alive_count(), 0);
}

#[test]
fn our_own_id_from_another_address_is_a_copied_data_directory() {
    let mut a = alone(1);
    let copy = Peer {
        address: "10.9.9.9:1".parse().expect("an address"),
        ..peer(1)
    };
    let bytes = Packet::Intro {
        join: true,
        me: copy,
        you: None,
    }
    .encode();
    assert!(a.handle_datagram(NodeId(1), &bytes, ms(1)).is_err());
    assert!(a.handle_datagram(NodeId(1), &bytes, ms(2)).is_err());
    assert_eq!(events(&mut a), [Event::Usurped { by: copy }]);
    // The same, reported by a third node.
    let mut b = alone(1);
    let told = Packet::Intro {
        join: false,
        me: peer(2),
        you: Some((copy, State::Alive)),
    }
    .encode();
    b.handle_datagram(NodeId(2), &told, ms(1))
        .expect("a packet");
    assert!(events(&mut b).contains(&Event::Usurped { by: copy }));
    // This node moved and restarted later: its old address is not a copy.
    let mut c = Membership::new(
        Peer {
            start: peer(1).start + 1,
            ..peer(1)
        },
        Rng::from_seed(1),
        ms(0),
    );
    c.handle_datagram(NodeId(2), &told, ms(1))
        .expect("a packet");
    assert!(!events(&mut c).contains(&Event::Usurped { by: copy }));
}

#[test]
fn a_node_whose_counter_was_reset_takes_an_incarnation_after_the_known_one() {
    let mut a = alone(1);
    let known = Peer {
        start: peer(1).start + 10,
        incarnation: 3,
        ..peer(1)
    };
    let told = Packet::Intro {
        join: false,
        me: peer(2),
        you: Some((known, State::Down)),
    }
    .encode();
    a.handle_datagram(NodeId(2), &told, ms(1))
        .expect("a packet");
    assert_eq!(
        *a.me(),
        Peer {
            incarnation: 4,
            ..known
        }
    );
    assert!(events(&mut a).contains(&Event::Renewed(*a.me())));
}

#[test]
fn a_member_that_was_never_met_and_is_reported_dead_is_contacted_and_comes_back() {
    let [_, mut b, mut c] = trio();
    let mut now = 202;
    b.handle_evidence(NodeId(3), Evidence::Refused, ms(now));
    while b.state(NodeId(3)) != Some(State::Down) {
        now += 1;
        assert!(now < 5_000, "it is given up");
        b.handle_timeout(ms(now));
        carry(&mut [&mut b], ms(now));
    }
    let mut d = Membership::new(peer(4), Rng::from_seed(4), ms(now));
    d.join(peer(2), ms(now));
    carry(&mut [&mut b, &mut d], ms(now));
    // From now on only the two that never met can reach each other.
    for at in now..now + 10_000 {
        d.handle_timeout(ms(at));
        c.handle_timeout(ms(at));
        carry(&mut [&mut c, &mut d], ms(at));
    }
    assert_eq!(
        (d.state(NodeId(3)), c.state(NodeId(4))),
        (Some(State::Alive), Some(State::Alive))
    );
}

#[test]
fn a_member_that_cannot_be_told_that_it_is_taken_for_dead_hears_it_from_a_third_one() {
    let [mut a, mut b, mut c] = trio();
    let mut now = 202;
    b.handle_evidence(NodeId(3), Evidence::Refused, ms(now));
    while b.state(NodeId(3)) != Some(State::Down) {
        now += 1;
        assert!(now < 5_000, "it is given up");
        b.handle_timeout(ms(now));
        carry(&mut [&mut b], ms(now));
    }
    // Both are behind routers: only the first node reaches them.
    let passes = |from, to| from == 1 || to == 1;
    for at in now..now + 10_000 {
        let mut nodes = [&mut a, &mut b, &mut c];
        nodes
            .iter_mut()
            .for_each(|node| node.handle_timeout(ms(at)));
        carry_if(passes, &mut nodes, ms(at));
    }
    assert_eq!(b.state(NodeId(3)), Some(State::Alive));
}

#[test]
fn an_event_loop_that_was_stalled_blames_nobody() {
    let [mut a, ..] = trio();
    outputs(&mut a);
    let at = a.poll_timeout().expect("a ping is due");
    a.handle_timeout(at);
    // The process was stopped for ten seconds: what became due meanwhile is not held against the
    // others.
    a.handle_timeout(at.after(Duration::from_secs(10)));
    assert_eq!(events(&mut a), []);
    assert_eq!(a.alive_count(), 2);
}

#[test]
fn a_node_that_was_stalled_does_not_repeat_reports_of_deaths() {
    let [mut a, mut b, mut c] = trio();
    // Long enough that no member is a newcomer, which does not forward updates.
    for at in 200..2_000 {
        [&mut a, &mut b, &mut c]
            .into_iter()
            .for_each(|node| node.handle_timeout(ms(at)));
        carry(&mut [&mut a, &mut b, &mut c], ms(at));
    }
    a.handle_evidence(b.me().node, Evidence::Refused, ms(2_000));
    while a.state(b.me().node) != Some(State::Down) {
        let at = a.poll_timeout().expect("it is looked into");
        a.handle_timeout(at);
    }
    // None of this arrived. Ten seconds later the member has long been back.
    outputs(&mut a);
    a.handle_timeout(ms(12_500));
    for output in outputs(&mut a) {
        if let Output::Send { to, bytes } = output
            && to.node == c.me().node
        {
            c.handle_datagram(a.me().node, &bytes, ms(12_500))
                .expect("a packet of ours");
        }
    }
    assert_eq!(c.state(b.me().node), Some(State::Alive));
}

#[test]
fn a_newcomer_next_to_a_member_that_dies_is_told_like_all_others() {
    let (mut old, mut new) = ([alone(1), alone(3), alone(4)], alone(2));
    let run = |nodes: &mut [&mut Membership], from: u64, to: u64| {
        for at in from..to {
            nodes
                .iter_mut()
                .for_each(|node| node.handle_timeout(ms(at)));
            carry(nodes, ms(at));
        }
    };
    let [dies, root, sees] = &mut old;
    root.join(peer(1), ms(1));
    sees.join(peer(1), ms(1));
    run(&mut [dies, root, sees], 1, 2_000);
    new.join(peer(3), ms(2_000));
    run(&mut [dies, root, sees, &mut new], 2_000, 2_200);
    assert_eq!(new.state(NodeId(1)), Some(State::Alive));
    sees.handle_evidence(NodeId(1), Evidence::Refused, ms(2_200));
    let mut at = 2_200;
    while sees.state(NodeId(1)) != Some(State::Down) {
        at += 1;
        run(&mut [root, sees, &mut new], at, at + 1);
    }
    // Sooner than it could find out by itself.
    run(&mut [root, sees, &mut new], at + 1, at + 3);
    assert_eq!(new.state(NodeId(1)), Some(State::Down));
}

#[test]
fn the_last_other_node_is_declared_dead_in_time() {
    let (mut a, mut b) = (alone(1), alone(2));
    b.join(peer(1), ms(1));
    carry(&mut [&mut a, &mut b], ms(1));
    let mut at = ms(1);
    while a.alive_count() == 1 {
        at = a.poll_timeout().expect("something is due");
        a.handle_timeout(at);
        // The transport reports that nothing came back for a heartbeat.
        let is_beat =
            |output: &Output| matches!(output, Output::Send { bytes, .. } if bytes[1] == 0);
        if outputs(&mut a).iter().any(is_beat) {
            a.handle_evidence(
                NodeId(2),
                Evidence::Silent,
                at.after(Duration::from_millis(51)),
            );
            outputs(&mut a);
        }
    }
    assert!(at < ms(1_600), "{at:?}");
    assert!(!a.is_frozen());
}

#[test]
fn gone_members_are_dropped_after_a_day() {
    let [mut a, _, mut c] = trio();
    c.leave(ms(205));
    carry(&mut [&mut a, &mut c], ms(205));
    assert!(a.members().any(|member| member.state == State::Left));
    a.handle_timeout(ms(25 * 3600 * 1000));
    assert!(a.members().all(|member| member.state != State::Left));
}

#[test]
fn the_bytes_of_a_packet_are_those_of_earlier_releases() {
    let view = View {
        pair: 1,
        digest: 0x0203_0405,
    };
    assert_eq!(
        Packet::Heartbeat(view).encode()[..],
        [1, 0, 1, 252, 5, 4, 3, 2]
    );
    let tell = Packet::Update {
        peer: peer(9),
        state: State::Down,
        until: NodeId(7),
    }
    .encode();
    let mut expected = vec![1, 8, 9, 0, 10, 0, 0, 10, 251, 0xb6, 0x20];
    expected.extend([253, 0, 0x68, 0xe5, 0xcf, 0x8b, 1, 0, 0, 0, 2, 7]);
    assert_eq!(tell[..], expected);
    let sums = vec![[1, 2, 3, 4]];
    let sums = Packet::Sums { answer: true, sums }.encode();
    assert_eq!(sums[..], [1, 10, 1, 1, 1, 2, 3, 4]);
    for bytes in [&[1, 99][..], &[1, 0, 1], &[1, 9, 7, 0], &[]] {
        let refused = Packet::decode(bytes);
        assert!(matches!(refused, Err(BadPacket::Malformed(_))), "{bytes:?}");
    }
    // No sums at all: their number must be a power of two.
    let refused = Packet::decode(&[1, 10, 1, 0]);
    assert!(matches!(refused, Err(BadPacket::Value(_))));
}

#[test]
fn a_full_list_of_the_longest_entries_fits_into_a_packet() {
    let address = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535"
        .parse()
        .expect("an address");
    let longest = Peer {
        node: NodeId(u64::MAX),
        address,
        start: u64::MAX,
        incarnation: u32::MAX,
    };
    let list = Packet::List(vec![(longest, State::Down); packet::ENTRIES_MAX]);
    assert!(list.encode().len() <= PACKET_MAX);
    assert_eq!(Packet::decode(&list.encode()), Ok(list));
}

fn any_peer() -> impl Strategy<Value = Peer> + Clone {
    (0..6_u64, any::<[u8; 4]>(), any::<u16>(), 0..4_u64, 0..3_u32).prop_map(
        |(node, ip, port, start, incarnation)| Peer {
            node: NodeId(node),
            address: (ip, port).into(),
            start: peer(1).start - 2 + start,
            incarnation,
        },
    )
}

fn any_state() -> impl Strategy<Value = State> + Clone {
    prop_oneof![Just(State::Alive), Just(State::Down), Just(State::Left)]
}

fn any_packet() -> impl Strategy<Value = Bytes> {
    let entry = (any_peer(), any_state());
    prop_oneof![
        (any::<u32>(), any::<u32>())
            .prop_map(|(pair, digest)| Packet::Ping(View { pair, digest }).encode()),
        (any::<u32>(), any::<u32>()).prop_map(|(pair, digest)| Packet::Heartbeat(View {
            pair,
            digest
        })
        .encode()),
        (0..6_u64).prop_map(|node| Packet::PingRequest(NodeId(node)).encode()),
        (0..6_u64).prop_map(|node| Packet::Silent(NodeId(node)).encode()),
        any_peer().prop_map(|peer| Packet::Leave(peer).encode()),
        (
            any::<bool>(),
            any_peer(),
            proptest::option::of(entry.clone())
        )
            .prop_map(|(join, me, you)| Packet::Intro { join, me, you }.encode()),
        proptest::collection::vec(entry.clone(), 0..8)
            .prop_map(|entries| Packet::List(entries).encode()),
        (entry, 0..6_u64).prop_map(|((peer, state), until)| Packet::Update {
            peer,
            state,
            until: NodeId(until)
        }
        .encode()),
        any::<u32>().prop_map(|sign| Packet::UpdateAck(sign).encode()),
        (any::<bool>(), 0..4_u32, any::<u32>()).prop_map(|(answer, log, sum)| Packet::Sums {
            answer,
            sums: vec![sum.to_be_bytes(); 1 << log]
        }
        .encode()),
        proptest::collection::vec(any::<u8>(), 0..80).prop_map(Bytes::from),
    ]
}

proptest! {
    #[test]
    fn no_packets_in_any_order_make_a_node_panic_or_miscount(
        packets in proptest::collection::vec((0..6_u64, any_packet(), 0..700_u64), 0..40),
    ) {
        let mut node = alone(1);
        let mut at = 0;
        for (from, bytes, later) in packets {
            at += later;
            let _ = node.handle_datagram(NodeId(from), &bytes, ms(at));
            node.handle_timeout(ms(at));
            outputs(&mut node);
            let live = node.members().filter(|member| matches!(member.state, State::Alive | State::Suspect));
            prop_assert_eq!(live.count(), node.alive_count());
            prop_assert!(node.members().all(|member| member.peer.node != NodeId(1)));
        }
    }

    #[test]
    fn every_cut_of_a_packet_is_refused_or_another_packet_and_every_packet_reads_back(bytes in any_packet()) {
        if let Ok(packet) = Packet::decode(&bytes) {
            prop_assert_eq!(Packet::decode(&packet.encode()), Ok(packet));
        }
        for cut in 0..bytes.len() {
            let _ = Packet::decode(&bytes[..cut]);
        }
    }
}
