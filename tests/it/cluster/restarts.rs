//! Process churn: rolling restarts, pauses, mass joins, IPv6 and NAT.

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, component, components, count, put, states};
use crate::support::daemon::{Daemon, NetworkLocation, Ports, request};
use crate::support::load::{Client, Load, RequestResult};

/// The names of the components whose put was acknowledged.
fn acknowledged_puts(results: &[RequestResult]) -> BTreeSet<String> {
    results
        .iter()
        .filter(|result| (200..300).contains(&result.status()))
        .map(|result| format!("c{}", result.id))
        .collect()
}

#[test]
fn a_rolling_restart_loses_no_acknowledged_put() {
    let mut cluster = Cluster::start("rolling", 5);
    let apis: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.api).collect();
    let client = Client::new(&apis, |id| {
        let name = format!("c{id}");
        request("PUT", &format!("/v1/components/{name}"), &component(&name))
    });
    let writer = Load::closed_loop([client], Duration::from_millis(5));
    for index in 0..5 {
        let node = cluster.nodes.remove(index);
        let site = node.site.clone();
        cluster.start_again(index, (node.stop(), site));
        cluster.until_all("it is back for all", |node| count(node, "alive") == 5);
    }
    // Continue until more than 50 puts are acknowledged, which takes longer on a slow machine.
    cluster.until("enough puts are sent", || {
        let results = writer.results();
        acknowledged_puts(&results).len() > 50 || results.len() > 1_000
    });
    let acknowledged = acknowledged_puts(&writer.end());
    assert!(
        acknowledged.len() > 50,
        "only {} puts were acknowledged",
        acknowledged.len()
    );
    cluster.until("all have all that was acknowledged, and the same", || {
        let lists: Vec<_> = cluster.nodes.iter().map(components).collect();
        lists
            .iter()
            .all(|list| list.is_superset(&acknowledged) && *list == lists[0])
    });
}

#[test]
fn a_process_that_was_paused_for_ten_seconds_catches_up_and_reports_no_peer_as_down() {
    let cluster = Cluster::start("still", 3);
    let stopped = Instant::now();
    cluster.nodes[2].signal("STOP");
    cluster.until("the others find it down", || {
        cluster.nodes[..2]
            .iter()
            .all(|node| states(node).contains(&("n2".to_owned(), "down".to_owned())))
    });
    put(&cluster.nodes[0], "missed");
    std::thread::sleep(Duration::from_secs(10).saturating_sub(stopped.elapsed()));
    cluster.nodes[2].signal("CONT");
    cluster.everywhere("/v1/components/missed", 200);
    cluster.all_alive();
    let log = cluster.nodes[2].log();
    assert!(!log.contains("node is down"), "{log}");
}

#[test]
fn twenty_processes_join_and_have_the_same_components() {
    let cluster = Cluster::start("twenty", 20);
    let mut expected = BTreeSet::new();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let name = format!("from-{index}");
        put(node, &name);
        expected.insert(name);
    }
    cluster.components_everywhere(&expected);
}

#[test]
fn a_cluster_on_ipv6_replicates_its_registry_and_detects_a_dead_node() {
    let site = |_| NetworkLocation {
        host: Ipv6Addr::LOCALHOST.into(),
        ..Ports::free().into()
    };
    let mut cluster = Cluster::start_at("ipv6", (0..3).map(site).collect());
    for (index, node) in cluster.nodes.iter().enumerate() {
        put(node, &format!("from-{index}"));
    }
    let expected = (0..3).map(|index| format!("from-{index}")).collect();
    cluster.components_everywhere(&expected);
    let last = cluster.kill_9(2);
    cluster.until_all("the others know", |node| count(node, "down") == 1);
    cluster.start_again(2, last);
    cluster.all_alive();
    cluster.components_everywhere(&expected);
}

#[test]
fn nodes_behind_a_nat_are_known_and_reached_by_the_address_that_they_advertise() {
    let mut cluster = Cluster::start_behind_relays("nat", 3);
    let advertised: BTreeSet<String> = cluster
        .relays
        .iter()
        .map(|relay| relay.address.to_string())
        .collect();
    let known = |node: &Daemon| -> BTreeSet<String> {
        node.list("/v1/nodes")
            .iter()
            .map(|item| item["peer"].as_str().unwrap_or_default().to_owned())
            .collect()
    };
    for node in &cluster.nodes {
        assert_eq!(known(node), advertised);
    }
    // Restart two nodes so that no earlier connection remains. They must then dial each other at
    // their advertised NAT addresses.
    let zero = cluster.kill_9(0);
    let one = cluster.kill_9(0);
    cluster.start_again(0, zero);
    cluster.start_again(1, one);
    cluster.all_alive();
    put(&cluster.nodes[2], "through-the-nat");
    cluster.everywhere("/v1/components/through-the-nat", 200);
}
