//! Buffering: slow clients must not tie up instances.

use super::*;

/// Generates a pattern that reveals lost or reordered chunks.
fn pattern(length: usize) -> String {
    let mut text: String = (0..length / 8 + 1).map(|at| format!("{at:07x} ")).collect();
    text.truncate(length);
    text
}

#[tokio::test]
async fn request_is_dispatched_only_after_the_body_is_buffered() {
    let (instance, seen) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    for (count, body) in [(0, pattern(100)), (2, pattern(1_000_000))] {
        let mut slow = harness.connect().await;
        let (first, last) = body.split_at(body.len() - 1);
        let head = format!(
            "POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        slow.send(head + first).await;
        has(&harness.ask(GET).await, "HTTP/1.1 200");
        assert_eq!(seen.requests.load(Ordering::SeqCst), count + 1);
        slow.send(last).await;
        has(&slow.read_response().await, &format!("{} {{}}", body.len()));
    }
    harness.all_released().await;
}

#[tokio::test]
async fn a_chunked_body_reaches_the_instance_with_its_length() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let request = "POST /head HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
    let response = harness.ask(request).await;
    has(&response, "content-length: 3\n");
    lacks(&response, "transfer-encoding");
}

#[tokio::test]
async fn stalled_body_is_408() {
    let options = Options {
        body_timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[]).await;
    let response = harness
        .ask("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")
        .await;
    has(&response, "HTTP/1.1 408");
    has(&response, "connection: close");
}

#[tokio::test]
async fn a_client_that_reads_nothing_leaves_the_instance_free_and_later_gets_every_byte() {
    // The body exceeds the combined capacity of all socket buffers on the path.
    let body = Arc::new(pattern(24_000_000));
    let sent = Arc::clone(&body);
    let instance = scripted(move |_, mut client: Client| {
        let body = Arc::clone(&sent);
        async move {
            client.until("\r\n\r\n").await;
            client
                .send(format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                ))
                .await;
        }
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut slow = harness.connect().await;
    slow.send(GET).await;
    slow.until("\r\n\r\n").await;
    harness.all_released().await;
    assert!(slow.bytes(body.len()).await == *body, "the body differs");
}

#[tokio::test]
async fn bodies_pass_intact_when_the_disk_is_nearly_or_completely_full() {
    let (instance, _) = well_behaved().await;
    let body = pattern(1_500_000);
    for (buffer_max, directory) in [
        (600_000, std::env::temp_dir()),
        (1 << 30, "/nonexistent".into()),
    ] {
        let options = Options {
            buffer_max,
            buffer_dir: Some(directory.into()),
            ..Options::default()
        };
        let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
        let request = Request::post("http://a/echo").body(Full::new(Bytes::from(body.clone())));
        let response = harness
            .http2()
            .await
            .send_request(request.expect("a request"))
            .await;
        let response = response.expect("an answer").into_body().collect().await;
        assert!(
            response.expect("a body").to_bytes() == body,
            "the body differs"
        );
    }
}
