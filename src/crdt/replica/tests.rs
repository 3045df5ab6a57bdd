//! Replication protocol tests: traffic, ordering, invalid input and fan-out.

use maelstrom_base::rng::Rng;
use proptest::prelude::*;

use super::frame::FRAME_MAX;
use super::*;
use crate::Register;
use crate::registry::WritePrecondition;
use crate::row::{Dot, Kind, Row};

const WALL: u64 = 1_000_000_000;

fn key(name: &str) -> Key {
    Key::new(Kind::COMPONENT, name).expect("a key")
}

fn replica(id: u64, rows: impl IntoIterator<Item = (Key, Register)>) -> Replica {
    let registry = Registry::restore(NodeId(id), Hlc::default(), rows);
    Replica::new(
        registry,
        NodeId(id),
        SyncState::default(),
        Options::default(),
        Rng::from_seed(id),
        at(Mono(0)),
    )
}

fn at(mono: Mono) -> Now {
    Now {
        mono,
        wall: Wall(WALL + mono.0 / 1_000_000),
    }
}

/// `count` rows of `len` bytes, written by node 99.
fn rows(count: u64, len: usize) -> Vec<(Key, Register)> {
    let row = |n: u64| {
        let mut bytes = vec![b'.'; len];
        bytes[..8].copy_from_slice(&n.to_le_bytes());
        let dot = Dot {
            at: Hlc::from_wall(Wall(WALL - 1_000_000 + n)),
            by: NodeId(99),
        };
        (
            key(&format!("row-{n}")),
            Register::write(
                None,
                dot,
                Some(Row {
                    format: 1,
                    bytes: bytes.into(),
                }),
            ),
        )
    };
    (0..count).map(row).collect()
}

/// Replicas connected by a lossless, zero-latency network.
struct Cluster {
    nodes: Vec<Replica>,
    now: Mono,
    commits: usize,
    frames: Vec<(NodeId, NodeId, Bytes)>,
    partitioned: BTreeSet<NodeId>,
}

impl Cluster {
    fn new(nodes: Vec<Replica>) -> Self {
        let mut cluster = Self {
            nodes,
            now: Mono(0),
            commits: 0,
            frames: Vec::new(),
            partitioned: BTreeSet::new(),
        };
        let all: BTreeSet<NodeId> = cluster.nodes.iter().map(|node| node.node).collect();
        for node in &mut cluster.nodes {
            node.set_members(all.clone(), all.clone(), at(Mono(0)));
        }
        cluster
    }

    fn of(count: u64) -> Self {
        Self::new((1..=count).map(|id| replica(id, [])).collect())
    }

    /// Delivers frames until no node has anything left to send.
    fn deliver(&mut self) {
        loop {
            let mut in_flight = Vec::new();
            for node in &mut self.nodes {
                while let Some(output) = node.poll_output() {
                    match output {
                        Output::Send { to, frame } => in_flight.push((node.node, to, frame)),
                        Output::Commit { .. } => self.commits += 1,
                    }
                }
            }
            if in_flight.is_empty() {
                return;
            }
            for (from, to, frame) in in_flight {
                self.frames.push((from, to, frame.clone()));
                if self.partitioned.contains(&to) || self.partitioned.contains(&from) {
                    continue;
                }
                let node = self
                    .nodes
                    .iter_mut()
                    .find(|node| node.node == to)
                    .expect("a node");
                node.handle_frame(from, &frame, at(self.now))
                    .expect("a frame of ours");
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now.after(time);
        self.deliver();
        while let Some(due) = self
            .nodes
            .iter()
            .filter_map(Replica::poll_timeout)
            .min()
            .filter(|due| *due <= end)
        {
            self.now = self.now.max(due);
            for node in self
                .nodes
                .iter_mut()
                .filter(|node| node.poll_timeout().is_some_and(|due| due <= self.now))
            {
                node.handle_timeout(at(self.now));
            }
            self.deliver();
        }
        self.now = end;
    }

    fn put(&mut self, node: usize, name: &str, text: Option<&str>) {
        self.write(node, key(name), text);
    }

    fn write(&mut self, node: usize, key: Key, text: Option<&str>) {
        let row = text.map(|text| Row {
            format: 1,
            bytes: text.to_owned().into(),
        });
        let write = Write {
            key,
            row,
            expect: WritePrecondition::Any,
        };
        let node = &mut self.nodes[node];
        let receipt = node.write(vec![write], at(self.now).wall).expect("a write");
        node.publish(&receipt.changed, at(self.now));
    }

    fn text(&self, node: usize, name: &str) -> Option<String> {
        let register = self.nodes[node].registry.get(Kind::COMPONENT, name)?;
        register
            .winner()
            .map(|row| String::from_utf8_lossy(&row.bytes).into_owned())
    }

    fn is_equal(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.registry
                .registers()
                .eq(self.nodes[0].registry.registers())
        })
    }

