//! Request and response heads: header forwarding and request validation.

use super::*;

#[tokio::test]
async fn a_request_reaches_the_instance_with_our_headers_and_its_host() {
    let (instance, _) = well_behaved().await;
    let mut patient = component();
    // Use a timeout so long that a few seconds' delay before the instance gets the request is
    // negligible.
    patient.request_timeout = Duration::from_secs(20_000);
    let harness = ProxyHarness::with(TOPOLOGY, patient, Options::default(), &[instance]).await;
    let response = harness
        .ask("GET /head?q=1 HTTP/1.1\r\nHost: Example.com:81\r\nAccept: */*\r\n\r\n")
        .await;
    has(&response, "GET /head?q=1 HTTP/1.1");
    has(&response, "host: Example.com:81\n");
    has(&response, "x-forwarded-for: 127.0.0.1\n");
    let scheme = if TOPOLOGY == Topology::Tls {
        "https"
    } else {
        "http"
    };
    has(&response, &format!("x-forwarded-proto: {scheme}\n"));
    has(&response, "x-forwarded-host: Example.com:81\n");
    has(&response, "x-forwarded-port: 81\n");
    has(&response, "maelstrom-component: api\n");
    has(&response, "maelstrom-deadline-ms: 199");
    harness.all_released().await;
    assert_eq!(harness.served(), 1);
}

#[tokio::test]
async fn hop_by_hop_and_internal_headers_pass_in_neither_direction() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        trusted_proxies: "none".parse().expect("a list"),
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let response = harness
        .ask(
            "GET /head HTTP/1.1\r\nHost: a\r\nConnection: x-mine, keep-alive\r\nX-Mine: 1\r\nKeep-Alive: 5\r\n\
             Proxy-Authorization: s\r\nX-Forwarded-For: 6.6.6.6\r\nForwarded: for=6.6.6.6\r\n\
             X-Real-IP: 6.6.6.6\r\nX.Forwarded.For: 6.6.6.6\r\nProxy: http://6.6.6.6\r\n\
             Maelstrom-Deadline-Ms: 1\r\nMaelstrom-Evil: 1\r\nTE: gzip\r\nUpgrade: h2c\r\n\r\n",
        )
        .await;
    for gone in [
        "x-mine",
        "keep-alive",
        "proxy-auth",
        "6.6.6.6",
        "evil",
        "\nte:",
        "upgrade",
        "deadline-ms: 1\n",
    ] {
        lacks(&response, gone);
    }
    let response = harness
        .ask("GET /reply-headers HTTP/1.1\r\nHost: a\r\n\r\n")
        .await;
    has(&response, "x-own: 1");
    has(&response, "maelstrom-request-id: ");
    for gone in ["x-hop", "keep-alive", "maelstrom-x", "connection:"] {
        lacks(&response, gone);
    }
}

#[tokio::test]
async fn forwarding_headers_from_a_proxy_on_this_machine_reach_the_instance() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let response = harness
        .ask(
            "GET /head HTTP/1.1\r\nHost: shop.example\r\nX-Forwarded-For: 198.51.100.1\r\nX-Forwarded-Proto: https\r\n\
             X-Real-IP: 198.51.100.1\r\nX_Forwarded_For: 6.6.6.6\r\n\r\n",
        )
        .await;
    has(&response, "x-forwarded-for: 198.51.100.1, 127.0.0.1\n");
    has(&response, "x-forwarded-proto: https\n");
    has(&response, "x-forwarded-host: shop.example\n");
    has(&response, "x-real-ip: 198.51.100.1\n");
    lacks(&response, "6.6.6.6");
}

#[tokio::test]
async fn the_proxy_protocol_names_the_client_and_is_optional_and_only_for_trusted_proxies() {
    let (instance, _) = well_behaved().await;
    let options = Options {
        proxy_protocol: true,
        ..Options::default()
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options.clone(), &[instance]).await;
    let mut second = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c".to_vec();
    second.extend([198, 51, 100, 7, 192, 0, 2, 1, 0x10, 0, 0, 80]);
    // A PROXY v2 `LOCAL` header, which a load balancer sends for its own health checks.
    let local = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0".to_vec();
    for (header, client) in [
        (
            b"PROXY TCP4 198.51.100.7 192.0.2.1 4096 80\r\n".to_vec(),
            "198.51.100.7",
        ),
        (
            b"PROXY TCP6 2001:db8::7 2001:db8::1 4096 80\r\n".to_vec(),
            "2001:db8::7",
        ),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1"),
        (second, "198.51.100.7"),
        (local, "127.0.0.1"),
        (Vec::new(), "127.0.0.1"),
    ] {
        let mut client_of_proxy = Client::of(harness.stream_after(&header).await);
        client_of_proxy
            .send("GET /head HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 6.6.6.6\r\n\r\n")
            .await;
        let response = client_of_proxy.read_response().await;
        let expected = if client == "127.0.0.1" {
            "6.6.6.6, 127.0.0.1"
        } else {
            client
        };
        has(&response, &format!("x-forwarded-for: {expected}\n"));
    }
    let options = Options {
        trusted_proxies: "none".parse().expect("a list"),
        ..options
    };
    let harness = ProxyHarness::with(TOPOLOGY, component(), options, &[instance]).await;
    let mut stranger = harness.connect().await;
    stranger
        .send("PROXY TCP4 198.51.100.7 192.0.2.1 4096 80\r\nGET /head HTTP/1.1\r\nHost: a\r\n\r\n")
        .await;
    has(&stranger.rest().await, "HTTP/1.1 400");
}

