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
        let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
        let mut client = harness.connect().await;
        client.send(GET).await;
        has(&client.until("hello").await, "HTTP/1.1 200");
        may_end.add_permits(1);
        let rest = client.rest().await;
        assert!(!rest.ends_with("0\r\n\r\n"), "{rest}");
        let mut sender = harness.http2::<Empty<Bytes>>().await;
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
        harness.all_released().await;
    }
}

#[tokio::test]
async fn a_request_that_an_instance_refuses_is_served_by_another() {
    let (instance, _) = well_behaved().await;
    let refusing = refusing();
    let harness = ProxyHarness::new(TOPOLOGY, &[refusing, instance]).await;
    for _ in 0..20 {
        has(
            &harness
                .ask("POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
                .await,
            "HTTP/1.1 200",
        );
    }
    let suspects = harness.admission.suspects.lock().expect("no panic").clone();
    assert!(
        !suspects.is_empty() && suspects.iter().all(|name| name == "api-00000000"),
        "{suspects:?}"
    );
    harness.set(&[refusing]);
    let response = harness.ask(GET).await;
    has(&response, "HTTP/1.1 502");
    has(&response, "\"component\":\"api\"");
    harness.all_released().await;
}

#[tokio::test]
async fn when_an_instance_dies_with_a_request_a_post_gets_502_and_a_get_is_retried_once() {
    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let post = harness
        .ask("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
        .await;
    has(&post, "HTTP/1.1 502");
    has(&post, "\"phase\":\"handler\"");
    harness.all_released().await;
    assert_eq!(harness.served(), 1);
    has(&harness.ask(GET).await, "HTTP/1.1 502");
    harness.all_released().await;
    assert_eq!(harness.served(), 3);
}

#[tokio::test]
async fn a_passed_deadline_is_504_and_says_in_which_phase() {
    let (instance, _) = well_behaved().await;
    let mut hasty = component();
    hasty.request_timeout = Duration::from_secs(2);
    let harness = ProxyHarness::with(TOPOLOGY, hasty, Options::default(), &[instance]).await;
    let response = harness.ask("GET /hang HTTP/1.1\r\nHost: a\r\n\r\n").await;
    has(&response, "HTTP/1.1 504");
    has(&response, "\"phase\":\"handler\"");
    harness.all_released().await;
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
    harness.set(&[slow]);
    has(&harness.ask(GET).await, "abcd");
    harness.set(&[]);
    let response = harness.ask(GET).await;
    has(&response, "HTTP/1.1 504");
    assert!(
        response.contains("\"phase\":\"start\"") || response.contains("\"phase\":\"queue\""),
        "{response}"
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
    let harness = ProxyHarness::new(TOPOLOGY, &[stuck]).await;
    let post = async {
        let mut client = harness.connect().await;
        client
            .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
            .await;
        client.read_response().await
    };
    let get = async {
        eventually("both have the instance", || harness.in_flight() == 2).await;
        let endpoint = Arc::clone(&harness.slots.lock().expect("no panic")[0]);
        harness.set(&[instance]);
        endpoint.give_up();
        eventually("the GET has left it", || endpoint.in_flight() == 1).await;
        go_on.add_permits(2);
    };
    let (post, got, ()) = tokio::join!(post, harness.ask(GET), get);
    has(&got, "HTTP/1.1 200");
    assert!(!got.contains("late"), "{got}");
    has(&post, "late");
    harness.all_released().await;
}

#[tokio::test]
async fn a_request_fails_only_once_its_client_abandons_it_before_the_response_head() {
    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        client.rest().await;
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let entry = harness.entry.as_ref();
    let outcomes = &entry
        .map_or(&harness.endpoints, |entry| &entry.endpoints)
        .outcomes;
    let mut client = harness.connect().await;
    client.send(GET).await;
    eventually("the instance has the request", || harness.in_flight() == 1).await;

    // An earlier disconnect would be a cancellation.
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert_eq!(outcomes.take(), Default::default(), "slow is no failure");
    drop(client);

    eventually("the request is abandoned", || outcomes.take().failed == 1).await;
    harness.all_released().await;
    assert_eq!(outcomes.take(), Default::default());
    assert_eq!(harness.endpoints.outcomes.take(), Default::default());
}
