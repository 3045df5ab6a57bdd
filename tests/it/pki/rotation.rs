//! Cluster secret rotation and join tokens: expiry, and that old credentials grant no access.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, count, dir};
use crate::support::daemon::{Daemon, Ports, TEST_TIMEOUT, binary};
use crate::support::load::{all_served, under_load};
use crate::support::maelctl::{code_and_text, expect};
use crate::support::sample;
use crate::support::successor::SuccessorProcess;
use crate::support::workstation::{assert_has, outcome};

fn token(node: &Daemon, flags: &[&str]) -> String {
    let (code, token) = outcome(
        Command::new(binary())
            .arg("token")
            .arg("--data-dir")
            .arg(&node.dir)
            .args(flags),
    );
    assert_eq!(code, 0, "{token}");
    token
}

/// Runs `maelstromd join` for a data directory and returns its output.
fn join(dir: &Path, token: &str) -> String {
    let mut command = Command::new(binary());
    command.arg("join").arg("--data-dir").arg(dir);
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.expect("it runs");
    child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(token.as_bytes())
        .expect("written");
    let output = child.wait_with_output().expect("it ends");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn try_token(token: &str) -> String {
    join(tempfile::tempdir().expect("a folder").path(), token)
}

fn until_complete(cluster: &Cluster, number: u32) {
    cluster.until("the old secret has ended everywhere", || {
        let mut views = cluster
            .nodes
            .iter()
            .map(|node| node.get_json("/v1/rotation"));
        views.all(|view| view["number"] == number && view["deadline"].is_null())
    });
}

fn until_rejected(node: &mut Daemon) {
    assert_eq!(node.wait(), Some(1), "{}", node.log());
    assert_has(
        &node.log(),
        &["was rotated while this node was offline", "maelstromd join"],
    );
}

#[test]
fn rotation_fails_no_request_and_a_late_node_rejoins_with_one_command() {
    let mut cluster = Cluster::start("rotation", 4);
    let first = &cluster.nodes[0];
    expect(0, first, "cfg put PASSWORD=before --secret");
    let document = json!({
        "command": [sample::testapp()], "cfg": ["PASSWORD"], "min": 1, "max": 1, "constraints": ["node=n1"],
    });
    first.put("components", "api", &document);
    expect(0, first, "es put api -c api --http-host api.localhost");
    cluster.routed_everywhere("api");
    // Wait until the node has persisted its peer list, which takes up to a second, because it is
    // later restarted without `--join`.
    cluster.until("the last node has stored its peers", || {
        let peers = std::fs::read_to_string(cluster.nodes[3].dir.join("peers"));
        peers.is_ok_and(|peers| peers.lines().count() == 3)
    });
    let late_http = cluster.nodes[3].http;
    let [late, in_time] = [3, 2].map(|index| cluster.kill_9(index));
    let ingresses = [cluster.nodes[0].http, cluster.nodes[1].http];
    let responses = under_load(&ingresses, "/", || {
        assert_has(
            &expect(0, &cluster.nodes[0], "cluster rotate --force --yes"),
            &["still valid", "n2, n3", "PASSWORD"],
        );
        cluster.until("status shows the rotation", || {
            let (_, status) = code_and_text(&cluster.nodes[0], &["status"]);
            status.contains("receive the new key: n2, n3")
        });
        cluster.start_again(2, in_time);
        cluster.until("the third node has the new secret", || {
            cluster.nodes[0].get_json("/v1/rotation")["waiting_for"] == json!(["n3"])
        });
        // Rotate again with a short grace period, so that the test does not depend on how long the
        // first rotation takes.
        expect(0, &cluster.nodes[2], "cluster rotate --grace 5s --yes");
        until_complete(&cluster, 2);
        expect(0, &cluster.nodes[1], "cfg put LATER=after --secret");
        let mut refused = Daemon::spawn(late.0, "process", late.1.clone(), &[]);
        let started_at = Instant::now();
        while refused.ended().is_none() && started_at.elapsed() < TEST_TIMEOUT {
            let connected = TcpStream::connect(late_http);
            assert!(connected.is_err(), "a refused start has let a client wait");
            std::thread::sleep(Duration::from_millis(1));
        }
        until_rejected(&mut refused);
        assert_eq!(
            refused.log().matches(" serving ").count(),
            1,
            "only before the rotation"
        );
        let dir = std::mem::take(&mut refused.dir);
        assert_has(
            &join(&dir, &token(&cluster.nodes[0], &["--once"])),
            &["will join the cluster"],
        );
        cluster.start_again(3, (dir, late.1));
        cluster.all_alive();
    });
    all_served(&cluster, &responses);
    let rotation = cluster.nodes[0].get_json("/v1/rotation");
    assert_has(&rotation["exposed"].to_string(), &["PASSWORD"]);

    let reader = json!({"kind": "job", "command": ["env"], "cfg": ["PASSWORD", "LATER"], "constraints": ["node=n3"]});
    cluster.everywhere("/v1/cfg/LATER", 200);
    cluster.nodes[3].put("components", "reader", &reader);
    assert_has(
        &expect(0, &cluster.nodes[3], "run reader"),
        &["PASSWORD=before", "LATER=after"],
    );
}

/// Starts three nodes and partitions the last one from the others.
fn partitioned(test: &str) -> Cluster {
    let cluster = Cluster::start_behind_relays(test, 3);
    let ports: Vec<_> = cluster.nodes.iter().map(|node| node.ports.peer).collect();
    cluster.weather.split(&ports[..2], &ports[2..]);
    let alive = || {
        cluster
            .nodes
            .iter()
            .map(|node| count(node, "alive"))
            .collect::<Vec<_>>()
    };
    cluster.until("both sides have noticed", || alive() == [2, 2, 1]);
    cluster
}

/// Rotates on each of `rotating`, keeping the last node partitioned until the old secrets expire.
fn rotated_apart(test: &str, rotating: &[usize]) -> Cluster {
    let cluster = partitioned(test);
    for index in rotating {
        expect(
            0,
            &cluster.nodes[*index],
            "cluster rotate --grace 5s --force --yes",
        );
    }
    cluster.until("the old secret has ended", || {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| node.get_json("/v1/rotation")["deadline"].is_null())
    });
    // Wait before healing the partition: a handshake that began while the old secret was valid may
    // still complete for another 5 s.
    std::thread::sleep(Duration::from_secs(7));
    cluster.weather.heal();
    cluster
}

