//! Daemons on separate hosts: partitions, isolated hosts, packet loss and one-way connections in a
//! real network stack.
//!
//! The hosts are network namespaces and iptables rules cut them off, which needs root; see
//! `support/netns.rs`.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, component, count, put, states};
use crate::support::heartbeat_log::HeartbeatLog;
use crate::support::netns::Hosts;
use crate::support::sample::testapp;

/// Observation window under packet loss: about forty probe periods, longer than any suspicion.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(20);

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
#[ignore = "requires root and network namespaces"]
fn wildcard_listener_is_reachable_externally_only_on_a_self_chosen_port() {
    let hosts = Hosts::build(2);
    hosts.enter_switch().expect("the switch");
    let cluster = Cluster::start_at("every-address", vec![hosts.site(0)]);
    let node = &cluster.nodes[0];
    let start = |name: &str, bind: &str, port: Option<u16>| {
        let script = format!("exec python3 -m http.server --bind {bind} $PORT");
        let mut document = json!({"command": ["sh", "-c", script], "cwd": "/usr", "min": 1});
        if let Some(port) = port {
            document["port"] = port.into();
        }
        node.put("components", name, &document);
        node.route(name, name);
        assert_eq!(node.get(name), 200);
        let mut all = node.instances().into_iter();
        let found = all
            .find(|instance| instance["component"] == name)
            .expect("an instance");
        let address = found["address"].as_str().expect("an address");
        let address: SocketAddr = address.parse().expect("an address");
        SocketAddr::new(hosts.site(0).host, address.port())
    };
    let is_open = |at: SocketAddr| {
        hosts
            .on(1, move || TcpStream::connect(at).is_ok())
            .expect("a host")
    };
    let is_named = |name: &str| {
        node.get_json(&format!("/v1/components/{name}"))
            .to_string()
            .contains("exposed_on")
    };

    for (name, bind) in [("four", "0.0.0.0"), ("six", "::")] {
        let outside = start(name, bind, None);
        node.until("the port is closed to other hosts", || !is_open(outside));
        assert_eq!(node.get(name), 200);
    }
    let outside = start("fixed", "0.0.0.0", Some(9000));
    node.until("the open port is named", || is_named("fixed"));
    assert!(is_open(outside));
    assert!(!is_named("four") && !is_named("six"));
}

#[test]
#[ignore = "requires root and network namespaces"]
fn a_partition_loses_nothing_that_was_acknowledged_on_either_side_and_ends_in_one_winner() {
    let hosts = Hosts::build(5);
    let cluster = Cluster::start_at("partition", hosts.sites());
    put(&cluster.nodes[0], "api");
    cluster.everywhere("/v1/components/api", 200);
    hosts.split(&[0, 1], &[2, 3, 4]);
    cluster.until("each side finds the other down", || {
        let (small, large) = cluster.nodes.split_at(2);
        small.iter().all(|node| count(node, "down") == 3)
            && large.iter().all(|node| count(node, "down") == 2)
    });
    cluster.nodes[1].put("components", "api", &component("left"));
    cluster.nodes[3].put("components", "api", &component("right"));
    for (index, node) in cluster.nodes.iter().enumerate() {
        put(node, &format!("apart-{index}"));
    }
    hosts.heal();
    cluster.components_everywhere(&names(&[
        "api", "apart-0", "apart-1", "apart-2", "apart-3", "apart-4",
    ]));
    cluster.all_alive();
    cluster.conflict_everywhere("api");
}

#[test]
#[ignore = "requires root and network namespaces"]
fn an_isolated_host_is_down_for_all_and_comes_back_with_the_puts_that_it_accepted() {
    let hosts = Hosts::build(5);
    let cluster = Cluster::start_at("silent", hosts.sites());
    hosts.split(&[4], &[0, 1, 2, 3]);
    cluster.until("all find it down, and nobody else", || {
        cluster.nodes[..4].iter().all(|node| {
            let down = |(name, state): &(String, String)| (state == "down") == (name == "n4");
            states(node).iter().all(down)
        })
    });
    put(&cluster.nodes[4], "taken-in-alone");
    put(&cluster.nodes[0], "missed");
    hosts.heal();
    cluster.components_everywhere(&names(&["taken-in-alone", "missed"]));
    cluster.all_alive();
}

