//! The data plane across two nodes over QUIC: the shared proxy cases plus forwarding failures.

use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_proxy::ingress::Options;
use tokio::io::AsyncWriteExt as _;

use super::harness::{self, ProxyHarness, component, eventually, scripted, well_behaved};

#[expect(
    clippy::duplicate_mod,
    reason = "the same must hold on one node and over two"
)]
#[path = "cases/mod.rs"]
mod cases;

/// The instances run on a node other than the ingress node.
const TOPOLOGY: harness::Topology = harness::Topology::Hop;

const GET: &str = "GET /x HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc";

/// Creates a two-node [`ProxyHarness`] with the given instances on the remote node and none on the
/// ingress node.
async fn two_nodes(far: &[std::net::SocketAddr]) -> ProxyHarness {
    ProxyHarness::with(TOPOLOGY, component(), Options::default(), far).await
}

fn entrance(harness: &ProxyHarness) -> &harness::IngressNode {
    harness.entry.as_ref().expect("two nodes")
}

/// An instance that counts requests and never responds.
async fn silent() -> (
    std::net::SocketAddr,
    std::sync::Arc<std::sync::atomic::AtomicU64>,
) {
    let count = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let seen = std::sync::Arc::clone(&count);
    let address = scripted(move |_, mut stream| {
        let seen = std::sync::Arc::clone(&seen);
        async move {
            stream.until("\r\n\r\n").await;
            seen.fetch_add(1, Ordering::SeqCst);
            let _ = stream.rest().await;
        }
    })
    .await;
    (address, count)
}

