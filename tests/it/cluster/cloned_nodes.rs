//! Cloned data directories: the live holder of a node ID keeps it, while a restarted, moved or
//! restored node regains its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, count, dir, states};
use crate::support::daemon::{Daemon, Ports};
use crate::support::sample::testapp;

/// Exit code of a node rejected as a clone.
const CLONE_EXIT_CODE: Option<i32> = Some(78);

fn copy(from: &Path, name: &str) -> PathBuf {
    let to = dir(name);
    let mut cp = Command::new("cp");
    let copied = cp.arg("-r").arg(from).arg(&to).status();
    assert!(copied.expect("cp runs").success());
    let _ = std::fs::remove_file(to.join("daemon.log"));
    to
}

/// Waits for a node to exit as a clone, and returns its data directory.
fn wait_for_clone_exit(mut node: Daemon) -> PathBuf {
    let code = node.wait();
    let log = node.log();
    assert_eq!(code, CLONE_EXIT_CODE, "{log}");
    assert!(
        log.contains("--new-id") && log.contains("--isolated"),
        "{log}"
    );
    std::mem::take(&mut node.dir)
}

fn id(node: &Daemon) -> Value {
    node.get_json("/v1/version")["node_id"].clone()
}

#[test]
fn clone_never_replaces_the_original_and_can_start_with_new_id_or_alone() {
    let mut cluster = Cluster::start("copies", 3);
    let program = testapp().to_string_lossy().into_owned();
    let service = json!({"command": [program], "min": 1, "max": 1, "constraints": ["node=n2"]});
    cluster.nodes[0].put("components", "shop", &service);
    cluster.until("it has an instance", || {
        !cluster.nodes[2].instances().is_empty()
    });
    let instances = || {
        let all = cluster.nodes[2].instances().into_iter();
        all.map(|instance| instance["id"].clone())
            .collect::<Vec<_>>()
    };
    let before = instances();

    // The clone runs on the same machine and includes the original's instance records.
    let data_dir = copy(&cluster.nodes[2].dir, "copies-copy");
    let data_dir = wait_for_clone_exit(Daemon::spawn(data_dir, "process", Ports::free(), &[]));
    assert_eq!(instances(), before, "nobody touched them");
    assert!(cluster.nodes.iter().all(|node| count(node, "alive") == 3));
    assert!(!cluster.logs().contains("node is down"));

    let original = cluster.nodes.remove(2);
    let original_id = id(&original);
    let site = original.site.clone();
    let last = original.stop();
    let data_dir = wait_for_clone_exit(Daemon::spawn(data_dir, "process", Ports::free(), &[]));

    // The clone inherits the original's node bindings, regardless of its name.
    let more = ["--isolated", "--name", "look"];
    let alone = Daemon::start_at(data_dir, "process", Ports::free(), &more);
    alone.until("it runs what it finds", || !alone.instances().is_empty());
    assert_eq!(states(&alone).len(), 1);
    assert_eq!(count(&cluster.nodes[0], "alive"), 2);
    let data_dir = alone.stop();

    cluster.start_again(2, (last, site));
    assert_eq!(id(&cluster.nodes[2]), original_id);
    let new = Daemon::start_at(
        data_dir,
        "process",
        Ports::free(),
        &["--new-id", "--name", "n3"],
    );
    assert_ne!(id(&new), original_id);
    cluster.nodes.push(new);
    cluster.all_alive();
    cluster.everywhere("/v1/components/shop", 200);
}

#[test]
fn clone_of_a_standalone_node_joins_the_original_with_a_new_id() {
    let original = Daemon::start("process");
    let data_dir = copy(&original.dir, "copies-single");
    let data_dir = wait_for_clone_exit(Daemon::spawn(data_dir, "process", Ports::free(), &[]));
    let new = Daemon::start_at(data_dir, "process", Ports::free(), &["--new-id"]);
    original.until("they are a cluster", || {
        count(&original, "alive") == 2 && count(&new, "alive") == 2
    });
}

#[test]
fn a_node_that_moved_or_was_restored_to_an_older_state_keeps_its_id() {
    let mut cluster = Cluster::start("moved", 3);
    let first = id(&cluster.nodes[2]);
    let older = copy(&cluster.nodes[2].dir, "moved-older");
    let (dir, _) = cluster.kill_9(2);
    // Restart immediately on other ports, possibly before peers detect the failure.
    cluster.start_again(2, (dir, Ports::free().into()));
    cluster.all_alive();
    assert_eq!(id(&cluster.nodes[2]), first);
    drop(cluster.nodes.remove(2));
    cluster.start_again(2, (older, Ports::free().into()));
    cluster.all_alive();
    assert_eq!(id(&cluster.nodes[2]), first);
}
