//! Kills a daemon at each step of a snapshot, a restore and a move. Repeating the command must then
//! succeed without any cleanup. `freeze.rs` covers the freeze.

use std::process::Child;

use serde_json::json;

use super::Fleet;
use crate::support::disk::SlowCommits;
use crate::support::successor::SuccessorProcess;

/// A point at which a command can be held.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// The host is about to run this restic subcommand.
    Restic(usize, &'static str),
    /// The peer of `n0` that has the first replica is about to copy it to the other.
    Copy,
    /// The instance on this host is stopping.
    Stopping(usize),
    /// The data on `target` has been replaced, and `committer` has not recorded that.
    Swapped { target: usize, committer: usize },
}

/// Deploys `db` on `n0`. Its instances take long enough to stop for a test to notice.
fn start(test: &str) -> Fleet {
    let fleet = Fleet::start(test, 3);
    let definition = json!({
        "volumes": ["data:/data"], "constraints": ["node=n0"],
        "env": {"BIND": "0.0.0.0", "IGNORE_TERM": "1"}, "stop": {"grace": "2s"},
    });
    fleet.deploy_with("db", &definition);
    fleet
}

/// Runs `line` through `n2` up to `step`, and restarts the daemon of `victim` with SIGKILL.
fn crash(fleet: &mut Fleet, line: &str, step: Step, victim: usize) {
    let mut slow = None;
    let mut client: Child = match step {
        Step::Restic(host, subcommand) => fleet.hold(2, line, host, subcommand),
        Step::Copy => {
            for peer in [1, 2] {
                fleet.delay(peer, "copy");
            }
            let client = fleet.spawn(2, line);
            let is_held = |peer| fleet.restic_file(peer, "held").exists();
            fleet.until("a peer runs restic copy", || is_held(1) || is_held(2));
            client
        }
        Step::Stopping(host) => {
            let client = fleet.spawn(2, line);
            fleet.await_stopping(host);
            client
        }
        Step::Swapped { target, committer } => {
            let row = || std::fs::read(fleet.volume_dir(target, "data").join("row")).ok();
            let before = row();
            slow = Some(SlowCommits::inject(fleet.node(committer)));
            let client = fleet.spawn(2, line);
            // Polls faster than `Fleet::until`, because the commit follows at once.
            fleet
                .node(2)
                .until("the data is swapped", || row() != before);
            client
        }
    };
    fleet.node(victim).signal("KILL");
    drop(slow);
    fleet.kill_daemon(victim);
    match step {
        Step::Restic(host, subcommand) => fleet.release(host, subcommand),
        Step::Copy => {
            fleet.release(1, "copy");
            fleet.release(2, "copy");
        }
        Step::Stopping(_) | Step::Swapped { .. } => {}
    }
    fleet.boot_all();
    client.kill().expect("a process");
    client.wait().expect("a status");
}

/// Repeats a command. It may only be refused while the other nodes finish the previous attempt.
#[track_caller]
fn repeat(fleet: &Fleet, line: &str) {
    fleet.until(line, || {
        let (code, text) = fleet.run(2, line);
        assert!(
            code == 0 || text.contains("try again") || text.contains("move failed"),
            "{line}: {text}"
        );
        code == 0
    });
}

/// The ID of the latest displaced snapshot.
fn displaced(fleet: &Fleet) -> Option<String> {
    let all = fleet.snapshots(0, "data");
    let latest = all.iter().find(|it| it["trigger"] == "restore")?;
    latest["id"].as_str().map(str::to_owned)
}

#[test]
#[ignore = "requires root, dockerd, restic and strace"]
fn a_snapshot_and_a_restore_survive_a_kill_at_each_step() {
    let mut fleet = start("kill-restore");
    // Only the replicas of a large volume are copied from each other.
    let large = fleet.volume_dir(0, "data").join("large");
    std::fs::File::create(&large)
        .and_then(|file| file.set_len(129 << 20))
        .expect("a file");
    for (step, victim) in [
        (Step::Restic(0, "init"), 0),
        (Step::Restic(0, "backup"), 0),
        (Step::Copy, 0),
        (Step::Copy, 1),
        (Step::Copy, 2),
    ] {
        fleet.write(0, "data", "saved");
        crash(&mut fleet, "volume snapshot data", step, victim);
        assert_eq!(fleet.read(2, "db"), "saved");
    }
    std::fs::remove_file(large).expect("removed");
    fleet.snapshot(0, "data");
    // A scheduled snapshot would become the one to restore.
    fleet.ok(0, "volume set data --every off");

    let swapped = |host| Step::Swapped {
        target: host,
        committer: host,
    };
    for (step, target) in [
        (Step::Restic(0, "restore"), 0),
        (Step::Stopping(0), 0),
        (Step::Restic(0, "backup"), 0),
        (swapped(0), 0),
        (swapped(1), 1),
    ] {
        let line = format!("volume restore data --on n{target} --yes");
        fleet.write(0, "data", "newer");
        let before = displaced(&fleet);
        crash(&mut fleet, &line, step, target);
        if matches!(step, Step::Restic(_, "restore") | Step::Stopping(_)) {
            let row = fleet.read(fleet.await_ready("db"), "db");
            assert_eq!(row, "newer", "{step:?}");
        } else if target == 0 {
            fleet.until("the replaced data is saved", || displaced(&fleet) != before);
            let id = displaced(&fleet).expect("a snapshot");
            repeat(
                &fleet,
                &format!("volume restore data --at {id} --no-snapshot --yes"),
            );
            assert_eq!(fleet.read(2, "db"), "newer", "{step:?}");
        }
        repeat(&fleet, &line);
        assert_eq!(fleet.await_ready("db"), target);
        assert_eq!(fleet.read(2, "db"), "saved", "{step:?}");
    }
}

#[test]
#[ignore = "requires root, dockerd, restic and strace"]
fn a_move_survives_a_kill_at_each_step() {
    let mut fleet = start("kill-move");
    for round in 0..6 {
        // Each move but the first finds the stale copy of the previous one.
        let source = round % 2;
        let target = 1 - round % 2;
        let step = [
            Step::Stopping(source),
            Step::Restic(target, "backup"),
            Step::Swapped {
                target,
                committer: source,
            },
        ][round % 3];
        let victim = if round < 3 { source } else { target };
        let line = format!("volume move data n{target} --yes");
        fleet.write(source, "data", &round.to_string());
        crash(&mut fleet, &line, step, victim);
        repeat(&fleet, &line);
        assert_eq!(fleet.await_ready("db"), target);
        assert_eq!(fleet.read(2, "db"), round.to_string(), "{step:?}");
    }
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn an_upgrade_waits_for_a_move() {
    let fleet = start("move-upgrade");
    fleet.write(0, "data", "left");
    fleet.ok(2, "volume move data n1 --yes");
    fleet.await_ready("db");
    fleet.write(1, "data", "moved");
    let client = fleet.hold(2, "volume move data n0 --yes", 0, "backup");
    fleet.node(1).signal("USR2");
    fleet.until("the upgrade waits", || {
        fleet.node(1).log().contains("until a volume move")
    });
    assert_eq!(fleet.read(2, "db"), "moved");
    fleet.fails(2, "volume rm data --on n0 --yes", "being moved");
    fleet.release(0, "backup");
    let output = client.wait_with_output().expect("a status");
    let _successor = SuccessorProcess::of(fleet.node(1));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fleet.read(2, "db"), "moved");

    let id = displaced(&fleet).expect("a snapshot");
    fleet.ok(0, &format!("volume restore data --at {id} --yes"));
    assert_eq!(fleet.read(2, "db"), "left");
}
