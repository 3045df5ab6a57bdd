//! Instances that refuse connections, crash or time out.

use super::*;

#[tokio::test]
async fn truncated_response_never_looks_complete() {
    for head in ["Content-Length: 100", "Transfer-Encoding: chunked"] {
        let may_end = Arc::new(Semaphore::new(0));
        let go_ahead = Arc::clone(&may_end);
        let instance = scripted(move |_, mut client: Client| {
            let go_ahead = Arc::clone(&go_ahead);
            async move {
                client.until("\r\n\r\n").await;
                client
                    .send(format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n5\r\nhello\r\n"))
                    .await;
                go_ahead.acquire().await.expect("open").forget();
            }
        })
        .await;
        let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
        let mut client = rig.connect().await;
        client.send(GET).await;
        has(&client.until("hello").await, "HTTP/1.1 200");
        may_end.add_permits(1);
        let rest = client.rest().await;
        assert!(!rest.ends_with("0\r\n\r\n"), "{rest}");
        let mut sender = rig.http2::<Empty<Bytes>>().await;
        let request = Request::get("http://a/x")
            .body(Empty::new())
            .expect("a request");
        let body = sender
            .send_request(request)
            .await
            .expect("a head")
            .into_body();
        may_end.add_permits(1);
        body.collect().await.expect_err("the stream is reset");
        rig.all_released().await;
    }
}

#[tokio::test]
async fn a_request_that_an_instance_refuses_is_answered_by_another() {
    let (instance, _) = well_behaved().await;
    let refusing = refusing();
    let rig = ProxyHarness::new(TOPOLOGY, &[refusing, instance]).await;
    for _ in 0..20 {
        has(
            &rig.ask("POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
                .await,
            "HTTP/1.1 200",
        );
    }
    let suspects = rig.core.suspects.lock().expect("no panic").clone();
    assert!(
        !suspects.is_empty() && suspects.iter().all(|name| name == "api-00000000"),
        "{suspects:?}"
    );
    rig.set(&[refusing]);
    let answer = rig.ask(GET).await;
    has(&answer, "HTTP/1.1 502");
    has(&answer, "\"component\":\"api\"");
    rig.all_released().await;
}

#[tokio::test]
async fn when_an_instance_dies_with_a_request_a_post_gets_502_and_a_get_is_retried_once() {
    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
    })
    .await;
    let rig = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let post = rig
        .ask("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
        .await;
    has(&post, "HTTP/1.1 502");
    has(&post, "\"phase\":\"handler\"");
    rig.all_released().await;
    assert_eq!(rig.served(), 1);
    has(&rig.ask(GET).await, "HTTP/1.1 502");
    rig.all_released().await;
    assert_eq!(rig.served(), 3);
}

#[tokio::test]
async fn a_passed_deadline_is_504_and_says_in_which_phase() {
    let (instance, _) = well_behaved().await;
    let mut hasty = component();
    hasty.request_timeout = Duration::from_secs(2);
    let rig = ProxyHarness::with(TOPOLOGY, hasty, Options::default(), &[instance]).await;
    let answer = rig.ask("GET /hang HTTP/1.1\r\nHost: a\r\n\r\n").await;
    has(&answer, "HTTP/1.1 504");
    has(&answer, "\"phase\":\"handler\"");
    rig.all_released().await;
    // The response head arrives in time, and the body has no timeout.
    let slow = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        client
            .send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab")
            .await;
        tokio::time::sleep(Duration::from_millis(2500)).await;
        client.send("cd").await;
    })
    .await;
    rig.set(&[slow]);
    has(&rig.ask(GET).await, "abcd");
    rig.set(&[]);
    let answer = rig.ask(GET).await;
    has(&answer, "HTTP/1.1 504");
    assert!(
        answer.contains("\"phase\":\"start\"") || answer.contains("\"phase\":\"queue\""),
        "{answer}"
    );
}

#[tokio::test]
async fn get_fails_over_from_an_abandoned_instance_and_post_waits() {
    let go_on = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&go_on);
    let stuck = scripted(move |_, mut client: Client| {
        let go_on = Arc::clone(&permits);
        async move {
            client.until("\r\n\r\n").await;
            go_on.acquire().await.expect("open").forget();
            client
                .send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate")
                .await;
        }
    })
    .await;
    let (instance, _) = well_behaved().await;
    let rig = ProxyHarness::new(TOPOLOGY, &[stuck]).await;
    let post = async {
        let mut client = rig.connect().await;
        client
            .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
            .await;
        client.read_response().await
    };
    let get = async {
        eventually("both have the instance", || rig.in_flight() == 2).await;
        let endpoint = Arc::clone(&rig.slots.lock().expect("no panic")[0]);
        rig.set(&[instance]);
        endpoint.give_up();
        eventually("the GET has left it", || endpoint.in_flight() == 1).await;
        go_on.add_permits(2);
    };
    let (post, got, ()) = tokio::join!(post, rig.ask(GET), get);
    has(&got, "HTTP/1.1 200");
    assert!(!got.contains("late"), "{got}");
    has(&post, "late");
    rig.all_released().await;
}
