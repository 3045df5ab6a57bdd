//! Tests the transport against authenticated but misbehaving peers, using raw QUIC connections.

use maelstrom_base::id::ClusterId;
use maelstrom_base::wire;
use quinn::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc::Receiver;

use super::token::Secret;
use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn node(id: u64) -> (Transport, Receiver<TransportEvent>) {
    let secret = Secret::from_bytes([5; 32]);
    let clock = maelstrom_io::clock::Clock::wall;
    let trust =
        TlsIdentity::new(ClusterId(1), &secret, NodeId(id), clock()).expect("a TLS identity");
    let listen: SocketAddr = "127.0.0.1:0".parse().expect("an address");
    let hello = Hello {
        node: NodeId(id),
        name: "node".parse().expect("a name"),
        address: listen,
        start: 1,
        version: "test".to_owned(),
        http: 0,
        wall: Wall(0),
    };
    let socket = UdpSocket::bind(listen).expect("bound");
    Transport::start(socket, trust, hello, "/", clock).expect("bound")
}

/// Opens a connection and completes the TLS handshake, but sends no hello.
async fn raw(from: &Transport, to: &Transport) -> Connection {
    let config = from.0.configs.lock().client(ConnectionKind::Control);
    let connecting = from
        .0
        .endpoint
        .connect_with(config, to.local_addr(), trust::SERVER_NAME)
        .expect("dialled");
    connecting.await.expect("connected")
}

/// Opens a connection and completes the hello exchange.
async fn introduced(from: &Transport, to: &Transport) -> hello::PeerConnection {
    let config = from.0.configs.lock().client(ConnectionKind::Control);
    from.0
        .connect(config, to.local_addr(), None)
        .await
        .expect("introduced")
        .0
}

async fn reason(connection: &Connection) -> String {
    tokio::time::timeout(TEST_TIMEOUT, connection.closed())
        .await
        .expect("closed in time")
        .to_string()
}

fn noise(round: usize, length: usize) -> Vec<u8> {
    let mut hash = maelstrom_base::hash::Hash64::default();
    let byte = |at: usize| {
        hash.word((round * 10_000 + at) as u64);
        hash.finish().to_le_bytes()[0]
    };
    (0..length).map(byte).collect()
}

#[tokio::test]
async fn unreadable_version_string_is_rejected_on_both_sides() {
    let (one, _one) = node(1);
    let (two, mut reports) = node(2);
    for version in ["", "1.0\n\u{1b}[2J", &"9".repeat(65)] {
        one.0.hello.lock().version = version.to_owned();
        let error = one
            .dial(two.local_addr(), TEST_TIMEOUT)
            .await
            .expect_err("refused")
            .to_string();
        assert!(error.contains("invalid peer version"), "{error}");
        let error = two
            .dial(one.local_addr(), TEST_TIMEOUT)
            .await
            .expect_err("refused")
            .to_string();
        assert!(error.contains("invalid peer version"), "{error}");
    }
    assert!(reports.try_recv().is_err(), "nobody was introduced");
}

#[tokio::test]
async fn both_sides_of_a_binary_hello_learn_which_node_to_upgrade() {
    let (old, _old) = node(1);
    let (new, _new) = node(2);
    let binary = wire::encode(&old.0.hello()).expect("a hello");

    let connection = raw(&old, &new).await;
    let (mut send, _receive) = connection.open_bi().await.expect("a stream");
    frame::write(&mut send, &binary.into()).await.expect("sent");
    let why = reason(&connection).await;
    assert!(
        why.contains("newer version of Maelstrom; upgrade this node"),
        "{why}"
    );

    // Answers a call as such a version does.
    let config = quinn::ServerConfig::clone(&old.0.configs.lock().data_server);
    let endpoint = quinn::Endpoint::server(config, ([127, 0, 0, 1], 0).into()).expect("bound");
    let refuse = async {
        let connection = endpoint
            .accept()
            .await
            .expect("a call")
            .await
            .expect("connected");
        let (_send, mut receive) = connection.accept_bi().await.expect("a stream");
        let hello = frame::read_unshared(&mut receive, 1024, TEST_TIMEOUT)
            .await
            .expect("a hello");
        let error = wire::decode::<Hello, 1024>(&hello).expect_err("JSON");
        connection.close(
            CloseCode::ProtocolViolation.number(),
            error.to_string().as_bytes(),
        );
    };
    let address = endpoint.local_addr().expect("an address");
    let (dialed, ()) = tokio::join!(new.dial(address, TEST_TIMEOUT), refuse);
    assert_eq!(dialed.err(), Some(DialError::OlderPeer(NodeId(1))));
}

