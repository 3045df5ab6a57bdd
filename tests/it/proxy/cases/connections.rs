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
    let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut clients = Vec::new();
    for _ in 0..32 {
        clients.push(rig.connect().await);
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
async fn a_server_that_serves_one_connection_after_the_other_answers_all() {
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
    let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..3 {
        let mut client = rig.connect().await;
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
    let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = rig.connect().await;
    for _ in 0..10 {
        client
            .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
            .await;
        has(&client.read_response().await, "HTTP/1.1 200");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(rig.core.suspects.lock().expect("no panic").is_empty());
    assert_eq!(rig.served(), 10);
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
    let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let rests = || rig.forwarder.pool().idle() == 1;
    let connections = || CONNECTIONS.load(Ordering::SeqCst);
    // Connections idle for a second are not reused, so a busy machine may need several attempts.
    let mut time = Duration::MAX;
    while time > Duration::from_secs(1) {
        has(&rig.ask(GET).await, "HTTP/1.1 200");
        let (begun, first) = (SystemTime::now(), connections());
        for _ in 0..5 {
            eventually("its connection rests", rests).await;
            has(&rig.ask(GET).await, "HTTP/1.1 200");
        }
        time = begun.elapsed().unwrap_or(Duration::MAX);
        assert!(connections() == first || time > Duration::from_secs(1));
    }
    eventually("its connection rests", rests).await;
    let before = connections();
    let id = rig.slots.lock().expect("no panic")[0].instance.clone();
    rig.forwarder.pool().forget(&id);
    assert_eq!(rig.forwarder.pool().idle(), 0);
    has(&rig.ask(GET).await, "HTTP/1.1 200");
    assert_eq!(connections(), before + 1);
    eventually("the new one rests", rests).await;
    rig.forwarder.pool().sweep();
    rig.forwarder.pool().sweep();
    assert_eq!(
        rig.forwarder.pool().idle(),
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
    let rig = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut slow = rig.connect().await;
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
    let mut second = rig.connect().await;
    second.send(GET).await;
    has(&second.read_response().await, "HTTP/1.1 200");
    second.send("GET /x HT").await;
    assert_eq!(second.rest().await, "");
    let mut silent = rig.connect().await;
    assert_eq!(silent.rest().await, "");
    // A request in progress is subject to neither the header timeout nor the idle timeout.
    let mut busy = rig.connect().await;
    busy.send("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")
        .await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    busy.send("b").await;
    has(&busy.read_response().await, "ab");
    rig.all_released().await;
}

#[tokio::test]
async fn a_connection_without_a_first_request_may_wait_longer_than_the_head_timeout() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        head_timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let rig = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut early = rig.connect().await;
    tokio::time::sleep(Duration::from_millis(400)).await;
    early.send(GET).await;
    has(&early.read_response().await, "HTTP/1.1 200");
    rig.all_released().await;
}

#[tokio::test]
async fn connection_over_the_limit_evicts_an_idle_one() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        connections: 1,
        ..Options::default()
    };
    let rig = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut first = rig.connect().await;
    first.send(GET).await;
    has(&first.read_response().await, "HTTP/1.1 200");
    let mut second = rig.connect().await;
    second.send(GET).await;
    assert_eq!(first.rest().await, "");
    has(&second.read_response().await, "HTTP/1.1 200");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_requests_from_many_connections_leak_no_permit() {
    let (one, _) = well_behaved().await;
    let (two, _) = well_behaved().await;
    let rig = ProxyHarness::new(TOPOLOGY, &[one, two]).await;
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..32 {
        let mut client = rig.connect().await;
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
    rig.all_released().await;
    assert!(rig.served() >= 3200);
}
