//! Restores and clones: their results, their failures and their authorization.
//!
//! Each test runs several scenarios, because starting the hosts takes longer than any of them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use serde_json::{Value, json};

use super::Fleet;
use crate::support::daemon::consistently;
use crate::support::engine::IMAGE;

#[test]
#[ignore = "requires root, dockerd and restic"]
fn volumes_are_restored_and_cloned_through_any_node() {
    let fleet = Fleet::start("restore", 2);
    let owner = fleet.deploy("db", "data");
    let via = 1 - owner;
    fleet.fails(via, "volume restore nothing --yes", "does not exist");
    // A minute after a restore, the schedule would replace the latest snapshot.
    fleet.ok(owner, "volume set data --every off");
    fleet.write(owner, "data", "first");
    fleet.snapshot(owner, "data");

    in_place_restore_can_be_undone(&fleet, owner, via);
    replaced_data_is_uploaded_while_the_service_runs_and_survives_a_failure(&fleet, owner);
    clone_leaves_the_original_unchanged(&fleet, owner, via);
    cp_moves_data_between_volumes(&fleet, owner, via);
    only_running_containers_block_a_restore(&fleet, via);
    token_reaches_only_its_own_volumes(&fleet, owner);
    missing_or_deleted_volume_is_restored(&fleet, owner);
}