    fn bytes(&self) -> usize {
        self.frames.iter().map(|(.., frame)| frame.len()).sum()
    }
}

#[test]
fn a_published_write_is_on_all_nodes_with_one_copy_each() {
    let mut cluster = Cluster::of(5);
    cluster.run_for(Duration::from_millis(200));
    cluster.frames.clear();
    cluster.put(2, "api", Some("v1"));
    cluster.deliver();
    assert!((0..5).all(|node| cluster.text(node, "api").as_deref() == Some("v1")));
    assert_eq!((cluster.frames.len(), cluster.commits), (4, 4));
}

#[test]
fn fifty_nodes_get_one_copy_each_through_relays_and_a_dead_relay_is_replaced() {
    let mut cluster = Cluster::of(50);
    cluster.run_for(Duration::from_secs(1));
    cluster.frames.clear();
    cluster.put(7, "api", Some("v1"));
    cluster.deliver();
    assert!(cluster.is_equal());
    assert_eq!(cluster.frames.len(), 49);
    assert!(
        cluster
            .frames
            .iter()
            .filter(|(from, ..)| *from == NodeId(8))
            .count()
            == 8,
        "the origin sends to few"
    );

    let relay = cluster.frames[0].1;
    cluster.partitioned.insert(relay);
    cluster.frames.clear();
    cluster.put(7, "api", Some("v2"));
    cluster.deliver();
    let now = at(cluster.now);
    cluster.nodes[7].unreachable(relay, now);
    cluster.deliver();
    let behind = (0..50)
        .filter(|node| cluster.text(*node, "api").as_deref() != Some("v2"))
        .count();
    assert_eq!(behind, 1, "nobody but the dead one");
}

#[test]
fn repair_cost_scales_with_difference_not_registry_size() {
    let mut costs = Vec::new();
    for missing in [0, 1, 10, 100, 1000] {
        let all = rows(10_000, 200);
        let some: Vec<_> = all.iter().skip(missing).cloned().collect();
        let mut cluster = Cluster::new(vec![replica(1, all), replica(2, some)]);
        cluster.nodes[1].connected(NodeId(1), at(Mono(0)));
        cluster.run_for(Duration::from_secs(3));
        assert!(cluster.is_equal(), "{missing}");
        costs.push(cluster.bytes());
    }
    println!("bytes for 0, 1, 10, 100, 1000 rows of 200 bytes: {costs:?}");
    assert!(costs[0] < 200 && costs[1] < 4_000, "{costs:?}");
    assert!(
        costs[2] < 25_000 && costs[3] < 200_000 && costs[4] < 1_000_000,
        "{costs:?}"
    );
}

#[test]
fn an_empty_node_gets_a_hundred_thousand_rows_in_few_large_commits() {
    let mut cluster = Cluster::new(vec![replica(1, rows(100_000, 300)), replica(2, [])]);
    cluster.nodes[1].connected(NodeId(1), at(Mono(0)));
    cluster.deliver();
    assert_eq!(
        (cluster.nodes[1].registry.len(), cluster.is_equal()),
        (100_000, true)
    );
    let bytes = cluster.bytes();
    let largest = cluster.frames.iter().map(|(.., frame)| frame.len()).max();
    println!(
        "{bytes} bytes in {} frames, {} commits, largest {largest:?}",
        cluster.frames.len(),
        cluster.commits
    );
    assert!(bytes < 36_000_000 && largest < Some(FRAME_MAX));
    assert!(cluster.commits <= 40, "{}", cluster.commits);
}

