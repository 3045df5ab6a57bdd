//! Snapshots and restores on disks that are nearly full.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::Fleet;
use crate::support::daemon::consistently;

#[test]
#[ignore = "requires root, dockerd, restic and XFS"]
fn with_reflinks_a_volume_may_fill_most_of_its_disk() {
    let mut fleet = Fleet::powered_off("reflink", 1);
    fleet.format_volumes(0, "xfs", "400M");
    fleet.boot_all();
    fleet.deploy("db", "data");
    let live = fleet.volume_dir(0, "data");
    fs::write(live.join("idle"), vec![1; 210 << 20]).expect("a file");
    let idle = File::open(live.join("idle")).expect("a file");
    let long_ago = UNIX_EPOCH + Duration::from_secs(1);
    idle.set_modified(long_ago).expect("a time");
    assert!(fleet.run(0, "doctor").1.contains("cloned with reflinks"));

    let staged = live.with_file_name("maelstrom/staging/data");
    for text in ["first", "second"] {
        fleet.write(0, "data", text);
        fleet.snapshot(0, "data");
        assert!(staged.join("idle").exists() && !staged.join("row").exists());
    }
    let instances = fleet.ok(0, "ps -o name");
    fleet.fails(0, "volume restore data --yes", "not enough disk space");
    assert_eq!(fleet.ok(0, "ps -o name"), instances);

    fs::remove_file(live.join("idle")).expect("removed");
    drop(idle);
    let id = fleet.snapshots(0, "data")[0]["id"].clone();
    fleet.write(0, "data", "third");
    fleet.snapshot(0, "data");
    // XFS frees the space of a deleted file in the background.
    let restore = format!(
        "volume restore data --at {} --yes",
        id.as_str().expect("an ID")
    );
    fleet.until("the restore fits", || fleet.run(0, &restore).0 == 0);
    assert_eq!(fleet.read(0, "db"), "second");
    assert!(fs::read(live.join("idle")).expect("a file") == vec![1; 210 << 20]);
}

#[test]
#[ignore = "requires root, dockerd, restic and XFS"]
fn with_reflinks_a_snapshot_gives_way_to_a_volume_that_is_overwritten() {
    let mut fleet = Fleet::powered_off("overwrite", 1);
    fleet.format_volumes(0, "xfs", "400M");
    fleet.boot_all();
    fleet.deploy("db", "data");
    let table = fleet.volume_dir(0, "data").join("table");
    fs::write(&table, vec![1; 170 << 20]).expect("a file");
    let clone = fleet
        .volume_dir(0, "data")
        .with_file_name("maelstrom/staging/data/table");
    let client = fleet.spawn(0, "volume snapshot data");
    // A stopped restic stands for an upload that takes long.
    let restic = || {
        let all = procfs::process::all_processes()
            .expect("processes")
            .flatten();
        let mut children = all.filter(|process| {
            process
                .stat()
                .is_ok_and(|stat| stat.ppid == fleet.node(0).pid().cast_signed())
        });
        let backup = children.find(|process| {
            process
                .cmdline()
                .is_ok_and(|line| line.iter().any(|word| word == "backup"))
        });
        Pid::from_raw(backup?.pid)
    };
    fleet.until("the upload begins", || {
        restic().is_some_and(|pid| kill_process(pid, Signal::STOP).is_ok())
    });

    let mut file = File::options().write(true).open(&table).expect("a file");
    for _ in 0..170 {
        // Slower than the daemon checks the disk.
        std::thread::sleep(Duration::from_millis(40));
        file.write_all(&vec![2; 1 << 20])
            .expect("room for the application");
    }
    let output = client.wait_with_output().expect("a status");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("the disk filled up"),
        "{output:?}"
    );
    assert!(!clone.exists());
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn without_reflinks_a_volume_that_fits_twice_is_restored_in_place() {
    let mut fleet = Fleet::powered_off("twice", 1);
    fleet.mount_disk(fleet.machines.engines[0].volumes(), "160m");
    fleet.boot_all();
    fleet.deploy("db", "data");
    assert!(fleet.run(0, "doctor").1.contains("has no reflinks"));
    fs::write(fleet.volume_dir(0, "data").join("large"), vec![1; 56 << 20]).expect("a file");
    fleet.write(0, "data", "first");
    fleet.snapshot(0, "data");
    assert!(fleet.run(0, "doctor").1.contains("no longer fit"));

    fleet.write(0, "data", "second");
    let text = fleet.ok(0, "volume restore data --yes");
    assert_eq!(fleet.read(0, "db"), "first");
    let id = &text.split_once("volume restore data --at ").expect(&text).1[..8];
    fleet.ok(0, &format!("volume restore data --at {id} --yes"));
    assert_eq!(fleet.read(0, "db"), "second");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_full_repository_gives_up_old_snapshots() {
    let mut fleet = Fleet::powered_off("evict", 1);
    // Three snapshots fit beside the reserve for applications.
    fleet.mount_disk(fleet.data_dir(0).join("snapshots"), "64m");
    fleet.boot_all();
    fleet.deploy("db", "data");
    let random = File::open("/dev/urandom").expect("a device");
    for round in 0..6 {
        let mut table = File::create(fleet.volume_dir(0, "data").join("table")).expect("a file");
        io::copy(&mut (&random).take(10 << 20), &mut table).expect("written");
        fleet.write(0, "data", &round.to_string());
        fleet.until("there is room", || {
            assert!(round == 0 || !fleet.snapshots(0, "data").is_empty());
            fleet.run(0, "volume snapshot data").0 == 0
        });
    }
    assert!(fleet.ok(0, "events").contains("to free up disk space"));
    fleet.write(0, "data", "lost");
    fleet.ok(0, "volume restore data --no-snapshot --yes");
    assert_eq!(fleet.read(0, "db"), "5");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_full_repository_keeps_the_snapshots_that_a_restore_has_yet_to_read() {
    let mut fleet = Fleet::powered_off("spare", 1);
    fleet.mount_disk(fleet.data_dir(0).join("snapshots"), "64m");
    fleet.boot_all();
    let fill = |volume: &str, mebibytes: u64| {
        let random = File::open("/dev/urandom").expect("a device");
        let mut table = File::create(fleet.volume_dir(0, volume).join("table")).expect("a file");
        io::copy(&mut random.take(mebibytes << 20), &mut table).expect("written");
    };
    fleet.deploy("db", "second");
    for _ in 0..3 {
        fill("second", 10);
        fleet.snapshot(0, "second");
    }
    fleet.deploy_with("db", &json!({"volumes": ["first:/first", "second:/data"]}));
    fleet.until("both are mounted", || fleet.volume_dir(0, "first").exists());
    fleet.snapshot(0, "second");
    fleet.deploy("other", "other");

    let both = "volume restore first second --no-snapshot --yes";
    let restore = fleet.hold(0, both, 0, "restore");
    // As large as the disk, so that no other pruning can make room for it.
    fill("other", 64);
    let evictions = || fleet.ok(0, "events").matches("to free up").count();
    let before = evictions();
    let evicts = || {
        assert_ne!(fleet.run(0, "volume snapshot other").0, 0);
        evictions() > before
    };
    consistently(Duration::from_secs(30), "the snapshots stay", || !evicts());
    fleet.release(0, "restore");
    let output = restore.wait_with_output().expect("a status");
    assert!(output.status.success(), "{output:?}");
    fleet.until("a snapshot is given up", evicts);
}
