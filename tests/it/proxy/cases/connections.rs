//! Lifetimes and limits of client and upstream connections.

use super::*;

#[tokio::test]
async fn long_idle_upstream_connection_is_not_reused() {
    // Like gunicorn, close the connection just as the next request arrives.
    let instance = scripted(|_, mut client: Client| async move {
        loop {
            let head = tokio::time::timeout(Duration::from_millis(1_500), client.has("\r\n\r\n"));
            if head.await != Ok(true) {
                return;
            }
            client.bytes(3).await;
            client.send(OK).await;
        }
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut clients = Vec::new();
    for _ in 0..32 {
        clients.push(harness.connect().await);
    }
    for pause in [1_499, 1_500, 1_501] {
        for client in &mut clients {
            client
                .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
                .await;
        }
        for client in &mut clients {
            has(&client.read_response().await, "HTTP/1.1 200");
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

#[tokio::test]
async fn a_server_that_handles_connections_serially_serves_all_requests() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let instance = listener.local_addr().expect("an address");
    telemetry::spawn("test instance", async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Serve this connection until the client closes it.
            let mut client = Client::of(stream);
            while client.has("\r\n\r\n").await {
                client.send(OK).await;
            }
        }
    });
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..3 {
        let mut client = harness.connect().await;
        tasks.spawn(async move {
            for _ in 0..20 {
                client.send(GET).await;
                has(&client.read_response().await, "HTTP/1.1 200");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    tokio::time::timeout(STEP_TIMEOUT, tasks.join_all())
        .await
        .expect("an idle connection causes no wait");
}

#[tokio::test]
async fn an_idle_connection_that_the_instance_closed_is_invisible_to_the_client() {
    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        client.bytes(3).await;
        // The response advertises keep-alive, but the connection closes right after it.
        client.send(OK).await;
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    for _ in 0..10 {
        client
            .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
            .await;
        has(&client.read_response().await, "HTTP/1.1 200");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(harness.has_no_suspects());
    assert_eq!(harness.served(), 10);
}

#[tokio::test]
async fn connections_to_instances_are_reused_and_dropped_when_the_instance_is_forgotten() {
    use std::sync::atomic::AtomicUsize;
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    let instance = scripted(|count, mut client: Client| async move {
        CONNECTIONS.store(count + 1, Ordering::SeqCst);
        loop {
            client.until("\r\n\r\n").await;
            client.send(OK).await;
        }
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let rests = || harness.forwarder.pool().idle() == 1;
    let connections = || CONNECTIONS.load(Ordering::SeqCst);
    // Connections idle for a second are not reused, so a busy machine may need several attempts.
    let mut time = Duration::MAX;
    while time > Duration::from_secs(1) {
        has(&harness.ask(GET).await, "HTTP/1.1 200");
        let begun = SystemTime::now();
        let first = connections();
        for _ in 0..5 {
            eventually("its connection rests", rests).await;
            has(&harness.ask(GET).await, "HTTP/1.1 200");
        }
        time = begun.elapsed().unwrap_or(Duration::MAX);
        assert!(connections() == first || time > Duration::from_secs(1));
    }
    eventually("its connection rests", rests).await;
    let before = connections();
    let id = harness.slots.lock().expect("no panic")[0].instance.clone();
    harness.forwarder.pool().forget(&id);
    assert_eq!(harness.forwarder.pool().idle(), 0);
    has(&harness.ask(GET).await, "HTTP/1.1 200");
    assert_eq!(connections(), before + 1);
    eventually("the new one rests", rests).await;
    harness.forwarder.pool().sweep();
    harness.forwarder.pool().sweep();
    assert_eq!(
        harness.forwarder.pool().idle(),
        0,
        "what waited for two sweeps is closed"
    );
}

#[tokio::test]
async fn a_client_that_sends_its_head_too_slowly_or_nothing_is_disconnected() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        head_timeout: Duration::from_millis(200),
        idle_timeout: Duration::from_millis(800),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut slow = harness.connect().await;
    let head = format!(
        "GET /x HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n",
        "y".repeat(500)
    );
    let drip = async {
        for byte in head.bytes().cycle() {
            if slow.stream.write_all(&[byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(60)).await;
        }
    };
    // The proxy must close the connection early: sending the whole head at this rate would take 30
    // s.
    tokio::time::timeout(STEP_TIMEOUT, drip)
        .await
        .expect("it is cut off");
    let mut second = harness.connect().await;
    second.send(GET).await;
    has(&second.read_response().await, "HTTP/1.1 200");
    second.send("GET /x HT").await;
    assert_eq!(second.rest().await, "");
    let mut silent = harness.connect().await;
    assert_eq!(silent.rest().await, "");
    // A request in progress is subject to neither the header timeout nor the idle timeout.
    let mut busy = harness.connect().await;
    busy.send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")
        .await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    busy.send("b").await;
    has(&busy.read_response().await, "ab");
    harness.all_released().await;
}

#[tokio::test]
async fn a_connection_without_a_first_request_may_wait_longer_than_the_head_timeout() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        head_timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut early = harness.connect().await;
    tokio::time::sleep(Duration::from_millis(400)).await;
    early.send(GET).await;
    has(&early.read_response().await, "HTTP/1.1 200");
    harness.all_released().await;
}

#[tokio::test]
async fn connection_over_the_limit_evicts_an_idle_one() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        connections: 1,
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut first = harness.connect().await;
    first.send(GET).await;
    has(&first.read_response().await, "HTTP/1.1 200");
    let mut second = harness.connect().await;
    second.send(GET).await;
    assert_eq!(first.rest().await, "");
    has(&second.read_response().await, "HTTP/1.1 200");
}

/// Connects with an HTTP/2 window of one byte, so that a response stays on the node until it is read.
async fn slow_http2_client(
    harness: &ProxyHarness,
    address: &str,
) -> h2::client::SendRequest<Bytes> {
    let header = format!("PROXY TCP4 {address} 192.0.2.9 4096 80\r\n");
    let stream = harness.stream_after(header.as_bytes()).await;
    let mut builder = h2::client::Builder::new();
    let handshake = builder.initial_window_size(1).handshake(stream);
    let (sender, connection) = handshake.await.expect("HTTP/2");
    telemetry::spawn("test client", connection);
    sender
}

/// Requests `count` responses without reading them. Returns fewer if the connection is closed.
async fn unread_responses(
    sender: &h2::client::SendRequest<Bytes>,
    count: usize,
) -> Vec<h2::RecvStream> {
    let mut bodies = Vec::new();
    while bodies.len() < count
        && let Ok(mut sender) = sender.clone().ready().await
        && let Ok(request) = Request::get("http://a/big?4").body(())
        && let Ok((response, _)) = sender.send_request(request, true)
        && let Ok(response) = response.await
    {
        bodies.push(response.into_body());
    }
    bodies
}

/// Reads the responses to their end, and returns their total length.
async fn read_responses(bodies: Vec<h2::RecvStream>) -> usize {
    let mut total = 0;
    for mut body in bodies {
        while let Some(data) = body.data().await {
            let length = data.expect("the connection is open").len();
            total += length;
            // This may fail once the stream has ended.
            body.flow_control().release_capacity(length).ok();
        }
    }
    total
}

#[tokio::test]
async fn unread_http2_responses_close_only_the_connection_of_the_greediest_client() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        request_slots: 10,
        proxy_protocol: true,
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let trusted = slow_http2_client(&harness, "127.0.0.1").await;
    let modest = slow_http2_client(&harness, "192.0.2.1").await;
    let greedy = slow_http2_client(&harness, "192.0.2.2").await;
    // Completed requests return their slots.
    for _ in 0..20 {
        assert_eq!(read_responses(unread_responses(&modest, 1).await).await, 4);
    }
    let of_trusted = unread_responses(&trusted, 20).await;
    let of_modest = unread_responses(&modest, 2).await;
    assert!(unread_responses(&greedy, 20).await.len() < 10);
    assert_eq!(read_responses(of_trusted).await, 20 * 4);
    assert_eq!(read_responses(of_modest).await, 2 * 4);
}

#[tokio::test]
async fn large_request_heads_count_toward_the_request_limit() {
    let (instance, counters) = well_behaved().await;
    let options = Options {
        request_slots: 30,
        trusted_proxies: "none".parse().expect("a list"),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let large = |path: &str| {
        let value = "y".repeat(60 * 1024);
        format!("GET {path} HTTP/1.1\r\nHost: a\r\nX-Big: {value}\r\n\r\n")
    };
    let mut first = harness.connect().await;
    first.send(large("/hang")).await;
    eventually("the first request arrives", || {
        counters.requests.load(Ordering::SeqCst) == 1
    })
    .await;
    // Of a client's connections, one without a request in progress goes first.
    let mut second = harness.connect().await;
    second.send(large("/count")).await;
    assert_eq!(second.rest().await, "");
    has(&harness.ask(GET).await, "HTTP/1.1 200");
}

#[tokio::test]
async fn unfinished_http2_head_times_out() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        head_timeout: Duration::from_millis(200),
        idle_timeout: Duration::from_secs(3600),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    // A HEADERS frame without END_HEADERS, and one that lacks its last byte.
    for head in [
        b"\0\0\x01\x01\0\0\0\0\x01\x82",
        b"\0\0\x02\x01\x04\0\0\0\x01\x82",
    ] {
        let mut client = harness.connect().await;
        client.send([&preface[..], head].concat()).await;
        client.rest().await;
    }
}

#[tokio::test]
async fn http2_request_with_too_many_header_fields_is_431() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut sender = harness.http2::<Empty<Bytes>>().await;
    for (fields, status) in [(50, 200), (600, 431)] {
        let request = Request::get("http://a/count");
        let request = (0..fields).fold(request, |request, _| request.header("x-a", "1"));
        let response = sender.send_request(request.body(Empty::new()).expect("a request"));
        assert_eq!(response.await.expect("a response").status(), status);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_requests_from_many_connections_leak_no_permit() {
    let (one, _) = well_behaved().await;
    let (two, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[one, two]).await;
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..32 {
        let mut client = harness.connect().await;
        tasks.spawn(async move {
            for round in 0..100 {
                if (n + round) % 3 == 0 {
                    client
                        .send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello")
                        .await;
                    has(&client.read_response().await, "hello");
                } else {
                    // Two pipelined requests: the second is answered after the first.
                    client.send(GET.repeat(2)).await;
                    has(&client.read_response().await, "HTTP/1.1 200");
                    has(&client.read_response().await, "HTTP/1.1 200");
                }
            }
        });
    }
    tasks.join_all().await;
    harness.all_released().await;
    assert!(harness.served() >= 3200);
}