#[test]
#[ignore = "requires root and network namespaces"]
fn packet_loss_marks_no_healthy_node_as_down_and_puts_reach_all() {
    let hosts = Hosts::build(5);
    let cluster = Cluster::start_at("loss", hosts.sites());
    hosts.lose("0.1");
    let start = Instant::now();
    let mut expected = BTreeSet::new();
    for round in 0.. {
        let name = format!("c{round}");
        put(&cluster.nodes[round % 5], &name);
        expected.insert(name);
        cluster.components_everywhere(&expected);
        if start.elapsed() > OBSERVATION_WINDOW {
            break;
        }
    }
    cluster.assert_no_false_downs();
    hosts.heal();
    cluster.all_alive();
}

#[test]
#[ignore = "requires root and network namespaces"]
fn two_hosts_with_a_one_way_connection_stay_alive_and_in_sync() {
    let hosts = Hosts::build(5);
    let cluster = Cluster::start_at("one-way", hosts.sites());
    hosts.cut(1, 0);
    let mut expected = BTreeSet::new();
    for index in 0..5 {
        let name = format!("c{index}");
        put(&cluster.nodes[index], &name);
        expected.insert(name);
    }
    cluster.components_everywhere(&expected);
    hosts.heal();
    cluster.all_alive();
    put(&cluster.nodes[0], "healed");
    cluster.everywhere("/v1/components/healed", 200);
    cluster.assert_no_false_downs();
}

#[test]
#[ignore = "requires root and network namespaces"]
fn in_a_partition_a_strict_singleton_runs_on_the_larger_side_only_and_a_best_effort_one_on_both() {
    let hosts = Hosts::build(3);
    let cluster = Cluster::start_at("singletons", hosts.sites());
    let witness = HeartbeatLog::new("singletons");
    // Make the instance ignore SIGTERM, so that it must be killed before its lease expires.
    let strict = serde_json::json!({"singleton": "strict", "env": {"IGNORE_TERM": "1"}});
    let best = serde_json::json!({"command": [testapp()], "min": 1, "singleton": "best-effort"});
    cluster.nodes[0].put("components", "strict", &witness.component(&strict));
    cluster.nodes[0].put("components", "best", &best);
    let ready = |index: usize, component: &str| {
        let all = cluster.nodes[index].instances();
        let name = format!("n{index}");
        let is = |instance: &&serde_json::Value| {
            instance["component"] == component
                && instance["state"] == "ready"
                && instance["node"] == *name
        };
        all.iter().filter(is).count()
    };
    let places = |component: &str| {
        (0..3)
            .filter(|index| ready(*index, component) > 0)
            .collect::<Vec<_>>()
    };
    cluster.until("each has its place", || {
        places("strict").len() == 1 && places("best").len() == 1
    });
    let node_index = places("strict")[0];
    let others: Vec<usize> = (0..3).filter(|index| *index != node_index).collect();
    hosts.split(&[node_index], &others);
    cluster.until("the larger side has it", || {
        others.iter().any(|index| ready(*index, "strict") == 1)
    });
    witness.assert_no_overlap();
    cluster.nodes[node_index].until("the node that was cut off says why", || {
        cluster.nodes[node_index].log().contains("lost the quorum")
    });
    // Use a long timeout: the minority side treats the partition as a mass failure and suspends
    // rescheduling for a minute.
    let timeout = Duration::from_secs(120);
    cluster.until_within(timeout, "one on each side", || {
        ready(node_index, "best") == 1 && others.iter().any(|index| ready(*index, "best") == 1)
    });
    let (status, body) = cluster.nodes[node_index].api("POST", "/v1/invoke/strict", "");
    assert!(
        status == 503 && body.contains("has no quorum"),
        "{status} {body}"
    );
    hosts.heal();
    cluster.all_alive();
    cluster.until("one of the two goes", || places("best").len() == 1);
    cluster.until("there is one", || places("strict").len() == 1);
    witness.assert_no_overlap();
}
