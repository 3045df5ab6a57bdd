//! Session affinity: clients return to their instance through any node.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::daemon::{exchange, http_request, raw_response};
use crate::support::sample::testapp;

const COOKIE: &str = "maelstrom-instance-shop=";

/// Returns a GET's response and the affinity cookie, if set.
fn get(ingress: SocketAddr, cookie: &str) -> (String, Option<String>) {
    let headers = format!("Cookie: {cookie}\r\n");
    let response = raw_response(ingress, &http_request("GET /", "shop.test", &headers));
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let set = response.split(COOKIE).nth(1);
    let set = set.and_then(|rest| rest.split(';').next());
    (response.clone(), set.map(str::to_owned))
}

#[test]
fn session_is_sticky_through_every_node_until_instance_is_gone() {
    let cluster = Cluster::start("affinity", 3);
    let node = &cluster.nodes[0];
    let mut shop = json!({
        "command": [testapp()], "affinity": "cookie", "instances": {"min": 3, "max": 3, "per_node": 1},
    });
    node.put("components", "shop", &shop);
    node.route("shop", "shop.test");
    cluster.routed_everywhere("shop");
    cluster.until("three instances are ready", || {
        let states = node.states();
        states.len() == 3 && states.iter().all(|state| state == "ready")
    });
    let ingresses = cluster.ingresses();
    let (_, first) = get(ingresses[0], "a=1");
    let first = first.expect("a cookie");
    let cookie = format!("a=1; {COOKIE}{first}; b=2");
    for round in 0..30 {
        let (response, set) = get(ingresses[round % 3], &cookie);
        assert!(response.contains(&format!("shop-{first}")), "{response}");
        assert!(response.contains("a=1; b=2"), "{response}");
        assert_eq!(set, None, "it has the cookie already");
    }
    shop["env"] = json!({"VERSION": "2"});
    node.put("components", "shop", &shop);
    cluster.until("the client gets an instance of the new version", || {
        let (response, set) = get(ingresses[1], &cookie);
        let is_new = !response.contains(&format!("shop-{first}"));
        assert_eq!(set.is_some(), is_new, "{response}");
        is_new
    });
}

#[test]
fn a_client_that_floods_an_instance_by_its_cookie_waits_behind_other_clients() {
    let cluster = Cluster::start("flood", 2);
    let node = &cluster.nodes[0];
    let shop = json!({
        "command": [testapp()], "affinity": "cookie", "concurrency": 1, "min": 1, "max": 1, "constraints": ["node=n0"],
    });
    node.put("components", "shop", &shop);
    node.route("shop", "shop.test");
    cluster.routed_everywhere("shop");
    let cookie = get(node.http, "a=1").1.expect("a cookie");
    let request = |client: &str, path: &str| {
        format!(
            "GET {path} HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\
             X-Forwarded-For: {client}\r\nCookie: {COOKIE}{cookie}\r\n\r\n"
        )
    };
    // Go through the other node, which must forward the client address.
    let connect = || TcpStream::connect(cluster.nodes[1].http).expect("accepted");
    let served = || -> usize {
        let (_, count) = exchange(connect(), &request("192.0.2.7", "/count"));
        count.parse().expect(&count)
    };
    let before = served();
    // Addresses in the same IPv6 network count as one client.
    let flood = (0..40).map(|at| {
        let mut stream = connect();
        let request = request(&format!("2001:db8::{at}"), "/sleep?ms=1000");
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    });
    let _flood: Vec<_> = flood.collect();
    let waiting = || node.get_json("/v1/components/shop")["waiting"].as_u64();
    node.until("the flood waits", || waiting() > Some(30));

    let served = served() - before;

    assert!(served < 20, "it was served after {served} requests");
}

#[test]
fn the_404_for_an_immutable_file_that_is_gone_reaches_the_client() {
    let cluster = Cluster::start("old-files", 1);
    let node = &cluster.nodes[0];
    let put = |version: &str| {
        let shop = json!({"command": [testapp()], "env": {"VERSION": version}});
        node.put("components", "shop", &shop);
    };
    put("1");
    node.route("shop", "shop.test");
    let status = |path| node.ask("shop.test", path).0;
    node.until("the file is there", || status("/file/1") == 200);

    put("2");

    node.until("the file is gone", || status("/file/1") == 404);
}
