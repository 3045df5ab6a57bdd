//! Placement in a real cluster: all nodes share the requests that arrive at one, memory is never
//! allocated twice, and labels are respected.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::components::{send_request, testapp_with};
use crate::support::daemon::Daemon;
use crate::support::maelctl::maelctl;

/// Returns the number of a component's instances that run on `node`.
fn own(node: &Daemon, component: &str) -> usize {
    let own = node.own_instances().into_iter();
    own.filter(|item| item["component"] == component).count()
}

fn spread(cluster: &Cluster, component: &str) -> Vec<usize> {
    let mut counts: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| own(node, component))
        .collect();
    counts.sort_unstable();
    counts
}

/// The memory in bytes that is reserved for the instances of a node.
fn reserved(node: &Daemon) -> u64 {
    let nodes = node.get_json("/v1/nodes");
    let mut views = nodes["items"].as_array().into_iter().flatten();
    let own = views
        .find(|view| view["own"] == true)
        .unwrap_or(&Value::Null);
    own["memory"]["reserved"]
        .as_u64()
        .unwrap_or_else(|| panic!("no memory in {nodes}"))
}

const MIB: u64 = 1 << 20;

#[test]
fn requests_to_one_node_are_served_by_instances_on_all_nodes() {
    let cluster = Cluster::start("demand", 3);
    cluster.deploy(
        "api",
        &testapp_with(&json!({"concurrency": 1, "instances": {"max": 6}, "idle": "1s"})),
    );
    let ingress = cluster.nodes[0].http;
    let asked: Vec<_> = (0..6)
        .map(|_| std::thread::spawn(move || send_request(ingress, "api", "/sleep?ms=5000").0))
        .collect();
    cluster.until("each node has two", || spread(&cluster, "api") == [2, 2, 2]);
    asked
        .into_iter()
        .for_each(|asked| assert_eq!(asked.join().expect("the client does not panic"), 200));
    cluster.until("all are gone", || spread(&cluster, "api") == [0, 0, 0]);
}

#[test]
fn a_request_that_waits_at_a_busy_node_is_served_by_the_first_node_with_a_free_instance() {
    let cluster = Cluster::start("divert", 3);
    cluster.deploy(
        "api",
        &testapp_with(&json!({"concurrency": 1, "instances": {"min": 3, "max": 3}})),
    );
    cluster.until("each node has one", || spread(&cluster, "api") == [1, 1, 1]);
    let ingress = cluster.nodes[0].http;
    // Far more requests than the instances can handle at once. None may fail or be lost.
    let asked: Vec<_> = (0..60)
        .map(|_| std::thread::spawn(move || send_request(ingress, "api", "/sleep?ms=300").0))
        .collect();
    asked
        .into_iter()
        .for_each(|asked| assert_eq!(asked.join().expect("the client does not panic"), 200));
    let served = |node: &Daemon| -> u64 {
        let own = node.own_instances().into_iter();
        own.map(|item| item["served"].as_u64().unwrap_or(0)).sum()
    };
    let mut counts: Vec<u64> = Vec::new();
    // Metrics are updated shortly after the response.
    cluster.until("all are counted", || {
        counts = cluster.nodes.iter().map(served).collect();
        counts.iter().sum::<u64>() >= 60
    });
    assert!(counts.iter().all(|served| *served > 5), "{counts:?}");
}