#[tokio::test]
async fn random_or_truncated_hello_closes_the_connection() {
    let (one, _one) = node(1);
    let (two, mut reports) = node(2);
    let hello = serde_json::to_vec(&one.0.hello()).expect("a hello");
    for round in 0..30 {
        let bytes = match round % 3 {
            0 => noise(round, round * 7),
            1 => [u32::to_be_bytes(500).as_slice(), &noise(round, 500)].concat(),
            _ => {
                let length = u32::try_from(hello.len()).expect("the number is in range");
                [
                    length.to_be_bytes().as_slice(),
                    &hello[..hello.len() * round / 40],
                ]
                .concat()
            }
        };
        let connection = raw(&one, &two).await;
        let (mut send, _receive) = connection.open_bi().await.expect("a stream");
        let _ = send.write_all(&bytes).await;
        let _ = send.finish();
        let why = reason(&connection).await;
        assert!(why.starts_with("closed by peer: "), "{why}");
    }
    assert!(reports.try_recv().is_err(), "nobody was introduced");
    assert!(two.dial(one.local_addr(), TEST_TIMEOUT).await.is_ok());
}

#[tokio::test]
async fn wrong_length_prefix_closes_the_connection_with_a_reason() {
    let (one, _one) = node(1);
    let (two, mut reports) = node(2);
    let head = |length: usize| {
        u32::try_from(length)
            .expect("the number is in range")
            .to_be_bytes()
    };
    let cases = [
        (head(MESSAGE_MAX + 1).to_vec(), "the limit is"),
        (head(u32::MAX as usize).to_vec(), "the limit is"),
        ([head(100).as_slice(), &[0; 50]].concat(), "truncated"),
        ([head(100).as_slice(), &[0; 101]].concat(), "trailing bytes"),
        (vec![0, 0], "truncated"),
        (Vec::new(), "truncated"),
    ];
    for (bytes, expected) in &cases {
        for is_call in [false, true] {
            let connection = introduced(&one, &two).await;
            let mut send = if is_call {
                connection.open_bi().await.expect("a stream").0
            } else {
                connection.open_uni().await.expect("a stream")
            };
            let _ = send.write_all(bytes).await;
            let _ = send.finish();
            let why = reason(&connection).await;
            assert!(why.contains(expected), "{why}");
        }
    }
    while let Ok(report) = reports.try_recv() {
        assert!(
            matches!(
                report,
                TransportEvent::Connected { .. } | TransportEvent::Closed { .. }
            ),
            "{report:?}"
        );
    }
}

#[tokio::test]
async fn random_bytes_on_any_stream_do_not_affect_other_peers() {
    let (one, _one) = node(1);
    let (two, mut reports) = node(2);
    telemetry::spawn(
        "reports",
        async move { while reports.recv().await.is_some() {} },
    );
    for round in 0..60 {
        let connection = introduced(&one, &two).await;
        let bytes = noise(round, round * 97);
        let _ = connection.send_datagram(bytes[..bytes.len().min(1100)].to_vec().into());
        if let Ok(mut send) = connection.open_uni().await {
            let _ = send.write_all(&bytes).await;
        }
        if let Ok((mut send, mut receive)) = connection.open_bi().await {
            let _ = send.write_all(&bytes).await;
            let _ = receive.stop(CloseCode::Unused.number());
        }
        if round % 2 == 0 {
            connection.close(CloseCode::Unused.number(), &bytes[..bytes.len().min(500)]);
        }
    }
    let (three, _three) = node(3);
    assert!(three.dial(two.local_addr(), TEST_TIMEOUT).await.is_ok());
    assert_eq!(three.connections().len(), 1);
}

