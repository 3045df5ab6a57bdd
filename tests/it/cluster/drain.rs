//! Node modes on real daemons: draining, cordoned and back to active, with `maelctl` as a user runs
//! it.

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, index_of};
use crate::support::components::{hello_with, merged};
use crate::support::daemon::Daemon;
use crate::support::maelctl::code_and_text as maelctl;
use crate::support::sample::testapp;

fn deploy(cluster: &Cluster, name: &str, more: Value) {
    let base = hello_with(&json!({"concurrency": 100}));
    cluster.deploy(name, &merged(base, &more));
}

/// The index of the node that runs a component, once the first node knows of an instance.
fn hosting_node(cluster: &Cluster, component: &str) -> usize {
    cluster.until_found(&format!("an instance of {component} is known"), || {
        // Send a request each time, because an idle instance may stop before it is seen.
        assert_eq!(
            cluster.nodes[0].get(&format!("{component}.localhost")),
            200,
            "{}",
            cluster.logs()
        );
        let found = cluster.nodes[0]
            .instances()
            .into_iter()
            .find(|item| item["component"] == component);
        found.map(|item| index_of(&item["node"]))
    })
}

/// The mode of one node as every node reports it.
fn modes(cluster: &Cluster, node_index: usize) -> Vec<Value> {
    cluster
        .nodes
        .iter()
        .map(|node| node.get_json(&format!("/v1/nodes/n{node_index}"))["mode"].clone())
        .collect()
}

/// Waits until all nodes report the given mode for a node and reflect it in their placement plans.
/// The component `api` must exist.
fn wait_for_mode(cluster: &Cluster, node_index: usize, mode: &str) {
    cluster.until(&format!("all say that it is {mode}"), || {
        modes(cluster, node_index)
            .iter()
            .all(|printed| printed == mode)
    });
    let refused = match mode {
        "active" => Value::Null,
        _ => json!(format!("is {mode}")),
    };
    cluster.until_all(&format!("all plan with a node that is {mode}"), |node| {
        let plan = node.get_json("/v1/components/api/explain");
        let mut nodes = plan["nodes"].as_array().into_iter().flatten();
        let node = nodes.find(|node| node["node"] == format!("n{node_index}"));
        node.is_some_and(|node| node["refused"] == refused)
    });
}

#[test]
fn a_drained_node_loses_its_instances_gets_no_new_ones_and_stays_drained_after_a_restart() {
    let mut cluster = Cluster::start("drained", 3);
    deploy(
        &cluster,
        "api",
        json!({"idle": "1s", "instances": {"max": 1}}),
    );
    assert_eq!(cluster.nodes[0].get("api.localhost"), 200);
    let old = hosting_node(&cluster, "api");
    let name = format!("n{old}");
    let asked = &cluster.nodes[(old + 1) % 3];
    let (code, text) = maelctl(asked, &["node", "drain", &name, "--wait"]);
    assert!(
        code == 0 && text.contains("is drained"),
        "{code} {text}\n{}",
        cluster.logs()
    );
    wait_for_mode(&cluster, old, "draining");
    let health = |node: &Daemon| node.ask("any.example", "/.well-known/maelstrom/health").0;
    let states: Vec<u16> = cluster.nodes.iter().map(health).collect();
    assert_eq!(states.iter().filter(|state| **state == 200).count(), 2);
    assert_eq!(states[old], 503, "a load balancer stops sending requests");
    // Requests succeed through every node, including the drained one.
    for node in &cluster.nodes {
        assert_eq!(node.get("api.localhost"), 200, "{}", cluster.logs());
    }
    assert_ne!(hosting_node(&cluster, "api"), old);
    let node = cluster.nodes.remove(old);
    let site = node.site.clone();
    cluster.start_again(old, (node.stop(), site));
    cluster.all_alive();
    wait_for_mode(&cluster, old, "draining");
    for index in 0..4 {
        deploy(&cluster, &format!("c{index}"), json!({}));
        cluster.until("it is answered", || {
            cluster.nodes[old].get(&format!("c{index}.localhost")) == 200
        });
        assert_ne!(
            hosting_node(&cluster, &format!("c{index}")),
            old,
            "{}",
            cluster.logs()
        );
    }
    assert_eq!(
        maelctl(&cluster.nodes[0], &["node", "uncordon", &name]).0,
        0
    );
    wait_for_mode(&cluster, old, "active");
}

#[test]
fn a_cordoned_node_keeps_its_instances_and_gets_no_new_ones() {
    let cluster = Cluster::start("cordoned", 3);
    deploy(&cluster, "api", json!({"instances": {"max": 1}}));
    assert_eq!(cluster.nodes[0].get("api.localhost"), 200);
    let old = hosting_node(&cluster, "api");
    assert_eq!(
        maelctl(&cluster.nodes[old], &["node", "cordon", &format!("n{old}")]).0,
        0
    );
    wait_for_mode(&cluster, old, "cordoned");
    cluster.nodes[old].until("it follows", || {
        cluster.nodes[old]
            .log()
            .contains("node scheduling mode changed")
    });
    for index in 0..4 {
        let name = format!("c{index}");
        deploy(&cluster, &name, json!({}));
        cluster.until("it is answered", || {
            cluster.nodes[old].get(&format!("{name}.localhost")) == 200
        });
        assert_ne!(hosting_node(&cluster, &name), old, "{}", cluster.logs());
    }
    for node in &cluster.nodes {
        assert_eq!(node.get("api.localhost"), 200);
    }
    assert_eq!(hosting_node(&cluster, "api"), old, "it serves where it was");
}

