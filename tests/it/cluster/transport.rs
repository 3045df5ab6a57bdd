//! The transport between nodes on real sockets: messages, refused connections and their
//! explanations, and how a dead peer is detected.
//!
//! Asserts nothing about speed except generous deadlines.
#![allow(
    clippy::wildcard_enum_match_arm,
    clippy::print_stdout,
    reason = "tests look for one kind of report among all, and say what they measured"
)]

use std::collections::BTreeSet;
use std::future::Future;
use std::io::{BufRead as _, Write};
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_transport::token::Secret;
use maelstrom_transport::trust::TlsIdentity;
use maelstrom_transport::{
    CallError, CloseReason, ConnectionKind, DialError, Hello, MESSAGE_MAX, PushError, Transport,
    TransportEvent,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc::Receiver;

use crate::support::daemon::{KillOnDrop, Ports, kill};
use crate::support::relay::Relay;

/// Timeout for any wait, long enough for a busy machine. Only a failing test reaches it.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const DAY: u64 = 86_400_000;

fn wall() -> Wall {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970");
    Wall(u64::try_from(since.as_millis()).expect("not in the far future"))
}

/// Captured log output, where rejection reasons are reported.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

static LOG: LazyLock<LogCapture> = LazyLock::new(|| {
    let lines = LogCapture::default();
    let writer = lines.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_max_level(tracing::Level::WARN);
    let _ = subscriber.with_writer(move || writer.clone()).try_init();
    lines
});

async fn until_logged(parts: &[&str]) {
    eventually(&parts.join(" .. "), || {
        let text = String::from_utf8_lossy(&LOG.0.lock().unwrap_or_else(PoisonError::into_inner))
            .into_owned();
        text.lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    })
    .await;
}

async fn until_refusal_logged(dialer: &Node, reason: &str) {
    until_logged(&["refused a connection from", &dialer.at.to_string(), reason]).await;
}

/// Waits until both sides of a refused connection have logged the reason.
async fn until_both_explain(dialer: &Node, peer: &Node, reason: &str) {
    until_logged(&["cannot connect to", &peer.at.to_string(), reason]).await;
    until_refusal_logged(dialer, reason).await;
}

/// Waits until a data stream to a peer opens.
async fn until_reached(from: &Node, peer: NodeId, address: SocketAddr) {
    for _ in 0..1_000 {
        let opened = from.transport.open_data(peer, address, TEST_TIMEOUT).await;
        if opened.is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("never reached");
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("never happened: {what}");
}

struct Node {
    id: NodeId,
    at: SocketAddr,
    transport: Transport,
    incoming: Receiver<TransportEvent>,
}

struct NodeSpec {
    id: u64,
    claimed_id: u64,
    start: u64,
    listen: SocketAddr,
    http: u16,
    cluster: u64,
    secret: u8,
    ended: Vec<u8>,
    clock_ahead: i64,
    /// Stall injected after each clock read.
    stall: Duration,
}

fn plan(id: u64) -> NodeSpec {
    let listen = "127.0.0.1:0".parse().expect("an address");
    NodeSpec {
        id,
        claimed_id: id,
        start: 1,
        listen,
        http: 0,
        cluster: 1,
        secret: 1,
        ended: Vec::new(),
        clock_ahead: 0,
        stall: Duration::ZERO,
    }
}

fn start(plan: NodeSpec) -> Node {
    LazyLock::force(&LOG);
    let clock = move || {
        let now = Wall(wall().0.saturating_add_signed(plan.clock_ahead));
        std::thread::sleep(plan.stall);
        now
    };
    let secret = Secret::from_bytes([plan.secret; 32]);
    let trust = TlsIdentity::new(ClusterId(plan.cluster), &secret, NodeId(plan.id), clock());
    let ended: Vec<_> = plan
        .ended
        .iter()
        .map(|byte| Secret::from_bytes([*byte; 32]))
        .collect();
    let trust = trust
        .and_then(|trust| trust.with_earlier(&[], &ended))
        .expect("a TLS identity");
    let hello = Hello {
        node: NodeId(plan.claimed_id),
        name: format!("node-{}", plan.claimed_id).parse().expect("a name"),
        address: plan.listen,
        start: plan.start,
        version: "0.1.0".to_owned(),
        http: plan.http,
        wall: Wall(0),
    };
    let socket = UdpSocket::bind(plan.listen).expect("bound");
    let (transport, incoming) = Transport::start(socket, trust, hello, "/", clock).expect("bound");
    Node {
        id: NodeId(plan.id),
        at: transport.local_addr(),
        transport,
        incoming,
    }
}

fn node(id: u64) -> Node {
    start(plan(id))
}

impl Node {
    async fn next(&mut self) -> TransportEvent {
        soon(self.incoming.recv())
            .await
            .expect("the transport lives")
    }

    /// Waits for the next transport event that `pick` accepts, discarding earlier events.
    async fn until<T>(&mut self, pick: impl Fn(TransportEvent) -> Option<T>) -> T {
        loop {
            if let Some(found) = pick(self.next().await) {
                return found;
            }
        }
    }

    async fn connected(&mut self) -> NodeId {
        self.until(|incoming| match incoming {
            TransportEvent::Connected { peer } => Some(peer.node),
            _ => None,
        })
        .await
    }

    async fn closed(&mut self) -> (NodeId, CloseReason) {
        self.until(|incoming| match incoming {
            TransportEvent::Closed { node, how, .. } => Some((node, how)),
            _ => None,
        })
        .await
    }

    async fn dial(&self, to: &Self) -> Result<NodeId, DialError> {
        self.transport
            .dial(to.at, TEST_TIMEOUT)
            .await
            .map(|peer| peer.node)
    }
}

/// Returns an address with no listener, reserved for this test.
fn unused() -> SocketAddr {
    ([127, 0, 0, 1], Ports::free().peer).into()
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, work)
        .await
        .expect("in time")
}

/// Echoes calls and ignores everything else until the node is dropped.
fn serve(mut node: Node) -> Transport {
    let transport = node.transport.clone();
    tokio::spawn(async move {
        while let Some(incoming) = node.incoming.recv().await {
            if let TransportEvent::Call { bytes, reply, .. } = incoming {
                reply.send(bytes);
            }
        }
    });
    transport
}

#[tokio::test]
async fn two_nodes_talk_by_datagram_push_and_call_on_both_families() {
    for listen in ["127.0.0.1:0", "[::1]:0"] {
        let listen: SocketAddr = listen.parse().expect("an address");
        let mut one = start(NodeSpec { listen, ..plan(1) });
        let mut two = start(NodeSpec { listen, ..plan(2) });
        assert!(
            one.transport
                .send_datagram(two.id, two.at, Bytes::from_static(b"probe"))
        );
        assert_eq!(two.connected().await, one.id);
        assert_eq!(one.connected().await, two.id);
        match two.next().await {
            TransportEvent::Datagram { from, bytes } => {
                assert_eq!((from, &*bytes), (one.id, &b"probe"[..]))
            }
            other => panic!("{other:?}"),
        }
        two.transport
            .push(one.id, one.at, Bytes::from_static(b"rows"))
            .expect("taken");
        match one.next().await {
            TransportEvent::Push { from, bytes } => {
                assert_eq!((from, &*bytes), (two.id, &b"rows"[..]))
            }
            other => panic!("{other:?}"),
        }
        let one_transport = one.transport.clone();
        let call = one_transport.call(two.id, two.at, Bytes::from_static(b"what?"), TEST_TIMEOUT);
        let response = async {
            match two.next().await {
                TransportEvent::Call { from, bytes, reply } => {
                    assert_eq!((from, &*bytes), (one.id, &b"what?"[..]));
                    reply.send(Bytes::from_static(b"that"));
                }
                other => panic!("{other:?}"),
            }
        };
        let (answered, ()) = tokio::join!(call, response);
        assert_eq!(answered.expect("an answer"), "that");
        assert!(one.transport.rtt(two.id).is_some());
        let views = one.transport.connections();
        assert_eq!(
            (views.len(), views[0].node, views[0].kind),
            (1, two.id, ConnectionKind::Control)
        );
    }
}

#[tokio::test]
async fn the_largest_datagram_arrives_and_a_larger_one_is_refused() {
    let one = node(1);
    let mut two = node(2);
    one.dial(&two).await.expect("connected");
    let id = two.id;
    let at = two.at;
    let send = |length: usize| one.transport.send_datagram(id, at, vec![7; length].into());
    let most = (0..2000).rfind(|length| send(*length)).expect("a datagram");
    // Gossip relies on QUIC's smallest packet (1200 bytes) minus headers and tag.
    assert!((1162..1500).contains(&most), "{most}");
    let got = two
        .until(|incoming| match incoming {
            TransportEvent::Datagram { bytes, .. } => Some(bytes.len()),
            _ => None,
        })
        .await;
    assert_eq!(got, most);
    assert!(!send(70_000));
}

#[tokio::test]
async fn peer_info_matches_its_hello_and_includes_clock_offset() {
    let one = node(1);
    let two = start(NodeSpec {
        clock_ahead: 60_000,
        start: 9,
        ..plan(2)
    });
    let peer = one
        .transport
        .dial(two.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    assert_eq!(
        (peer.node, peer.name.as_str(), peer.start),
        (two.id, "node-2", 9)
    );
    assert_eq!((peer.address, peer.seen), (two.at, two.at));
    assert!(
        (50_000..70_000).contains(&peer.clock_offset_ms),
        "{}",
        peer.clock_offset_ms
    );
}

#[tokio::test]
async fn a_slow_handshake_is_not_clock_skew() {
    let [one, mut two] = [1, 2].map(|id| {
        start(NodeSpec {
            stall: Duration::from_millis(100),
            ..plan(id)
        })
    });
    let dialled = one
        .transport
        .dial(two.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    let Some(TransportEvent::Connected { peer: accepted }) = two.incoming.recv().await else {
        panic!("the connection is reported first");
    };
    assert_eq!((dialled.clock_offset_ms, accepted.clock_offset_ms), (0, 0));
}

#[tokio::test]
async fn only_a_peer_that_had_the_secret_can_report_it_expired() {
    let rotated = |id, ended| {
        start(NodeSpec {
            secret: 20,
            ended,
            ..plan(id)
        })
    };
    let mut late = node(1);
    let peer = rotated(2, (1..=8).rev().collect::<Vec<_>>());
    assert_eq!(
        late.dial(&rotated(3, vec![2])).await,
        Err(DialError::OtherSecret)
    );
    assert_eq!(peer.dial(&late).await, Err(DialError::OtherSecret));
    assert_eq!(late.dial(&peer).await, Err(DialError::SecretExpired));
    let report = late.incoming.recv().await;
    assert!(
        matches!(report, Some(TransportEvent::SecretExpired { by }) if by == peer.at),
        "{report:?}"
    );
    assert_eq!(rotated(4, vec![1]).dial(&peer).await, Ok(peer.id));
}

#[tokio::test]
async fn another_secret_is_refused_and_explained_on_both_sides() {
    let one = node(1);
    let two = start(NodeSpec {
        secret: 2,
        ..plan(2)
    });
    assert_eq!(one.dial(&two).await, Err(DialError::OtherSecret));
    until_both_explain(&one, &two, "cluster key mismatch").await;
}

#[tokio::test]
async fn another_cluster_is_refused_and_explained_on_both_sides() {
    let one = node(1);
    let two = start(NodeSpec {
        cluster: 2,
        ..plan(2)
    });
    assert_eq!(one.dial(&two).await, Err(DialError::OtherCluster));
    until_both_explain(&one, &two, "another cluster").await;
}

#[tokio::test]
async fn clocks_that_differ_by_months_are_named_as_the_cause_on_both_sides() {
    let days = i64::try_from(DAY).expect("fits");
    for clock_ahead in [-90 * days, 90 * days] {
        let one = node(1);
        let two = start(NodeSpec {
            clock_ahead,
            ..plan(2)
        });
        assert_eq!(one.dial(&two).await, Err(DialError::ClockSkew));
        until_both_explain(&one, &two, "synchronize the clocks").await;
    }
}

#[tokio::test]
async fn an_expired_certificate_is_renewed() {
    let one = node(1);
    let two = node(2);
    two.transport
        .renew(Wall(wall().0 - 60 * DAY))
        .expect("renewed");
    assert_eq!(one.dial(&two).await, Err(DialError::ClockSkew));
    two.transport.renew(wall()).expect("renewed");
    assert_eq!(one.dial(&two).await, Ok(two.id));
}

#[tokio::test]
async fn a_node_whose_id_differs_from_its_certificate_is_refused() {
    let mut one = node(1);
    let forger = start(NodeSpec {
        claimed_id: 3,
        ..plan(2)
    });
    let error = forger.dial(&one).await.expect_err("refused");
    assert!(
        error.to_string().contains("its certificate is for node"),
        "{error}"
    );
    assert!(matches!(
        one.dial(&forger).await,
        Err(DialError::Introduction(_))
    ));
    until_refusal_logged(&forger, "claims to be node").await;
    assert!(one.incoming.try_recv().is_err(), "nothing was reported");
}

#[tokio::test]
async fn another_node_at_the_address_of_a_known_one_is_not_mistaken_for_it() {
    let one = node(1);
    let two = node(2);
    let error = one
        .transport
        .call(NodeId(7), two.at, Bytes::new(), TEST_TIMEOUT)
        .await
        .expect_err("refused");
    assert_eq!(
        error,
        CallError::Dial(DialError::OtherNode {
            expected: NodeId(7),
            found: two.id
        })
    );
    // After the failure, the address is in backoff and is not dialed again immediately.
    let error = one
        .transport
        .call(NodeId(7), two.at, Bytes::new(), TEST_TIMEOUT)
        .await
        .expect_err("refused");
    assert_eq!(error, CallError::Dial(DialError::Backoff));
}

#[tokio::test]
async fn a_banned_node_learns_of_it_and_may_come_back_when_the_list_is_cleared() {
    let mut one = node(1);
    let mut two = node(2);
    two.dial(&one).await.expect("connected");
    assert_eq!(one.connected().await, two.id);
    one.transport.set_banned([two.id].into());
    let (_, how) = two.closed().await;
    assert!(
        matches!(&how, CloseReason::Failed(why) if why.contains("was removed from the cluster")),
        "{how}"
    );
    assert_eq!(one.closed().await.0, two.id);
    assert_eq!(two.dial(&one).await, Err(DialError::BannedLocally));
    assert_eq!(
        one.transport.push(two.id, two.at, Bytes::new()),
        Err(PushError::Dial(DialError::BannedByPeer(two.id)))
    );
    until_logged(&["cannot connect to", &one.at.to_string(), "node rm"]).await;
    one.transport.set_banned(BTreeSet::new());
    assert_eq!(two.dial(&one).await, Ok(one.id));
}

#[tokio::test]
async fn the_own_address_and_a_copied_data_directory_give_different_errors() {
    let one = node(1);
    assert_eq!(one.dial(&one).await, Err(DialError::SelfConnection));
    let copy = start(NodeSpec {
        start: 2,
        ..plan(1)
    });
    assert_eq!(copy.dial(&one).await, Err(DialError::DuplicateNodeId));
    until_refusal_logged(&copy, "a copy of the data directory").await;
}

#[tokio::test]
async fn clone_is_rejected_until_the_original_is_gone() {
    let one = node(1);
    let far = node(3);
    let original = node(2);
    original.dial(&one).await.expect("connected");
    // `far` has the original node in its member list, but no connection to it.
    let member = (1, original.at);
    far.transport.set_members([(original.id, member)].into());
    let original = serve(original);
    let mut copy = start(NodeSpec {
        start: 2,
        ..plan(2)
    });
    for peer in [&one, &far] {
        let asked = copy.transport.introduce(peer.at, TEST_TIMEOUT).await;
        assert_eq!(asked, Err(DialError::DuplicateNodeId));
        assert_eq!(copy.dial(peer).await, Err(DialError::DuplicateNodeId));
        for _ in 0..2 {
            let by = copy.until(|incoming| match incoming {
                TransportEvent::DuplicateNodeId { by } => Some(by),
                _ => None,
            });
            assert_eq!(by.await, peer.at);
        }
    }
    original.goodbye(TEST_TIMEOUT).await;
    original.release_port().expect("another port");
    assert_eq!(copy.dial(&one).await, Ok(one.id));
    assert_eq!(copy.dial(&far).await, Ok(far.id));
}

#[tokio::test]
async fn simultaneous_dial_keeps_one_connection_and_loses_no_message() {
    let one = node(1);
    let mut two = node(2);
    for round in 0..20 {
        one.transport
            .push(two.id, two.at, format!("{round}").into())
            .expect("taken");
        two.transport
            .push(one.id, one.at, Bytes::new())
            .expect("taken");
    }
    let (first, second) = tokio::join!(one.dial(&two), two.dial(&one));
    assert_eq!((first, second), (Ok(two.id), Ok(one.id)));
    let mut rounds = BTreeSet::new();
    while rounds.len() < 20 {
        rounds.insert(
            two.until(|incoming| match incoming {
                TransportEvent::Push { bytes, .. } => Some(bytes),
                TransportEvent::Closed { how, .. } => panic!("closed: {how}"),
                _ => None,
            })
            .await,
        );
    }
    let count = |node: &Node| node.transport.connections().len();
    eventually("one connection on both sides", || {
        count(&one) == 1 && count(&two) == 1
    })
    .await;
    while let Ok(incoming) = two.incoming.try_recv() {
        assert!(
            !matches!(incoming, TransportEvent::Closed { .. }),
            "the spare connections end unseen"
        );
    }
}

#[tokio::test]
async fn a_redundant_connection_completes_its_calls_before_it_closes() {
    let scenario = async |is_dialer_calling: bool| {
        let mut one = node(1);
        let mut two = node(2);
        two.dial(&one).await.expect("connected");
        eventually("both sides are connected", || {
            one.transport.connections().len() == 1
        })
        .await;
        let (caller, callee) = if is_dialer_calling {
            (&two, &mut one)
        } else {
            (&one, &mut two)
        };
        let transport = caller.transport.clone();
        let id = callee.id;
        let at = callee.at;
        let call = tokio::spawn(async move {
            transport
                .call(id, at, Bytes::new(), Duration::from_secs(60))
                .await
        });
        let reply = callee
            .until(|incoming| match incoming {
                TransportEvent::Call { reply, .. } => Some(reply),
                _ => None,
            })
            .await;
        // The connection of the lower ID wins, and the other one lingers for five seconds.
        one.dial(&two).await.expect("connected");
        tokio::time::sleep(Duration::from_secs(6)).await;
        reply.send(Bytes::from_static(b"late"));
        assert_eq!(call.await.expect("no panic").expect("a response"), "late");
        eventually("one connection remains", || {
            two.transport.connections().len() == 1
        })
        .await;
    };
    tokio::join!(scenario(true), scenario(false));
}

#[tokio::test]
async fn the_longest_message_arrives_whole_and_a_longer_one_is_refused() {
    let one = node(1);
    let mut two = node(2);
    let long: Bytes = (0..MESSAGE_MAX)
        .map(|at| u8::try_from(at % 251).expect("a byte"))
        .collect::<Vec<_>>()
        .into();
    one.transport
        .push(two.id, two.at, long.clone())
        .expect("taken");
    let got = two
        .until(|incoming| match incoming {
            TransportEvent::Push { bytes, .. } => Some(bytes),
            _ => None,
        })
        .await;
    assert!(got == long);
    drop(got);
    let longer = Bytes::from(vec![0; MESSAGE_MAX + 1]);
    assert_eq!(
        one.transport.push(two.id, two.at, longer.clone()),
        Err(PushError::TooLong(MESSAGE_MAX + 1))
    );
    let refused = one
        .transport
        .call(two.id, two.at, longer, TEST_TIMEOUT)
        .await;
    assert_eq!(refused, Err(CallError::TooLong(MESSAGE_MAX + 1)));
    let two = serve(two);
    assert_eq!(
        one.transport
            .call(NodeId(2), two.local_addr(), long.clone(), TEST_TIMEOUT)
            .await,
        Ok(long)
    );
}

#[tokio::test]
async fn a_call_without_a_response_ends_at_its_deadline_or_when_the_reply_is_dropped() {
    let one = node(1);
    let mut two = node(2);
    one.dial(&two).await.expect("connected");
    let id = two.id;
    let at = two.at;
    let call = |text: &'static [u8], deadline| {
        one.transport
            .call(id, at, Bytes::from_static(text), deadline)
    };
    let first = call(b"first", Duration::from_millis(300)).await;
    assert_eq!(first, Err(CallError::Deadline));
    let second = call(b"second", TEST_TIMEOUT);
    // Wait only for the second call, because the first may never have arrived.
    let drops = two.until(|incoming| match incoming {
        TransportEvent::Call { bytes, .. } => (&*bytes == b"second").then_some(()),
        _ => None,
    });
    let (second, ()) = tokio::join!(second, drops);
    assert!(
        matches!(second, Err(CallError::NoResponse(_))),
        "{second:?}"
    );
}

#[tokio::test]
async fn a_peer_that_reads_nothing_uses_bounded_memory_and_is_disconnected() {
    let mut one = node(1);
    let two = node(2);
    one.dial(&two).await.expect("connected");
    let message = Bytes::from(vec![1; MESSAGE_MAX]);
    let mut full = false;
    let mut sent = 0;
    let how = soon(async {
        loop {
            // Record only queue-full errors. Pushes also fail once the connection is closed, which
            // the next transport event reports.
            full |= one.transport.push(two.id, two.at, message.clone()) == Err(PushError::Full);
            let views = one.transport.connections();
            sent = views
                .iter()
                .map(|view| view.bytes_out)
                .sum::<u64>()
                .max(sent);
            if let Ok(TransportEvent::Closed { how, .. }) = one.incoming.try_recv() {
                return how;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let how = how.await;
    assert!(full);
    assert!(
        sent < 64 << 20,
        "{sent} bytes were taken from a peer whose messages nobody reads"
    );
    assert!(
        matches!(&how, CloseReason::Failed(why) if why.contains("writing to the peer")),
        "{how}"
    );
    until_logged(&[
        "connection to a peer closed",
        &two.at.to_string(),
        "writing to the peer",
    ])
    .await;
}

#[tokio::test]
async fn a_peer_that_floods_with_datagrams_is_disconnected() {
    let one = node(1);
    let two = node(2);
    one.dial(&two).await.expect("connected");
    let sender = one.transport.clone();
    let flood = tokio::spawn(async move {
        loop {
            for _ in 0..100 {
                sender.send_datagram(NodeId(2), two.at, Bytes::from_static(b"x"));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    until_logged(&["connection to a peer closed", "too many incoming datagrams"]).await;
    flood.abort();
    drop(two.incoming);
}

#[tokio::test]
async fn random_and_truncated_packets_disturb_no_connection() {
    let one = node(1);
    let two = node(2);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("loopback");
    let mut state = 1_u64;
    for round in 0..3_000_usize {
        let length = round % 1400;
        let mut packet = Vec::with_capacity(length);
        for _ in 0..length {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            packet.push((state >> 33).to_le_bytes()[0]);
        }
        // A third resemble QUIC long-header packets, a third short-header packets.
        if let Some(first) = packet.first_mut() {
            *first = [*first, 0xc0 | *first, 0x40 | (*first & 0x3f)][round % 3];
        }
        if round % 6 == 1 && length > 5 {
            packet[1..5].copy_from_slice(&[0, 0, 0, 1]);
        }
        let _ = socket.send_to(&packet, two.at);
    }
    let two = serve(two);
    let response = one
        .transport
        .call(
            NodeId(2),
            two.local_addr(),
            Bytes::from_static(b"well?"),
            TEST_TIMEOUT,
        )
        .await;
    assert_eq!(response.as_deref(), Ok(&b"well?"[..]));
}

#[tokio::test]
async fn data_streams_have_a_connection_of_their_own_and_work_in_both_directions() {
    let one = node(1);
    let two = node(2);
    let out = one.transport.open_data(two.id, two.at, TEST_TIMEOUT).await;
    let (mut response, mut out) = out.expect("a stream").into_halves();
    out.write_all(b"request").await.expect("written");
    out.shutdown().await.expect("ended");
    let (from, stream) = soon(two.transport.accept_data()).await.expect("a stream");
    let (mut receive, mut stream) = stream.into_halves();
    assert_eq!(from, one.id);
    let mut text = String::new();
    receive.read_to_string(&mut text).await.expect("read");
    assert_eq!(text, "request");
    stream.write_all(b"response").await.expect("written");
    stream.shutdown().await.expect("ended");
    text.clear();
    response.read_to_string(&mut text).await.expect("read");
    assert_eq!(text, "response");
    // The other side opens a stream on the same connection.
    let back = two.transport.open_data(one.id, one.at, TEST_TIMEOUT).await;
    let (_answer, mut back) = back.expect("a stream").into_halves();
    back.write_all(b"!").await.expect("written");
    let (from, _stream) = soon(one.transport.accept_data()).await.expect("a stream");
    assert_eq!(from, two.id);
    let kinds: Vec<ConnectionKind> = one
        .transport
        .connections()
        .iter()
        .map(|view| view.kind)
        .collect();
    assert_eq!(kinds, [ConnectionKind::Data]);
    one.transport.set_banned([two.id].into());
    let ended = || one.transport.connections().is_empty() && two.transport.connections().is_empty();
    eventually("the data connection of a banned node ends", ended).await;
    assert_eq!(
        two.transport
            .open_data(one.id, one.at, TEST_TIMEOUT)
            .await
            .err(),
        Some(DialError::BannedLocally)
    );
}

#[tokio::test]
async fn opening_a_stream_to_an_unreachable_node_fails_at_once_until_it_is_reachable_again() {
    let one = node(1);
    let free = unused();
    one.transport
        .call(NodeId(2), free, Bytes::new(), TEST_TIMEOUT)
        .await
        .expect_err("nobody is there");
    for _ in 0..3 {
        assert_eq!(
            one.transport
                .open_data(NodeId(2), free, TEST_TIMEOUT)
                .await
                .err(),
            Some(DialError::Backoff)
        );
    }
    let _two = start(NodeSpec {
        listen: free,
        ..plan(2)
    });
    until_reached(&one, NodeId(2), free).await;
}

#[tokio::test]
async fn a_silent_node_gets_no_new_streams_until_it_responds_again() {
    let one = node(1);
    let two = node(2);
    let faults = Arc::default();
    let relay = Relay::start(two.at.port(), &faults);
    // Retry if the connection times out before the peer is marked unresponsive, which happens on a
    // machine so busy that a round trip takes half a second.
    let (_stream, _there, mut silence) = loop {
        let stream = one
            .transport
            .open_data(two.id, relay.address, TEST_TIMEOUT)
            .await;
        let stream = stream.expect("a stream");
        let mut silence = stream.silence();
        let (receive, mut stream) = stream.into_halves();
        stream.write_all(b"there?").await.expect("written");
        let there = soon(two.transport.accept_data())
            .await
            .expect("the other end");
        // A slow response does not mark the peer unresponsive.
        let changed = tokio::time::timeout(Duration::from_secs(2), silence.changed()).await;
        let _ = changed.expect_err("all was acknowledged");

        faults.set_loss(1000);
        stream.write_all(b"still there?").await.expect("written");
        tokio::select! {
            changed = silence.wait_for(|is_silent| *is_silent) => drop(changed.expect("it is still open")),
            () = eventually("it ends", || one.transport.connections().is_empty()) => {
                faults.heal();
                continue;
            }
        }
        break ((receive, stream), there, silence);
    };
    assert_eq!(
        one.transport
            .open_data(two.id, relay.address, TEST_TIMEOUT)
            .await
            .err(),
        Some(DialError::Silent)
    );
    faults.heal();
    soon(silence.wait_for(|is_silent| !is_silent))
        .await
        .expect("it is still open");
    one.transport
        .open_data(two.id, relay.address, TEST_TIMEOUT)
        .await
        .expect("a stream");

    // With total packet loss the connection eventually times out. Until it is reestablished,
    // opening a stream fails immediately.
    faults.set_loss(1000);
    eventually("it ends", || one.transport.connections().is_empty()).await;
    let again = || one.transport.open_data(two.id, relay.address, TEST_TIMEOUT);
    let mut error = again().await.err();
    if error == Some(DialError::TimedOut) {
        // Try once more: on a busy machine the connection may have timed out before the peer was
        // marked unresponsive.
        error = again().await.err();
    }
    assert_eq!(error, Some(DialError::Backoff));
    faults.heal();
    until_reached(&one, two.id, relay.address).await;
}

#[tokio::test]
async fn streams_fail_fast_after_a_handshake_timeout() {
    let one = node(1);
    let black_hole = UdpSocket::bind("127.0.0.1:0").expect("loopback");
    let address = black_hole.local_addr().expect("bound");
    for expected in [DialError::TimedOut, DialError::Backoff] {
        let opened = one
            .transport
            .open_data(NodeId(2), address, TEST_TIMEOUT)
            .await;
        assert_eq!(opened.err(), Some(expected));
    }
}

#[tokio::test]
async fn a_stream_that_is_idle_for_long_stays_open() {
    let one = node(1);
    let two = node(2);
    let out = one.transport.open_data(two.id, two.at, TEST_TIMEOUT).await;
    let (mut response, mut out) = out.expect("a stream").into_halves();
    out.write_all(b"slow?").await.expect("written");
    out.shutdown().await.expect("ended");
    let (_, stream) = soon(two.transport.accept_data()).await.expect("a stream");
    let (_receive, mut stream) = stream.into_halves();
    // Wait longer than the connection idle timeout.
    tokio::time::sleep(Duration::from_secs(7)).await;
    stream.write_all(b"done").await.expect("written");
    stream.shutdown().await.expect("ended");
    let mut text = String::new();
    response.read_to_string(&mut text).await.expect("read");
    assert_eq!(text, "done");
}

#[tokio::test]
async fn graceful_close_reaches_all_peers_and_stops_accepting() {
    let one = node(1);
    let mut two = node(2);
    let mut three = node(3);
    one.dial(&two).await.expect("connected");
    three.dial(&one).await.expect("connected");
    one.transport.goodbye(TEST_TIMEOUT).await;
    assert_eq!(two.closed().await, (one.id, CloseReason::Goodbye));
    assert_eq!(three.closed().await, (one.id, CloseReason::Goodbye));
    assert!(!one.transport.send_datagram(two.id, two.at, Bytes::new()));
    assert_eq!(one.dial(&two).await, Err(DialError::Stopping));
    assert!(
        two.transport
            .dial(one.at, Duration::from_secs(2))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn messages_sent_before_graceful_close_arrive() {
    let one = node(1);
    let mut two = node(2);
    for _ in 0..5 {
        one.transport
            .push(two.id, two.at, vec![1; 100_000].into())
            .expect("taken");
    }
    one.dial(&two).await.expect("connected");
    assert!(
        one.transport
            .send_datagram(two.id, two.at, Bytes::from_static(b"I leave"))
    );
    let goodbye = tokio::time::timeout(TEST_TIMEOUT, one.transport.goodbye(TEST_TIMEOUT * 10));
    goodbye
        .await
        .expect("it ends once everything is sent, not at its deadline");
    let mut pushes = 0;
    let mut datagrams = 0;
    loop {
        match two.next().await {
            TransportEvent::Push { .. } => pushes += 1,
            TransportEvent::Datagram { .. } => datagrams += 1,
            TransportEvent::Closed { how, .. } => break assert_eq!(how, CloseReason::Goodbye),
            _ => {}
        }
    }
    assert_eq!((pushes, datagrams), (5, 1));
}

#[tokio::test]
async fn a_closed_port_is_detected_before_the_deadline() {
    let one = node(1);
    let gone = unused();
    assert_eq!(
        one.transport
            .dial(gone, TEST_TIMEOUT)
            .await
            .map(|peer| peer.node),
        Err(DialError::PortClosed)
    );
    assert!(one.transport.push(NodeId(9), gone, Bytes::new()).is_ok());
    let mut one = one;
    assert!(matches!(
        one.next().await,
        TransportEvent::PushFailed { node: NodeId(9) }
    ));
}

#[tokio::test]
async fn an_address_of_the_other_family_is_refused_with_an_explanation() {
    let one = node(1);
    let error = one
        .transport
        .dial("[::1]:9".parse().expect("an address"), TEST_TIMEOUT)
        .await
        .expect_err("refused");
    assert!(matches!(error, DialError::Address { .. }), "{error}");
    let both = start(NodeSpec {
        listen: "[::]:0".parse().expect("an address"),
        ..plan(2)
    });
    let at = SocketAddr::new("127.0.0.1".parse().expect("an address"), both.at.port());
    assert_eq!(
        one.transport
            .dial(at, TEST_TIMEOUT)
            .await
            .map(|peer| peer.seen),
        Ok(at)
    );
}

// ---- a peer in a separate process that tests can kill ----

const CHILD_ENV_VAR: &str = "MAELSTROM_TEST_TRANSPORT_CHILD";

/// The main function of a [`PeerProcess`].
async fn run_child(arguments: &str) {
    let (port, number) = arguments.split_once(' ').expect("port and start");
    let listen = format!("127.0.0.1:{port}").parse().expect("an address");
    // The kernel completes the handshakes, so no accept loop is needed.
    let http = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let http_port = http.local_addr().expect("bound").port();
    let child = start(NodeSpec {
        listen,
        http: http_port,
        start: number.parse().expect("a number"),
        ..plan(2)
    });
    println!("listens on {}", child.at);
    let _serving = serve(child);
    std::future::pending::<()>().await;
}

struct PeerProcess {
    process: KillOnDrop,
    at: SocketAddr,
}

impl PeerProcess {
    /// Starts the child on a port that stays reserved after it exits.
    fn new() -> Self {
        Self::at(unused().port(), 1)
    }

    fn at(port: u16, number: u64) -> Self {
        let mut process = std::process::Command::new(std::env::current_exe().expect("this test"))
            .args([
                "--exact",
                "cluster::transport::a_killed_process_is_detected_by_the_next_packet_to_it",
                "--nocapture",
            ])
            .env(CHILD_ENV_VAR, format!("{port} {number}"))
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("started");
        let lines = std::io::BufReader::new(process.stdout.take().expect("piped")).lines();
        let at = lines
            .map_while(Result::ok)
            .find_map(|line| line.split_once("listens on ")?.1.parse().ok());
        Self {
            process: KillOnDrop(process),
            at: at.expect("an address"),
        }
    }

    fn signal(&self, name: &str) {
        kill(self.process.0.id(), name).expect("signalled");
    }

    fn kill(&mut self) {
        self.process.0.kill().expect("killed");
        self.process.0.wait().expect("gone");
    }
}

/// Awaits `event` while probing the child periodically, as the failure detector does. One probe is
/// not enough: signals are asynchronous, and any packet that is still in flight counts as its ACK.
async fn while_probing<T>(
    transport: Transport,
    child: &PeerProcess,
    event: impl Future<Output = T>,
) -> T {
    let mut event = std::pin::pin!(event);
    let mut interval = tokio::time::interval(Duration::from_millis(200));
    loop {
        tokio::select! {
            biased;
            result = &mut event => return result,
            _ = interval.tick() => {
                transport.send_datagram(NodeId(2), child.at, Bytes::from_static(b"probe"));
            }
        }
    }
}

/// UDP payload in both directions, in bytes.
fn traffic(node: &Node) -> u64 {
    let connections = node.transport.connections();
    connections
        .iter()
        .map(|view| view.bytes_out + view.bytes_in)
        .sum()
}

/// Waits until the handshake, its ACKs and path MTU discovery are over.
async fn until_quiescent(node: &Node) {
    soon(async {
        let mut before = 0;
        while traffic(node) != before {
            before = traffic(node);
            tokio::time::sleep(Duration::from_millis(1500)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_process_is_detected_by_the_next_packet_to_it() {
    // Every `PeerProcess` re-executes this test, because a test binary has no other entry point.
    if let Ok(arguments) = std::env::var(CHILD_ENV_VAR) {
        return run_child(&arguments).await;
    }
    let mut child = PeerProcess::new();
    let mut one = node(1);
    one.transport
        .dial(child.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    until_quiescent(&one).await;
    child.kill();
    assert!(
        one.transport
            .send_datagram(NodeId(2), child.at, Bytes::from_static(b"probe"))
    );
    assert_eq!(one.closed().await, (NodeId(2), CloseReason::Reset));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_watched_process_is_detected_without_any_packet() {
    let mut child = PeerProcess::new();
    let mut one = node(1);
    one.transport
        .dial(child.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    one.transport.watch(&[NodeId(2)].into());
    until_quiescent(&one).await;
    child.kill();
    assert_eq!(one.closed().await, (NodeId(2), CloseReason::Reset));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_process_is_not_reported_as_crashed() {
    let child = PeerProcess::new();
    let mut one = node(1);
    one.transport
        .dial(child.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    assert_eq!(one.connected().await, NodeId(2));
    child.signal("STOP");
    // Wait long enough for several port checks, none of which may report the paused process as
    // dead.
    let report = tokio::time::timeout(Duration::from_millis(700), one.incoming.recv());
    let report = while_probing(one.transport.clone(), &child, report).await;
    child.signal("CONT");
    assert!(report.is_err(), "{report:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_restarted_at_the_same_address_is_known_as_a_new_one() {
    let mut child = PeerProcess::new();
    let mut one = node(1);
    one.transport
        .dial(child.at, TEST_TIMEOUT)
        .await
        .expect("connected");
    until_quiescent(&one).await;
    child.kill();
    let child = PeerProcess::at(child.at.port(), 2);
    // The new process has the same key as the old one, and so can reset the old connection.
    let before = SystemTime::now();
    assert!(
        one.transport
            .send_datagram(NodeId(2), child.at, vec![0; 100].into())
    );
    assert_eq!(one.closed().await, (NodeId(2), CloseReason::Reset));
    println!("reset after {:?}", before.elapsed().unwrap_or_default());
    let response = one
        .transport
        .call(
            NodeId(2),
            child.at,
            Bytes::from_static(b"again"),
            TEST_TIMEOUT,
        )
        .await;
    assert_eq!(response.as_deref(), Ok(&b"again"[..]));
    let peer = one
        .until(|incoming| match incoming {
            TransportEvent::Connected { peer } => Some(peer),
            _ => None,
        })
        .await;
    assert_eq!(peer.start, 2);
}

#[tokio::test]
async fn a_new_process_that_dials_first_replaces_the_connection_of_the_old_one() {
    let mut one = node(1);
    let old = node(2);
    old.dial(&one).await.expect("connected");
    assert_eq!(one.connected().await, old.id);
    let new = start(NodeSpec {
        start: 2,
        ..plan(2)
    });
    new.dial(&one).await.expect("connected");
    assert_eq!(one.closed().await, (old.id, CloseReason::Reset));
    assert_eq!(one.connected().await, new.id);
    assert_eq!(one.transport.connections().len(), 1);
    assert_eq!(one.transport.connections()[0].address, new.at);
}

#[tokio::test]
async fn idle_connections_send_next_to_nothing() {
    let one = node(1);
    let two = node(2);
    one.dial(&two).await.expect("connected");
    let sum = || traffic(&one);
    until_quiescent(&one).await;
    let before = sum();
    let seconds = std::env::var("MAELSTROM_TEST_IDLE_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(2);
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let bytes = sum() - before;
    println!("{bytes} bytes of UDP payload, both ways, in {seconds} s");
    assert!(bytes < 60 * seconds + 300, "{bytes} bytes in {seconds} s");
}
