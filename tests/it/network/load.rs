//! Load shedding, load balancing and outlier ejection with default settings and one entry node.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::sample::testapp;

/// Starts `nodes` nodes with one instance each. Returns the entry address and its local instance.
fn start(name: &str, nodes: usize, max: usize) -> (Cluster, SocketAddr, String) {
    let cluster = Cluster::start(name, nodes);
    let entry = &cluster.nodes[0];
    let component = json!({"command": [testapp()], "instances": {"min": nodes, "max": max}});
    entry.put("components", "api", &component.to_string());
    let source = json!({"component": "api", "http": {"host": "api.localhost"}});
    entry.put("sources", "api", &source.to_string());
    cluster.routed_everywhere("api");
    cluster.until("each node has an instance", || {
        let ready = entry
            .instances()
            .into_iter()
            .filter(|one| one["state"] == "ready");
        BTreeSet::from_iter(ready.map(|one| one["node"].to_string())).len() == nodes
    });
    let address = entry.http;
    (cluster, address, get(address, "/work", "").body)
}

struct Response {
    head: String,
    body: String,
}

fn get(address: SocketAddr, path: &str, cookie: &str) -> Response {
    let mut stream = TcpStream::connect(address).expect("a connection");
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: api.localhost\r\nCookie: {cookie}\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).expect("a request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    Response {
        head: head.to_ascii_lowercase(),
        body: body.to_owned(),
    }
}

fn sticky_cookie(instance: &str) -> String {
    instance.replace("api-", "maelstrom-instance-api=")
}

/// Offers twice the capacity of one instance until `is_done`, which sees the responses so far.
fn overload(address: SocketAddr, is_done: impl Fn(&[Response]) -> bool) -> Vec<Response> {
    let (mut pending, mut responses) = (Vec::new(), Vec::new());
    for _ in 0..1_000 {
        pending.push(thread::spawn(move || get(address, "/work?ms=100", "")));
        thread::sleep(Duration::from_millis(50));
        let finished = pending.extract_if(.., |one| one.is_finished());
        responses.extend(finished.map(|one| one.join().expect("a response")));
        if is_done(&responses) {
            responses.extend(
                pending
                    .into_iter()
                    .map(|one| one.join().expect("a response")),
            );
            return responses;
        }
    }
    panic!("still waiting after {} responses", responses.len());
}

#[test]
fn a_server_that_queues_internally_sheds_excess_load_after_the_queue_timeout() {
    let (cluster, address, _) = start("shed", 1, 1);
    let patch = r#"{"queue_timeout": "2s"}"#;
    let (status, text) = cluster.nodes[0].api("PATCH", "/v1/components/api", patch);
    assert_eq!(status, 200, "{text}");
    let is_shed = |one: &Response| one.head.contains(" 503 ") && one.head.contains("retry-after:");
    for response in overload(address, |all| all.iter().any(is_shed)) {
        assert!(
            is_shed(&response) || response.head.contains(" 200 "),
            "{}",
            response.head
        );
    }
}

#[test]
fn a_server_that_queues_internally_is_scaled_out_instead_of_shedding() {
    let (_cluster, address, first) = start("scale-out", 1, 10);
    for response in overload(address, |all| all.iter().any(|one| one.body != first)) {
        assert!(response.head.contains(" 200 "), "{}", response.head);
    }
}

#[test]
fn concurrent_requests_use_all_nodes_unless_they_are_sticky() {
    let (cluster, address, local) = start("balance", 3, 3);
    let instances = |cookie: &str| {
        thread::scope(|scope| {
            let clients = [(); 9].map(|()| scope.spawn(|| get(address, "/work?ms=100", cookie)));
            BTreeSet::from(clients.map(|client| client.join().expect("a response").body))
        })
    };
    cluster.until("all instances serve", || instances("").len() == 3);
    assert_eq!(instances(&sticky_cookie(&local)), BTreeSet::from([local]));
}

#[test]
fn a_failing_instance_is_ejected_reported_and_restored() {
    let (cluster, address, local) = start("outlier", 3, 3);
    let is_reported = || {
        let overview = cluster.nodes[1].get_json("/v1/overview");
        let names_it = |one: &Value| {
            one["kind"] == "outlier"
                && one["until"].is_null()
                && one["text"].to_string().contains(&local)
        };
        overview["problems"]
            .as_object()
            .expect("problems")
            .values()
            .any(names_it)
    };
    let served_locally = |path: &str, cookie: &str| {
        (0..10)
            .filter(|_| get(address, path, cookie).body == local)
            .count()
    };
    let broken = format!("/work?ms=20&broken={local}");
    cluster.until("the problem names the instance", || {
        served_locally(&broken, "");
        is_reported()
    });
    for cookie in [String::new(), sticky_cookie(&local)] {
        assert!(
            served_locally(&broken, &cookie) <= 1,
            "only a probe reaches it"
        );
    }
    cluster.until("it serves again", || {
        served_locally("/work?ms=20", "") > 5 && !is_reported()
    });
}

#[test]
fn an_abandoned_request_counts_as_load_until_the_instance_has_finished_it() {
    let (cluster, address, _) = start("orphan", 1, 1);
    let in_flight = || cluster.nodes[0].instances()[0]["in_flight"].clone();
    let mut client = TcpStream::connect(address).expect("a connection");
    let request = b"GET /work?ms=8000 HTTP/1.1\r\nHost: api.localhost\r\n\r\n";
    client.write_all(request).expect("a request");
    thread::sleep(Duration::from_secs(1));
    drop(client);
    thread::sleep(Duration::from_secs(1));
    cluster.until("it still holds its permit", || in_flight() == 1);
    cluster.until("the permit is released", || in_flight() == 0);
}
