//! Session affinity and the asset cache: clients return to their instance through any node and get
//! the assets of their version.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::cluster::daemon::exchange;
use crate::support::sample::testapp;

const COOKIE: &str = "maelstrom-instance-shop=";

/// Returns a GET's response and the affinity cookie, if set.
fn get(ingress: SocketAddr, cookie: &str) -> (String, Option<String>) {
    let mut stream = TcpStream::connect(ingress).expect("accepted");
    let request = format!(
        "GET / HTTP/1.1\r\nHost: shop.localhost\r\nConnection: close\r\nCookie: {cookie}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).expect("sent");
    let mut response = String::new();
    std::io::Read::read_to_string(&mut stream, &mut response).expect("an answer");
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
    node.put("components", "shop", &shop.to_string());
    let source = json!({"component": "shop", "http": {"host": "shop.localhost"}});
    node.put("sources", "shop", &source.to_string());
    cluster.routed_everywhere("shop");
    cluster.until("three instances are ready", || {
        let states = node.states();
        states.len() == 3 && states.iter().all(|state| state == "ready")
    });
    let ingresses: Vec<_> = cluster.nodes.iter().map(|node| node.http).collect();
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
    node.put("components", "shop", &shop.to_string());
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
    node.put("components", "shop", &shop.to_string());
    let source = json!({"component": "shop", "http": {"host": "shop.localhost"}});
    node.put("sources", "shop", &source.to_string());
    cluster.routed_everywhere("shop");
    let cookie = get(node.http, "a=1").1.expect("a cookie");
    let request = |client: &str, path: &str| {
        format!(
            "GET {path} HTTP/1.1\r\nHost: shop.localhost\r\nConnection: close\r\n\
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
        let (mut stream, request) = (
            connect(),
            request(&format!("2001:db8::{at}"), "/sleep?ms=1000"),
        );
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
fn old_version_assets_are_served_during_and_after_rollout_until_purged() {
    let cluster = Cluster::start("old-files", 2);
    let put = |version: &str, more: serde_json::Value| {
        let mut shop = json!({"command": [testapp()], "env": {"VERSION": version}});
        for (field, value) in more.as_object().into_iter().flatten() {
            shop[field] = value.clone();
        }
        cluster.nodes[0].put("components", "shop", &shop.to_string());
    };
    // The second node keeps the old version while the first one has the new version.
    let both = json!({
        "instances": {"min": 2, "max": 2, "per_node": 1}, "affinity": "none",
        "rollout": {"order": "series"},
    });
    put("1", both.clone());
    let source = json!({"component": "shop", "http": {"host": "shop.localhost"}});
    cluster.nodes[0].put("sources", "shop", &source.to_string());
    cluster.routed_everywhere("shop");
    let ask = |node: usize, path: &str| cluster.nodes[node].ask("shop.localhost", path);
    for node in 0..2 {
        cluster.until("the file is there", || ask(node, "/file/1").0 == 200);
    }
    put("2", both);
    cluster.until("the new version serves its file", || {
        assert_eq!(ask(0, "/file/1"), (200, "1".to_owned()));
        assert_eq!(ask(1, "/file/1"), (200, "1".to_owned()));
        ask(0, "/file/2").0 == 200 && ask(1, "/file/2").0 == 200
    });
    cluster.until("the old version has ended", || {
        let instances = cluster.nodes[0].instances();
        let versions: std::collections::BTreeSet<_> = instances
            .iter()
            .map(|one| one["version"].to_string())
            .collect();
        versions.len() == 1
    });
    assert_eq!(ask(0, "/file/1"), (200, "1".to_owned()), "it was kept");
    assert_eq!(ask(0, "/file/3").0, 404);
    let (status, response) = cluster.nodes[1].api("POST", "/v1/components/shop/purge-assets", "");
    assert!(
        status == 200 && response.contains("\"items\":[]"),
        "{response}"
    );
    assert_eq!((ask(0, "/file/1").0, ask(1, "/file/1").0), (404, 404));
}

#[test]
fn missing_asset_requests_during_rollout_do_not_block() {
    let cluster = Cluster::start("missing-files", 2);
    let put = |version: &str, delay: &str| {
        let shop = json!({
            "command": [testapp()], "env": {"VERSION": version, "START_DELAY_MS": delay}, "concurrency": 1,
            "instances": {"min": 2, "max": 2, "per_node": 1}, "affinity": "none",
            "rollout": {"order": "series"},
        });
        cluster.nodes[0].put("components", "shop", &shop.to_string());
    };
    put("1", "0");
    let source = json!({"component": "shop", "http": {"host": "shop.localhost"}});
    cluster.nodes[0].put("sources", "shop", &source.to_string());
    cluster.routed_everywhere("shop");
    let ask = |node: usize, path: &str| cluster.nodes[node].ask("shop.localhost", path);
    cluster.until("both are ready", || {
        cluster.nodes[0].states() == ["ready"; 2]
    });
    put("2", "1500");
    cluster.until("both versions run", || {
        (0..2).any(|node| ask(node, "/file/2").0 == 200)
    });
    std::thread::scope(|scope| {
        for number in 0..40 {
            scope.spawn(move || assert_eq!(ask(number % 2, "/file/none").0, 404));
        }
    });
    assert_eq!((ask(0, "/").0, ask(1, "/").0), (200, 200));
}