#[test]
fn drain_says_why_it_is_refused_and_what_it_waits_for() {
    let cluster = Cluster::start("refused", 2);
    let node = &cluster.nodes[0];
    let (code, text) = maelctl(node, &["node", "drain", "n9"]);
    assert!(
        code == 5 && text.contains("node n9 does not exist"),
        "{code} {text}"
    );
    assert_eq!(maelctl(node, &["node", "drain", "n1", "-o", "json"]).0, 0);
    let (code, text) = maelctl(node, &["node", "cordon", "n0"]);
    assert!(
        code == 6 && text.contains("no other node is schedulable") && text.contains("--force"),
        "{text}"
    );
    // An in-flight request keeps its instance running, so `drain --wait` times out.
    let nap = json!({"command": [testapp()], "concurrency": 100, "min": 1});
    node.deploy("nap", &nap);
    node.until("it is ready", || {
        node.states().contains(&"ready".to_owned())
    });
    let data = json!({"command": [testapp()], "constraints": ["node=n0"]});
    node.put("components", "data", &data);
    std::thread::scope(|scope| {
        // This request outlasts the rest of the test, even under load.
        let open = scope.spawn(|| node.ask("nap.localhost", "/sleep?ms=10000").0);
        node.until("it has the request", || {
            node.instances()
                .iter()
                .any(|instance| instance["in_flight"] == 1)
        });
        let (code, text) = maelctl(
            node,
            &[
                "node",
                "drain",
                "n0",
                "--force",
                "--wait",
                "--timeout",
                "300ms",
            ],
        );
        assert!(
            code == 7
                && text.contains("timed out after 300ms: node n0 still has running instances"),
            "{code} {text}"
        );
        assert!(text.contains("component data can only run on n0"), "{text}");
        assert_eq!(maelctl(node, &["node", "uncordon", "n0", "n1"]).0, 0);
        assert_eq!(open.join().expect("the client does not panic"), 200);
    });
}

#[test]
fn bound_component_stays_until_drain_is_forced_and_stops_last() {
    let cluster = Cluster::start("bound", 2);
    let bound = json!({"constraints": ["node=n0"], "instances": {"min": 1, "max": 1}});
    deploy(&cluster, "data", bound);
    deploy(&cluster, "app", json!({"instances": {"min": 2, "max": 2}}));
    let there = |name: &str| {
        let instances = cluster.nodes[1].instances();
        let mut here = instances.iter().filter(|instance| instance["node"] == "n0");
        here.any(|instance| instance["component"] == name)
    };
    cluster.until("both run", || {
        there("data") && hosting_node(&cluster, "app") < 2
    });
    let drain = |more: &[&str]| {
        let args = [&["node", "drain", "n0", "--wait"], more].concat();
        maelctl(&cluster.nodes[1], &args)
    };
    let (code, text) = drain(&[]);
    assert!(
        code == 9 && text.contains("still runs data, which no other node"),
        "{code} {text}\n{}",
        cluster.logs()
    );
    assert!(there("data") && !there("app"), "{}", cluster.logs());
    // Requests arriving at another node are served too.
    assert_eq!(cluster.nodes[1].get("data.localhost"), 200);
    let (code, text) = drain(&["--force"]);
    assert!(code == 0 && !there("data"), "{code} {text}");
    assert_eq!(cluster.nodes[1].get("data.localhost"), 503);
    assert_eq!(maelctl(&cluster.nodes[1], &["node", "uncordon", "n0"]).0, 0);
    cluster.until("it runs again", || there("data"));
}

#[test]
fn a_drain_waits_until_the_code_of_a_sleeping_application_is_on_another_node() {
    let mut cluster = Cluster::start("uploads", 2);
    // A file in place of its directory keeps the second node from storing uploads.
    let obstacle = cluster.nodes[1].dir.join("blobs");
    std::fs::write(&obstacle, "").expect("written");
    let folder = tempfile::tempdir().expect("a directory");
    let app = folder.path().join("shop");
    std::fs::create_dir(&app).expect("created");
    std::fs::write(app.join("data"), "uploaded").expect("written");
    let run = |node: &Daemon, code, args: &[&str]| {
        let (actual, text) = maelctl(node, args);
        assert_eq!(actual, code, "{args:?}: {text}");
        text
    };
    let node = &cluster.nodes[0];
    let app = app.to_str().expect("text");
    let command = format!("{} hello", env!("CARGO_BIN_EXE_maelstromd"));
    run(node, 0, &["node", "cordon", "n1"]);
    run(
        node,
        0,
        &[
            "deploy",
            app,
            "--command",
            &command,
            "--host",
            "shop.localhost",
        ],
    );
    run(node, 0, &["comp", "set", "shop-app", "--idle", "1s"]);
    node.until("it sleeps", || node.instances().is_empty());
    run(node, 0, &["node", "uncordon", "n1"]);

    let (code, text) = maelctl(node, &["node", "drain", "n0", "--wait", "--timeout", "3s"]);
    assert!(code != 0 && text.contains("1 left"), "{text}");
    std::fs::remove_file(&obstacle).expect("removed");
    run(node, 0, &["node", "drain", "n0", "--wait"]);

    cluster.nodes.remove(0).stop();
    assert_eq!(cluster.nodes[0].get("shop.localhost"), 200);
}
