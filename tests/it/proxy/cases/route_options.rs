//! Redirects, CORS, compression and TLS to the instance.

use std::io::Write as _;

use maelstrom_model::Source;
use maelstrom_router::Table;
use serde_json::{Value, json};

use super::*;

async fn routed(instance: SocketAddr, routes: &[Value]) -> ProxyHarness {
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let live = harness
        .table
        .load()
        .lookup("GET", "a", "/")
        .expect("a route")
        .live
        .clone();
    let sources: Vec<_> = routes
        .iter()
        .enumerate()
        .map(|(index, http)| {
            let name = format!("s{index}").parse().expect("a name");
            Source::parse(&name, &json!({"component": "api", "http": http})).expect("a source")
        })
        .collect();
    let table = Table::build(sources.iter().map(|source| (source, live.clone())));
    harness.table.store(Arc::new(table));
    harness
}

#[tokio::test]
async fn localhost_routes_serve_only_loopback_clients() {
    let (instance, _) = well_behaved().await;
    let routes = [
        json!({"host": "localhost", "path": "/x"}),
        json!({"host": "*.localhost", "path": "/x"}),
        json!({"host": "a.localhost", "path": "/x", "method": "GET"}),
        json!({"host": "notlocalhost", "path": "/x"}),
        json!({"path": "/head"}),
    ];
    let harness = routed(instance, &routes).await;
    for (host, path, remote_status) in [
        ("localhost", "/x", 404),
        ("A.LocalHost.:80", "/x", 404),
        ("b.c.localhost", "/x", 404),
        ("notlocalhost", "/x", 200),
        // The route's host counts, because a local proxy may send its upstream's name as the host.
        ("localhost", "/head", 200),
    ] {
        for (client, status) in [
            ("127.0.0.1", 200),
            ("::1", 200),
            ("192.0.2.7", remote_status),
            ("127.0.0.1, 192.0.2.7", remote_status),
        ] {
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-For: {client}\r\n\r\n");
            has(&harness.ask(&request).await, &format!("HTTP/1.1 {status}"));
        }
    }
    // A remote client that connects directly cannot claim a loopback address.
    let (client, stream) = tokio::io::duplex(4096);
    let ends = ConnectionInfo {
        client: ([192, 0, 2, 7], 50_000).into(),
        local: ([192, 0, 2, 1], 80).into(),
        scheme: Scheme::Http,
    };
    let source = harness.source.as_ref().expect("a listener");
    source.serve_stream(stream, ends);
    let mut client = Client::of(client);
    client
        .send("GET /x HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 127.0.0.1\r\n\r\n")
        .await;
    has(&client.read_response().await, "HTTP/1.1 404");
}