#[test]
fn rows_are_committed_before_they_are_sent() {
    let mut cluster = Cluster::of(2);
    cluster.run_for(Duration::from_secs(1));
    cluster.put(0, "api", Some("v1"));
    let Some(Output::Send { frame, .. }) = cluster.nodes[0].poll_output() else {
        panic!("a push")
    };
    let now = at(cluster.now);
    let node = &mut cluster.nodes[1];
    node.handle_frame(NodeId(1), &frame, now).expect("a frame");
    node.connected(NodeId(1), now);
    let Some(Output::Commit { changes, .. }) = node.poll_output() else {
        panic!("a commit first")
    };
    assert_eq!(
        Register::decode(&changes[0].encoded).as_ref(),
        Ok(node
            .registry
            .register(&key("api"))
            .expect("the register exists"))
    );
    assert!(matches!(node.poll_output(), Some(Output::Send { .. })));
}

#[test]
fn node_rejoining_after_tombstone_gc_drops_stale_rows_and_keeps_new_ones() {
    let mut cluster = Cluster::of(3);
    cluster.put(0, "old", Some("x"));
    cluster.put(2, "mine", Some("before"));
    // Run long enough for each node's version vector to cover its own writes.
    cluster.run_for(Duration::from_secs(2 * 3600));
    assert!(cluster.is_equal());
    cluster.partitioned.insert(NodeId(3));
    cluster.put(1, "old", None);
    cluster.put(0, "mine", None);
    cluster.put(2, "unseen", Some("y"));
    cluster.run_for(Duration::from_secs(2 * 3600));
    assert!(
        cluster.nodes[0].registry.is_empty() && cluster.nodes[1].registry.is_empty(),
        "the deletes are forgotten"
    );
    assert_eq!(
        cluster.text(2, "old").as_deref(),
        Some("x"),
        "nobody told it"
    );
    cluster.partitioned.clear();
    cluster.run_for(Duration::from_secs(60));
    assert!(cluster.is_equal());
    let rows: Vec<Key> = cluster.nodes[0]
        .registry
        .registers()
        .map(|(key, _)| key.clone())
        .collect();
    assert_eq!(rows, [key("unseen")]);
}

#[test]
fn tombstones_of_queued_events_expire_while_their_lost_writer_is_a_member() {
    let event = |n: u32| Key::new(Kind::QUEUED_EVENT, &n.to_string()).expect("a key");
    let mut cluster = Cluster::of(3);
    // Anti-entropy runs between the survivors' collections.
    cluster.nodes[1].next_gc = Mono(0).after(Duration::from_secs(30));
    (0..100).for_each(|n| cluster.write(2, event(n), Some("x")));
    cluster.put(2, "definition", Some("x"));
    cluster.run_for(Duration::from_secs(1));
    cluster.partitioned.insert(NodeId(3));
    (1..100).for_each(|n| cluster.write(0, event(n), None));
    cluster.put(0, "definition", None);

    cluster.run_for(Duration::from_secs(3600 + 170));

    for node in &cluster.nodes[..2] {
        let keys: BTreeSet<_> = node
            .registry
            .registers()
            .map(|(key, _)| key.clone())
            .collect();
        assert_eq!(keys, BTreeSet::from([key("definition"), event(0)]));
    }
}

#[test]
fn a_node_with_a_restored_disk_deletes_nothing_on_the_others() {
    let mut cluster = Cluster::of(3);
    cluster.run_for(Duration::from_secs(1));
    cluster.put(0, "api", Some("v1"));
    cluster.run_for(Duration::from_secs(1));
    // Restart from an old backup, and write before contacting any peer.
    cluster.nodes[0] = replica(1, []);
    cluster.put(0, "web", Some("v1"));
    let all: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
    let now = at(cluster.now);
    cluster.nodes[0].set_members(all.clone(), all, now);
    cluster.run_for(Duration::from_secs(30));
    assert!(cluster.is_equal());
    assert_eq!(
        (
            cluster.text(0, "api").as_deref(),
            cluster.text(2, "web").as_deref()
        ),
        (Some("v1"), Some("v1"))
    );
}

