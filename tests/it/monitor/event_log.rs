//! Events and logs as every node of a cluster shows them, including those of a dead node. Uses real
//! daemons, and `maelctl` as a user runs it.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::components::{hello_with, merged};
use crate::support::daemon::{Daemon, KillOnDrop, TEST_TIMEOUT, kill};
use crate::support::maelctl::{address, command, maelctl};

/// A running `maelctl` and its output lines.
struct OutputFollower {
    _child: KillOnDrop,
    lines: mpsc::Receiver<String>,
}

impl OutputFollower {
    fn start(node: &Daemon, args: &[&str]) -> Self {
        let mut child = command(&address(node), args)
            .stdout(Stdio::piped())
            .spawn()
            .expect("it runs");
        let (sender, lines) = mpsc::channel();
        let stdout = child.stdout.take().expect("a pipe");
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        let _child = KillOnDrop(child);
        Self { _child, lines }
    }

    fn until(&self, what: &str) -> String {
        let mut seen = Vec::new();
        loop {
            match self.lines.recv_timeout(TEST_TIMEOUT) {
                Ok(line) if line.contains(what) => return line,
                Ok(line) => seen.push(line),
                Err(_) => panic!("no line with {what:?}: {seen:#?}"),
            }
        }
    }
}

fn events(node: &Daemon, query: &str) -> Vec<Value> {
    node.json_lines(&format!("/v1/events?{query}"))
}

/// Whether there is an event of this kind, from this node, whose text contains `text`.
fn has(events: &[Value], kind: &str, node: &str, text: &str) -> bool {
    events.iter().any(|event| {
        event["kind"] == kind
            && event["node"] == node
            && event["text"].as_str().unwrap_or_default().contains(text)
    })
}

fn deploy(cluster: &Cluster, name: &str, more: Value) {
    let base = hello_with(&json!({"concurrency": 100}));
    cluster.nodes[0].put("components", name, &merged(base, &more));
    cluster.everywhere(&format!("/v1/components/{name}"), 200);
}

/// Waits until the first node shows `count` ready instances of a component, and returns them.
fn until_ready(cluster: &Cluster, component: &str, count: usize) -> Vec<(usize, String)> {
    cluster.until_found(&format!("{count} of {component} are ready"), || {
        Some(instance_locations(cluster, component)).filter(|found| found.len() == count)
    })
}

/// Node index and handle of each ready instance of a component, as reported by the first node.
/// Nodes that time out are omitted.
fn instance_locations(cluster: &Cluster, component: &str) -> Vec<(usize, String)> {
    let ready = |item: &Value| item["component"] == component && item["state"] == "ready";
    let of = |item: &Value| {
        let node_index = item["node"].as_str()?.strip_prefix('n')?.parse().ok()?;
        Some((node_index, item["handle"].as_str()?.to_owned()))
    };
    cluster.nodes[0]
        .instances()
        .iter()
        .filter(|item| ready(item))
        .filter_map(of)
        .collect()
}

#[test]
fn every_node_shows_the_events_of_all_nodes_even_of_one_that_is_dead() {
    let mut cluster = Cluster::start("timeline", 3);
    deploy(
        &cluster,
        "api",
        json!({"instances": {"min": 2, "max": 2, "per_node": 1}}),
    );
    let first = until_ready(&cluster, "api", 2);
    for index in 0..3 {
        let follow = OutputFollower::start(&cluster.nodes[index], &["events", "-f", "-o", "json"]);
        // The follower also prints this event, which occurred before the follower was started.
        follow.until("\"created\"");
        drop(follow);
    }
    for (node_index, _) in &first {
        let name = format!("n{node_index}");
        for node in &cluster.nodes {
            node.until("it hears of both", || {
                let events = events(node, "component=api");
                has(&events, "put", "n0", "created") && has(&events, "ready", &name, "ready after")
            });
        }
    }

    // Kill an instance.
    let (node_index, handle) = &first[0];
    let observer = (node_index + 1) % 3;
    let follow = OutputFollower::start(
        &cluster.nodes[observer],
        &["events", "-f", "--component", "api"],
    );
    follow.until("created");
    kill(handle, "KILL").expect("signalled");
    let line = follow.until("crashed");
    assert!(
        line.contains(&format!("n{node_index}")) && line.contains("api-"),
        "{line}"
    );

    // Kill a node that hosts an instance. A node without an instance starts the replacement.
    let locations = until_ready(&cluster, "api", 2);
    let dead = locations[0].0;
    let survivor = (0..3)
        .find(|at| locations.iter().all(|(home, _)| home != at))
        .expect("a surviving node");
    let dead_name = format!("n{dead}");
    let survivor_name = format!("n{survivor}");
    let data = cluster.kill_9(dead);
    cluster.until_all("the survivors tell of its death and of the move", |node| {
        let events = events(node, "");
        let down = events
            .iter()
            .filter(|event| event["kind"] == "down")
            .count();
        down == 1
            && events
                .iter()
                .any(|event| event["kind"] == "down" && event["subject"] == dead_name.as_str())
            && has(
                &events,
                "moved",
                &survivor_name,
                &format!("rescheduled from unavailable node {dead_name}"),
            )
            && has(&events, "ready", &dead_name, "ready after")
    });
    let (_, shown, _) = maelctl(&cluster.nodes[0], &["comp", "show", "api"]);
    assert!(
        shown.contains("events") && shown.contains("rescheduled from unavailable node"),
        "{shown}"
    );

    // The restarted node has lost its own events and gets them from its peers.
    cluster.start_again(dead, data);
    let node = &cluster.nodes[dead];
    node.until("it knows what it did before", || {
        let events = events(node, &format!("node={dead_name}"));
        has(&events, "ready", &dead_name, "ready after")
            && events
                .iter()
                .filter(|event| event["kind"] == "up" && event["node"] == dead_name.as_str())
                .count()
                == 2
    });
    let (code, table, _) = maelctl(node, &["events", "--on", &dead_name]);
    assert!(
        code == 0 && table.starts_with("AGE") && table.contains("maelstromd"),
        "{code} {table}"
    );
}