fn in_place_restore_can_be_undone(fleet: &Fleet, owner: usize, via: usize) {
    fleet.write(owner, "data", "second");
    fleet.fails(via, "volume restore data", "--yes");
    fleet.fails(via, "volume restore data --at 1d --yes", "no snapshot");
    for typo in ["2", "2hh", "2090-01-01T00:00:00Z"] {
        let line = format!("volume restore data --at {typo} --yes");
        fleet.fails(via, &line, "--at: ");
    }
    let plan = fleet.ok(via, "volume restore data --dry-run");
    assert!(
        plan.contains(&format!("in place on node n{owner}")),
        "{plan}"
    );
    assert_eq!(fleet.read(via, "db"), "second");

    let (_, plan) = fleet
        .node(via)
        .api("POST", "/v1/restores/plan", r#"{"volumes": ["data"]}"#);
    let output = fleet.ok(via, "volume restore data --yes");
    assert_eq!(fleet.read(via, "db"), "first");
    let undo = output
        .split('`')
        .find_map(|part| part.strip_prefix("maelctl volume restore"));
    fleet.ok(
        via,
        &format!("volume restore {} --yes", undo.expect(&output)),
    );
    assert_eq!(fleet.read(via, "db"), "second");

    let plan: Value = serde_json::from_str(&plan).expect(&plan);
    fleet
        .node(via)
        .api("POST", "/v1/restores", &plan["steps"][0].to_string());
    fleet.until("the outdated plan is rejected", || {
        fleet
            .ok(owner, "events")
            .contains("since this restore was planned")
    });
    assert_eq!(fleet.read(via, "db"), "second");
}

fn replaced_data_is_uploaded_while_the_service_runs_and_survives_a_failure(
    fleet: &Fleet,
    owner: usize,
) {
    let before = fleet.snapshots(owner, "data");
    let restore = fleet.hold(owner, "volume restore data --yes", owner, "backup");
    assert_eq!(fleet.read(owner, "db"), "first");
    fleet.release(owner, "backup");
    assert!(
        restore
            .wait_with_output()
            .expect("a status")
            .status
            .success()
    );

    fleet.write(owner, "data", "second");
    let failure = fleet.restic_file(owner, "fail-backup");
    fs::write(&failure, "").expect("a file");
    let output = fleet.ok(owner, "volume restore data --yes");
    assert!(output.contains("is not saved yet"), "{output}");
    fs::remove_file(failure).expect("a file");

    let displaced = || {
        let mut all = fleet.snapshots(owner, "data");
        all.retain(|it| {
            it["trigger"] == "restore" && before.iter().all(|old| old["id"] != it["id"])
        });
        all
    };
    fleet.until("the upload is repeated", || displaced().len() == 2);
    let id = displaced()[0]["id"].as_str().expect("an ID").to_owned();
    fleet.ok(
        owner,
        &format!("volume restore data --at {id} --no-snapshot --yes"),
    );
    assert_eq!(fleet.read(owner, "db"), "second");
}

fn clone_leaves_the_original_unchanged(fleet: &Fleet, owner: usize, via: usize) {
    fleet.ok(owner, &format!("volume restore data --as copy --on n{via}"));
    fleet.fails(via, "volume restore data --as copy", "already exists");
    fleet.fails(
        via,
        "volume restore data --as ../x",
        "is not a valid Docker name",
    );
    assert_eq!(fleet.deploy("staging", "copy"), via);
    assert_eq!(fleet.read(via, "staging"), "first");
    assert_eq!(fleet.read(via, "db"), "second");
}

fn cp_moves_data_between_volumes(fleet: &Fleet, owner: usize, via: usize) {
    let source = fleet.volume_dir(owner, "data");
    let target = fleet.volume_dir(via, "copy");
    let file = source.join("file");
    let content = vec![7; 3 << 20];
    fs::write(&file, &content).expect("a file");
    chown(&file, Some(70), Some(71)).expect("root");
    fs::set_permissions(&file, Permissions::from_mode(0o640)).expect("a mode");
    symlink("/etc/passwd", source.join("soft")).expect("a link");

    let copy = fleet.dir.path().join("files").display().to_string();
    fleet.ok(via, &format!("cp -a db:/data/. {copy}"));
    // This is how the files of a database are replaced.
    fleet.ok(owner, "stop staging");
    fleet.ok(owner, &format!("cp -a --new {copy}/. staging:/data"));
    fleet.fails(
        owner,
        &format!("cp --new {copy} staging:/tmp"),
        "in no volume",
    );
    fleet.ok(owner, "start staging");
    fleet.until("the start reaches the other node", || {
        let (_, body) = fleet.node(via).ask("staging", "/read?path=/data/row");
        !body.contains(r#""code":"stopped""#)
    });
    assert_eq!(fleet.read(via, "staging"), "second");
    let metadata = |path: &Path| {
        let stat = path.metadata().expect("a file");
        (stat.uid(), stat.gid(), stat.mode(), stat.mtime())
    };
    assert_eq!(metadata(&target.join("file")), metadata(&file));
    assert!(fs::read(target.join("file")).expect("a file") == content);
    assert!(target.join("soft").is_symlink());
}

fn only_running_containers_block_a_restore(fleet: &Fleet, host: usize) {
    let engine = &fleet.machines.engines[host];
    let container = json!({"Image": IMAGE, "HostConfig": {"Binds": ["copy:/data"]}});
    engine.call("POST", "/containers/create?name=old", Some(&container));
    engine.call("POST", "/containers/old/start", None);
    fleet.snapshot(host, "copy");
    let instances = fleet.ok(host, "ps -o name");
    fleet.fails(host, "volume restore copy --yes", "in use by container old");
    assert_eq!(fleet.ok(host, "ps -o name"), instances);
    engine.call("POST", "/containers/old/stop?t=0", None);
    fleet.ok(host, "volume restore copy --yes");
}

fn token_reaches_only_its_own_volumes(fleet: &Fleet, host: usize) {
    let token = |arguments: &str| {
        let output = fleet.ok(host, &format!("token create {arguments}"));
        let token = output
            .split_whitespace()
            .find(|word| word.starts_with("maelapi1-"));
        token.expect(&output).to_owned()
    };
    let own = token("own --role deploy --only db*");
    // This token's scope includes the volume's name, but not the component that mounts it.
    let other = token("other --role deploy --only data*");
    let viewer = token("viewer --role view");
    let unmanaged = json!({"Name": "db_unmanaged"});
    fleet.machines.engines[host].call("POST", "/volumes/create", Some(&unmanaged));
    for (token, line) in [
        (&other, "restore data --yes"),
        (&other, "restore data --as data2"),
        (&viewer, "restore data --yes"),
        (&own, "set data --keep 1d"),
        (&own, "restore data --force --yes"),
        (&own, "restore data --as elsewhere"),
    ] {
        fleet.fails(host, &format!("--token {token} volume {line}"), "may not");
    }
    let overwrite = format!("--token {own} volume restore data --as db_unmanaged --on n{host}");
    fleet.fails(host, &overwrite, "db_unmanaged");
    fleet.ok(
        host,
        &format!("--token {own} volume restore data --as db_copy"),
    );
    fleet.ok(host, &format!("--token {own} volume set data --keep 30d"));
    let put = format!(
        "comp put db-root --image {} --pull never --privileged --volume db_copy:/data",
        IMAGE
    );
    fleet.fails(host, &put, "token own can change project db-root");
    let privileged = json!({"image": IMAGE, "volumes": ["db_copy:/data", "/etc:/host:ro"]});
    fleet.node(host).put("components", "root", &privileged);
    fleet.fails(
        host,
        &format!("--token {own} volume restore db_copy --yes"),
        "may not",
    );
}

fn missing_or_deleted_volume_is_restored(fleet: &Fleet, owner: usize) {
    fleet.ok(owner, "stop db");
    fleet.until("the volume is unused", || {
        let volumes = fleet.node(owner).get_json("/v1/volumes");
        let mut volumes = volumes["items"].as_array().into_iter().flatten();
        volumes.any(|volume| volume["name"] == "data" && volume["in_use"] == false)
    });
    fleet.machines.engines[owner].call("DELETE", "/volumes/data", None);
    fleet
        .node(owner)
        .api("DELETE", "/v1/components/db/stop", "");
    fleet.until("the start fails", || {
        fleet.node(owner).ask("db", "/").1.contains("is missing")
    });
    fleet.ok(owner, "volume restore --all --yes");
    assert_eq!(fleet.read(owner, "db"), "first");
    assert_eq!(fleet.read(owner, "staging"), "second");

    fleet.node(owner).api("DELETE", "/v1/components/db", "");
    fleet.ok(owner, "volume rm data --yes");
    fleet.ok(owner, "volume restore data --yes");
    assert_eq!(fleet.read(fleet.deploy("db", "data"), "db"), "first");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn concurrent_or_interrupted_restores_keep_the_last_good_copy() {
    let mut fleet = Fleet::start("races", 3);
    // The instance ignores SIGTERM, so whatever stops it waits until the test kills it.
    let definition = json!({
        "volumes": ["data:/data", "scratch:/scratch"], "constraints": ["node=n0"],
        "env": {"BIND": "0.0.0.0", "IGNORE_TERM": "1"}, "stop": {"grace": "2m"},
    });
    fleet.deploy_with("db", &definition);
    fleet.ok(0, "volume set scratch --every off");
    fleet.write(0, "data", "first");
    fleet.snapshot(0, "data");
    fleet.write(0, "data", "second");

    // The target loses power after the download.
    let restore = fleet.spawn(1, "volume restore data --yes");
    fleet.await_stopping(0);
    fleet.fails(2, "volume restore data --yes", "busy with another restore");
    fleet.power_off(0);
    fleet.boot_all();
    expect_failure(restore, "rerun the command");
    assert_eq!(fleet.read(fleet.await_ready("db"), "db"), "second");
    let restore = fleet.spawn(1, "volume restore data --no-snapshot --yes");
    fleet.await_stopping(0);
    fleet.machines.engines[0].clear();
    let output = restore.wait_with_output().expect("a status");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fleet.read(1, "db"), "first");

    // A move blocks a restore only while its source is alive.
    fleet.deploy_with(
        "cache",
        &json!({"volumes": ["cache:/data"], "constraints": ["node=n0"]}),
    );
    fleet.ok(0, "volume set cache --every off");
    let moving = fleet.spawn(1, "volume move data n1 --yes");
    fleet.await_stopping(0);
    fleet.fails(0, "volume restore data --yes", "is being moved");
    fleet.power_off(0);
    fleet.await_membership();
    expect_failure(moving, "is down");

    // No volume starts empty unless the operator says so.
    for part in ["scratch has no snapshot", "cache has no snapshot"] {
        fleet.fails(2, "volume restore --from n0 --on n2 --yes", part);
    }

    // Of two restores on different nodes, the later one wins.
    let restore = "volume restore data scratch --allow-empty --yes";
    let earlier = fleet.hold(1, &format!("{restore} --on n1"), 1, "restore");
    let output = fleet.ok(2, &format!("{restore} --on n2"));
    for part in [
        "scratch: no snapshot available, will be recreated empty",
        "any new writes there will be lost",
    ] {
        assert!(output.contains(part), "{output}");
    }
    fleet.release(1, "restore");
    expect_failure(earlier, "superseded");
    assert!(!fleet.volume_dir(1, "data").exists());
    assert_eq!(fleet.read(2, "db"), "first");
    let recreate = "volume restore cache --allow-empty --yes";
    fleet.fails(1, recreate, "has the constraint node=n0");
    fleet.ok(1, &format!("{recreate} --on n1"));
    fleet.await_ready("cache");
    fleet.power_off(2);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_slow_snapshot_does_not_block_other_volumes() {
    let fleet = Fleet::start("snap-fair", 1);
    let node = fleet.node(0);
    for name in ["hog", "data"] {
        fleet.deploy(name, name);
        fleet.write(0, name, "first");
        fleet.snapshot(0, name);
    }
    fleet.write(0, "data", "second");
    fleet.snapshot(0, "data");
    let mut slow = fleet.hold(0, "volume snapshot hog", 0, "backup");

    let mut waiting = fleet.spawn(0, "volume restore hog --yes");
    for _ in 0..40 {
        node.api("POST", "/v1/volumes/hog/snapshots", "");
    }
    fleet.fails(0, "volume snapshot hog", "pending operations");
    fleet.write(0, "data", "third");
    fleet.ok(0, "volume restore data --no-snapshot --yes");
    assert_eq!(fleet.read(0, "data"), "second");
    for client in [&mut slow, &mut waiting] {
        client.kill().expect("a process");
        client.wait().expect("a status");
    }
    fleet.release(0, "backup");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn sparse_files_and_hard_links_cannot_hold_the_restore_lock() {
    let fleet = Fleet::start("snap-holes", 1);
    fleet.deploy("data", "data");
    fleet.write(0, "data", "first");
    fleet.snapshot(0, "data");

    // The file alone is within the limit.
    let dir = fleet.volume_dir(0, "data");
    let file = fs::File::create(dir.join("sparse")).expect("a file");
    file.set_len(1 << 40).expect("a hole");
    for link in 0..500 {
        fs::hard_link(dir.join("sparse"), dir.join(link.to_string())).expect("a link");
    }
    fleet.fails(0, "volume snapshot data", "sparse files and hard links");
    fleet.fails(0, "volume restore data --yes", "--no-snapshot");
    fleet.ok(0, "volume restore data --yes --no-snapshot");
    assert_eq!(fleet.read(0, "data"), "first");
    fleet.snapshot(0, "data");
}

/// Asserts that a command fails with a message that contains `part`.
#[track_caller]
fn expect_failure(command: Child, part: &str) {
    let output = command.wait_with_output().expect("a status");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && errors.contains(part),
        "{errors}"
    );
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_pinned_volume_waits_for_its_replaced_host_and_is_restored_at_the_first_attempt() {
    let mut fleet = Fleet::start("replaced", 2);
    let pinned = json!({"volumes": ["data:/data"], "constraints": ["node=n1"]});
    fleet.deploy_with("db", &pinned);
    fleet.write(1, "data", "saved");
    fleet.snapshot(1, "data");
    fleet.fails(0, "node drain n1 --move-volumes", "constraint node=n1");

    fleet.destroy_disk(1);
    fleet.await_membership();
    fleet.ok(0, "node rm n1 --yes");
    fleet.fails(0, "volume restore --all --yes", "constraint node=n1");
    fleet.boot_all();
    fleet.until("the new host can restore", || {
        fleet.run(0, "volume restore --all --dry-run").0 == 0
    });

    // Meanwhile, the host has a volume of the lost node's name, and has never met that node.
    let restore = fleet.hold(0, "volume restore --all --yes", 1, "restore");
    let home = || fleet.node(0).get_json("/v1/components/db")["home"]["id"].clone();
    let lost = home();
    // Each node checks its volumes every ten seconds.
    consistently(Duration::from_secs(15), "db stays pinned", || {
        home() == lost
    });
    fleet.release(1, "restore");
    let output = restore.wait_with_output().expect("a status");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fleet.await_ready("db"), 1);
    assert_eq!(fleet.read(0, "db"), "saved");
}
