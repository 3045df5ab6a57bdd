//! An invocation occupies its instance until the runtime asks for the next event, however it outlasts
//! its response or its client.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::components::merged;
use crate::support::daemon::{Daemon, consistently, http_request};
use crate::support::maelctl::code_and_text;
use crate::support::sample::testfunction;
use crate::support::workstation::assert_has;

/// The sample function's path, whether it begins to respond, and whether the client then leaves.
type Way = (&'static str, bool, bool);

const WAYS: [Way; 5] = [
    ("after", true, false),
    ("after", true, true),
    ("events", true, false),
    ("events", true, true),
    ("late", false, true),
];

const OBSERVATION: Duration = Duration::from_millis(500);

fn function(dir: &Path, more: &Value) -> Value {
    let function = json!({
        "kind": "function", "command": [testfunction()], "cwd": dir, "event_timeout": "5m",
    });
    merged(function, more)
}

/// Begins an invocation that lasts until the file `go-on` exists. Returns the client, if it stays.
fn begin(node: &Daemon, name: &str, dir: &Path, way: Way) -> Option<TcpStream> {
    let (path, responds, leaves) = way;
    let host = format!("{name}.localhost");
    node.until("the function serves", || node.ask(&host, "/state").0 == 200);
    let mut client = node.connect(&host);
    let request = http_request(&format!("GET /{path}"), &host, "");
    client.write_all(request.as_bytes()).expect("sent");
    node.until("the invocation has begun", || dir.join("waiting").exists());
    if responds {
        client.read_exact(&mut [0]).expect("a response");
    }
    (!leaves).then_some(client)
}

/// The instances of a component that have an event in flight.
fn busy(node: &Daemon, name: &str) -> Vec<Value> {
    let mut list = Value::Null;
    // On a busy machine, a node can miss the deadline and be left out.
    node.until("all nodes list their instances", || {
        list = node.get_json("/v1/instances");
        list["missing_nodes"].is_null()
    });
    let mut instances = list["items"].as_array().expect("a list").clone();
    instances.retain(|instance| instance["component"] == name && instance["in_flight"] != 0);
    instances
}

#[test]
fn a_busy_instance_gets_no_other_event_and_outlasts_a_release() {
    let cluster = Cluster::start("invocations", 2);
    let cases = WAYS.into_iter().flat_map(|way| [(way, 0), (way, 1)]);
    for (index, (way, entrance)) in cases.enumerate() {
        let node = &cluster.nodes[entrance];
        let name = &format!("f{index}");
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        // A release that does not wait would kill the instance at once.
        let mut definition = function(
            dir,
            &json!({"constraints": ["node=n0"], "stop": {"grace": "0s"}}),
        );
        node.deploy(name, &definition);
        let _client = begin(node, name, dir, way);
        for _ in 0..5 {
            let (status, body) = node.ask(&format!("{name}.localhost"), "/state");
            assert_eq!(status, 200, "{way:?}: {body}");
        }

        definition["env"] = json!({"VERSION": "2"});
        node.put("components", name, &definition);
        let is_draining = || busy(node, name).iter().any(|it| it["state"] == "draining");
        node.until(&format!("{way:?} is draining"), is_draining);
        consistently(OBSERVATION, "the release waits", is_draining);
        std::fs::write(dir.join("go-on"), "").expect("written");
        node.until(&format!("{way:?} is over"), || {
            dir.join("done").exists() && busy(node, name).is_empty()
        });
    }
}

#[test]
fn the_timeout_frees_the_instance() {
    let node = Daemon::start("process");
    for (index, way) in WAYS.into_iter().enumerate() {
        let name = &format!("f{index}");
        let dir = tempfile::tempdir().expect("a directory");
        let more = json!({"max": 1, "event_timeout": "1s"});
        node.deploy(name, &function(dir.path(), &more));
        let _client = begin(&node, name, dir.path(), way);
        let (status, body) = node.ask(&format!("{name}.localhost"), "/state");
        assert_eq!(status, 200, "{way:?}: {body}");
        assert!(body.ends_with(" 1"), "{way:?} has the old process: {body}");
    }
}

#[test]
fn a_shutdown_waits_for_an_invocation_up_to_the_drain_timeout() {
    for (drain_timeout, ends) in [("5m", true), ("1s", false)] {
        let data = tempfile::tempdir().expect("a directory");
        let flags = ["--drain-timeout", drain_timeout];
        let mut node = Daemon::start_in(data.path().join("node"), "process", &flags);
        let dir = data.path();
        node.deploy("f", &function(dir, &json!({"stop": {"grace": "0s"}})));
        begin(&node, "f", dir, ("after", true, true));
        node.request_stop();
        if ends {
            consistently(OBSERVATION, "it waits", || node.exit_status().is_none());
            std::fs::write(dir.join("go-on"), "").expect("written");
        }
        assert_eq!(node.wait(), Some(0));
        assert_eq!(dir.join("done").exists(), ends);
    }
}

#[test]
fn status_and_comp_show_name_the_limit_at_which_events_wait() {
    for (limit, advice) in [
        (json!({"max": 1}), "comp set f --max"),
        (json!({"memory": "1GiB"}), "insufficient memory"),
    ] {
        let data = tempfile::tempdir().expect("a directory");
        let flags = ["--memory", "1536MiB"];
        let node = Daemon::start_in(data.path().join("node"), "process", &flags);
        node.deploy("f", &function(data.path(), &limit));
        begin(&node, "f", data.path(), ("after", true, true));
        let status = || code_and_text(&node, &["status"]).1.replace('\n', " ");
        assert!(!status().contains("waiting"));
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(node.ask("f.localhost", "/state").0, 200));
            node.until("status names the limit", || status().contains(advice));
            assert_has(&code_and_text(&node, &["comp", "show", "f"]).1, &[advice]);
            std::fs::write(data.path().join("go-on"), "").expect("written");
        });
        node.until("nothing waits", || !status().contains(advice));
    }
}