#[test]
fn undecodable_row_is_counted_skipped_and_refetched_with_backoff() {
    let mut node = replica(1, []);
    let members: BTreeSet<NodeId> = [NodeId(1), NodeId(2)].into();
    node.set_members(members.clone(), members, at(Mono(0)));
    let mut list = Vec::new();
    let good = rows(2, 20);
    add_row(
        &mut list,
        &good[0].0,
        &good[0].1.encode().expect("a register"),
    );
    add_row(&mut list, &key("poison"), b"\x01\x07nonsense");
    add_row(
        &mut list,
        &good[1].0,
        &good[1].1.encode().expect("a register"),
    );
    let push = Frame::Push {
        origin: 2,
        id: 7,
        depth: 0,
        rows: list.clone().into(),
    }
    .encode();
    node.handle_frame(NodeId(2), &push, at(Mono(1)))
        .expect("a frame");
    assert_eq!((node.registry.len(), node.stats.refused), (2, 1));
    let reason = node.stats.last_refused.clone().expect("a reason");
    assert!(
        reason.contains("component poison from node 0000000000000002"),
        "{reason}"
    );

    // Simulate a peer whose root hash always differs and that offers only the invalid row.
    let mut now = Mono(1);
    let mut asks = 0;
    while now < Mono(0).after(Duration::from_secs(300)) {
        while let Some(output) = node.poll_output() {
            let Output::Send { frame, .. } = output else {
                continue;
            };
            let reply = match Frame::decode(&frame).expect("a frame of ours") {
                Frame::Root { answer: false, .. } => Frame::Root {
                    root: 9,
                    context: 9,
                    answer: true,
                    busy: false,
                },
                Frame::Ask { session, .. } => {
                    asks += 1;
                    Frame::Digests {
                        session,
                        rows: 1,
                        context: vec![(2, 5)],
                        mask: 1,
                        buckets: Bytes::new(),
                        process: 1,
                    }
                }
                Frame::Want { session, seq, .. } => {
                    let absent = Bytes::new();
                    let rows = list.clone().into();
                    Frame::Rows {
                        session,
                        seq,
                        next: None,
                        absent,
                        rows,
                        process: 1,
                    }
                }
                Frame::Root { .. }
                | Frame::Push { .. }
                | Frame::Digests { .. }
                | Frame::Rows { .. } => continue,
            };
            node.handle_frame(NodeId(2), &reply.encode(), at(now))
                .expect("a frame");
        }
        now = node
            .poll_timeout()
            .expect("a comparison")
            .max(Mono(now.0 + 1));
        node.handle_timeout(at(now));
    }
    assert!((5..40).contains(&asks), "{asks} fetches in 300 s");
    assert!(
        node.registry.context().seen(NodeId(2)) == Hlc(0),
        "what could not be read has not been seen"
    );
}

/// Runs a fetch from node 1, whose version vector covers node 99, and returns the resulting local
/// version vector entry for node 99. `with_push` injects a stale push from node 99 mid-fetch. A
/// `process` other than 1 simulates a restart of node 1 mid-fetch.
fn seen_after_a_fetch(with_push: bool, process: u64) -> Hlc {
    let mut node = replica(3, []);
    let seen = Hlc::from_wall(Wall(WALL));
    let root = Frame::Root {
        root: 9,
        context: 9,
        answer: true,
        busy: false,
    };
    node.connected(NodeId(1), at(Mono(0)));
    let mut replies = vec![(NodeId(1), root)];
    while let Some((from, frame)) = replies.pop() {
        node.handle_frame(from, &frame.encode(), at(Mono(1)))
            .expect("a frame");
        while let Some(output) = node.poll_output() {
            let Output::Send { frame, .. } = output else {
                continue;
            };
            match Frame::decode(&frame).expect("a frame of ours") {
                Frame::Ask { session, .. } => {
                    let context = vec![(99, seen.0)];
                    let buckets = Bytes::new();
                    replies.push((
                        NodeId(1),
                        Frame::Digests {
                            session,
                            rows: 1,
                            context,
                            mask: 1,
                            buckets,
                            process: 1,
                        },
                    ));
                }
                Frame::Want { session, seq, .. } => {
                    let absent = Bytes::new();
                    let rows = Bytes::new();
                    replies.push((
                        NodeId(1),
                        Frame::Rows {
                            session,
                            seq,
                            next: None,
                            absent,
                            rows,
                            process,
                        },
                    ));
                    if with_push {
                        let mut rows = Vec::new();
                        let (key, register) = &self::rows(1, 20)[0];
                        add_row(&mut rows, key, &register.encode().expect("a register"));
                        replies.push((
                            NodeId(2),
                            Frame::Push {
                                origin: 99,
                                id: 1,
                                depth: 0,
                                rows: rows.into(),
                            },
                        ));
                    }
                }
                Frame::Root { .. }
                | Frame::Push { .. }
                | Frame::Digests { .. }
                | Frame::Rows { .. } => {}
            }
        }
    }
    assert_eq!(node.stats.repairs + node.stats.stalled, 1);
    node.registry.context().seen(NodeId(99))
}

