//! Tests fragile inter-node traffic: slow networks, gRPC with trailers, and long-idle streams.

use std::convert::Infallible;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HeaderMap;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::support::cluster::Cluster;
use crate::support::components::merged;
use crate::support::daemon::TEST_TIMEOUT;
use crate::support::load::{all_served, under_load};
use crate::support::sample::testapp;

fn deploy(cluster: &Cluster, more: Value) {
    let base = json!({"command": [testapp()], "concurrency": 100});
    cluster.deploy("api", &merged(base, &more));
}

/// The nodes of all ready instances.
fn places(cluster: &Cluster) -> Vec<usize> {
    let ready = |item: &Value| {
        let node = item["node"].as_str().filter(|_| item["state"] == "ready")?;
        node.strip_prefix('n')?.parse().ok()
    };
    cluster.nodes[0]
        .instances()
        .iter()
        .filter_map(ready)
        .collect()
}

/// The HTTP address of a node without an instance. `wakes` runs before each check, because an idle
/// instance may freeze at any time.
fn elsewhere(cluster: &Cluster, wakes: impl Fn()) -> SocketAddr {
    let places = cluster.until_found("an instance is ready", || {
        wakes();
        Some(places(cluster)).filter(|places| !places.is_empty())
    });
    cluster
        .nodes
        .iter()
        .enumerate()
        .find(|(index, _)| !places.contains(index))
        .expect("a node without an instance")
        .1
        .http
}

#[test]
fn nodes_with_a_slow_network_lose_no_request_during_an_update_and_a_drain() {
    let cluster = Cluster::start_behind_relays("far", 3);
    cluster.weather.set_delay(Duration::from_millis(50));
    cluster.weather.set_least_delay(Duration::from_millis(5));
    deploy(&cluster, json!({"min": 2, "max": 2, "env": {"MARK": "1"}}));
    cluster.until("two are ready, on two nodes", || {
        let places = places(&cluster);
        places.len() == 2 && places[0] != places[1]
    });
    let ingresses = cluster.ingresses();
    let responses = under_load(&ingresses, "/env", || {
        deploy(&cluster, json!({"min": 2, "max": 2, "env": {"MARK": "2"}}));
        cluster.until("both are new", || {
            let view = cluster.nodes[1].get_json("/v1/components/api/rollout");
            view["state"] == "done"
                && view["ready"] == 2
                && view["old"] == 0
                && view["release"] == 2
        });
        let node_index = cluster.until_found("the first node knows where one runs", || {
            places(&cluster).first().copied()
        });
        let (status, body) = cluster.nodes[(node_index + 1) % 3].api(
            "POST",
            &format!("/v1/nodes/n{node_index}/drain"),
            "",
        );
        assert_eq!(status / 100, 2, "{body}");
        cluster.until(
            "the drained node has none, and two are ready elsewhere",
            || {
                let places = places(&cluster);
                places.len() == 2 && !places.contains(&node_index)
            },
        );
    });
    all_served(&cluster, &responses);
    let count = |mark: &str| {
        responses
            .iter()
            .filter(|(_, body)| body.contains(mark))
            .count()
    };
    assert!(
        count("MARK=1") > 10 && count("MARK=2") > 10,
        "{} answers",
        responses.len()
    );
}

type Body = http_body_util::combinators::BoxBody<Bytes, Infallible>;

fn frames(from: mpsc::Receiver<Frame<Bytes>>) -> Body {
    let next = |mut from: mpsc::Receiver<Frame<Bytes>>| async move {
        Some((Ok(from.recv().await?), from))
    };
    BodyExt::boxed(StreamBody::new(futures_util::stream::unfold(from, next)))
}

/// Echoes every message as it arrives and sends the total number of bytes as a trailer.
async fn echo(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let (into, from) = mpsc::channel(1);
    let mut body = request.into_body();
    tokio::spawn(async move {
        let mut bytes = 0;
        while let Some(Ok(frame)) = body.frame().await {
            if let Ok(data) = frame.into_data() {
                bytes += data.len();
                let _ = into.send(Frame::data(data)).await;
            }
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        trailers.insert("bytes", bytes.into());
        let _ = into.send(Frame::trailers(trailers)).await;
    });
    Ok(Response::builder()
        .header("content-type", "application/grpc")
        .body(frames(from))
        .expect("a response"))
}

/// Starts an HTTP/2 server in this process.
async fn serve() -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("its address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), hyper::service::service_fn(echo));
            tokio::spawn(connection);
        }
    });
    address
}