#[tokio::test]
async fn unfinished_message_releases_its_slot() {
    let (one, _one) = node(1);
    let (two, _two) = node(2);
    let connection = introduced(&one, &two).await;
    let mut send = connection.open_uni().await.expect("a stream");
    send.write_all(&[0, 0, 1, 0, 7]).await.expect("written");
    let why = reason(&connection).await;
    assert!(why.contains("s reading a peer message"), "{why}");
}

#[tokio::test]
async fn stream_limit_does_not_mark_peer_unreachable() {
    let (one, _one) = node(1);
    let (two, _two) = node(2);
    let open = |deadline| one.open_data(NodeId(2), two.local_addr(), deadline);
    let mut streams = vec![open(TEST_TIMEOUT).await.expect("a stream")];
    let refused = loop {
        match open(Duration::from_millis(300)).await {
            Ok(stream) => streams.push(stream),
            Err(error) => break error,
        }
    };
    assert_eq!(refused, DialError::TimedOut);
    one.close(NodeId(2));
    assert_eq!(open(TEST_TIMEOUT).await.err(), None);
}

#[tokio::test]
async fn a_bulk_stream_has_megabytes_in_flight_in_both_directions() {
    let (one, _one) = node(1);
    let (two, _two) = node(2);
    one.dial(two.local_addr(), TEST_TIMEOUT)
        .await
        .expect("a link");

    let exchange = async {
        let opened = one.open_bulk(NodeId(2), two.local_addr(), TEST_TIMEOUT);
        let (_unread, mut send) = opened.await.expect("a stream").into_halves();
        let data = vec![0; 4 << 20];
        send.write_all(&data).await.expect("written");
        let (_, stream) = two.accept_data().await.expect("a stream");
        let (_unread, mut send) = stream.into_halves();
        send.write_all(&data).await.expect("written");
    };
    tokio::time::timeout(TEST_TIMEOUT, exchange)
        .await
        .expect("no write waits for a reader");
}

#[tokio::test]
async fn data_connections_discover_jumbo_frames_in_both_directions() {
    let (one, _one) = node(1);
    let (two, _two) = node(2);
    let opened = one.open_data(NodeId(2), two.local_addr(), TEST_TIMEOUT);
    let _stream = opened.await.expect("a stream");
    let is_jumbo = |node: &Transport| {
        let links = node.0.data_links.lock();
        links
            .iter()
            .any(|link| link.connection.stats().path.current_mtu > 6000)
    };
    let discovered = async {
        while !(is_jumbo(&one) && is_jumbo(&two)) {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, discovered)
        .await
        .expect("discovered");
}

/// The worker dials both connections, takes over the socket, and then never yields again.
#[tokio::test]
async fn blocked_worker_does_not_hold_back_gossip() {
    let (one, mut events) = node(1);
    let (two, _two) = node(2);
    let (blocking, is_blocked) = tokio::sync::oneshot::channel();
    let (_unblock, blocked) = std::sync::mpsc::sync_channel::<()>(0);
    let client = one.clone();
    let at = two.local_addr();
    let download = async move {
        client.0.link(NodeId(2), at).await.expect("connected");
        let opened = client.open_data(NodeId(2), at, TEST_TIMEOUT).await;
        let (mut receive, mut send) = opened.expect("a stream").into_halves();
        send.write_u8(0).await.expect("written");
        let reader = client.0.reader.upgrade().expect("a reader");
        while !*reader.is_leased.borrow() {
            receive.read_exact(&mut [0; 4096]).await.expect("read");
        }
        blocking.send(()).expect("a receiver");
        blocked.recv().ok();
    };
    std::thread::spawn(move || {
        let mut worker = tokio::runtime::Builder::new_current_thread();
        worker
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(download);
    });
    let server = two.clone();
    telemetry::spawn("download", async move {
        let (_, _receive, mut send, _) = accept(&server).await;
        while send.write_all(&[0; 4096]).await.is_ok() {}
    });
    telemetry::spawn("echo", async move {
        while let Some(event) = events.recv().await {
            if let TransportEvent::Call { bytes, reply, .. } = event {
                reply.send(bytes);
            }
        }
    });
    let is_blocked = tokio::time::timeout(TEST_TIMEOUT, is_blocked).await;
    is_blocked.expect("in time").expect("a lease");
    for _ in 0..10 {
        let ping = Bytes::from_static(b"ping");
        let response = two.call(NodeId(1), one.local_addr(), ping.clone(), TEST_TIMEOUT);
        assert_eq!(response.await, Ok(ping));
    }
}

/// Returns an address with no listener.
fn unused_address() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free loopback port");
    socket.local_addr().expect("bound")
}

