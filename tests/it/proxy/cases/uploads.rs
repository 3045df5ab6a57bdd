//! Uploads that get an early response, are rejected or are aborted.

use super::*;

/// An instance that responds with 401 before reading the body.
async fn rejecting_backend() -> SocketAddr {
    scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        client
            .send("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
            .await;
        client.rest().await;
    })
    .await
}

#[tokio::test]
async fn early_http2_response_does_not_abort_the_upload() {
    let harness = unbuffered(rejecting_backend().await).await;
    for _ in 0..5 {
        let stream = harness.stream().await;
        let (sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        telemetry::spawn("test client", connection);
        let mut sender = sender.ready().await.expect("room for a stream");
        let request = Request::post("http://a/upload")
            .body(())
            .expect("a request");
        let (answer, mut body) = sender.send_request(request, false).expect("sent");
        let mut left = 5_000_000;
        while left > 0 {
            body.reserve_capacity(left.min(16_384));
            let room = std::future::poll_fn(|cx| body.poll_capacity(cx))
                .await
                .expect("it goes on")
                .expect("not reset");
            let part = room.min(left);
            left -= part;
            body.send_data(Bytes::from(vec![b'a'; part]), left == 0)
                .expect("not reset");
        }
        assert_eq!(answer.await.expect("an answer").status(), 401);
    }
}

#[tokio::test]
async fn response_to_an_unread_upload_reaches_the_client() {
    // As with Node.js, the unread body makes the kernel reset the connection right after the
    // response.
    let instance = scripted(|_, mut client: Client| async move {
        client.until("\r\n\r\n").await;
        let head = "HTTP/1.1 413 Payload Too Large\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
        client.send(format!("{head}7\r\ntoo big\r\n0\r\n\r\n")).await;
    })
    .await;
    for harness in [
        unbuffered(instance).await,
        ProxyHarness::new(TOPOLOGY, &[instance]).await,
    ] {
        for _ in 0..10 {
            let response = upload(
                &harness,
                "POST /upload HTTP/1.1\r\nHost: a\r\nConnection: close\r\n",
            )
            .await;
            has(&response, "HTTP/1.1 413");
            has(&response, "too big");
        }
        assert!(harness.has_no_suspects());
    }
}

#[tokio::test]
async fn early_response_keeps_the_connection_or_announces_close() {
    let harness = unbuffered(rejecting_backend().await).await;
    let head =
        |length: u32| format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n");
    let mut client = harness.connect().await;
    for _ in 0..3 {
        client.send(head(3)).await;
        let response = client.read_response().await.to_ascii_lowercase();
        has(&response, "http/1.1 401");
        assert!(!response.contains("connection: close"), "{response}");
        client.send("abc").await;
    }
    client.send(head(100_000_000)).await;
    let response = client.read_response().await.to_ascii_lowercase();
    has(&response, "connection: close");
}

#[tokio::test]
async fn a_refused_upload_is_answered_with_the_reason() {
    let harness = ProxyHarness::new(TOPOLOGY, &[]).await;
    for _ in 0..20 {
        has(
            &upload(&harness, "POST /a/../b HTTP/1.1\r\nHost: a\r\n").await,
            "HTTP/1.1 400",
        );
    }
}

/// Uploads five megabytes, ignoring any early response.
async fn upload(harness: &ProxyHarness, head: &str) -> String {
    let stream = harness.stream().await;
    let (mut read, mut write) = tokio::io::split(stream);
    let send = async {
        let body = vec![b'a'; 5_000_000];
        write
            .write_all(format!("{head}Content-Length: {}\r\n\r\n", body.len()).as_bytes())
            .await
            .expect("sent");
        write
            .write_all(&body)
            .await
            .expect("nobody resets the client");
        write.flush().await.expect("nobody resets the client");
    };
    let mut response = String::new();
    let (read, ()) = tokio::join!(read.read_to_string(&mut response), send);
    read.expect("an answer and no reset");
    response
}

#[tokio::test]
async fn a_body_that_is_not_valid_is_400_and_no_fault_of_the_instance() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let response = harness
        .ask("POST /count HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\nabc")
        .await;
    has(&response, "HTTP/1.1 400");
    has(&response, "\"code\":\"broken_body\"");
    assert!(harness.has_no_suspects());
    let response = harness
        .ask("POST /x HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n")
        .await;
    has(&response, "HTTP/1.1 501");
}

#[tokio::test]
async fn a_client_that_expects_100_gets_it_before_it_sends_its_body() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client
        .send(
            "POST /count HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n",
        )
        .await;
    has(&client.until("\r\n\r\n").await, "HTTP/1.1 100");
    client.send("abc").await;
    has(&client.read_response().await, "3 {}");
}

#[tokio::test]
async fn client_disconnect_cancels_the_upstream_request() {
    let (instance, seen) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client.send("GET /hang HTTP/1.1\r\nHost: a\r\n\r\n").await;
    eventually("it arrives", || seen.requests.load(Ordering::SeqCst) == 1).await;
    drop(client);
    eventually("it is cancelled", || {
        seen.cancelled.load(Ordering::SeqCst) == 1
    })
    .await;
    let mut sender = harness.http2::<Empty<Bytes>>().await;
    let request = Request::get("http://a/hang")
        .body(Empty::new())
        .expect("a request");
    tokio::select! {
        answer = sender.send_request(request) => panic!("it hangs: {answer:?}"),
        () = eventually("it arrives", || seen.requests.load(Ordering::SeqCst) == 2) => {}
    }
    eventually("it is cancelled", || {
        seen.cancelled.load(Ordering::SeqCst) == 2
    })
    .await;
    harness.all_released().await;
}