#[tokio::test]
async fn the_plain_port_redirects_a_host_with_a_certificate_unless_a_proxy_asks() {
    let (instance, _) = well_behaved().await;
    let harness = ProxyHarness::new(TOPOLOGY, &[instance]).await;
    let source = harness.source.as_ref().expect("a listener");
    let (remote, trusted) = ([192, 0, 2, 7], [127, 0, 0, 1]);
    let redirected = if TOPOLOGY == Topology::Tls { 308 } else { 200 };

    for (address, path, headers, status) in [
        (remote, "/head", "Host: a:8008", redirected),
        (
            remote,
            "/head",
            "Host: a\r\nX-Forwarded-Proto: http",
            redirected,
        ),
        (remote, "/head", "Host: a\r\nX-Forwarded-Proto: https", 200),
        (remote, "/head", "Host: no-certificate", 200),
        (remote, "/.well-known/maelstrom/health", "Host: a", 200),
        (trusted, "/head", "Host: a", 200),
    ] {
        let (client, stream) = tokio::io::duplex(4096);
        let ends = ConnectionInfo {
            client: (address, 50_000).into(),
            local: ([192, 0, 2, 1], 8008).into(),
            scheme: Scheme::Http,
        };
        source.serve_stream(stream, ends);

        let mut client = Client::of(client);
        client
            .send(&format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n"))
            .await;
        let response = client.read_response().await;
        has(&response, &format!("HTTP/1.1 {status}"));
        if status == 308 {
            has(&response, "https://a/head");
        }
    }
}

#[tokio::test]
async fn redirect_keeps_port_path_and_query_and_never_loops() {
    let harness = routed(
        refusing(),
        &[json!({"host": "*.test", "redirect": "a.test"})],
    )
    .await;
    let response = harness
        .ask("GET //b/c?d HTTP/1.1\r\nHost: www.a.test:81\r\n\r\n")
        .await;
    has(&response, "HTTP/1.1 308");
    has(&response, "location: //a.test:81//b/c?d\r\n");
    has(
        &harness.ask("GET / HTTP/1.1\r\nHost: A.test\r\n\r\n").await,
        "HTTP/1.1 404",
    );
}

#[tokio::test]
async fn cors_preflight_precedes_authentication_and_reaches_no_instance() {
    let (instance, counters) = well_behaved().await;
    let routes = [
        json!({"path": "/", "cors": ["*"]}),
        json!({"path": "/api", "cors": ["https://ui"], "cors_credentials": true, "bearer_auth": "T"}),
    ];
    let harness = routed(instance, &routes).await;
    let ask = async |line: &str, origin: &str| {
        let asked = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-a";
        let request = format!("{line} HTTP/1.1\r\nHost: a\r\nOrigin: {origin}\r\n{asked}\r\n\r\n");
        harness.ask(&request).await
    };
    let preflight = ask("OPTIONS /api", "https://ui").await;
    for part in [
        "HTTP/1.1 204",
        "allow-origin: https://ui",
        "allow-methods: PUT",
        "allow-headers: x-a",
        "allow-credentials: true",
        "vary: origin",
    ] {
        has(&preflight, part);
    }
    let denied = ask("GET /api", "https://ui").await;
    has(&denied, "HTTP/1.1 401");
    has(&denied, "allow-origin: https://ui");
    for line in ["OPTIONS /api", "GET /api", "GET //api"] {
        lacks(&ask(line, "https://ui.evil").await, "allow-origin");
    }
    assert_eq!(counters.requests.load(Ordering::SeqCst), 0);
    has(&ask("GET /x", "https://any").await, "allow-origin: *");
}

#[tokio::test]
async fn the_method_selects_the_route_its_preflight_and_its_policy() {
    let (instance, _) = well_behaved().await;
    let routes = [
        json!({"method": "GET", "path": "/a/{id}"}),
        json!({"method": "PUT", "path": "/a/{id}", "cors": ["*"], "bearer_auth": "T"}),
        json!({"path": "/b"}),
        json!({"method": "PUT", "path": "/b", "bearer_auth": "T"}),
    ];
    let harness = routed(instance, &routes).await;
    for (line, header, expected) in [
        ("GET /a/1", "A: b", "nothing at /a/1"),
        ("GET /a/1/2", "A: b", "no_route"),
        ("PUT /a/1", "A: b", "HTTP/1.1 401"),
        ("POST /a/1", "A: b", "allow: GET, HEAD, PUT\r\n"),
        (
            "OPTIONS /a/1",
            "Access-Control-Request-Method: PUT",
            "HTTP/1.1 204",
        ),
        (
            "OPTIONS /a/1",
            "Access-Control-Request-Method: GET",
            "HTTP/1.1 405",
        ),
        ("POST /b", "A: b", "nothing at /b"),
        ("POST /b", "X-HTTP-Method_Override: PUT", "HTTP/1.1 401"),
        ("put /b", "A: b", "HTTP/1.1 401"),
    ] {
        let request =
            format!("{line} HTTP/1.1\r\nHost: a\r\nOrigin: https://ui\r\n{header}\r\n\r\n");
        has(&harness.ask(&request).await, expected);
    }
}

#[tokio::test]
async fn compression_does_not_delay_a_stream() {
    let received = Arc::new(Semaphore::new(0));
    let semaphore = Arc::clone(&received);
    let instance = scripted(move |_, mut peer| {
        let semaphore = Arc::clone(&semaphore);
        async move {
            peer.until("\r\n\r\n").await;
            peer.send("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nETag: \"1\"\r\n")
                .await;
            peer.send("Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
                .await;
            semaphore.acquire().await.unwrap().forget();
            peer.send("1\r\nb\r\n0\r\n\r\n").await;
        }
    })
    .await;
    let harness = routed(instance, &[json!({"path": "/", "compress": true})]).await;
    let request = Request::get("http://a/").header("accept-encoding", "br, gzip;q=0.5");
    let mut client = harness.http2().await;
    let mut response = client
        .send_request(request.body(Empty::<Bytes>::new()).unwrap())
        .await
        .unwrap();
    assert_eq!(response.headers()["etag"], "W/\"1\"");
    assert_eq!(response.headers()["vary"], "accept-encoding");
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while let Some(frame) = tokio::time::timeout(STEP_TIMEOUT, response.body_mut().frame())
        .await
        .unwrap()
    {
        decoder
            .write_all(frame.unwrap().data_ref().unwrap())
            .unwrap();
        decoder.flush().unwrap();
        received.add_permits(decoder.get_ref().len());
    }
    assert_eq!(decoder.finish().unwrap(), b"ab");
}

#[tokio::test]
async fn only_complete_unencoded_text_is_compressed() {
    for (accept, status, rest, is_compressed) in [
        ("gzip", 200, "application/json; charset=utf-8", true),
        ("gzip;q=0", 200, "text/css", false),
        ("gzip", 206, "text/css", false),
        ("gzip", 200, "image/png", false),
        ("gzip", 200, "text/event-stream", false),
        ("gzip", 200, "text/css\r\nContent-Encoding: br", false),
        (
            "gzip",
            200,
            "text/css\r\nCache-Control: no-transform",
            false,
        ),
    ] {
        let instance = scripted(move |_, mut peer| async move {
            peer.until("\r\n\r\n").await;
            let head = format!("HTTP/1.1 {status} OK\r\nContent-Type: {rest}\r\n");
            peer.send(head + "Content-Length: 2000\r\n\r\n" + &"x".repeat(2000))
                .await;
        })
        .await;
        let harness = routed(instance, &[json!({"path": "/", "compress": true})]).await;
        let request = format!("GET / HTTP/1.1\r\nHost: a\r\nAccept-Encoding: {accept}\r\n\r\n");
        let response = harness.ask(&request).await;
        assert_eq!(response.contains("gzip"), is_compressed, "{response}");
        assert_eq!(response.len() < 2000, is_compressed, "{response}");
    }
}

#[tokio::test]
async fn upstream_tls_carries_requests_websockets_and_grpc() {
    let (plain, _) = well_behaved().await;
    let generated = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(vec![generated.cert.der().clone()], key.into());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let instance = scripted(move |_, peer| {
        let handshake = acceptor.accept(peer.stream);
        async move {
            let Ok(mut outer) = handshake.await else {
                return;
            };
            assert_eq!(outer.get_ref().1.server_name(), Some("a"));
            let mut inner = tokio::net::TcpStream::connect(plain).await.unwrap();
            tokio::io::copy_bidirectional(&mut outer, &mut inner)
                .await
                .ok();
        }
    })
    .await;
    let harness = routed(
        instance,
        &[
            json!({"host": "a", "upstream_tls": true}),
            json!({"host": "b"}),
        ],
    )
    .await;
    has(&harness.ask(GET).await, "HTTP/1.1 200");
    let forged = "GET /x HTTP/1.1\r\nHost: b\r\nMaelstrom-Upstream-Tls: a\r\n\r\n";
    has(&harness.ask(forged).await, "HTTP/1.1 502");

    let call =
        Request::post("http://a/grpc/only-trailers").header("content-type", "application/grpc");
    let mut client = harness.http2().await;
    let response = client
        .send_request(call.body(Empty::<Bytes>::new()).unwrap())
        .await;
    assert_eq!(response.unwrap().headers()["grpc-status"], "5");

    let mut socket = harness.connect().await;
    socket
        .send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await;
    has(&socket.until("\r\n\r\n").await, "HTTP/1.1 101");
    socket.send("ping").await;
    socket.until("ping").await;
}

#[tokio::test]
async fn response_headers_are_set_and_removed() {
    let (instance, _) = well_behaved().await;
    let headers = [
        "X-Frame-Options:DENY",
        "WWW-Authenticate:",
        "Access-Control-Allow-Origin: *",
    ];
    let routes = [
        json!({"path": "/", "response_headers": headers}),
        json!({"path": "/api", "bearer_auth": "T"}),
    ];
    let harness = routed(instance, &routes).await;
    let ask = async |path: &str| {
        harness
            .ask(&format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"))
            .await
    };
    has(&ask("/x").await, "x-frame-options: DENY\r\n");
    has(&ask("/x").await, "allow-origin: *");
    has(&ask("/api").await, "www-authenticate");
    lacks(&ask("//api").await, "www-authenticate");
    lacks(&ask("//api").await, "allow-origin");
}
