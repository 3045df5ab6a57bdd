//! Requests to any node of a real cluster: one instance serves all of them, wherever it runs, and
//! another node takes over when its node dies.

use std::collections::BTreeSet;
use std::net::TcpStream;

use serde_json::json;

use crate::support::background_clients::{all_served, under_load};
use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, try_exchange};

fn deploy(cluster: &Cluster, name: &str, more: serde_json::Value) {
    let mut document = json!({"command": [env!("CARGO_BIN_EXE_maelstromd"), "hello"]});
    if let (Some(document), Some(more)) = (document.as_object_mut(), more.as_object()) {
        document.extend(more.clone());
    }
    cluster.nodes[0].put("components", name, &document.to_string());
    let source = json!({"component": name, "http": {"host": format!("{name}.localhost")}});
    cluster.nodes[0].put("sources", name, &source.to_string());
    cluster.routed_everywhere(name);
}

/// The number of instances on each node.
fn instances(cluster: &Cluster) -> Vec<usize> {
    let own = |node: &Daemon| {
        let name = node.get_json("/v1/version")["node"].clone();
        node.instances()
            .iter()
            .filter(|item| item["node"] == name)
            .count()
    };
    cluster.nodes.iter().map(own).collect()
}

/// Sends one request and returns its status, or 0 if the connection broke.
fn send_request(address: std::net::SocketAddr, host: &str) -> u16 {
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let response = TcpStream::connect(address).and_then(|stream| try_exchange(stream, &request));
    response.map_or(0, |(status, _)| status)
}

#[test]
fn concurrent_cold_requests_at_all_nodes_are_served_by_one_instance() {
    let cluster = Cluster::start("cold", 3);
    deploy(
        &cluster,
        "api",
        json!({"concurrency": 100, "instances": {"max": 1}}),
    );
    let ingresses: Vec<_> = cluster.nodes.iter().map(|node| node.http).collect();
    std::thread::scope(|scope| {
        let asked = |index: usize| {
            let ingress = ingresses[index % 3];
            scope.spawn(move || send_request(ingress, "api.localhost"))
        };
        let asked: Vec<_> = (0..30).map(asked).collect();
        asked
            .into_iter()
            .for_each(|asked| assert_eq!(asked.join().expect("asked"), 200));
    });
    assert_eq!(
        instances(&cluster).iter().sum::<usize>(),
        1,
        "{}",
        cluster.logs()
    );
    let responses: BTreeSet<String> = cluster
        .nodes
        .iter()
        .map(|node| node.ask("api.localhost", "/").1)
        .collect();
    let process = |text: &String| {
        text.split("process ")
            .nth(1)
            .map(|rest| rest.split(')').next().unwrap_or("").to_owned())
    };
    assert_eq!(
        responses.iter().map(process).collect::<BTreeSet<_>>().len(),
        1,
        "{responses:?}"
    );
}

#[test]
fn when_the_node_of_the_instance_dies_another_node_takes_over() {
    let mut cluster = Cluster::start("takeover", 3);
    deploy(
        &cluster,
        "api",
        json!({"concurrency": 100, "instances": {"max": 1}}),
    );
    assert_eq!(send_request(cluster.nodes[0].http, "api.localhost"), 200);
    let home = instances(&cluster)
        .iter()
        .position(|count| *count == 1)
        .expect("one instance");
    let gone = cluster.kill_9(home);
    for node in &cluster.nodes {
        // Safe requests are retried elsewhere as soon as the node is known to be gone.
        node.until("it is answered", || {
            send_request(node.http, "api.localhost") == 200
        });
    }
    // Wait for any surplus instance to stop. Two nodes may start an instance simultaneously: the
    // node chosen by the placement plan and a node with a queued request.
    cluster.until("one is left", || {
        instances(&cluster).iter().sum::<usize>() == 1
    });
    cluster.start_again(home, gone);
    cluster.all_alive();
    for node in &cluster.nodes {
        assert_eq!(send_request(node.http, "api.localhost"), 200);
    }
}

#[test]
fn a_node_that_cannot_reach_the_instance_starts_a_single_one_for_all_its_requests() {
    let cluster = Cluster::start_behind_relays("cut", 3);
    deploy(&cluster, "api", json!({}));
    assert_eq!(send_request(cluster.nodes[0].http, "api.localhost"), 200);
    let home = instances(&cluster)
        .iter()
        .position(|count| *count > 0)
        .expect("an instance");
    let ingress = (home + 1) % 3;
    // This request opens a connection between the two nodes.
    assert_eq!(
        send_request(cluster.nodes[ingress].http, "api.localhost"),
        200
    );
    let port = |index: usize| cluster.nodes[index].ports.peer;
    cluster.weather.split(&[port(ingress)], &[port(home)]);
    for _ in 0..5 {
        assert_eq!(
            send_request(cluster.nodes[ingress].http, "api.localhost"),
            200,
            "{}",
            cluster.logs()
        );
    }
    let log = cluster.nodes[ingress].log();
    assert_eq!(
        log.matches("starting: 1 request queued").count(),
        1,
        "{log}"
    );
}

#[test]
fn stopping_a_node_under_load_fails_no_request_at_the_other_nodes() {
    let mut cluster = Cluster::start("stopped", 3);
    deploy(
        &cluster,
        "api",
        json!({"concurrency": 100, "instances": {"max": 1}}),
    );
    assert_eq!(send_request(cluster.nodes[0].http, "api.localhost"), 200);
    let home = instances(&cluster)
        .iter()
        .position(|count| *count == 1)
        .expect("one instance");
    let ingresses: Vec<_> = cluster
        .nodes
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != home)
        .flat_map(|(_, node)| [node.http; 2])
        .collect();
    let node = cluster.nodes.remove(home);
    let responses = under_load(&ingresses, "/", || {
        node.stop();
        cluster.all_alive();
    });
    all_served(&cluster, &responses);
    // Two nodes may each have started an instance, so wait for the surplus one to stop.
    cluster.until("one is left", || {
        instances(&cluster).iter().sum::<usize>() == 1
    });
}

#[test]
fn the_cluster_keeps_the_minimum_of_instances_when_a_node_dies() {
    let mut cluster = Cluster::start("minimum", 3);
    deploy(
        &cluster,
        "api",
        json!({"instances": {"min": 2, "max": 2}, "idle": "1s"}),
    );
    let kept = |cluster: &Cluster| {
        let mut counts = instances(cluster);
        counts.sort_unstable();
        counts
    };
    cluster.until("two nodes keep one each", || kept(&cluster) == [0, 1, 1]);
    let home = instances(&cluster)
        .iter()
        .position(|count| *count == 1)
        .expect("a home");
    cluster.kill_9(home);
    cluster.until("the two that are left keep one each", || {
        kept(&cluster) == [1, 1]
    });
}