/// An instance that reports each upload twice: what it has received up to `part`, as soon as that
/// has arrived, and the rest when the connection has ended.
async fn reporting(part: &'static str) -> (SocketAddr, UnboundedReceiver<String>) {
    let (seen, received) = tokio::sync::mpsc::unbounded_channel();
    let instance = scripted(move |_, mut client: Client| {
        let seen = seen.clone();
        async move {
            seen.send(client.until(part).await).expect("the test waits");
            seen.send(client.rest().await).expect("the test waits");
        }
    })
    .await;
    (instance, received)
}

#[tokio::test]
async fn an_upload_that_is_canceled_over_http2_never_looks_complete() {
    let (instance, mut received) = reporting("aaaa").await;
    let harness = unbuffered(instance).await;
    for reason in [
        h2::Reason::NO_ERROR,
        h2::Reason::CANCEL,
        h2::Reason::INTERNAL_ERROR,
    ] {
        for length in [None, Some("100000")] {
            let stream = harness.stream().await;
            let (sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
            telemetry::spawn("test client", connection);
            let mut request = Request::post("http://a/upload");
            if let Some(length) = length {
                request = request.header("content-length", length);
            }
            let mut sender = sender.ready().await.expect("room for a stream");
            let (_answer, mut body) = sender
                .send_request(request.body(()).expect("a request"), false)
                .expect("sent");
            body.send_data(Bytes::from(vec![b'a'; 50_000]), false)
                .expect("sent");
            let part = tokio::time::timeout(STEP_TIMEOUT, received.recv()).await;
            part.expect("a part of it").expect("an upload");
            body.send_reset(reason);
            let upload = tokio::time::timeout(STEP_TIMEOUT, received.recv())
                .await
                .expect("its end")
                .expect("an upload");
            assert!(
                !upload.ends_with("0\r\n\r\n"),
                "{reason:?}: it looks complete"
            );
            harness.all_released().await;
        }
    }
    assert!(harness.has_no_suspects(), "no fault of the instance");
}

#[tokio::test]
async fn an_upload_that_nodejs_closes_over_http2_never_looks_complete() {
    let (instance, mut received) = reporting("half of it").await;
    let harness = unbuffered(instance).await;
    // `Http2Stream.close()` ends the body, and resets the stream right after.
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let length = u8::try_from(payload.len()).expect("a short frame");
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let data = 0;
    let headers = 1;
    let reset = 3;
    let settings = 4;
    let post = b"\x83\x86\x04\x07/upload\x01\x01a";
    let mut client = harness.connect().await;
    client.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    client.send(frame(settings, 0, 0, b"")).await;
    client.send(frame(headers, 4, 1, post)).await;
    client.send(frame(data, 0, 1, b"half of it")).await;
    let part = tokio::time::timeout(STEP_TIMEOUT, received.recv()).await;
    part.expect("a part of it").expect("an upload");
    let close = [frame(data, 1, 1, b""), frame(reset, 0, 1, &[0; 4])];
    client.send(close.concat()).await;
    let upload = tokio::time::timeout(STEP_TIMEOUT, received.recv()).await;
    let upload = upload.expect("its end").expect("an upload");
    assert!(
        !upload.ends_with("0\r\n\r\n"),
        "it looks complete: {upload}"
    );
    harness.all_released().await;
}

#[tokio::test]
async fn an_upload_outlasts_the_request_timeout_unless_it_trickles() {
    let (instance, _) = well_behaved().await;
    let mut streaming = component();
    streaming.buffer = false;
    streaming.request_timeout = Duration::from_secs(2);
    let harness = ProxyHarness::with(TOPOLOGY, streaming, Options::default(), &[instance]).await;
    let is_served = async |content_type: &str, chunk: usize| {
        let frames = futures_util::stream::unfold(0, move |count| async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let frame = hyper::body::Frame::data(Bytes::from(vec![0; chunk]));
            (count < 40).then_some((Ok(frame), count + 1))
        });
        let request = Request::post("http://a/count")
            .header("content-type", content_type)
            .body(http_body_util::StreamBody::new(frames).boxed_unsync())
            .expect("a request");
        let mut sender = harness.http2::<AnyBody>().await;
        let response = sender.send_request(request).await.expect("an answer");
        let body = response.into_body().collect().await.expect("a body");
        body.to_bytes()
            .starts_with((40 * chunk).to_string().as_bytes())
    };
    let served = tokio::join!(
        is_served("image/png", 4096),
        is_served("application/grpc", 4096),
        is_served("image/png", 1),
        is_served("application/grpc", 1),
    );
    assert_eq!(served, (true, true, false, false));
    harness.all_released().await;
}

#[tokio::test]
async fn simultaneous_uploads_of_one_client_are_read_in_small_pieces_instead_of_being_reset() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        // Reads shrink once half of the slots are taken. The other half must hold one slot for each
        // upload, and the read that each of the two threads has under way: up to 49 slots each.
        // Unrestrained, the uploads would take over 1,000.
        request_slots: 400,
        trusted_proxies: "none".parse().expect("a list"),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut clients = Vec::new();
    for _ in 0..40 {
        let mut client = harness.connect().await;
        client
            .send("POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: 400001\r\n\r\n")
            .await;
        client.send(vec![0; 400_000]).await;
        clients.push(client);
    }
    for client in &mut clients {
        client.send("x").await;
        has(&client.read_response().await, "400001");
    }
}
