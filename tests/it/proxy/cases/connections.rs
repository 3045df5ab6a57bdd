//! Lifetimes and limits of client and upstream connections.

use super::*;

#[tokio::test]
async fn long_idle_upstream_connection_is_not_reused() {
    // Like gunicorn, close the connection just as the next request arrives.
    let instance = scripted(|_, mut client: Client| async move {
        loop {
            let head = tokio::time::timeout(Duration::from_millis(1_500), client.until("\r\n\r\n"));
            if head.await.is_err() {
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
        .expect("none waits for a connection that rests");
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
    assert!(
        harness
            .admission
            .suspects
            .lock()
            .expect("no panic")
            .is_empty()
    );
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
        let (begun, first) = (SystemTime::now(), connections());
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