#[test]
fn a_running_node_that_was_cut_off_during_a_whole_rotation_stops() {
    let mut cluster = rotated_apart("rotation-cut-off", &[0]);
    until_rejected(&mut cluster.nodes[2]);
    assert_eq!(count(&cluster.nodes[0], "alive"), 2);
}

#[test]
fn minority_rotation_does_not_lock_out_the_majority() {
    let mut cluster = rotated_apart("rotation-alone", &[2]);
    let is_told = |node: &Daemon| {
        node.log()
            .contains("a majority still accepts this node's key")
    };
    cluster.until("both are refused", || {
        cluster.nodes[..2].iter().all(is_told)
    });
    let second = cluster.kill_9(1);
    cluster.until("the first node is alone", || {
        count(&cluster.nodes[0], "alive") == 1
    });
    cluster.start_again(1, second);
    cluster.until("the majority is together", || {
        cluster.nodes[..2]
            .iter()
            .all(|node| count(node, "alive") == 2)
    });
    assert!(cluster.nodes.iter_mut().all(|node| node.ended().is_none()));
}

#[test]
fn a_running_node_that_is_alone_joins_by_one_command() {
    let cluster = Cluster::start("join-running", 1);
    let node = Daemon::start("process");
    assert_has(
        &join(&node.dir, &token(&cluster.nodes[0], &["--once"])),
        &["has joined"],
    );
    let _successor = SuccessorProcess::of(&node);
    cluster.until("both see each other", || {
        count(&cluster.nodes[0], "alive") == 2
    });
}

