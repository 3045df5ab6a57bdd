//! Backup of a running cluster, and restore after losing all nodes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::support::cluster::{Cluster, count};
use crate::support::cron;
use crate::support::daemon::{Daemon, Ports, binary};
use crate::support::maelctl::{code_and_text, maelctl_with_input};

#[test]
fn cluster_restores_from_backup_without_repeating_at_most_once_runs() {
    let mut cluster = Cluster::start("backup", 2);
    let [often, once] = ["often", "once"].map(|name| cron::record("backup", name));
    let kept = tempfile::tempdir().expect("a directory");
    let file = kept.path().join("cluster.backup");
    let node = &cluster.nodes[0];
    cron::component(node);
    let peek = json!({"kind": "job", "command": ["sh", "-c", "echo password=$PASSWORD"]});
    node.put("components", "peek", &peek);
    // Bind a component to node n1, whose name the restored replacement node may reuse.
    let bound = json!({"kind": "job", "command": ["echo", "there"], "constraints": ["node=n1"]});
    node.put("components", "bound", &bound);
    let put = [
        "cfg",
        "put",
        "PASSWORD",
        "--secret",
        "--component",
        "peek",
        "--file",
        "-",
    ];
    let (code, _, text) = maelctl_with_input(node, &put, "hush");
    assert_eq!(code, 0, "{text}");
    cron::schedule(node, "often", &often, json!({}));
    let at_most_once = json!({"delivery": "at-most-once", "missed": "all"});
    cron::schedule(node, "once", &once, at_most_once);
    let has_fired = |record: &Path, least: usize| cron::fired(record).len() >= least;
    cluster.until("both run", || has_fired(&often, 4) && has_fired(&once, 2));
    cluster.everywhere("/v1/sources/once", 200);

    // Ignore the last two cron runs, which may still be in flight.
    let known: Vec<u64> = cron::planned(&cron::fired(&often))
        .into_keys()
        .rev()
        .skip(2)
        .collect();
    // Back up from the second node, since every node has the full state. Do it twice to check that
    // an existing file is overwritten.
    let path = file.to_string_lossy().into_owned();
    for _ in 0..2 {
        let (code, text) = code_and_text(&cluster.nodes[1], &["backup", "run", "--file", &path]);
        assert_eq!(code, 0, "{text}");
    }
    let mode = std::fs::metadata(&file)
        .expect("a file")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let files = std::fs::read_dir(kept.path()).expect("a directory");
    assert_eq!(files.count(), 1, "nothing else is left");

    let fired = cron::fired(&once).len();
    cluster.until("more runs follow", || has_fired(&once, fired + 2));
    let token = cluster.token.clone();
    let flags = ["--name", "n1"];
    cluster.nodes.clear();

    let home = kept.path().join("data");
    let restore = || {
        let mut command = Command::new(binary());
        let command = command
            .arg("restore")
            .arg(&file)
            .arg("--data-dir")
            .arg(&home);
        command.output().expect("maelstromd runs")
    };
    let output = restore();
    assert!(output.status.success(), "{output:?}");
    let again = restore();
    let text = String::from_utf8_lossy(&again.stderr);
    assert!(
        !again.status.success() && text.contains("already contains"),
        "{text}"
    );

    let runs = (cron::fired(&often).len(), cron::fired(&once).len());
    let new = Daemon::start_at(home, "process", Ports::free(), &flags);
    assert_eq!(count(&new, "alive"), 1);
    assert_eq!(count(&new, "down"), 0, "the lost nodes do not count");
    new.until("both run again", || {
        has_fired(&often, runs.0 + 3) && has_fired(&once, runs.1 + 3)
    });
    for (planned, times) in cron::planned(&cron::fired(&once)) {
        assert_eq!(times, 1, "{planned} must not run twice");
    }
    let often = cron::planned(&cron::fired(&often));
    assert!(
        known.iter().all(|planned| often[planned] == 1),
        "{known:?} {often:?}"
    );
    let (_, text) = code_and_text(&new, &["run", "peek"]);
    assert!(text.contains("password=hush"), "{text}");
    let (_, text) = code_and_text(&new, &["run", "bound"]);
    assert!(text.contains("there"), "{text}");

    // Further nodes join the restored node with empty data directories and the original join token.
    let more = ["--join", &new.peer.to_string(), "--token", &token];
    let other = Daemon::start_at(kept.path().join("other"), "process", Ports::free(), &more);
    new.until("they are a cluster", || count(&new, "alive") == 2);
    other.until("it has everything", || {
        other.api("GET", "/v1/components/peek", "").0 == 200
    });
}
