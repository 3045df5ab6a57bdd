//! Requests to any node of a real cluster: one instance serves all of them, wherever it runs, and
//! another node takes over when its node dies.

use std::collections::BTreeSet;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::components::{hello_with, send_request};
use crate::support::daemon::Daemon;
use crate::support::load::{all_served, under_load};

/// The number of instances on each node.
fn instances(cluster: &Cluster) -> Vec<usize> {
    let own = |node: &Daemon| node.own_instances().len();
    cluster.nodes.iter().map(own).collect()
}

/// Deploys `api` and wakes its only instance. Returns the index of its node.
fn start_one_instance(cluster: &Cluster) -> usize {
    cluster.deploy(
        "api",
        &hello_with(&json!({"concurrency": 100, "instances": {"max": 1}})),
    );
    assert_eq!(send_request(cluster.nodes[0].http, "api", "/").0, 200);
    instances(cluster)
        .iter()
        .position(|count| *count == 1)
        .expect("one instance")
}

#[test]
fn concurrent_cold_requests_at_all_nodes_are_served_by_one_instance() {
    let cluster = Cluster::start("cold", 3);
    cluster.deploy(
        "api",
        &hello_with(&json!({"concurrency": 100, "instances": {"max": 1}})),
    );
    let ingresses = cluster.ingresses();
    std::thread::scope(|scope| {
        let asked = |index: usize| {
            let ingress = ingresses[index % 3];
            scope.spawn(move || send_request(ingress, "api", "/").0)
        };
        let asked: Vec<_> = (0..30).map(asked).collect();
        asked
            .into_iter()
            .for_each(|asked| assert_eq!(asked.join().expect("the client does not panic"), 200));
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
    let home = start_one_instance(&cluster);
    let gone = cluster.kill_9(home);
    for node in &cluster.nodes {
        // Safe requests are retried elsewhere as soon as the node is known to be gone.
        node.until("it is answered", || {
            send_request(node.http, "api", "/").0 == 200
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
        assert_eq!(send_request(node.http, "api", "/").0, 200);
    }
}

#[test]
fn a_node_that_cannot_reach_the_instance_starts_a_single_one_for_all_its_requests() {
    let cluster = Cluster::start_behind_relays("cut", 3);
    cluster.deploy("api", &hello_with(&json!({})));
    assert_eq!(send_request(cluster.nodes[0].http, "api", "/").0, 200);
    let home = instances(&cluster)
        .iter()
        .position(|count| *count > 0)
        .expect("an instance");
    let ingress = (home + 1) % 3;
    // This request opens a connection between the two nodes.
    assert_eq!(send_request(cluster.nodes[ingress].http, "api", "/").0, 200);
    let port = |index: usize| cluster.nodes[index].ports.peer;
    cluster.weather.split(&[port(ingress)], &[port(home)]);
    for _ in 0..5 {
        assert_eq!(
            send_request(cluster.nodes[ingress].http, "api", "/").0,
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
    let home = start_one_instance(&cluster);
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
    cluster.deploy(
        "api",
        &hello_with(&json!({"instances": {"min": 2, "max": 2}, "idle": "1s"})),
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