#[tokio::test]
async fn when_a_node_dies_with_a_request_a_post_fails_and_a_get_is_retried() {
    for (request, expected) in [(POST, "HTTP/1.1 502"), (GET, "HTTP/1.1 200")] {
        let (held, seen) = silent().await;
        let harness = two_nodes(&[held]).await;
        let mut client = harness.connect().await;
        client.send(request).await;
        eventually("the instance has it", || seen.load(Ordering::SeqCst) == 1).await;
        let (here, _) = well_behaved().await;
        harness.set_here(&[here]);
        entrance(&harness)
            .far
            .goodbye(Duration::from_millis(100))
            .await;
        let response = client.read_response().await;
        assert!(response.starts_with(expected), "{request:?}: {response}");
        assert!(
            expected.contains("200") || response.contains(r#""code":"upstream""#),
            "{response}"
        );
    }
}

#[tokio::test]
async fn a_post_that_fails_over_has_reached_no_instance() {
    let (held, seen) = silent().await;
    let harness = two_nodes(&[held]).await;
    entrance(&harness).drops_replies.send_replace(true);
    let mut client = harness.connect().await;
    client.send(POST).await;
    tokio::time::timeout(Duration::from_secs(1), client.read_response())
        .await
        .expect_err("no response yet");
    let (here, _) = well_behaved().await;
    harness.set_here(&[here]);
    entrance(&harness).silence.send_replace(true);
    let response = client.read_response().await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(seen.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn only_retryable_requests_fail_over_from_an_unresponsive_node() {
    let (held, seen) = silent().await;
    let harness = two_nodes(&[held]).await;
    let mut waits = harness.connect().await;
    let mut leaves = harness.connect().await;
    waits.send(POST).await;
    eventually("the instance has it", || seen.load(Ordering::SeqCst) == 1).await;
    leaves.send(GET).await;
    eventually("it has both", || seen.load(Ordering::SeqCst) == 2).await;
    let (here, _) = well_behaved().await;
    harness.set_here(&[here]);
    entrance(&harness).silence.send_replace(true);
    let response = leaves.read_response().await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    // The request may have been executed and the node may recover, so the proxy waits until the
    // connection closes.
    tokio::time::timeout(Duration::from_millis(300), waits.read_response())
        .await
        .expect_err("no answer yet");
    entrance(&harness)
        .far
        .goodbye(Duration::from_millis(100))
        .await;
    let response = waits.read_response().await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
}

#[tokio::test]
async fn an_unreachable_node_fails_no_request_whatever_its_method() {
    for request in [POST, GET] {
        let harness = two_nodes(&[]).await;
        // Route requests to a node ID that does not exist.
        *entrance(&harness)
            .admission
            .destinations
            .lock()
            .expect("no panic") = vec![NodeId(9)];
        let (here, _) = well_behaved().await;
        let slow = tokio::time::sleep(Duration::from_millis(200));
        let asked = async {
            let response = harness.ask(request).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        };
        // Add the local instance only after a delay, so that the proxy first tries to forward the
        // request.
        tokio::join!(asked, async {
            slow.await;
            harness.set_here(&[here]);
        });
    }
}

#[tokio::test]
async fn a_body_waits_for_a_permit_at_the_other_node_and_is_complete_if_it_goes_elsewhere() {
    let mut streaming = component();
    streaming.buffer = false;
    let harness = ProxyHarness::with(TOPOLOGY, streaming, Options::default(), &[]).await;
    let mut client = harness.connect().await;
    client
        .send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\n\r\nabc")
        .await;
    eventually("it waits over there", || {
        harness.admission.waits.load(Ordering::SeqCst) == 1
    })
    .await;
    // The remote node disconnects before it has acquired a permit, so none of the body was sent to
    // it.
    let (here, _) = well_behaved().await;
    harness.set_here(&[here]);
    entrance(&harness)
        .far
        .goodbye(Duration::from_millis(100))
        .await;
    client.send("def").await;
    let response = client.read_response().await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("abcdef"),
        "{response}"
    );
}

#[tokio::test]
async fn request_redirected_by_the_peer_stays_intact() {
    let harness = two_nodes(&[]).await;
    harness.admission.redirects.store(true, Ordering::SeqCst);
    let mut client = harness.connect().await;
    client
        .send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
        .await;
    eventually("it waits here", || {
        entrance(&harness).admission.waits.load(Ordering::SeqCst) == 1
    })
    .await;
    let (here, _) = well_behaved().await;
    harness.set_here(&[here]);
    let response = client.read_response().await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("abc"),
        "{response}"
    );
}

#[tokio::test]
async fn a_forwarded_request_is_not_forwarded_again() {
    let (instance, _) = well_behaved().await;
    let harness = two_nodes(&[]).await;
    // Give the remote node a destination, so that it would forward the request again if that were
    // allowed.
    *harness.admission.destinations.lock().expect("no panic") = vec![NodeId(1)];
    let mut client = harness.connect().await;
    client.send(GET).await;
    eventually("it waits over there", || {
        harness.admission.waits.load(Ordering::SeqCst) == 1
    })
    .await;
    harness.set(&[instance]);
    assert!(client.read_response().await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn invalid_bytes_on_a_stream_close_only_that_stream() {
    let (instance, _) = well_behaved().await;
    let harness = two_nodes(&[instance]).await;
    let far = entrance(&harness).far.clone();
    let other = harness::quic(3);
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0, 0, 0, 0, 0],
        &[0, 255, 255, 255, 255],
        &[0, 0, 0, 0, 2, 1, 9],
        &[],
    ] {
        let stream = other
            .open_data(NodeId(2), far.local_addr(), harness::STEP_TIMEOUT)
            .await
            .expect("a stream");
        let (mut receive, mut send) = stream.into_halves();
        send.write_all(bytes).await.expect("written");
        send.shutdown().await.expect("ended");
        let mut response = Vec::new();
        let _ = tokio::io::AsyncReadExt::read_to_end(&mut receive, &mut response).await;
        assert!(response.is_empty(), "{response:?}");
    }
    assert!(harness.ask(GET).await.starts_with("HTTP/1.1 200"));
    harness.all_released().await;
}

/// A client that reads the head of a large response and then stalls.
async fn stalled(harness: &ProxyHarness) -> harness::Client {
    let mut client = harness.connect().await;
    client
        .send("GET /big?50000000 HTTP/1.1\r\nHost: a\r\n\r\n")
        .await;
    client.until("\r\n\r\n").await;
    client
}

#[tokio::test]
async fn stalled_clients_do_not_block_others() {
    let (instance, seen) = well_behaved().await;
    let harness = two_nodes(&[instance]).await;
    let mut clients = Vec::new();
    for _ in 0..24 {
        clients.push(stalled(&harness).await);
    }
    let sent = || seen.sent.load(Ordering::SeqCst);
    let mut before = 0;
    // Wait until all buffers are full.
    while sent() != before {
        before = sent();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let response = harness.ask(GET).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn hundreds_of_websockets_are_open_between_two_nodes_at_once() {
    let (instance, _) = well_behaved().await;
    let harness = two_nodes(&[instance]).await;
    let mut sockets = Vec::new();
    for _ in 0..200 {
        let mut socket = harness.connect().await;
        socket
            .send(
                "GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
            )
            .await;
        assert!(socket.until("\r\n\r\n").await.starts_with("HTTP/1.1 101"));
        sockets.push(socket);
    }
    for socket in &mut sockets {
        socket.send("ping").await;
        assert_eq!(socket.bytes(4).await, "ping");
    }
}

#[tokio::test]
async fn waiting_for_a_connection_fails_at_once_when_the_node_is_known_to_be_gone() {
    let near = harness::quic(1);
    // A black-holed host: the port is open, but nothing reads from it.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("an address");
    let asked = near.open_data(NodeId(9), address, harness::STEP_TIMEOUT);
    let notify = async {
        // The first packet shows that the connection attempt has begun.
        silent.set_nonblocking(true).expect("a socket");
        let silent = tokio::net::UdpSocket::from_std(silent).expect("a socket");
        silent.readable().await.expect("a packet");
        near.abandon_data(NodeId(9));
        silent
    };
    let (opened, _silent) = tokio::join!(asked, notify);
    let error = opened.expect_err("nobody is there").to_string();
    assert!(error.contains("is down or has left"), "{error}");
}