#[test]
fn stale_push_during_fetch_prevents_version_vector_adoption() {
    assert_eq!(seen_after_a_fetch(false, 1), Hlc::from_wall(Wall(WALL)));
    assert_eq!(seen_after_a_fetch(true, 1), Hlc(0));
}

#[test]
fn peer_restart_during_fetch_prevents_version_vector_adoption() {
    assert_eq!(seen_after_a_fetch(false, 2), Hlc(0));
}

#[test]
fn a_kind_of_a_newer_release_is_stored_and_sent_on() {
    let mut cluster = Cluster::of(40);
    let key = Key::new(Kind(4711), "x").expect("a key");
    let row = Row {
        format: 9,
        bytes: b"unread".as_slice().into(),
    };
    let node = &mut cluster.nodes[0];
    let write = Write {
        key: key.clone(),
        row: Some(row),
        expect: WritePrecondition::Any,
    };
    let receipt = node.write(vec![write], Wall(WALL)).expect("a write");
    node.publish(&receipt.changed, at(Mono(0)));
    cluster.deliver();
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| node.registry.register(&key).is_some())
    );
}

#[test]
fn five_idle_nodes_send_little() {
    let mut cluster = Cluster::of(5);
    for name in ["a", "b", "c"] {
        cluster.put(0, name, Some(name));
        cluster.put(4, name, Some("later"));
    }
    cluster.run_for(Duration::from_secs(120));
    assert!(cluster.is_equal());
    cluster.frames.clear();
    cluster.run_for(Duration::from_secs(1000));
    // Add 150 bytes of overhead per frame: QUIC, UDP and IP headers, plus the acknowledgment
    // packet.
    let wire = cluster.bytes() + cluster.frames.len() * 150;
    let per_second = wire / 5 / 1000;
    println!(
        "{} frames, {} bytes, about {per_second} B/s and node on the wire",
        cluster.frames.len(),
        cluster.bytes()
    );
    assert!(per_second < 60, "{per_second}");
}

#[test]
fn anti_entropy_repairs_pushes_dropped_by_full_queue() {
    let mut cluster = Cluster::of(2);
    cluster.nodes[0].options.queue = 2_000;
    cluster.run_for(Duration::from_secs(1));
    for n in 0..40 {
        cluster.put(0, &format!("row-{n}"), Some(&"x".repeat(200)));
    }
    assert!(cluster.nodes[0].stats.dropped > 20 && cluster.nodes[0].out_bytes <= 2_000);
    cluster.deliver();
    assert!(!cluster.is_equal());
    cluster.nodes[0].options.queue = 1 << 20;
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.is_equal());
}

#[test]
fn a_long_write_is_pushed_in_several_frames_and_a_peer_that_floods_costs_a_bounded_queue() {
    let mut cluster = Cluster::of(2);
    cluster.run_for(Duration::from_secs(1));
    let row = Row {
        format: 1,
        bytes: vec![7_u8; 60_000].into(),
    };
    let batch = (0..20).map(|n| Write {
        key: key(&n.to_string()),
        row: Some(row.clone()),
        expect: WritePrecondition::Any,
    });
    let receipt = cluster.nodes[0]
        .write(batch.collect(), Wall(WALL + 1000))
        .expect("a write");
    cluster.nodes[0].publish(&receipt.changed, at(cluster.now));
    cluster.frames.clear();
    cluster.deliver();
    assert!(
        cluster
            .frames
            .iter()
            .all(|(.., frame)| frame.len() <= 262_144)
            && cluster.frames.len() == 5
    );
    let want = Frame::Want {
        session: 1,
        seq: 1,
        ranges: vec![(0, u64::MAX)],
        items: Bytes::new(),
    }
    .encode();
    for _ in 0..1000 {
        cluster.nodes[0]
            .handle_frame(NodeId(2), &want, at(cluster.now))
            .expect("a frame");
    }
    assert!(cluster.nodes[0].out_bytes <= cluster.nodes[0].options.queue);
    let queued = cluster.nodes[0].out.iter();
    assert!(queued.filter(|(to, _)| *to == NodeId(2)).count() < 40);
}