/// Accepts the next non-empty stream. Empty streams are reachability probes.
async fn accept(node: &Transport) -> (NodeId, DataReader, impl AsyncWrite + Unpin, u8) {
    loop {
        let accepted = tokio::time::timeout(TEST_TIMEOUT, node.accept_data()).await;
        let (from, stream) = accepted.expect("in time").expect("a stream");
        let (mut receive, send) = stream.into_halves();
        if let Ok(byte) = receive.read_u8().await {
            return (from, receive, send, byte);
        }
    }
}

#[tokio::test]
async fn stream_to_unreachable_peer_is_relayed_until_direct_route_exists() {
    let (one, _one) = node(1);
    let (two, _two) = node(2);
    let (three, _three) = node(3);
    let at = unused_address();
    one.dial(three.local_addr(), TEST_TIMEOUT)
        .await
        .expect("connected");
    two.dial(three.local_addr(), TEST_TIMEOUT)
        .await
        .expect("connected");

    let serves = async {
        let (from, mut receive, mut send, first) = accept(&two).await;
        let mut text = String::new();
        receive.read_to_string(&mut text).await.expect("read");
        send.write_all(text.as_bytes()).await.expect("written");
        send.shutdown().await.expect("ended");
        (from, first)
    };
    let asks = async {
        let opened = one.open_data(NodeId(2), at, TEST_TIMEOUT).await;
        let (mut receive, mut send) = opened.expect("a stream").into_halves();
        let long = "!".repeat(1 << 20);
        send.write_all(format!("?{long}").as_bytes())
            .await
            .expect("written");
        send.shutdown().await.expect("ended");
        let mut text = String::new();
        receive.read_to_string(&mut text).await.expect("read");
        assert!(text == long, "{} bytes came back", text.len());
    };
    let (served, ()) = tokio::join!(serves, asks);
    assert_eq!(served, (NodeId(3), b'?'));

    // Dropping the response cancels the request through a relay too.
    let opened = one.open_data(NodeId(2), at, TEST_TIMEOUT).await;
    let (receive, mut send) = opened.expect("a stream").into_halves();
    send.write_all(b"?").await.expect("written");
    let (_, _request, mut response, _) = accept(&two).await;
    drop(receive);
    let ended = async { while response.write_all(&[0; 1000]).await.is_ok() {} };
    tokio::time::timeout(TEST_TIMEOUT, ended)
        .await
        .expect("ended");

    one.dial(two.local_addr(), TEST_TIMEOUT)
        .await
        .expect("connected");
    let opened = one.open_data(NodeId(2), at, TEST_TIMEOUT).await;
    let (_receive, mut send) = opened.expect("a stream").into_halves();
    send.write_all(b"?").await.expect("written");
    assert_eq!(accept(&two).await.0, NodeId(1));
}

#[tokio::test]
async fn a_stream_is_relayed_only_once() {
    let nodes = [node(1), node(2), node(3), node(4)];
    let [one, two, three, four] = nodes.each_ref().map(|(node, _)| node);
    for (from, to) in [(one, two), (two, three), (three, four)] {
        from.dial(to.local_addr(), TEST_TIMEOUT)
            .await
            .expect("connected");
    }
    let refused = one
        .open_data(NodeId(4), unused_address(), TEST_TIMEOUT)
        .await
        .err();
    assert_eq!(refused, Some(DialError::PortClosed));
}

