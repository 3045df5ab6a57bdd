//! Bodies of any size, trailers, and other protocols.

use super::*;

#[tokio::test]
async fn get_body_is_forwarded_with_or_without_content_length() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    for body in [
        "Content-Length: 3\r\n\r\nabc",
        "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    ] {
        has(
            &harness
                .ask(&format!("GET /count HTTP/1.1\r\nHost: a\r\n{body}"))
                .await,
            "3 {}",
        );
    }
}

#[tokio::test]
async fn bodies_of_any_size_pass_in_both_directions() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    for size in [0_usize, 1, 8191, 65_536, 1_000_003] {
        let mut client = harness.connect().await;
        client
            .send(format!(
                "POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n"
            ))
            .await;
        client.send(vec![b'z'; size]).await;
        has(&client.read_response().await, &format!("{size} {{}}"));
        client
            .send(format!(
                "GET /big?{size} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
            ))
            .await;
        assert_eq!(client.body_until_closed(b'x').await, size);
    }
    harness.all_released().await;
}

#[tokio::test]
async fn fifty_megabytes_pass_both_ways_over_http2_and_chunked() {
    const SIZE: usize = 50_000_000;
    let (instance, _) = well_behaved().await;
    let mut patient = component();
    // Use a generous timeout: this tests correctness, and the machine may be slow.
    patient.request_timeout = Duration::from_secs(300);
    let harness = ProxyHarness::with(TOPOLOGY, patient, Options::default(), &[instance]).await;
    let mut sender = harness.http2::<Full<Bytes>>().await;
    let body = Full::new(Bytes::from(vec![b'z'; SIZE]));
    let request = Request::post("http://a/count")
        .body(body)
        .expect("a request");
    let response = sender
        .send_request(request)
        .await
        .expect("an answer")
        .into_body()
        .collect()
        .await
        .expect("a body");
    let response = response.to_bytes();
    assert!(
        response.starts_with(SIZE.to_string().as_bytes()),
        "{}",
        response.escape_ascii()
    );

    let mut client = harness.connect().await;
    client
        .send(format!(
            "GET /big?{SIZE} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        ))
        .await;
    assert_eq!(client.body_until_closed(b'x').await, SIZE);
    harness.all_released().await;
}

#[tokio::test]
async fn unbuffered_bodies_apply_backpressure() {
    // The body size exceeds the combined capacity of all socket buffers on the path.
    const SIZE: u64 = 200_000_000;
    const HELD: u64 = 60_000_000;
    let (instance, seen) = well_behaved().await;
    let mut hasty = component();
    hasty.request_timeout = Duration::from_secs(5);
    hasty.buffer = false;
    let harness = ProxyHarness::with(TOPOLOGY, hasty, Options::default(), &[instance]).await;
    let mut client = harness.connect().await;
    client
        .send(format!("GET /big?{SIZE} HTTP/1.1\r\nHost: a\r\n\r\n"))
        .await;
    client.until("\r\n\r\n").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let sent = seen.sent.load(Ordering::SeqCst);
    assert!(
        sent < HELD,
        "{sent} bytes were taken from the instance while the client read nothing"
    );
    assert_eq!(harness.in_flight(), 1);
    drop(client);
    harness.all_released().await;

    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        tokio::time::sleep(STEP_TIMEOUT).await;
    })
    .await;
    harness.set(&[instance]);
    let mut client = harness.connect().await;
    client
        .send(format!(
            "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: {SIZE}\r\n\r\n"
        ))
        .await;
    let chunk = vec![0; 1 << 20];
    let mut sent = 0;
    while let Ok(Ok(count)) =
        tokio::time::timeout(Duration::from_millis(500), client.stream.write(&chunk)).await
    {
        sent += count as u64;
        assert!(
            sent < HELD,
            "{sent} bytes were taken from the client while the instance read nothing"
        );
    }
    // Disconnect the client. Unread bytes hide its EOF from the proxy, so the request ends only at
    // its deadline.
    drop(client);
    harness.all_released().await;
}

#[tokio::test]
async fn unbuffered_bodies_are_full_duplex() {
    let (instance, _) = well_behaved().await;
    let harness = unbuffered(instance).await;
    let mut client = harness.connect().await;
    client
        .send("POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    client.send("3\r\none\r\n").await;
    client.until("3\r\none\r\n").await;
    client.send("3\r\ntwo\r\n").await;
    client.until("3\r\ntwo\r\n").await;
    client.send("0\r\n\r\n").await;
    client.until("0\r\n\r\n").await;
    harness.all_released().await;
}

#[tokio::test]
async fn trailers_pass_in_both_directions_over_http_1() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let response = {
        let mut client = harness.connect().await;
        client
            .send("GET /trailers HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: te\r\n\r\n")
            .await;
        client.until("x-sum: 42\r\n\r\n").await
    };
    has(&response, "trailer: x-sum");
    lacks(&response, "maelstrom-evil: 1");
    let response = harness
        .ask(
            "POST /count HTTP/1.1\r\nHost: a\r\nTrailer: x-sum, x-forwarded-for\r\nTransfer-Encoding: chunked\r\n\r\n\
             3\r\nabc\r\n0\r\nx-sum: 7\r\nx-forwarded-for: 6.6.6.6\r\n\r\n",
        )
        .await;
    has(&response, "3 {\"x-sum\": \"7\"}");
    harness.all_released().await;
}