#[test]
fn rotation_locks_out_cloned_data_directories_and_old_tokens() {
    let mut cluster = Cluster::start("stolen", 3);
    expect(0, &cluster.nodes[0], "cfg put PASSWORD=before --secret");
    cluster.everywhere("/v1/cfg/PASSWORD", 200);
    let (stolen, site) = cluster.kill_9(2);
    let old_secret = std::fs::read_to_string(stolen.join("token")).expect("a file");
    let first = &cluster.nodes[0];
    cluster.until("the lost node is removed", || {
        first.api("DELETE", "/v1/nodes/n2", "").0 == 200
    });
    let old_token = token(first, &[]);
    assert_has(&expect(2, first, "cluster rotate"), &["--yes"]);
    expect(0, first, "cluster rotate --yes");
    until_complete(&cluster, 1);
    let rotation = first.get_json("/v1/rotation");
    assert_has(&rotation["exposed"].to_string(), &["PASSWORD"]);
    expect(0, first, "cfg put PASSWORD=after --secret");
    assert_eq!(first.get_json("/v1/rotation")["exposed"], json!([]));

    assert_has(&try_token(&old_token), &["was rotated"]);
    let mut thief = Daemon::spawn(
        stolen,
        "process",
        site.clone(),
        &["--join", &first.peer.to_string()],
    );
    until_rejected(&mut thief);
    // Try to join with the old secret from the cloned data directory, under a node ID that was
    // never removed.
    let flags = [
        "--token",
        old_secret.trim(),
        "--join",
        &first.peer.to_string(),
    ];
    until_rejected(&mut Daemon::spawn(
        dir("stolen-secret"),
        "process",
        Ports::free(),
        &flags,
    ));
    assert_eq!(count(first, "alive"), 2);
    // Stop all nodes, so that the clone starts without being able to reach the cluster.
    cluster.nodes.clear();
    let thief = Daemon::start_at(std::mem::take(&mut thief.dir), "process", site, &[]);
    let reader = json!({"kind": "job", "command": ["env"], "cfg": ["PASSWORD"]});
    thief.put("components", "reader", &reader);
    assert_has(&expect(0, &thief, "run reader"), &["PASSWORD=before"]);
}

#[test]
fn join_token_is_invalidated_by_expiry_single_use_and_node_removal() {
    let mut cluster = Cluster::start("join-tokens", 2);
    let first = &cluster.nodes[0];
    let once = token(first, &["--once"]);
    assert_has(&try_token(&once), &["will join the cluster"]);
    assert_has(&try_token(&once), &["has already been used"]);
    let short = token(first, &["--for", "1s"]);
    first.until("it expires", || try_token(&short).contains("expired at"));

    assert_has(&try_token(&cluster.token), &["will join the cluster"]);
    cluster.kill_9(1);
    let first = &cluster.nodes[0];
    cluster.until("the node is removed", || {
        first.api("DELETE", "/v1/nodes/n1", "").0 == 200
    });
    assert_has(&try_token(&cluster.token), &["a node was removed"]);

    let new = dir("join-tokens-new");
    join(&new, &token(first, &["--once"]));
    cluster
        .nodes
        .push(Daemon::start_in(new, "process", &["--name", "new"]));
    cluster.all_alive();
}

#[test]
fn only_the_majority_side_of_a_partition_can_rotate() {
    let cluster = partitioned("rotation-quorum");
    let (status, body) = cluster.nodes[2].api("POST", "/v1/rotation", "{}");
    assert!(status == 409 && body.contains("no quorum"), "{body}");
    expect(0, &cluster.nodes[0], "cluster rotate --yes");
    cluster.weather.heal();
    until_complete(&cluster, 1);
}

#[test]
fn a_rejoining_node_cannot_replace_the_cluster_key_with_its_own() {
    // The isolated node rotates twice, so its key has the higher number.
    let mut cluster = rotated_apart("rotation-fork", &[0, 2, 2]);
    expect(0, &cluster.nodes[2], "cfg put PASSWORD=isolated --secret");
    let forked_token = token(&cluster.nodes[2], &[]);
    let isolated = cluster.kill_9(2);
    let joined = join(&isolated.0, &token(&cluster.nodes[0], &[]));
    assert_has(&joined, &["will join the cluster"]);
    cluster.start_again(2, isolated);
    cluster.all_alive();
    cluster.everywhere("/v1/cfg/PASSWORD", 200);
    until_complete(&cluster, 1);
    assert_has(&try_token(&forked_token), &["was rotated"]);

    let first = &cluster.nodes[0];
    let reader =
        json!({"kind": "job", "command": ["env"], "cfg": ["PASSWORD"], "constraints": ["node=n0"]});
    first.put("components", "reader", &reader);
    assert_has(&expect(0, first, "run reader"), &["PASSWORD=isolated"]);
}
