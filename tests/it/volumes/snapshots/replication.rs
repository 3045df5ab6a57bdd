//! Tests the snapshot schedule, retention, and failures of the nodes that store replicas.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::Fleet;
use crate::support::cluster::index_of;
use crate::support::engine::IMAGE;

/// The hosts with an intact replica.
fn stored_on(snapshot: &Value) -> BTreeSet<usize> {
    let names = snapshot["stored_on"].as_array().into_iter().flatten();
    names.map(index_of).collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// The entries of one subdirectory in all of a host's repositories for the volume `data`.
fn repository_entries(fleet: &Fleet, host: usize, subdirectory: &str) -> Vec<PathBuf> {
    entries(&fleet.data_dir(host).join("snapshots/data"))
        .iter()
        .flat_map(|repository| entries(&repository.join(subdirectory)))
        .collect()
}

fn packs(fleet: &Fleet, host: usize) -> Vec<PathBuf> {
    let dirs = repository_entries(fleet, host, "data");
    dirs.iter().flat_map(|dir| entries(dir)).collect()
}

/// Waits until the latest snapshot has two replicas and matches `is_wanted`.
#[track_caller]
fn await_snapshot(fleet: &Fleet, host: usize, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let mut latest = Value::Null;
    fleet.until("the expected snapshot has two replicas", || {
        let snapshots = fleet.snapshots(host, "data");
        latest = snapshots.into_iter().next().unwrap_or_default();
        stored_on(&latest).len() == 2 && is_wanted(&latest)
    });
    latest
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn the_schedule_replicates_changes_and_prunes_expired_snapshots() {
    let fleet = Fleet::start("schedule", 3);
    let owner = fleet.deploy("db", "data");
    let peers = [(owner + 1) % 3, (owner + 2) % 3];
    fleet.write(owner, "data", "first");
    fleet.ok(owner, "volume set data --every 10s");
    let first = await_snapshot(&fleet, owner, |_| true);
    assert_eq!(stored_on(&first), peers.into());
    let first_packs = peers.map(|host| packs(&fleet, host)).concat();
    assert!(!first_packs.is_empty());

    // The snapshots of a small volume are pruned once eight have expired.
    let mut latest = first.clone();
    for round in 0..10 {
        fleet.write(owner, "data", &round.to_string());
        latest = await_snapshot(&fleet, owner, |next| next["id"] != latest["id"]);
    }
    // After the full hour, the first snapshot may be retained as an hourly one.
    let [first_hour, last_hour] =
        [&first, &latest].map(|snapshot| snapshot["taken"].as_str()?.get(..13));
    if first_hour == last_hour {
        assert_eq!(fleet.snapshots(owner, "data").len(), 3);
        fleet.until("the first snapshot's data is deleted", || {
            !first_packs.iter().any(|pack| pack.exists())
        });
    }
    fleet.write(owner, "data", "lost");
    let id = latest["id"].as_str().expect("an ID");
    fleet.ok(
        owner,
        &format!("volume restore data --at {id} --no-snapshot --yes"),
    );
    assert_eq!(fleet.read(owner, "db"), "9");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn the_schedule_saves_a_sleeping_volume_only_if_the_host_has_changed_it() {
    let fleet = Fleet::start("slept", 3);
    let file = json!({"name": "shop", "services": {"db": {
        "image": IMAGE, "volumes": ["data:/data"], "environment": {"BIND": "0.0.0.0"},
        "expose": [8080], "stop_grace_period": "1s",
        "x-maelstrom": {"pull": "never", "constraints": ["node=n0"], "http": {"host": "db"}},
    }}, "volumes": {"data": {"name": "data"}}});
    let path = fleet.dir.path().join("compose.yaml");
    std::fs::write(&path, file.to_string()).expect("a file");
    fleet.ok(0, &format!("deploy --idle 1s -f {}", path.display()));
    fleet.ok(0, "volume set data --every 10s");
    let next = |last: &Value| await_snapshot(&fleet, 0, |it| it["verified"] != last["verified"]);
    fleet.until("it is asleep", || fleet.node(0).instances().is_empty());
    let slept = next(&next(&await_snapshot(&fleet, 0, |_| true)));

    assert_eq!(next(&slept)["id"], slept["id"]);

    fleet.write(0, "data", "imported");
    let saved = await_snapshot(&fleet, 0, |it| it["id"] != slept["id"]);
    assert_eq!(fleet.node(0).instances().len(), 0);

    fleet.ok(0, "volume set data --every off");
    fleet.write(0, "data", "lost");
    let id = saved["id"].as_str().expect("an ID");
    fleet.ok(0, &format!("volume restore data --at {id} --yes"));
    assert_eq!(fleet.read(0, "db"), "imported");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_restore_survives_bit_rot_and_the_damaged_repository_is_replaced() {
    let mut fleet = Fleet::start("rot", 3);
    let owner = fleet.deploy("db", "data");
    let damaged = (owner + 1) % 3;
    let intact = (owner + 2) % 3;
    fleet.write(owner, "data", "first");
    // Otherwise the replica could be repaired before the test sees the damage.
    fleet.ok(owner, "volume set data --every off");
    fleet.ok(owner, "volume snapshot data");
    await_snapshot(&fleet, damaged, |_| true);
    for pack in packs(&fleet, damaged) {
        let mut bytes = std::fs::read(&pack).expect("a pack");
        bytes[20] ^= 1;
        std::fs::write(pack, bytes).expect("a pack");
    }

    // A node tries its own replica first.
    let clone = format!("volume restore data --as clone --on n{damaged} --yes");
    let output = fleet.ok(damaged, &clone);
    assert!(output.contains("to another snapshot replica"), "{output}");
    let row = std::fs::read(fleet.volume_dir(damaged, "clone").join("row"));
    assert_eq!(row.expect("a file"), b"first");

    fleet.until("the replica is marked as damaged", || {
        stored_on(&fleet.snapshots(owner, "data")[0]) == [intact].into()
    });
    fleet.ok(owner, "volume set data --every 10s");
    let repaired = await_snapshot(&fleet, owner, |_| true);
    fleet.power_off(intact);
    fleet.await_membership();
    fleet.write(owner, "data", "lost");
    let id = repaired["id"].as_str().expect("an ID");
    fleet.ok(
        owner,
        &format!("volume restore data --at {id} --no-snapshot --yes"),
    );
    assert_eq!(fleet.read(owner, "db"), "first");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn dead_nodes_and_full_disks_never_cost_the_last_good_snapshot() {
    let mut fleet = Fleet::powered_off("full", 4);
    for host in 0..4 {
        fleet.mount_disk(fleet.data_dir(host).join("snapshots"), "64m");
    }
    fleet.mount_disk(fleet.machines.engines[0].volumes(), "64m");
    fleet.boot_all();
    let db = serde_json::json!({"volumes": ["data:/data"], "constraints": ["node=n0"]});
    fleet.deploy_with("db", &db);
    let snapshot = |fleet: &Fleet, text: &str| {
        fleet.write(0, "data", text);
        fleet.ok(0, "volume snapshot data");
        fleet.snapshots(0, "data").remove(0)
    };
    let peers_except = |host| &BTreeSet::from([1, 2, 3]) - &BTreeSet::from([host]);

    let first: Vec<_> = stored_on(&snapshot(&fleet, "first")).into_iter().collect();
    let full = first[0];
    let dead = first[1];
    let ballast = fleet.disks[full].fill();
    assert_eq!(stored_on(&snapshot(&fleet, "second")), peers_except(full));
    std::fs::remove_file(ballast).expect("removed");
    fleet.power_off(dead);
    let good = snapshot(&fleet, "good");
    assert_eq!(stored_on(&good), peers_except(dead));

    for disk in &fleet.disks[..4] {
        disk.fill();
    }
    fleet.write(0, "data", "unsaved");
    fleet.fails(
        0,
        "volume snapshot data",
        "not enough disk space for snapshots",
    );

    // A second copy would fit on the disk, but not above the reserve for applications.
    let large = fleet.volume_dir(0, "data").join("large");
    std::fs::write(&large, vec![1; 24 << 20]).expect("a file");
    fleet.fails(
        0,
        "volume snapshot data",
        "no space left to snapshot volume",
    );
    assert_eq!(fleet.read(0, "db"), "unsaved");
    std::fs::remove_file(large).expect("removed");

    fleet.ok(0, "volume restore data --no-snapshot --yes");
    assert_eq!(fleet.read(0, "db"), "good");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_moved_volume_is_snapshotted_and_a_replica_on_a_down_node_is_marked() {
    let mut fleet = Fleet::start("moved", 3);
    let source = fleet.deploy("db", "data");
    let target = (source + 1) % 3;
    let other = (source + 2) % 3;
    fleet.write(source, "data", "first");
    fleet.ok(source, &format!("volume move data n{target} --yes"));
    let snapshot = await_snapshot(&fleet, target, |_| true);
    assert_eq!(stored_on(&snapshot), [source, other].into());

    fleet.power_off(source);
    let locations = format!("n{other},n{source} (down)");
    fleet.until("the replica is marked as down", || {
        let listing = fleet.run(target, "volume ls").1;
        listing.contains(&locations)
    });
    assert!(fleet.protection(target)["backed_up_at"].is_string());
    fleet.power_off(other);
    fleet.until("no backup is reachable", || {
        fleet.protection(target)["backed_up_at"].is_null()
    });

    // Either node can go, but only --force gives up the last replica.
    fleet.ok(target, &format!("node rm n{source} --yes"));
    let remove = format!("node rm n{other} --yes");
    fleet.fails(target, &remove, &format!("node rm n{other} --force"));
    fleet.ok(target, &format!("{remove} --force"));
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_volume_is_read_once_and_a_failed_upload_is_retried_without_a_new_snapshot() {
    let fleet = Fleet::start("retry", 3);
    let owner = fleet.deploy("db", "data");
    // Only a large volume is worth that.
    let large = std::fs::File::create(fleet.volume_dir(owner, "data").join("large"));
    large
        .and_then(|file| file.set_len(129 << 20))
        .expect("a file");
    let faults = [0, 1, 2].map(|host| fleet.restic_file(host, "fail-copy"));
    for fault in &faults {
        std::fs::write(fault, "").expect("a file");
    }
    fleet.write(owner, "data", "first");
    assert!(
        fleet
            .ok(owner, "volume snapshot data")
            .contains("under-replicated")
    );
    let first = fleet.snapshots(owner, "data").remove(0);
    assert!(fleet.ok(owner, "volume ls").contains("injected failure"));

    // The home stands in for a peer that cannot copy its replica.
    fleet.write(owner, "data", "second");
    std::fs::remove_file(&faults[owner]).expect("removed");
    assert_eq!(await_snapshot(&fleet, owner, |_| true)["id"], first["id"]);
    let log = || std::fs::read_to_string(fleet.restic_file(owner, "log")).expect("a log");
    let before = log();
    assert_eq!(before.matches("backup").count(), 1, "{before}");

    // Otherwise the second replica goes straight from one peer to the other.
    for peer in [1, 2] {
        std::fs::remove_file(&faults[(owner + peer) % 3]).expect("removed");
    }
    fleet.ok(owner, "volume snapshot data");
    await_snapshot(&fleet, owner, |it| it["id"] != first["id"]);
    assert_eq!(
        log().matches("copy").count(),
        before.matches("copy").count()
    );
}