#[tokio::test]
async fn a_grpc_call_goes_over_http2_with_its_trailers() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut sender = harness.http2::<AnyBody>().await;
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", "7".parse().expect("a value"));
    let body = Full::new(Bytes::from_static(b"abc"))
        .with_trailers(async move { Some(Ok(trailers)) })
        .boxed_unsync();
    let grpc = |path: &str, body: AnyBody| {
        Request::post(format!("http://a{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(body)
            .expect("a request")
    };
    let response = sender
        .send_request(grpc("/count", body))
        .await
        .expect("an answer");
    let response = response
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    assert_eq!(response, Bytes::from_static(b"3 {\"x-sum\": \"7\"}"));
    let response = sender
        .send_request(grpc("/trailers", Empty::new().boxed_unsync()))
        .await
        .expect("an answer");
    let response = response.into_body().collect().await.expect("a body");
    let trailers = response.trailers().expect("trailers");
    assert_eq!(
        (&trailers["x-sum"], trailers.len()),
        (&"42".parse().expect("a value"), 1)
    );
    let response = sender
        .send_request(grpc("/grpc/only-trailers", Empty::new().boxed_unsync()))
        .await
        .expect("an answer");
    assert_eq!(
        (
            &response.headers()["grpc-status"],
            &response.headers()["x-version"]
        ),
        (
            &"5".parse().expect("a value"),
            &"HTTP/2.0".parse().expect("a value")
        )
    );
    harness.all_released().await;
    harness.set(&[refusing()]);
    let response = sender
        .send_request(grpc("/x", Empty::new().boxed_unsync()))
        .await
        .expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "14");
    harness.all_released().await;
}

#[tokio::test]
async fn a_plain_http2_request_goes_over_http_1_with_host_and_forwarding_headers() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut sender = harness.http2::<Empty<Bytes>>().await;
    for _ in 0..3 {
        let request = Request::get("http://shop.example/head")
            .body(Empty::new())
            .expect("a request");
        let response = sender
            .send_request(request)
            .await
            .expect("an answer")
            .into_body()
            .collect()
            .await
            .expect("a body");
        let response = String::from_utf8(response.to_bytes().to_vec()).expect("text");
        has(&response, "GET /head HTTP/1.1");
        has(&response, "host: shop.example\n");
        has(&response, "x-forwarded-host: shop.example\n");
    }
    harness.all_released().await;
}

#[tokio::test]
async fn oversized_body_is_413_with_or_without_content_length() {
    let (instance, _) = well_behaved().await;
    let mut limited = component();
    limited.max_body = Some(1000);
    let harness = ProxyHarness::with(TOPOLOGY, limited, Options::default(), &[instance]).await;
    let mut client = harness.connect().await;
    client.send("POST /count HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1001\r\n\r\n").await;
    let response = client.until("\r\n\r\n").await;
    has(&response, "HTTP/1.1 413");
    has(&response.to_ascii_lowercase(), "connection: close");
    assert_eq!(
        harness.served(),
        0,
        "it is refused before an instance is asked"
    );
    let chunk = format!("1f4\r\n{}\r\n", "y".repeat(500));
    let head = "POST /count HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    let response = harness
        .ask(&format!("{head}{chunk}{chunk}{chunk}0\r\n\r\n"))
        .await;
    has(&response, "HTTP/1.1 413");
    has(&response, "\"code\":\"body_too_large\"");
    has(
        &harness.ask(&format!("{head}{chunk}{chunk}0\r\n\r\n")).await,
        "1000 {}",
    );
    assert!(harness.has_no_suspects(), "no fault of the instance");
    harness.all_released().await;
}

#[tokio::test]
async fn a_client_that_sends_all_of_a_body_that_is_too_long_before_it_reads_still_gets_413() {
    let (instance, _) = well_behaved().await;
    let mut limited = component();
    limited.max_body = Some(1000);
    let harness = ProxyHarness::with(TOPOLOGY, limited, Options::default(), &[instance]).await;
    // The body exceeds the combined capacity of all socket buffers on the path.
    let body = vec![b'y'; 50_000_000];
    let mut client = harness.connect().await;
    client
        .send(format!(
            "POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
            body.len()
        ))
        .await;
    client.send(&body).await;
    has(&client.read_response().await, "HTTP/1.1 413");
}

#[tokio::test]
async fn grpc_streams_beyond_the_limit_of_a_connection_get_another() {
    let (opened, mut connections) = tokio::sync::watch::channel(0);
    let instance = scripted(move |number, client: Client| {
        opened.send_replace(number + 1);
        async move {
            let mut builder = h2::server::Builder::new();
            let handshake = builder
                .max_concurrent_streams(3)
                .handshake::<_, Bytes>(client.stream);
            let mut connection = handshake.await.expect("HTTP/2");
            let mut subscriptions = Vec::new();
            while let Some(Ok((_, mut reply))) = connection.accept().await {
                subscriptions.push(reply.send_response(http::Response::new(()), false));
            }
        }
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let sender = harness.http2::<Empty<Bytes>>().await;
    let subscribe = async || {
        let request = Request::post("http://a/watch").header("content-type", "application/grpc");
        let response = sender
            .clone()
            .send_request(request.body(Empty::new()).expect("a request"));
        let response = tokio::time::timeout(STEP_TIMEOUT, response)
            .await
            .expect("a free stream")
            .expect("an answer");
        assert!(response.status() == 200 && !response.headers().contains_key("grpc-status"));
        response
    };
    let mut subscriptions = Vec::new();
    for _ in 0..12 {
        subscriptions.push(subscribe().await);
    }
    // Each of the two workers may have one that is not full.
    assert!(matches!(*connections.borrow_and_update(), 4 | 5));
    futures_util::future::join_all((0..20).map(|_| subscribe())).await;
}
