//! Cold starts, protocol upgrades, internal calls and shutdown.

use super::*;

#[tokio::test]
async fn a_websocket_waits_for_a_cold_instance_and_requests_are_answered_beside_it() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[]).await;
    let mut client = harness.connect().await;
    client
        .send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await;
    eventually("it waits", || {
        harness.admission.waits.load(Ordering::SeqCst) == 1
    })
    .await;
    harness.set(&[instance]);
    let head = client.until("\r\n\r\n").await;
    has(&head, "HTTP/1.1 101");
    has(&head, "connection: upgrade");
    has(&head, "upgrade: websocket");
    for text in ["one", "two"] {
        client.send(text).await;
        client.until(text).await;
    }
    // The instance has a concurrency of 1.
    has(&harness.ask(GET).await, "HTTP/1.1 200");
    harness.all_released().await;
    let connections = || harness.slots.lock().expect("no panic")[0].connections();
    assert_eq!((connections(), harness.forwarder.tunnels()), (1, 1));
    drop(client);
    eventually("the connection ends", || connections() == 0).await;
    eventually("the tunnel ends", || harness.forwarder.tunnels() == 0).await;
}

#[tokio::test]
async fn a_websocket_does_not_keep_an_instance_whose_successor_waits() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client
        .send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await;
    client.until("\r\n\r\n").await;
    client.send("one").await;
    client.until("one").await;
    harness.slots.lock().expect("no panic")[0].close_and_disconnect();
    assert_eq!(client.rest().await, "");
    harness.all_released().await;
}

#[tokio::test]
async fn declined_upgrade_is_an_ordinary_response() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    for _ in 0..2 {
        client
            .send("GET /x HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            .await;
        has(&client.read_response().await, "HTTP/1.1 200");
    }
    harness.all_released().await;
    assert_eq!(harness.forwarder.tunnels(), 0);
}

#[tokio::test]
async fn an_internal_call_reports_its_timing() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let target = Arc::clone(
        harness
            .table
            .load()
            .lookup("GET", "a", "/")
            .expect("a target"),
    );
    let request = Request::post("/head")
        .body(Payload::from(Bytes::from_static(b"abc")))
        .expect("a request");
    let response = harness
        .entrance()
        .call(&target, request, HeaderMap::new(), None)
        .await
        .expect("an answer");
    let timing = response
        .extensions()
        .get::<Timing>()
        .expect("timing")
        .clone();
    assert_eq!(
        (timing.tries, timing.instance.as_str()),
        (1, "api-00000000")
    );
    assert!(timing.connect > Duration::ZERO && timing.first_byte > Duration::ZERO);
    let text = String::from_utf8(
        response
            .into_body()
            .collect()
            .await
            .expect("a body")
            .to_bytes()
            .to_vec(),
    )
    .expect("text");
    has(&text, "content-length: 3\n");
    has(&text, "maelstrom-component: api\n");
    lacks(&text, "forwarded");
    harness.all_released().await;
}

#[tokio::test]
async fn a_shutdown_lets_requests_finish_and_closes_idle_connections() {
    let may_answer = Arc::new(Semaphore::new(0));
    let go_ahead = Arc::clone(&may_answer);
    let slow = scripted(move |_, mut client: Client| {
        let go_ahead = Arc::clone(&go_ahead);
        async move {
            client.until("\r\n\r\n").await;
            go_ahead.acquire().await.expect("open").forget();
            client.send(OK).await;
        }
    })
    .await;
    let mut harness = ProxyHarness::new(TOPOLOGY, &[slow]).await;
    let mut resting = harness.connect().await;
    resting
        .send("GET /.well-known/maelstrom/health HTTP/1.1\r\nHost: a\r\n\r\n")
        .await;
    has(&resting.read_response().await, "HTTP/1.1 200");
    let mut busy = harness.connect().await;
    busy.send(GET).await;
    let mut http2 = harness.http2::<Empty<Bytes>>().await;
    let request = Request::get("http://a/x")
        .body(Empty::new())
        .expect("a request");
    let stream = telemetry::spawn("test request", http2.send_request(request));
    eventually("both arrive", || harness.in_flight() == 2).await;
    harness.shutdown.cancel();
    assert_eq!(resting.rest().await, "");
    may_answer.add_permits(2);
    let response = busy.rest().await;
    has(&response, "HTTP/1.1 200");
    has(&response, "connection: close");
    assert_eq!(
        stream.await.expect("no panic").expect("an answer").status(),
        200
    );
    let mut source = harness.source.take().expect("a listener");
    let drained = source.server.drained();
    tokio::time::timeout(STEP_TIMEOUT, drained)
        .await
        .expect("it drains");
    assert!(
        tokio::net::TcpStream::connect(harness.address)
            .await
            .is_err()
    );
    harness.all_released().await;
}

