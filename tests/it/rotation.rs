//! The secret of a cluster and its join tokens: what ends when, and that nothing of before opens anything.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::cluster::{Cluster, count, dir};
use crate::support::daemon::{Daemon, Ports, binary};
use crate::support::laptop::{assert_has, outcome};
use crate::support::maelctl::expect;
use crate::support::sample;
use crate::support::successor::Successor;
use crate::support::visitors::{all_served, under_load};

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

/// What `maelstromd join` says for a data directory.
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

fn until_refused(node: &Daemon) {
    node.until("its secret is refused", || {
        node.log().contains("another secret")
    });
    assert_eq!(count(node, "alive"), 1);
}

#[test]
fn a_rotation_fails_no_request_and_a_node_that_comes_too_late_is_let_in_by_one_command() {
    let mut cluster = Cluster::start("rotation", 4);
    let first = &cluster.nodes[0];
    expect(0, first, "cfg put PASSWORD=before --secret");
    let document = json!({
        "command": [sample::testapp()], "cfg": ["PASSWORD"], "min": 1, "max": 1, "constraints": ["node=n1"],
    });
    first.put("components", "api", &document.to_string());
    expect(0, first, "es put api -c api --http-host api.localhost");
    cluster.routed_everywhere("api");
    let [late, in_time] = [3, 2].map(|index| cluster.kill_9(index));
    let entrances = [cluster.nodes[0].http, cluster.nodes[1].http];
    let mut successor = None;
    let answers = under_load(&entrances, "/", || {
        assert_has(
            &expect(0, &cluster.nodes[0], "cluster rotate"),
            &["still valid", "n2, n3"],
        );
        cluster.start_again(2, in_time);
        cluster.until("the third node has the new secret", || {
            cluster.nodes[0].get_json("/v1/rotation")["waiting_for"] == json!(["n3"])
        });
        // A second rotation, because no test may depend on how long the first one takes.
        expect(0, &cluster.nodes[2], "cluster rotate --grace 5s");
        until_complete(&cluster, 2);
        expect(0, &cluster.nodes[1], "cfg put LATER=after --secret");
        cluster.start_again(3, late);
        let late = &cluster.nodes[3];
        until_refused(late);
        assert_has(
            &join(&late.dir, &token(&cluster.nodes[0], &["--once"])),
            &["has joined"],
        );
        successor = Some(Successor::of(late));
        cluster.all_alive();
    });
    all_served(&cluster, &answers);
    assert_has(
        &expect(0, &cluster.nodes[0], "cluster rotation"),
        &["PASSWORD"],
    );

    let reader = json!({"kind": "job", "command": ["env"], "cfg": ["PASSWORD", "LATER"], "constraints": ["node=n3"]});
    cluster.everywhere("/v1/cfg/LATER", 200);
    cluster.nodes[3].put("components", "reader", &reader.to_string());
    assert_has(
        &expect(0, &cluster.nodes[3], "run reader"),
        &["PASSWORD=before", "LATER=after"],
    );
}

#[test]
fn after_a_rotation_a_copied_data_directory_and_old_tokens_open_no_peer_and_no_new_setting() {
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
    expect(0, first, "cluster rotate");
    until_complete(&cluster, 1);
    assert_has(&expect(0, first, "cluster rotation"), &["PASSWORD"]);
    expect(0, first, "cfg put PASSWORD=after --secret");
    assert_eq!(first.get_json("/v1/rotation")["exposed"], json!([]));

    assert_has(&try_token(&old_token), &["was rotated"]);
    let thief = Daemon::start_at(
        stolen,
        "process",
        site,
        &["--join", &first.peer.to_string()],
    );
    until_refused(&thief);
    // The secret in the copy, with a node ID that was never removed.
    let flags = [
        "--token",
        old_secret.trim(),
        "--join",
        &first.peer.to_string(),
    ];
    let stranger = Daemon::spawn(dir("stolen-secret"), "process", Ports::free(), &flags);
    stranger.until("its secret is refused", || {
        stranger.log().contains("another secret")
    });
    assert_eq!(count(first, "alive"), 2);
    let reader = json!({"kind": "job", "command": ["env"], "cfg": ["PASSWORD"]});
    thief.put("components", "reader", &reader.to_string());
    assert_has(&expect(0, &thief, "run reader"), &["PASSWORD=before"]);
}

#[test]
fn a_join_token_ends_after_its_time_its_single_use_and_the_removal_of_a_node() {
    let mut cluster = Cluster::start("join-tokens", 2);
    let first = &cluster.nodes[0];
    let once = token(first, &["--once"]);
    assert_has(&try_token(&once), &["joins the cluster"]);
    assert_has(&try_token(&once), &["was used"]);
    let short = token(first, &["--for", "1s"]);
    first.until("it expires", || try_token(&short).contains("has expired"));

    assert_has(&try_token(&cluster.token), &["joins the cluster"]);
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