#[test]
fn grpc_calls_and_streams_cross_to_another_node_with_their_trailers() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let server = runtime.block_on(serve());
    let cluster = Cluster::start("grpc", 2);
    deploy(
        &cluster,
        json!({"min": 1, "max": 1, "env": {"FORWARD": server.to_string()}}),
    );
    let ingress = elsewhere(&cluster, || {});
    runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(ingress)
            .await
            .expect("the entrance accepts");
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut client, connection) = handshake.await.expect("HTTP/2");
        tokio::spawn(connection);
        let call = |method: &str, body: Body| {
            let request = Request::post(format!("http://api.localhost/Echo/{method}"));
            request
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .body(body)
                .expect("a request")
        };
        let message = Bytes::from_static(b"\0\0\0\0\x05hello");

        let (into, from) = mpsc::channel(1);
        into.send(Frame::data(message.clone()))
            .await
            .expect("the frame is sent");
        drop(into);
        let response = client
            .send_request(call("Unary", frames(from)))
            .await
            .expect("an answer");
        assert_eq!(response.status(), 200, "{:?}", response.headers());
        let response = response
            .into_body()
            .collect()
            .await
            .expect("a whole answer");
        let trailers = response.trailers().cloned().expect("trailers");
        assert_eq!(
            (
                trailers["grpc-status"].as_bytes(),
                trailers["bytes"].as_bytes()
            ),
            (&b"0"[..], &b"10"[..])
        );
        assert_eq!(response.to_bytes(), message);

        // Wait for each echo before sending the next message.
        let (into, from) = mpsc::channel(1);
        into.send(Frame::data(message.clone()))
            .await
            .expect("the frame is sent");
        let response = client
            .send_request(call("Stream", frames(from)))
            .await
            .expect("an answer");
        let mut response = response.into_body();
        for round in 0..50 {
            let frame = tokio::time::timeout(TEST_TIMEOUT, response.frame())
                .await
                .expect("in time");
            let data = frame
                .expect("a frame")
                .expect("no error")
                .into_data()
                .expect("a message");
            assert_eq!(data, message, "round {round}");
            if round < 49 {
                into.send(Frame::data(message.clone()))
                    .await
                    .expect("the frame is sent");
            }
        }
        drop(into);
        let last = tokio::time::timeout(TEST_TIMEOUT, response.frame())
            .await
            .expect("in time");
        let trailers = last
            .expect("a frame")
            .expect("no error")
            .into_trailers()
            .expect("trailers");
        assert_eq!(
            (
                trailers["grpc-status"].as_bytes(),
                trailers["bytes"].as_bytes()
            ),
            (&b"0"[..], &b"500"[..])
        );
    });
}

#[test]
fn an_open_event_stream_keeps_its_instance_running_and_breaks_off_when_the_instance_exits() {
    let cluster = Cluster::start("events", 2);
    // Use idle timeouts so short that only the open stream keeps the instance from freezing and
    // stopping between stream events.
    deploy(
        &cluster,
        json!({"min": 0, "max": 1, "idle": {"freeze": "200ms", "stop": "4s"}}),
    );
    let ingress = elsewhere(&cluster, || {
        assert_eq!(cluster.nodes[0].get("api.localhost"), 200)
    });
    let open = |pause: u32| {
        let mut stream = TcpStream::connect(ingress).expect("the entrance accepts");
        stream
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("a timeout");
        let head = format!("GET /events?ms={pause} HTTP/1.1\r\nHost: api.localhost\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("sent");
        let mut reader = BufReader::new(stream);
        let mut text = String::new();
        while !text.contains("data: first") {
            assert!(reader.read_line(&mut text).expect("a line") > 0, "{text}");
        }
        reader
    };
    // Poll for the instance ID, because the instance's status may reach this node with a delay.
    let id = || {
        cluster.until_found("it is known", || {
            let id = cluster.nodes[0].instances().first()?["id"].clone();
            id.is_string().then_some(id)
        })
    };
    let mut reader = open(8000);
    let mut text = String::new();
    let before = id();
    while !text.ends_with("0\r\n\r\n") {
        assert!(
            reader.read_line(&mut text).expect("a line") > 0,
            "it ends before its end: {text:?}"
        );
    }
    assert!(text.contains("data: second"), "{text}");
    assert_eq!(id(), before, "it is the same instance");
    // If the instance exits mid-stream, the stream is aborted immediately and does not appear
    // complete.
    let mut reader = open(600_000);
    // This request makes the serving instance exit.
    let _ = cluster.nodes[0].ask("api.localhost", "/exit?code=3");
    let mut rest = Vec::new();
    let _ = reader.read_to_end(&mut rest);
    let rest = String::from_utf8_lossy(&rest);
    assert!(
        !rest.contains("second") && !rest.contains("0\r\n\r\n"),
        "{rest:?}"
    );
}