#[tokio::test]
async fn call_that_crosses_the_close_of_a_duplicate_connection_is_sent_again() {
    let (callee, mut callee_events) = node(1);
    let (caller, mut caller_events) = node(2);
    let duplicate = introduced(&callee, &caller).await;
    let connected = caller_events.recv().await;
    assert!(matches!(connected, Some(TransportEvent::Connected { .. })));

    let request = Bytes::from_static(b"request");
    let call = caller.call(NodeId(1), callee.local_addr(), request, TEST_TIMEOUT);
    let answer = async {
        let _unanswered = duplicate.accept_bi().await.expect("the first attempt");
        duplicate.close(CloseCode::Duplicate.number(), b"duplicate");
        while let Some(event) = callee_events.recv().await {
            if let TransportEvent::Call { bytes, reply, .. } = event {
                reply.send(bytes);
            }
        }
    };
    tokio::select! {
        response = call => assert_eq!(response.expect("a response"), "request"),
        () = answer => panic!("the callee stopped"),
    }
}

#[tokio::test]
async fn relayed_call_preserves_caller_identity() {
    let (one, _one) = node(1);
    let (two, mut reports) = node(2);
    let (three, _three) = node(3);
    one.dial(three.local_addr(), TEST_TIMEOUT)
        .await
        .expect("connected");
    two.dial(three.local_addr(), TEST_TIMEOUT)
        .await
        .expect("connected");
    let (asks, mut asked_by) = mpsc::channel(1);
    let streams = two.clone();
    telemetry::spawn("streams", async move {
        while streams.accept_data().await.is_some() {}
    });
    telemetry::spawn("answers", async move {
        while let Some(report) = reports.recv().await {
            if let TransportEvent::Call { from, bytes, reply } = report {
                let _ = asks.send(from).await;
                reply.send(bytes);
            }
        }
    });
    let request = Bytes::from_static(b"well?");
    let at = unused_address();
    let ask = || one.call(NodeId(2), at, request.clone(), TEST_TIMEOUT);
    ask().await.expect_err("nobody is there");
    // A data stream discovers the relay; calls then reuse it.
    drop(
        one.open_data(NodeId(2), at, TEST_TIMEOUT)
            .await
            .expect("a stream"),
    );
    assert_eq!(ask().await, Ok(request.clone()));
    assert_eq!(asked_by.recv().await, Some(NodeId(1)));
}

/// Connects from `127.0.0.HOST` without a client certificate.
async fn anonymous(host: u8, to: &Transport, protocol: &[u8]) -> Connection {
    let authority = trust::node_authority_key(ClusterId(1), &Secret::from_bytes([5; 32]));
    let tls = trust::joining(ClusterId(1), authority.expect("a key"), protocol);
    let config = quinn::ClientConfig::new(tls.expect("a configuration"));
    let endpoint = quinn::Endpoint::client(([127, 0, 0, host], 0).into()).expect("bound");
    let connecting = endpoint.connect_with(config, to.local_addr(), trust::SERVER_NAME);
    connecting.expect("dialed").await.expect("connected")
}

#[tokio::test]
async fn peer_protocols_reject_clients_without_a_certificate() {
    let (server, mut events) = node(1);
    for protocol in [trust::ALPN_CONTROL, trust::ALPN_DATA, trust::ALPN_RELAY] {
        let reason = reason(&anonymous(1, &server, protocol).await).await;
        assert!(reason.contains("no node ID"), "{reason}");
    }
    assert!(events.try_recv().is_err() && server.connections().is_empty());
}

#[tokio::test]
async fn one_address_cannot_hold_all_join_slots() {
    let (server, _events) = node(1);
    let mut idle = Vec::new();
    for _ in 0..2 * join::JOINS_MAX {
        idle.push(anonymous(2, &server, trust::ALPN_JOIN).await);
    }
    let secret = token::Token {
        cluster: ClusterId(1),
        secret: Secret::from_bytes([5; 32]),
        seeds: Vec::new(),
    };
    let ticket = join::JoinTicket::new(1, Wall(0), TEST_TIMEOUT, false);
    let token = join::JoinToken::new(secret, ticket).expect("a token");
    tokio::select! {
        request = server.accept_join() => assert!(request.is_some()),
        result = token.redeem(server.local_addr()) => panic!("not admitted: {result:?}"),
    }
    drop(idle);
}
