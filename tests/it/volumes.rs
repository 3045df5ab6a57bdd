//! Tests shared volumes and volume moves on nodes with separate Docker engines.

mod backup;
mod placement;
mod snapshots;

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, index_of};
use crate::support::components::container_with;
use crate::support::daemon::{Daemon, binary};
use crate::support::disk::{SlowCommits, SmallDisk};
use crate::support::engine::{Engine, IMAGE};
use crate::support::machines::DockerHosts;
use crate::support::maelctl::{self, code_and_text};
use crate::support::workstation::{Workstation, assert_has};

fn put(node: &Daemon, name: &str, more: &Value) {
    node.put("components", name, &container_with(more));
}

/// Waits until all nodes report exactly `count` ready instances, all on the bound node. Returns its
/// index.
fn together(cluster: &Cluster, count: usize) -> usize {
    let mut bound_node = Value::Null;
    cluster.until("all instances are ready on one node", || {
        bound_node = cluster.nodes[0].get_json("/v1/components/db")["home"]["node"].clone();
        cluster.nodes.iter().all(|node| {
            let all = node.instances();
            let is_there =
                |instance: &Value| instance["state"] == "ready" && instance["node"] == bound_node;
            all.len() == count && all.iter().all(is_there)
        })
    });
    index_of(&bound_node)
}

/// Writes 32 MiB, plus the metadata that databases depend on: ownership, modes and links.
fn fill(directory: &Path) {
    let script = "mkdir -m 2750 empty && head -c 33554432 /dev/urandom > big && chmod 600 big && \
                  ln big twin && ln -s /nowhere link && chown -hR 70:71 . && chmod 700 .";
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", script]).current_dir(directory).status();
    assert!(status.expect("it runs").success());
}

fn assert_same(root: &Path, other: &Path) {
    for name in [".", "empty", "big", "twin", "link"] {
        let [metadata, other] = [root, other].map(|directory| {
            let path = directory.join(name);
            let meta = path.symlink_metadata().expect(name);
            let links = meta.is_file().then(|| meta.nlink());
            let mode = meta.permissions().mode();
            (meta.uid(), meta.gid(), mode, links, path.read_link().ok())
        });
        assert_eq!(metadata, other, "{name}");
    }
    let [content, other] =
        [root, other].map(|directory| std::fs::read(directory.join("big")).expect("a file"));
    assert!(content == other);
}