#[tokio::test]
async fn prefix_is_stripped_and_query_is_preserved() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    has(
        &harness
            .ask("GET /cut/head?a=%2F HTTP/1.1\r\nHost: cut.example\r\n\r\n")
            .await,
        "GET /head?a=%2F HTTP/1.1",
    );
    has(
        &harness
            .ask("GET /cut HTTP/1.1\r\nHost: CUT.example:80\r\n\r\n")
            .await,
        "GET / HTTP/1.1",
    );
    let page = "GET /cut?a=1 HTTP/1.1\r\nHost: cut.example\r\nAccept: text/html\r\n\r\n";
    has(&harness.ask(page).await, "location: /cut/?a=1");
    // The authority in the request target takes precedence over the Host header.
    let absolute = harness
        .ask("GET http://cut.example/cut/x HTTP/1.1\r\nHost: other\r\n\r\n")
        .await;
    has(&absolute, "GET /x HTTP/1.1\nhost: cut.example");
    let forged = harness
        .ask("GET /cut/x HTTP/1.1\r\nHost: cut.example\r\nX-Forwarded-Prefix: /evil\r\n\r\n")
        .await;
    has(&forged, "x-forwarded-prefix: /cut\n");
    lacks(&forged, "/evil");
}

#[tokio::test]
async fn a_head_of_more_than_64_kib_is_431_and_one_of_60_kib_passes() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let with = |size: usize| {
        format!(
            "GET /x HTTP/1.1\r\nHost: a\r\nX-Big: {}\r\n\r\n",
            "y".repeat(size)
        )
    };
    has(&harness.ask(&with(60 * 1024)).await, "HTTP/1.1 200");
    has(&harness.ask(&with(65 * 1024)).await, "HTTP/1.1 431");
    harness.all_released().await;
}

#[tokio::test]
async fn ambiguous_framing_or_host_is_rejected_and_closes_the_connection() {
    let (instance, seen) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    for request in [
        "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nG",
        "POST /x HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 6\r\n\r\n0\r\n\r\nG",
        "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\na",
        "POST /x HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "GET /x HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        "GET /x HTTP/1.1\r\nHost: a/b\r\n\r\n",
        "GET /x HTTP/1.1\r\n\r\n",
        "GET /x HTTP/1.1\r\nHost : a\r\n\r\n",
    ] {
        let mut client = harness.connect().await;
        client.send(request).await;
        let response = client.rest().await;
        assert!(
            response.starts_with("HTTP/1.1 400") || response.starts_with("HTTP/1.0 400"),
            "{request:?}: {response}"
        );
        assert_eq!(
            response.matches("HTTP/1").count(),
            1,
            "{request:?}: {response}"
        );
    }
    assert_eq!(seen.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn pipelined_ambiguous_request_is_rejected() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client
        .send("POST /count HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc")
        .await;
    has(&client.read_response().await, "HTTP/1.1 200");
    client
        .send("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nG")
        .await;
    has(&client.rest().await, "HTTP/1.1 400");
}

#[tokio::test]
async fn an_http_1_0_client_is_answered_without_chunks_and_its_connection_closed() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client.send("GET /big?100000 HTTP/1.0\r\n\r\n").await;
    let response = client.rest().await;
    assert!(response.starts_with("HTTP/1.0 200"), "{}", &response[..100]);
    lacks(&response, "transfer-encoding");
    assert!(response.len() > 100_000);
    harness.all_released().await;
}

#[tokio::test]
async fn bodyless_responses_keep_the_connection_in_sync() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    for (request, status) in [
        ("HEAD /x", "200"),
        ("GET /status?204", "204"),
        ("GET /status?304", "304"),
        ("GET /x", "200"),
    ] {
        client
            .send(format!("{request} HTTP/1.1\r\nHost: a\r\n\r\n"))
            .await;
        let response = if request.starts_with("GET /x") {
            client.read_response().await
        } else {
            client.until("\r\n\r\n").await
        };
        has(&response, &format!("HTTP/1.1 {status}"));
    }
    harness.all_released().await;
    assert_eq!(harness.served(), 4);
}

