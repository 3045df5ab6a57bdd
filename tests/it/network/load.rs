//! Load shedding, load balancing and outlier ejection with default settings and one entry node.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::daemon::{http_request, raw_response};
use crate::support::load::{Client, HttpResponse, Load};
use crate::support::sample::testapp;

/// Starts `nodes` nodes with one instance each. Returns the entry address and its local instance.
fn start(name: &str, nodes: usize, max: usize) -> (Cluster, SocketAddr, String) {
    let cluster = Cluster::start(name, nodes);
    let entry = &cluster.nodes[0];
    let component = json!({"command": [testapp()], "instances": {"min": nodes, "max": max}});
    entry.deploy("api", &component);
    cluster.routed_everywhere("api");
    cluster.until("each node has an instance", || {
        let ready = entry
            .instances()
            .into_iter()
            .filter(|instance| instance["state"] == "ready");
        ready
            .map(|instance| instance["node"].to_string())
            .collect::<BTreeSet<_>>()
            .len()
            == nodes
    });
    let address = entry.http;
    (cluster, address, get(address, "/work", "").body)
}

fn request(path: &str, cookie: &str) -> String {
    let line = format!("GET {path}");
    let headers = format!("Cookie: {cookie}\r\n");
    http_request(&line, "api.localhost", &headers)
}

fn get(address: SocketAddr, path: &str, cookie: &str) -> HttpResponse {
    let response = raw_response(address, &request(path, cookie));
    HttpResponse::parse(response.as_bytes()).expect("a head")
}

fn sticky_cookie(instance: &str) -> String {
    instance.replace("api-", "maelstrom-instance-api=")
}

/// Offers twice the capacity of one instance until a response `is_awaited`. Returns all responses.
fn overload(address: SocketAddr, is_awaited: impl Fn(&HttpResponse) -> bool) -> Vec<HttpResponse> {
    let client = Client::new(&[address], |_| request("/work?ms=100", ""));
    let load = Load::open_loop(client, Duration::from_millis(50), 0);
    while !load
        .results()
        .iter()
        .any(|result| result.response.as_ref().is_ok_and(&is_awaited))
    {
        let sent = load.results().len();
        assert!(sent <= 1_000, "still waiting after {sent} requests");
        thread::sleep(Duration::from_millis(10));
    }
    let responses = load.end().into_iter().map(|result| result.response);
    responses.collect::<Result<_, _>>().expect("a response")
}

#[test]
fn a_server_that_queues_internally_sheds_excess_load_after_the_queue_timeout() {
    let (cluster, address, _) = start("shed", 1, 1);
    let patch = r#"{"queue_timeout": "2s"}"#;
    let (status, text) = cluster.nodes[0].api("PATCH", "/v1/components/api", patch);
    assert_eq!(status, 200, "{text}");
    let is_shed = |response: &HttpResponse| {
        response.head.contains(" 503 ") && response.head.contains("retry-after:")
    };
    for response in overload(address, is_shed) {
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
    for response in overload(address, |response| response.body != first) {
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
        let names_it = |problem: &Value| {
            problem["kind"] == "outlier"
                && problem["until"].is_null()
                && problem["text"].to_string().contains(&local)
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