#[test]
fn sync_state_round_trips_and_truncations_are_rejected() {
    let context = (0..300)
        .map(|n| (NodeId(u64::MAX - n), Hlc(n + 1)))
        .collect();
    let saved = SyncState {
        synced: Wall(77),
        context,
    };
    let bytes = saved.encode();
    assert_eq!(SyncState::decode(&bytes), Ok(saved));
    assert!((0..bytes.len()).all(|partitioned| SyncState::decode(&bytes[..partitioned]).is_err()));
    assert_eq!(
        SyncState::decode(&SyncState::default().encode()),
        Ok(SyncState::default())
    );
}

#[test]
fn frame_encoding_is_stable_across_releases() {
    let root = Frame::Root {
        root: 3,
        context: 4,
        answer: true,
        busy: false,
    };
    assert_eq!(&root.encode()[..], [1, 0, 3, 4, 1, 0]);
    let push = Frame::Push {
        origin: 5,
        id: 6,
        depth: 1,
        rows: vec![9_u8, 9].into(),
    };
    assert_eq!(&push.encode()[..], [1, 1, 5, 6, 1, 2, 9, 9]);
    let rows = Frame::Rows {
        session: 1,
        seq: 2,
        next: Some(7),
        absent: Bytes::new(),
        rows: vec![8_u8].into(),
        process: 3,
    };
    assert_eq!(&rows.encode()[..], [1, 5, 1, 2, 1, 7, 0, 1, 8, 3]);
}

/// Records the frames that two nodes exchange during an anti-entropy fetch and a push.
fn frames() -> Vec<(NodeId, NodeId, Bytes)> {
    let mut cluster = Cluster::new(vec![replica(1, rows(300, 40)), replica(2, rows(280, 30))]);
    cluster.put(0, "api", Some("v1"));
    cluster.put(1, "api", None);
    cluster.run_for(Duration::from_secs(3));
    assert!(cluster.is_equal());
    cluster.frames
}

#[test]
fn truncated_frame_is_rejected_or_harmless() {
    for (from, _, frame) in frames() {
        let mut node = replica(3, rows(5, 20));
        for partitioned in (0..frame.len()).step_by(1 + frame.len() / 200) {
            assert!(
                node.handle_frame(from, &frame[..partitioned], at(Mono(1)))
                    .is_err(),
                "{partitioned}"
            );
        }
        assert_eq!(node.registry.len(), 5);
    }
}

proptest! {
    #[test]
    fn arbitrary_frames_never_panic(kind in 0..7_u8, bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let mut node = replica(1, rows(5, 20));
        let mut frame = vec![1, kind];
        frame.extend(bytes);
        let _ = node.handle_frame(NodeId(2), &frame, at(Mono(1)));
        let _ = node.handle_frame(NodeId(2), &frame[1..], at(Mono(1)));
        while node.poll_output().is_some() {}
    }

    #[test]
    fn nodes_converge_despite_corruption_loss_duplication_and_reordering(seed in any::<u64>()) {
        let mut rng = Rng::from_seed(seed);
        let mut cluster = Cluster::new(vec![replica(1, rows(30, 40)), replica(2, rows(25, 40))]);
        cluster.put(0, "api", Some("v1"));
        cluster.put(1, "api", Some("v2"));
        let mut in_flight = Vec::new();
        for _ in 0..60 {
            for node in &mut cluster.nodes {
                while let Some(output) = node.poll_output() {
                    if let Output::Send { to, frame } = output {
                        in_flight.push((node.node, to, frame));
                    }
                }
            }
            cluster.now = cluster.now.after(Duration::from_millis(rng.below(300)));
            for node in &mut cluster.nodes {
                node.handle_timeout(at(cluster.now));
            }
            if in_flight.is_empty() {
                continue;
            }
            let pick = rng.below(in_flight.len() as u64) as usize;
            let (from, to, frame) = in_flight[pick].clone();
            if rng.below(4) > 0 {
                in_flight.swap_remove(pick);
            }
            let mut bytes = frame.to_vec();
            if rng.below(8) == 0 {
                // Corrupt only lengths and lists; peers are trusted with register contents.
                let place = rng.below(bytes.len().min(8) as u64) as usize;
                bytes[place] ^= 1 << rng.below(8);
                bytes.truncate(8);
            }
            let node = cluster.nodes.iter_mut().find(|node| node.node == to).expect("a node");
            let _ = node.handle_frame(from, &bytes, at(cluster.now));
        }
        cluster.run_for(Duration::from_secs(60));
        prop_assert!(cluster.is_equal());
        prop_assert_eq!(cluster.nodes[0].registry.conflicts().count(), 1);
    }
}