#[tokio::test]
async fn informational_responses_are_not_treated_as_final() {
    let may_answer = Arc::new(Semaphore::new(0));
    let go_ahead = Arc::clone(&may_answer);
    let instance = scripted(move |_, mut client: Client| {
        let go_ahead = Arc::clone(&go_ahead);
        async move {
            client.until("\r\n\r\n").await;
            client
                .send("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n")
                .await;
            go_ahead.acquire().await.expect("open").forget();
            client.send(OK).await;
            client.rest().await;
        }
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client.send(GET).await;
    // Early Hints that arrive with the final response are useless and dropped.
    if TOPOLOGY == Topology::Hop {
        // Sleep instead of waiting for the Early Hints, which are not forwarded between nodes.
        tokio::time::sleep(Duration::from_millis(100)).await;
    } else {
        let hints = client.until("\r\n\r\n").await;
        has(&hints, "HTTP/1.1 103");
        has(&hints, "link: </a>");
    }
    may_answer.add_permits(1);
    has(&client.read_response().await, "HTTP/1.1 200");
}

#[tokio::test]
async fn a_request_without_host_reaches_the_instance_with_the_address_that_it_was_sent_to() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let mut client = harness.connect().await;
    client.send("GET /head HTTP/1.0\r\n\r\n").await;
    has(
        &client.rest().await,
        &format!("host: {}\n", harness.client_address()),
    );
}

#[tokio::test]
async fn header_names_keep_their_case_and_hundreds_of_them_pass() {
    let instance = scripted(|_, mut client: Client| async move {
        let head = client.until("\r\n\r\n").await;
        let cookies = "Set-Cookie: a=1\r\n".repeat(500);
        let response = format!(
            "HTTP/1.1 200 OK\r\nX-API-Version: 3\r\n{cookies}Content-Length: {}\r\n\r\n{head}",
            head.len()
        );
        client.send(response).await;
        client.rest().await;
    })
    .await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let more = (0..500)
        .map(|number| format!("X-N{number}: 1\r\n"))
        .collect::<String>();
    let response = harness
        .ask(&format!(
            "GET /x HTTP/1.1\r\nHost: a\r\nX-API-Key: 1\r\n{more}\r\n"
        ))
        .await;
    assert_eq!(
        response.to_lowercase().matches("set-cookie: a=1").count(),
        500
    );
    assert_eq!(response.to_lowercase().matches("\r\nx-n").count(), 500);
    // Skip the case check for forwarded requests, because header names are lowercased between
    // nodes.
    if TOPOLOGY != Topology::Hop {
        assert!(
            response.contains("X-API-Version: 3") && response.contains("X-API-Key: 1"),
            "{response:.300}"
        );
    }
}

#[tokio::test]
async fn health_path_starts_nothing_and_unknown_hosts_get_a_negotiated_404() {
    let harness = ProxyHarness::new(TOPOLOGY, &[]).await;
    has(
        &harness
            .ask("GET /.well-known/maelstrom/health HTTP/1.1\r\nHost: b\r\n\r\n")
            .await,
        "HTTP/1.1 200",
    );
    assert_eq!(harness.admission.waits.load(Ordering::SeqCst), 0);
    harness.table.store(Arc::default());
    let json = harness.ask("GET /x HTTP/1.1\r\nHost: b\r\n\r\n").await;
    has(&json, "HTTP/1.1 404");
    has(&json, "\"code\":\"no_route\"");
    let text = harness
        .ask("GET /x HTTP/1.1\r\nHost: b\r\nAccept: text/html\r\n\r\n")
        .await;
    has(&text, "content-type: text/html");
    has(&text, "<h1>Not Found</h1>");
    let text = harness
        .ask("GET /x HTTP/1.1\r\nHost: b\r\nAccept: text/plain\r\n\r\n")
        .await;
    has(&text, "content-type: text/plain");
    has(
        &harness
            .ask("CONNECT a:80 HTTP/1.1\r\nHost: a\r\n\r\n")
            .await,
        "HTTP/1.1 405",
    );
}

#[tokio::test]
async fn a_stream_that_is_not_tcp_is_served_and_the_instance_learns_its_scheme() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let (mut client, stream) = tokio::io::duplex(4096);
    let ends = ConnectionInfo {
        client: ([192, 0, 2, 7], 50_000).into(),
        local: ([192, 0, 2, 1], 8443).into(),
        scheme: Scheme::Https,
    };
    let source = harness.source.as_ref().expect("a listener");
    source.serve_stream(stream, ends);
    let request = b"GET /head HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n";
    client.write_all(request).await.expect("the write succeeds");
    let mut response = String::new();
    let read = tokio::time::timeout(STEP_TIMEOUT, client.read_to_string(&mut response));
    read.await.expect("it ends").expect("an answer");
    has(&response, "x-forwarded-for: 192.0.2.7\n");
    has(&response, "x-forwarded-proto: https\n");
    has(&response, "x-forwarded-port: 443\n");
    has(&response, "forwarded: for=192.0.2.7;proto=https;host=");
}