#[test]
fn memory_is_never_overcommitted_and_the_lru_instance_is_evicted() {
    let cluster = Cluster::start_with("memory", 2, &["--memory", "250MiB"]);
    for name in ["one", "two", "three", "four", "five"] {
        cluster.deploy(
            name,
            &testapp_with(&json!({"memory": "100MiB", "instances": {"max": 1}})),
        );
    }
    for name in ["one", "two", "three", "four"] {
        assert_eq!(
            send_request(cluster.nodes[0].http, name, "/").0,
            200,
            "{name}"
        );
        cluster.until_all("all count it", |node| {
            node.get_json(&format!("/v1/components/{name}/explain"))["wanted"] == 1
        });
    }
    let there = |name: &str| spread(&cluster, name).iter().sum::<usize>();
    // Wait for placement to settle. An instance started under an outdated plan may be moved; it
    // then briefly runs on both nodes and may evict an idle instance, which restarts on its next
    // request.
    cluster.until("each has one", || {
        let places = ["one", "two", "three", "four"].map(|name| (name, there(name)));
        for (name, _) in places.iter().filter(|(_, count)| *count == 0) {
            assert_eq!(
                send_request(cluster.nodes[0].http, name, "/").0,
                200,
                "{name}"
            );
        }
        places.iter().all(|(_, count)| *count == 1)
            && cluster.nodes.iter().all(|node| reserved(node) == 200 * MIB)
    });
    // Both nodes are full, so an idle instance is evicted.
    assert_eq!(
        send_request(cluster.nodes[1].http, "five", "/").0,
        200,
        "{}",
        cluster.logs()
    );
    // Wait for placement to settle again: the new instance may also be moved and briefly run on
    // both nodes.
    cluster.until("it has the place of another", || {
        assert!(
            cluster.nodes.iter().all(|node| reserved(node) <= 250 * MIB),
            "{}",
            cluster.logs()
        );
        there("five") == 1
            && (2..=3).contains(
                &["one", "two", "three", "four"]
                    .map(there)
                    .iter()
                    .sum::<usize>(),
            )
    });
}

#[test]
fn request_waits_for_memory_and_timeout_states_the_reason() {
    let cluster = Cluster::start_with("full", 2, &["--memory", "120MiB"]);
    for (name, timeout) in [
        ("one", "1m"),
        ("two", "1m"),
        ("three", "1m"),
        ("four", "1s"),
    ] {
        let document =
            json!({"memory": "100MiB", "instances": {"max": 1}, "request_timeout": timeout});
        cluster.deploy(name, &testapp_with(&document));
    }
    let ingress = cluster.nodes[0].http;
    let busy: Vec<_> = ["one", "two"]
        .map(|name| std::thread::spawn(move || send_request(ingress, name, "/sleep?ms=5000").0))
        .into_iter()
        .collect();
    cluster.until("both are at work", || {
        cluster.nodes[0]
            .instances()
            .iter()
            .filter(|item| item["in_flight"] == 1)
            .count()
            == 2
    });
    let patient = std::thread::spawn(move || send_request(ingress, "three", "/").0);
    let (status, text) = cluster.nodes[0].ask("four.localhost", "/");
    assert!(
        status == 503 && text.contains("100MiB") && text.contains("maelctl explain"),
        "{status} {text}"
    );
    busy.into_iter()
        .for_each(|asked| assert_eq!(asked.join().expect("the client does not panic"), 200));
    assert_eq!(patient.join().expect("the client does not panic"), 200);
}

#[test]
fn first_instance_starts_while_blocked_requests_hold_all_memory() {
    for nodes in [1, 3] {
        let cluster =
            Cluster::start_with(&format!("preempt{nodes}"), nodes, &["--memory", "256MiB"]);
        cluster.deploy("callee", &testapp_with(&json!({})));
        cluster.deploy("caller", &testapp_with(&json!({"concurrency": 1})));
        // Like callers of `callee`, these requests stay in flight until it has responded.
        let block = |node: &Daemon| {
            let mut stream = TcpStream::connect(node.http).expect("a connection");
            let request = b"GET /sleep?ms=600000 HTTP/1.1\r\nHost: caller.localhost\r\n\r\n";
            stream.write_all(request).expect("sent");
            stream
        };
        let blocked: Vec<_> = cluster
            .nodes
            .iter()
            .cycle()
            .take(nodes * 4)
            .map(block)
            .collect();
        let busy = || {
            let instances = cluster.nodes[0].instances().into_iter();
            instances
                .filter(|instance| instance["component"] == "caller" && instance["in_flight"] == 1)
                .count()
        };
        cluster.until("the callers hold all memory", || busy() == nodes * 2);
        for node in &cluster.nodes {
            let (status, text) = send_request(node.http, "callee", "/");
            assert_eq!(status, 200, "{text}\n{}", cluster.logs());
        }
        cluster.until("no caller was aborted", || busy() == nodes * 2);
        drop(blocked);
        cluster.until_all("the overcommit ends", |node| reserved(node) <= 256 * MIB);
    }
}

