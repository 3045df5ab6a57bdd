//! Fencing of a volume's former owner: at boot, and on contact.

use super::Fleet;
use crate::support::components::{container_with, host_programs};
use crate::support::successor::SuccessorProcess;

fn has_problem(fleet: &Fleet, host: usize, key: &str) -> bool {
    let problem = &fleet.node(host).get_json("/v1/overview")["problems"][key];
    problem.is_object() && problem["until"].is_null()
}

/// Deploys `db` on `n0` with a snapshot that lacks the last write.
fn start(test: &str, hosts: u8) -> Fleet {
    let fleet = Fleet::start(test, hosts);
    let pinned = serde_json::json!({"volumes": ["data:/data"], "constraints": ["node=n0"]});
    fleet.deploy_with("db", &pinned);
    fleet.write(0, "data", "saved");
    fleet.ok(1, "volume snapshot data");
    fleet.write(0, "data", "diverged");
    fleet
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn owner_that_is_upgraded_is_not_taken_for_lost() {
    let fleet = start("reload", 3);
    fleet.node(0).signal("USR2");
    // Pausing the successor keeps the node away until the requests have arrived.
    let successor = SuccessorProcess::of(fleet.node(0));
    successor.signal("STOP");
    std::thread::scope(|scope| {
        let node = fleet.node(1);
        let run = |args: &'static [&'static str]| {
            scope.spawn(move || crate::support::maelctl::code_and_text(node, args))
        };
        let plan = run(&["volume", "restore", "data", "--dry-run"]);
        let snapshot = run(&["volume", "snapshot", "data"]);
        scope.spawn(|| {
            std::thread::sleep(std::time::Duration::from_secs(1));
            successor.signal("CONT");
        });
        assert_eq!(fleet.read(2, "db"), "diverged");
        let (code, text) = plan.join().expect("a plan");
        assert!(code == 0 && text.contains("in place"), "{text}");
        let (code, text) = snapshot.join().expect("a snapshot");
        assert_eq!(code, 0, "{text}");
    });
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn former_owner_is_fenced_at_boot_and_keeps_its_diverged_copy() {
    let mut fleet = start("fence3", 3);
    fleet.power_off(0);
    fleet.await_membership();
    fleet.ok(1, "volume restore data --on n1 --yes");
    assert_eq!(fleet.await_ready("db"), 1);

    fleet.machines.hosts.split(&[0], &[1, 2]);
    fleet.boot(0);
    fleet.until("n0 is fenced", || has_problem(&fleet, 0, "fenced/n0"));
    assert_eq!(fleet.node(0).ask("db", "/").0, 503);
    assert!(fleet.node(0).instances().is_empty());
    assert!(fleet.ok(0, "comp show db").contains("node unfence n0"));
    fleet.fails(0, "run db -- true", "fenced");

    fleet.ok(0, "node unfence n0");
    assert_eq!(fleet.read(0, "db"), "diverged");

    // An adopted instance keeps serving behind the fence.
    fleet.until("n0 is unfenced", || !has_problem(&fleet, 0, "fenced/n0"));
    fleet.kill_daemon(0);
    fleet.boot(0);
    assert_eq!(fleet.read(0, "db"), "diverged");

    fleet.machines.hosts.heal();
    let is_diverged = || has_problem(&fleet, 1, "diverged-volume/n0");
    fleet.until("the copy is reported", is_diverged);
    assert_eq!(fleet.await_ready("db"), 1);
    assert_eq!(fleet.read(0, "db"), "saved");
    assert!(
        fleet
            .ok(0, "events")
            .contains("diverged copy of volume data")
    );
    for command in [
        "volume restore data --on n0 --yes",
        "volume move data n0 --yes",
    ] {
        fleet.fails(1, command, "volume rm data --on n0");
    }
    assert!(is_diverged());
    fleet.ok(1, "volume rm data --on n0 --yes");
    fleet.ok(1, "volume restore data --on n0 --yes");
    assert_eq!(fleet.read(0, "db"), "saved");
    fleet.until("the problem is resolved", || !is_diverged());
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn restore_in_a_pair_needs_force_and_fences_on_contact() {
    let mut fleet = start("fence2", 2);
    fleet.machines.hosts.split(&[0], &[1]);
    fleet.until("n0 is down", || has_problem(&fleet, 1, "node/n0"));
    fleet.fails(1, "volume restore data --on n1 --yes", "--force");
    fleet.ok(1, "volume restore data --on n1 --yes --force");
    assert_eq!(fleet.read(1, "db"), "saved");
    assert_eq!(fleet.read(0, "db"), "diverged");

    fleet.machines.hosts.heal();
    fleet.until("n0 has stopped its writer", || {
        let instances = fleet.node(0).instances();
        instances.len() == 1 && instances[0]["node"] == "n1"
    });
    assert_eq!(fleet.read(0, "db"), "saved");

    // The host rejoins with the same name and a new ID. Its copy still has writes of its own.
    fleet.power_off(0);
    fleet.await_membership();
    std::fs::remove_dir_all(fleet.data_dir(0)).expect("a data directory");
    fleet.boot(0);
    let mut status = String::new();
    fleet.until("status tells the two nodes apart", || {
        status = fleet.run(1, "status").1;
        status.contains("2 of 3 nodes up") && status.contains("now uses the name n0")
    });
    let id = &status.split_once("maelctl node rm ").expect(&status).1[..16];
    fleet.ok(1, &format!("node rm {id} --yes"));
    fleet.until("the copy is listed as diverged", || {
        fleet.run(1, "volume ls").1.contains("diverged copy")
    });
    fleet.ok(1, "volume rm data --on n0 --yes");
    assert!(fleet.snapshots(1, "data")[0]["expires"].is_null());
    fleet.ok(1, "volume snapshot data");
    assert_eq!(fleet.read(1, "db"), "saved");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn snapshots_stay_with_a_volume_whose_host_gets_a_new_node_id() {
    let mut fleet = start("reset", 2);
    let saved = fleet.snapshots(0, "data").remove(0);
    fleet.power_off(0);
    fleet.await_membership();
    fleet.ok(1, "node rm n0 --yes");
    std::fs::remove_dir_all(fleet.data_dir(0)).expect("a data directory");
    fleet.boot(0);
    fleet.await_ready("db");
    fleet.ok(0, "volume snapshot data");
    let id = saved["id"].as_str().expect("an ID");
    let plan = fleet.ok(0, &format!("volume restore data --at {id} --dry-run"));
    assert!(!plan.contains("deleted volume"), "{plan}");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn peers_behind_a_relay_count_towards_the_majority_at_boot() {
    let mut fleet = Fleet::start("relayed", 4);
    let pinned = serde_json::json!({"volumes": ["data:/data"], "constraints": ["node=n3"]});
    fleet.deploy_with("db", &pinned);
    fleet.write(3, "data", "saved");
    fleet.power_off(3);
    fleet.machines.hosts.split(&[3], &[1, 2]);
    fleet.boot(3);
    fleet.until("n3 serves", || fleet.node(3).ask("db", "/").0 == 200);
    assert_eq!(fleet.read(3, "db"), "saved");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn restore_saves_and_replaces_the_stale_copy_of_a_rolling_reboot() {
    let mut fleet = Fleet::start("stale", 3);
    let mut owner = fleet.deploy("db", "data");
    for _ in 0..2 {
        fleet.write(owner, "data", &format!("left on n{owner}"));
        owner = (owner + 1) % 3;
        fleet.ok(owner, &format!("volume move data n{owner} --yes"));
        assert_eq!(fleet.await_ready("db"), owner);
    }
    fleet.write(owner, "data", "saved");
    fleet.ok(owner, "volume snapshot data");
    fleet.power_off(owner);
    fleet.await_membership();

    let text = fleet.ok(
        (owner + 1) % 3,
        &format!("volume restore --from n{owner} --yes"),
    );
    let target = fleet.await_ready("db");
    assert_eq!(fleet.read(target, "db"), "saved");
    // The snapshot of the stale copy is never the default.
    fleet.ok(target, "volume restore data --yes");
    assert_eq!(fleet.read(target, "db"), "saved");
    let id = &text.split_once("was saved as snapshot ").expect(&text).1[..8];
    fleet.ok(target, &format!("volume restore data --at {id} --yes"));
    assert_eq!(fleet.read(target, "db"), format!("left on n{target}"));
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn the_copy_that_a_new_pin_leaves_behind_can_be_removed() {
    let fleet = start("repin", 2);
    fleet.ok(1, "comp set db --constraint node=n1 --allow-empty --wait");
    fleet.until("the copy is listed as stale", || {
        fleet.run(1, "volume ls").1.contains("stale copy")
    });
    fleet.fails(1, "volume rm data --on n1 --yes", "in use by component db");
    fleet.ok(1, "volume rm data --on n0 --yes");
    assert!(!fleet.volume_dir(0, "data").exists());
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_pin_changes_only_after_the_move_that_its_refusal_names() {
    let fleet = start("pin-move", 2);
    // The way back leads to a node with an outdated copy.
    for (from, to) in [(0, 1), (1, 0)] {
        let row = format!("written on n{from}");
        fleet.write(from, "data", &row);
        let pin = format!("comp set db --constraint node=n{to} --wait");
        let command = format!("volume move data n{to}");
        fleet.fails(from, &pin, &format!("`maelctl {command}`"));
        assert_eq!(fleet.await_ready("db"), from);

        fleet.ok(from, &format!("{command} --yes"));
        fleet.ok(from, &pin);
        assert_eq!(fleet.await_ready("db"), to);
        assert_eq!(fleet.read(to, "db"), row);
    }
}

/// Redis overwrites its environment, and only the kernel still knows whose process it is.
#[test]
#[ignore = "requires root, dockerd and the Debian databases"]
fn a_strict_singleton_is_killed_without_its_daemon_and_docker() {
    let mut fleet = Fleet::start("guard", 1);
    let redis = serde_json::json!({
        "entrypoint": ["/usr/bin/redis-server"], "port": 6379, "volumes": host_programs(),
        "singleton": "strict",
    });
    fleet
        .node(0)
        .put("components", "redis", &container_with(&redis));
    fleet.await_ready("redis");
    let container = fleet.machines.engines[0]
        .containers()
        .expect("a list")
        .remove(0);
    let pid = fleet
        .machines
        .docker(0, &format!("inspect -f {{{{.State.Pid}}}} {container}"));
    let is_alive =
        || std::fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|it| !it.is_empty());
    assert!(is_alive());

    fleet.machines.engines[0].signal("STOP");
    fleet.kill_daemon(0);

    fleet.until("the watchdog has killed it, and says so", || {
        let log = std::fs::read_to_string(fleet.data_dir(0).join("daemon.log"));
        !is_alive()
            && log
                .expect("a log")
                .contains("because its lease has expired")
    });
}