#[tokio::test]
async fn a_request_that_is_in_transit_when_the_node_stops_is_answered_as_the_last_of_its_connection()
 {
    let (instance, _) = well_behaved().await;
    // Set a long linger period, which the drain must not wait out.
    let options = Options {
        linger: STEP_TIMEOUT,
        ..Options::default()
    };
    let mut harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut resting = harness.connect().await;
    resting.send(GET).await;
    has(&resting.read_response().await, "HTTP/1.1 200");
    // Connect from this thread without yielding, so that the listener cannot accept the connection
    // before it stops.
    let mut waiting = std::net::TcpStream::connect(harness.address).expect("a connection");
    std::io::Write::write_all(&mut waiting, GET.as_bytes()).expect("the connection takes bytes");
    harness.shutdown.cancel();
    resting.send(GET).await;
    waiting.set_nonblocking(true).expect("a socket");
    let waiting = tokio::net::TcpStream::from_std(waiting).expect("a socket");
    for mut client in [resting, Client::of(waiting)] {
        let response = client.rest().await;
        has(&response, "HTTP/1.1 200");
        has(&response, "connection: close");
    }
    let mut source = harness.source.take().expect("a listener");
    let drained = source.server.drained();
    tokio::time::timeout(STEP_TIMEOUT, drained)
        .await
        .expect("it drains");
}

#[tokio::test]
async fn connections_without_a_first_request_do_not_delay_a_drain() {
    let hour = Duration::from_secs(3600);
    let options = Options {
        head_timeout: hour,
        drain: hour,
        ..Options::default()
    };
    let mut harness = ProxyHarness::with(TOPOLOGY, component(), options, &[]).await;
    let mut silent = [harness.connect().await, harness.connect().await];
    let mut source = harness.source.take().expect("a listener");
    // Connections are accepted in order, so a response to this health check proves that the idle
    // connections were accepted.
    let health = format!(
        "GET {} HTTP/1.1\r\nHost: a\r\n\r\n",
        maelstrom_proxy::ingress::HEALTH
    );
    has(&harness.ask(&health).await, "HTTP/1.1 200");
    harness.shutdown.cancel();
    tokio::time::timeout(STEP_TIMEOUT, source.server.drained())
        .await
        .expect("it drains");
    for silent in &mut silent {
        assert_eq!(silent.rest().await, "");
    }
}

#[tokio::test]
async fn requests_that_do_not_end_within_the_drain_are_closed() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        drain: Duration::from_millis(200),
        ..Options::default()
    };
    let mut harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut hanging = harness.connect().await;
    hanging.send("GET /hang HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut socket = harness.connect().await;
    socket
        .send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await;
    socket.until("\r\n\r\n").await;
    let are_there = || (harness.in_flight(), harness.forwarder.tunnels()) == (1, 1);
    eventually("both are there", are_there).await;
    harness.shutdown.cancel();
    let mut source = harness.source.take().expect("a listener");
    let drained = source.server.drained();
    tokio::time::timeout(STEP_TIMEOUT, drained)
        .await
        .expect("it drains");
    assert_eq!(
        (hanging.rest().await, socket.rest().await),
        (String::new(), String::new())
    );
    harness.all_released().await;
}