#[test]
fn a_component_runs_only_where_its_constraints_are_met() {
    let cluster = Cluster::start_with("labels", 3, &["--label", "place=n{index}"]);
    cluster.deploy(
        "there",
        &testapp_with(&json!({"constraints": ["place=n2"]})),
    );
    cluster.deploy(
        "nowhere",
        &testapp_with(&json!({"constraints": ["place=n7"]})),
    );
    for node in &cluster.nodes {
        assert_eq!(send_request(node.http, "there", "/").0, 200);
    }
    assert_eq!(
        cluster
            .nodes
            .iter()
            .map(|node| own(node, "there"))
            .collect::<Vec<_>>(),
        [0, 0, 1]
    );
    let (status, text) = cluster.nodes[0].ask("nowhere.localhost", "/");
    assert!(
        status == 503 && text.contains("place=n7"),
        "{status} {text}"
    );
}

#[test]
fn the_first_request_to_a_restarted_node_reaches_a_component_that_only_another_node_can_run() {
    let mut cluster = Cluster::start_with("first", 3, &["--label", "place=n{index}"]);
    for (name, node_index) in [("there", "place=n0"), ("beyond", "place=n1")] {
        cluster.deploy(name, &testapp_with(&json!({"constraints": [node_index]})));
        assert_eq!(send_request(cluster.nodes[0].http, name, "/").0, 200);
    }
    for name in ["there", "beyond"].into_iter().cycle().take(6) {
        let ingress = cluster.nodes[2].http;
        let gone = cluster.kill_9(2);
        let asked = std::thread::spawn(move || {
            // Connections are refused until the port reopens. Sleep to yield the CPU to the
            // starting node.
            let ask = || {
                std::thread::sleep(Duration::from_millis(1));
                send_request(ingress, name, "/")
            };
            std::iter::repeat_with(ask).find(|(status, _)| *status != 0)
        });
        cluster.start_again(2, gone);
        let (status, text) = asked
            .join()
            .expect("the client does not panic")
            .expect("an answer");
        assert_eq!(status, 200, "{text}\n{}", cluster.logs());
        let log = cluster.nodes[2].log();
        assert!(
            !log.contains("starting: "),
            "it took itself for alone: {log}"
        );
    }
}

#[test]
fn explain_shows_the_desired_count_its_reason_and_the_result_for_each_node() {
    let cluster = Cluster::start_with(
        "explain",
        3,
        &["--label", "place=n{index}", "--memory", "200MiB"],
    );
    let more = json!({"instances": {"min": 2, "per_node": 1}, "memory": "150MiB", "constraints": ["place!=n1"]});
    cluster.deploy("api", &testapp_with(&more));
    cluster.until_all("all know that two are planned and ready", |node| {
        let plan = node.get_json("/v1/components/api/explain");
        let ready = plan["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|node| node["ready"] == 1)
            .count();
        plan["wanted"] == 2 && ready == 2
    });
    let plan = cluster.nodes[1].get_json("/v1/components/api/explain");
    assert_eq!(plan["why"], "the configured minimum");
    let refused = plan["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|node| node["node"] == "n1");
    assert_eq!(
        refused.map(|node| node["refused"].clone()),
        Some(json!("does not match the constraint place!=n1"))
    );
    let (code, text, _) = maelctl(&cluster.nodes[2], &["explain", "api"]);
    assert!(
        code == 0 && text.contains("2: the configured minimum"),
        "{text}"
    );
    assert!(
        text.contains("no instances, because the node does not match the constraint place!=n1"),
        "{text}"
    );
    assert_eq!(
        cluster.nodes[0]
            .api("GET", "/v1/components/none/explain", "")
            .0,
        404
    );
}