#[test]
fn changes_by_operators_and_their_effects_are_shown_with_a_reason() {
    let cluster = Cluster::start("told", 2);
    deploy(
        &cluster,
        "api",
        json!({"instances": {"min": 1, "max": 1}, "env": {"A": "1"}}),
    );
    let (node_index, _) = until_ready(&cluster, "api", 1).remove(0);
    let name = format!("n{node_index}");
    let other = &cluster.nodes[1 - node_index];
    deploy(
        &cluster,
        "api",
        json!({"instances": {"min": 1, "max": 1}, "env": {"A": "2"}}),
    );
    cluster.until("the old one is replaced", || {
        let events = events(other, "component=api");
        has(&events, "rollout", "n0", "rolling out release 2")
            && has(&events, "stopped", &name, "replaced by the current")
    });
    assert_eq!(maelctl(other, &["node", "drain", &name, "--wait"]).0, 0);
    let asked = if node_index == 0 { "n1" } else { "n0" };
    cluster.until("it has moved", || {
        let all = events(other, "");
        has(&all, "drain", asked, "moving instances to other nodes")
            && has(&all, "moved", &name, "the node is being drained")
    });
    assert_eq!(maelctl(other, &["node", "uncordon", &name]).0, 0);
    assert_eq!(maelctl(other, &["cfg", "put", "LEVEL=hush"]).0, 0);
    assert_eq!(maelctl(other, &["comp", "rm", "api"]).0, 0);
    for node in &cluster.nodes {
        node.until("all is told", || {
            let all = events(node, "");
            has(&all, "removed", asked, "removed")
                && has(&all, "uncordon", asked, "schedulable again")
                && has(&all, "put", asked, "created (scope: all")
                // Placement may have put the instance on either node.
                && (has(&all, "stopped", "n0", "component removed") || has(&all, "stopped", "n1", "component removed"))
        });
        assert!(
            !events(node, "")
                .iter()
                .any(|event| event["text"].as_str().unwrap_or_default().contains("hush"))
        );
        // `tail` returns the last events, and `since_ms=0` none.
        assert_eq!(events(node, "tail=2").len(), 2);
        assert!(
            events(node, "component=other").is_empty() && events(node, "since_ms=0").is_empty()
        );
    }
}

#[test]
fn a_node_without_instances_shows_the_logs_of_all_nodes_and_names_those_that_are_missing() {
    let mut cluster = Cluster::start("lines", 3);
    deploy(&cluster, "api", json!({"instances": {"min": 1, "max": 1}}));
    let source = json!({"component": "api", "http": {"host": "api.localhost"}});
    cluster.nodes[0].put("sources", "web", &source);
    cluster.routed_everywhere("web");
    let (node_index, _) = until_ready(&cluster, "api", 1).remove(0);
    let asked = &cluster.nodes[(node_index + 1) % 3];
    let follow = OutputFollower::start(asked, &["logs", "-f", "api"]);
    let line = follow.until("hello: listening");
    assert!(line.starts_with(&format!("n{node_index} api-")), "{line}");
    assert_eq!(asked.ask("api.localhost", "/first").0, 200);
    follow.until("hello: GET /first");
    let run = |args: &[&str]| maelctl(asked, &[&["logs", "api"], args].concat());
    asked.until("the last line of all is that", || {
        run(&["-n", "1", "--raw"]).1 == "hello: GET /first HTTP/1.1\n"
    });
    let (code, lines, error) = run(&["--stream", "stdout"]);
    assert!(
        code == 0 && error.is_empty() && lines.contains("listening") && !lines.contains('*'),
        "{code} {lines} {error}"
    );
    let instance = line.split(' ').nth(1).expect("an id").to_owned();
    assert!(run(&["--instance", &instance]).1.contains("ready after"));
    let (code, _, error) = run(&["--instance", "api-00000000"]);
    assert!(
        code == 0 && error.contains("no log lines"),
        "{code} {error}"
    );

    // Kill the hosting node. The log follower must continue with the replacement instance, on
    // whichever node it starts.
    let data = cluster.kill_9(node_index);
    follow.until("hello: listening");
    let (code, _, error) = maelctl(&cluster.nodes[0], &["logs", "api"]);
    assert!(
        code == 9
            && error.contains(&format!("node n{node_index} "))
            && error.contains("logs are unavailable"),
        "{code} {error}"
    );
    cluster.start_again(node_index, data);
    cluster.all_alive();
    let (code, lines, error) = maelctl(&cluster.nodes[0], &["logs", "api"]);
    assert!(
        code == 0 && lines.contains("GET /first"),
        "{code} {lines} {error}"
    );
}

#[test]
fn logs_and_metrics_say_that_a_retired_node_is_not_included() {
    let mut cluster = Cluster::start("retired-logs", 2);
    cluster.nodes[1].terminate();
    let node = &cluster.nodes[0];
    let reports = |exit_code, text: &str| {
        node.until(text, || {
            let (code, _, error) = maelctl(node, &["logs", "--since", "1h"]);
            code == exit_code && error.contains(text)
        });
    };
    reports(9, "node n1 is stopped");
    assert_eq!(node.get_json("/v1/history")["missing"][0], "n1");
    assert_eq!(maelctl(node, &["node", "rm", "n1", "--yes"]).0, 0);
    reports(0, "a node was removed");
}