fn check(node: &Daemon, args: &[&str], code: i32, part: &str) {
    let (is, text) = code_and_text(node, args);
    assert!(is == code && text.contains(part), "{args:?}: {is} {text}");
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_full_docker_disk_is_a_problem_until_space_is_freed() {
    let machines = DockerHosts::start("docker-disk", 1);
    let disk = SmallDisk::mount(&machines.engines[0].volumes(), "4m");
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    let is_reported = || {
        let problem = &node.get_json("/v1/overview")["problems"]["disk/n0"];
        problem["text"]
            .as_str()
            .is_some_and(|text| text.contains("Docker"))
    };
    let ballast = disk.fill();
    cluster.until("the problem opens", is_reported);
    let (_, table) = code_and_text(node, &["node", "ls"]);
    assert!(table.contains("docker:100%"), "{table}");
    std::fs::remove_file(ballast).expect("removed");
    cluster.until("the problem is resolved", || !is_reported());
}

#[test]
#[ignore = "requires root and dockerd"]
fn components_that_share_a_volume_move_together_and_a_failed_move_changes_nothing() {
    let machines = DockerHosts::start("move", 2);
    let cluster = machines.cluster();
    let db =
        json!({"volumes": ["data:/data"], "env": {"BIND": "0.0.0.0", "WITNESS": "/data/lines"}});
    let web = json!({"volumes": ["data:/data", "files:/files"], "min": 2, "max": 2});
    put(&cluster.nodes[0], "db", &db);
    // Until its first start is known, `web` could be bound elsewhere and leave a copy on the target.
    let from = together(&cluster, 1);
    put(&cluster.nodes[0], "web", &web);
    assert_eq!(together(&cluster, 3), from);
    let to = 1 - from;
    let source = format!("n{from}");
    let target = format!("n{to}");
    let old = machines.volume_dir(from, "files");
    let new = machines.volume_dir(to, "files");
    fill(&old);
    let move_it = ["volume", "move", "data", &target, "--yes"];

    // The move must fail twice: first because the target node has a volume of the same name, then
    // because it lacks disk space.
    machines.engines[to].call("POST", "/volumes/create", Some(&json!({"Name": "files"})));
    check(
        &cluster.nodes[to],
        &move_it,
        1,
        "volume files already exists",
    );
    machines.engines[to].call("DELETE", "/volumes/files", None);
    let disk = SmallDisk::mount(&machines.engines[to].volumes(), "8m");
    check(&cluster.nodes[to], &move_it, 1, "no space left");
    assert!(!new.exists());
    disk.unmount();
    assert_eq!(together(&cluster, 3), from);

    // A stopped container does not block the move.
    let other = json!({"Image": IMAGE, "HostConfig": {"Binds": ["data:/data"]}});
    machines.engines[from].call("POST", "/containers/create?name=other", Some(&other));

    // Requests to both nodes wait for the end of a move, even if the target learns of it late.
    cluster.nodes[0].route("db", "db.localhost");
    cluster.routed_everywhere("db");
    let slow_commits = SlowCommits::inject(&cluster.nodes[to]);
    let mut command = maelctl::command(&maelctl::address(&cluster.nodes[to]), &move_it);
    let mut moving = command.spawn().expect("it runs");
    while moving.try_wait().expect("our child").is_none() {
        std::thread::scope(|scope| {
            for node in &cluster.nodes {
                scope.spawn(|| assert_eq!(node.get("db.localhost"), 200, "{}", cluster.logs()));
            }
        });
    }
    drop(slow_commits);
    assert!(moving.wait().expect("it has ended").success());
    assert_eq!(together(&cluster, 3), to);
    machines.engines[from].call("DELETE", "/containers/other", None);
    assert_same(&old, &new);
    let lines = |node| std::fs::read(machines.volume_dir(node, "data").join("lines"));
    let [before, after] = [from, to].map(|node| lines(node).expect("a file"));
    assert!(!before.is_empty() && after.starts_with(&before));

    // The old copy is never used.
    let node = &cluster.nodes[from];
    let there = format!("node={source}");
    let back = ["volume", "move", "files", &source, "--yes"];
    let bind = ["comp", "set", "db", "--constraint", &there];
    check(node, &bind, 6, "volume move data");
    check(
        node,
        &["volume", "rm", "data", "--on", &target, "--yes"],
        6,
        "is in use by component",
    );
    check(
        node,
        &["volume", "rm", "data", "files", "--on", &source, "--yes"],
        0,
        "removed",
    );
    let again = ["volume", "rm", "data", "--on", &source, "--yes"];
    check(node, &again, 5, "does not exist on node");
    check(node, &back, 0, "moved to");
    assert_eq!(together(&cluster, 3), from);
    assert_same(&old, &new);
}

#[test]
#[ignore = "requires root and dockerd"]
fn the_removal_of_a_volume_waits_for_the_last_instance_that_had_it() {
    let machines = DockerHosts::start("remove", 1);
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    // The process ignores this signal, so it exits only after the grace period.
    let slow = json!({"volumes": ["data:/data"], "stop": {"grace": "2s", "signal": "SIGWINCH"}});
    put(node, "db", &slow);
    together(&cluster, 1);
    check(node, &["comp", "rm", "db"], 0, "removed");

    check(node, &["volume", "rm", "data", "--yes"], 0, "removed");

    assert_eq!(node.instances(), [Value::Null; 0]);
    assert!(!machines.volume_dir(0, "data").exists());
}

fn wait_for_event(node: &Daemon, text: &str) {
    node.until(text, || code_and_text(node, &["events"]).1.contains(text));
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_missing_volume_blocks_its_component_until_the_operator_accepts_the_loss() {
    let machines = DockerHosts::start("missing", 2);
    let mut cluster = machines.cluster();
    put(&cluster.nodes[0], "db", &json!({"volumes": ["data:/data"]}));
    let bound_node = together(&cluster, 1);
    let other = 1 - bound_node;
    let move_away = ["volume", "move", "data", &format!("n{other}"), "--yes"];

    let killed = cluster.kill_9(bound_node);
    machines.engines[bound_node].clear();
    machines.engines[bound_node].call("DELETE", "/volumes/data", None);
    cluster.start_again(bound_node, killed);
    cluster.all_alive();

    let node = &cluster.nodes[bound_node];
    wait_for_event(node, "volume data is missing");
    check(node, &["volume", "ls"], 0, "no (missing)");
    // Retry, because the restarted node may not have received the target node's status yet.
    node.until("the move is refused", || {
        code_and_text(node, &move_away)
            .1
            .contains("volume data is missing")
    });
    assert!(!machines.volume_dir(bound_node, "data").exists());

    check(node, &["volume", "rm", "data", "--yes"], 0, "removed");
    check(node, &["restart", "db"], 0, "");
    assert_eq!(together(&cluster, 1), bound_node);

    // The loss of a moved volume must be detected even if no instance has mounted it on the target
    // node yet.
    check(node, &["stop", "db"], 0, "");
    check(node, &move_away, 0, "moved to");
    machines.engines[other].call("DELETE", "/volumes/data", None);
    let missing = format!("volume data is missing on node n{other}");
    check(node, &["start", "db"], 1, &missing);
    wait_for_event(node, &missing);
    assert!(!machines.volume_dir(other, "data").exists());

    let remove_old_copy = [
        "volume",
        "rm",
        "data",
        "--on",
        &format!("n{bound_node}"),
        "--yes",
    ];
    check(node, &remove_old_copy, 6, "the only one left");
    cluster.kill_9(other);
    check(
        &cluster.nodes[0],
        &remove_old_copy,
        6,
        "cannot verify the volume's copy",
    );
    assert!(machines.volume_dir(bound_node, "data").exists());
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_foreign_writer_blocks_a_takeover_but_a_sidecar_does_not_block_a_restart() {
    let machines = DockerHosts::start("takeover", 2);
    let engine = &machines.engines[1];
    let run = |service: &str, mode: &str| {
        let body = json!({
            "Image": IMAGE, "Env": ["PORT=8080"],
            "Labels": {"com.docker.compose.service": service},
            "HostConfig": {"Binds": [format!("shop_data:/data:{mode}")]},
        });
        engine.call(
            "POST",
            &format!("/containers/create?name=shop-{service}-1"),
            Some(&body),
        );
        engine.call("POST", &format!("/containers/shop-{service}-1/start"), None);
    };
    run("reader", "ro");
    run("backup", "rw");
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];

    // `deploy` refuses before it changes anything, whichever node has the container.
    let laptop = Workstation::new();
    let service = json!({"image": IMAGE, "pull_policy": "never", "volumes": ["data:/data"]});
    let project = json!({"name": "shop", "services": {"db": service}, "volumes": {"data": {}}});
    laptop.write("compose.yaml", &project.to_string());
    node.until("the plan warns", || {
        laptop
            .expect(3, node, "deploy --dry-run")
            .contains("shop-backup-1")
    });
    assert_has(
        &laptop.expect(6, node, "deploy --yes"),
        &["nothing was changed", "shop-backup-1", "shop_data"],
    );

    put(
        node,
        "db",
        &json!({"volumes": ["shop_data:/data"], "constraints": ["node=n1"]}),
    );
    wait_for_event(node, "docker stop shop-backup-1");
    assert_eq!(engine.containers().expect("a list").len(), 2);
    engine.call("POST", "/containers/shop-backup-1/stop?t=0", None);
    together(&cluster, 1);

    let stop = || {
        check(node, &["stop", "db"], 0, "");
        together(&cluster, 0);
    };
    stop();
    engine.call("POST", "/containers/shop-backup-1/start", None);
    check(node, &["start", "db"], 0, "");
    together(&cluster, 1);

    stop();
    run("db", "rw");
    check(node, &["start", "db"], 1, "docker stop shop-db-1");
    wait_for_event(node, "docker stop shop-db-1");

    // Once its component is removed, the volume may belong to another application again.
    check(node, &["comp", "rm", "db"], 0, "removed");
    cluster.everywhere("/v1/components/db", 404);
    for name in ["db", "backup"] {
        engine.call("POST", &format!("/containers/shop-{name}-1/stop?t=0"), None);
    }
    run("postgres", "rw");
    put(node, "db", &json!({"volumes": ["shop_data:/data"]}));
    wait_for_event(node, "docker stop shop-postgres-1");
}

/// Starts a container that mounts the volume `data`, which Docker creates if it is missing.
fn start_sidecar(engine: &Engine, mode: &str) {
    let binds = [format!("data:/data:{mode}")];
    let body = json!({"Image": IMAGE, "Env": ["PORT=8080"], "HostConfig": {"Binds": binds}});
    engine.call("POST", "/containers/create?name=sidecar", Some(&body));
    engine.call("POST", "/containers/sidecar/start", None);
}

/// Runs `change` while the node of a one-node cluster is down and its engine has no containers.
fn while_down(cluster: &mut Cluster, engine: &mut Engine, change: impl FnOnce(&mut Engine)) {
    let killed = cluster.kill_9(0);
    engine.clear();
    change(engine);
    cluster.start_again(0, killed);
}

/// Waits until db fails to start for this reason, then runs the command that the error suggests.
fn follow_remedy(node: &Daemon, reason: &str) {
    let remedy = ["volume", "accept", "data", "--on", "n0"];
    let error = format!(
        "{reason} on node n0; run `maelctl volume restore data`, or `maelctl {}`",
        remedy.join(" ")
    );
    node.until(&error, || {
        node.api("GET", "/v1/components/db", "").1.contains(&error)
    });
    assert!(!node.states().contains(&"ready".to_owned()));
    check(node, &remedy, 0, "accepted");
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_recreated_volume_blocks_its_component_until_the_operator_accepts_it() {
    let mut machines = DockerHosts::start("recreated", 1);
    let mut cluster = machines.cluster();
    let data = machines.volume_dir(0, "data");
    let engine = &mut machines.engines[0];
    put(&cluster.nodes[0], "db", &json!({"volumes": ["data:/data"]}));
    together(&cluster, 1);

    // The volume deleted in the first iteration was created by Maelstrom, and in the second by a
    // sidecar.
    for mode in ["ro", "rw"] {
        while_down(&mut cluster, engine, |engine| {
            engine.call("DELETE", "/volumes/data", None);
            start_sidecar(engine, mode);
        });
        let node = &cluster.nodes[0];
        std::fs::write(data.join("rows"), "restored").expect("a file");
        check(node, &["volume", "ls"], 0, "no (recreated)");
        check(
            node,
            &["volume", "rm", "data", "--yes"],
            6,
            "volume accept data",
        );
        follow_remedy(node, "removed and recreated");
        together(&cluster, 1);
        let files = data.read_dir().expect("a directory").flatten();
        assert_eq!(
            files.map(|file| file.file_name()).collect::<Vec<_>>(),
            ["rows"]
        );
    }

    while_down(&mut cluster, engine, |engine| {
        engine.call("DELETE", "/volumes/data", None)
    });
    follow_remedy(&cluster.nodes[0], "is missing");
    together(&cluster, 1);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_volume_is_recognized_by_either_marker_after_the_data_root_was_copied() {
    let mut machines = DockerHosts::start("copied", 1);
    let mut cluster = machines.cluster();
    let engine = &mut machines.engines[0];
    engine.call("POST", "/volumes/create", Some(&json!({"Name": "adopted"})));
    put(
        &cluster.nodes[0],
        "db",
        &json!({"volumes": ["data:/data", "adopted:/adopted"]}),
    );
    together(&cluster, 1);

    for lost in ["data/maelstrom.claimed", "metadata.db"] {
        while_down(&mut cluster, engine, |engine| {
            engine.stop();
            let script = r#"mv "$0" "$0.old" && cp -r "$0.old" "$0" && rm -r "$0.old" "$0/$1""#;
            let status = Command::new("sh")
                .args(["-c", script])
                .arg(engine.volumes())
                .arg(lost)
                .status();
            assert!(status.expect("it runs").success());
            engine.begin().expect("an engine");
        });
        together(&cluster, 1);
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn claims_follow_a_host_that_gets_a_new_node_id() {
    let machines = DockerHosts::start("rejoin", 1);
    let mut cluster = machines.cluster();
    let engine = &machines.engines[0];
    // A volume added later is not listed in the node binding.
    put(
        &cluster.nodes[0],
        "db",
        &json!({"constraints": ["node=n0"]}),
    );
    together(&cluster, 1);
    let db = json!({"constraints": ["node=n0"], "volumes": ["data:/data"]});
    check(&cluster.nodes[0], &["stop", "db"], 0, "");
    together(&cluster, 0);
    put(&cluster.nodes[0], "db", &db);
    check(&cluster.nodes[0], &["start", "db"], 0, "");
    together(&cluster, 1);

    for is_lost in [false, true] {
        let backups = tempfile::tempdir().expect("a directory");
        let backup = backups.path().join("backup").display().to_string();
        check(
            &cluster.nodes[0],
            &["backup", "run", "--file", &backup],
            0,
            "",
        );
        let old = cluster.nodes[0].get_json("/v1/components/db")["home"]["id"].clone();
        let (dir, site) = cluster.kill_9(0);
        engine.clear();
        if is_lost {
            engine.call("DELETE", "/volumes/data", None);
        }
        start_sidecar(engine, if is_lost { "ro" } else { "rw" });
        std::fs::remove_dir_all(&dir).expect("removed");
        let restore = Command::new(binary())
            .args(["restore", &backup, "--data-dir"])
            .arg(&dir)
            .status();
        assert!(restore.expect("it runs").success());
        cluster.start_again(0, (dir, site));

        let node = &cluster.nodes[0];
        check(
            node,
            &["node", "rm", old.as_str().expect("an ID"), "--yes"],
            0,
            "",
        );
        if is_lost {
            follow_remedy(node, "removed and recreated");
        }
        together(&cluster, 1);
    }
}
