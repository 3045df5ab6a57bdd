//! Strict singletons on real nodes: updates, drains and a killed daemon. Partitions are in
//! `cluster/netns.rs`.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::heartbeat_log::HeartbeatLog;

/// Id and node of the instance that started last, if the first node shows it as ready.
fn ready(nodes: &[Daemon], witness: &HeartbeatLog) -> Option<(String, String)> {
    let id = witness.last()?;
    let all = nodes[0].instances();
    let ready = all
        .iter()
        .find(|instance| instance["id"] == *id && instance["state"] == "ready")?;
    Some((id, ready["node"].as_str()?.to_owned()))
}

/// Waits until an instance other than `before` is ready, and returns its id and node.
fn until_ready(
    cluster: &Cluster,
    witness: &HeartbeatLog,
    before: Option<&str>,
) -> (String, String) {
    cluster.until_found("an instance is ready", || {
        ready(&cluster.nodes, witness).filter(|(id, _)| Some(&**id) != before)
    })
}

#[test]
fn a_strict_singleton_is_changed_and_moved_without_ever_running_twice() {
    let cluster = Cluster::start("single-moves", 3);
    let witness = HeartbeatLog::new("single-moves");
    let nodes = &cluster.nodes;
    nodes[0].put(
        "components",
        "one",
        &witness.component(&json!({"singleton": "strict"})),
    );
    let (first, _) = until_ready(&cluster, &witness, None);
    nodes[1].put(
        "components",
        "one",
        &witness.component(&json!({"singleton": "strict", "env": {"NEW": "1"}})),
    );
    let (second, was) = until_ready(&cluster, &witness, Some(&first));
    witness.assert_no_overlap();
    assert_eq!(
        nodes[2]
            .api("POST", &format!("/v1/nodes/{was}/drain"), "")
            .0
            / 100,
        2
    );
    cluster.until("another node has it", || {
        ready(nodes, &witness).is_some_and(|(id, node_index)| id != second && node_index != was)
    });
    witness.assert_no_overlap();
}

#[test]
fn the_instance_of_a_daemon_that_was_killed_is_gone_before_the_next_one_starts() {
    let mut cluster = Cluster::start("single-killed", 3);
    let witness = HeartbeatLog::new("single-killed");
    let component = witness.component(&json!({"singleton": "strict", "env": {"IGNORE_TERM": "1"}}));
    cluster.nodes[0].put("components", "one", &component);
    let (first, was) = until_ready(&cluster, &witness, None);
    let index: usize = was.trim_start_matches('n').parse().expect("a number");
    // Wait until all nodes are voters. A joining node votes only after a majority has acknowledged
    // it, which may require the node that is about to be killed.
    cluster.until_all("all nodes are voters", |node| {
        node.log().contains("voter=true")
    });
    let home = cluster.kill_9(index);
    let (second, _) = until_ready(&cluster, &witness, Some(&first));
    witness.assert_no_overlap();
    cluster.start_again(index, home);
    cluster.all_alive();
    until_ready(&cluster, &witness, None);
    assert!(witness.stretches().contains(&second));
    witness.assert_no_overlap();
}

#[test]
fn a_request_for_a_singleton_is_refused_if_a_restarted_node_finds_no_majority() {
    let mut cluster = Cluster::start("single-alone", 3);
    let witness = HeartbeatLog::new("single-alone");
    let document = witness.component(&json!({"singleton": "strict", "min": 0}));
    cluster.nodes[0].put("components", "one", &document);
    cluster.nodes[0].route("one", "one.localhost");
    cluster.routed_everywhere("one");
    let first = cluster.kill_9(0);
    cluster.nodes.clear();
    cluster.start_again(0, first);
    let (status, text) = cluster.nodes[0].ask("one.localhost", "/");
    assert_eq!(status, 503, "{text}\n{}", cluster.logs());
    assert!(text.contains("strict singleton"), "{text}");
}
