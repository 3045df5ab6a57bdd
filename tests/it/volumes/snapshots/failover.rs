//! Failover in ordinary operation. `drill.rs` loses the project's host.

use std::time::Duration;

use serde_json::{Value, json};

use super::Fleet;
use super::projects::file;
use crate::support::daemon::consistently;
use crate::support::workstation::assert_has;

impl Fleet {
    /// Waits until all running nodes describe the failover of project `shop` with `part`.
    pub(super) fn await_failover(&self, part: &str) {
        self.until(&format!("failover is `{part}`"), || {
            self.running().all(|node| {
                let text = &node.get_json("/v1/projects/shop")["failover"]["text"];
                text.as_str().is_some_and(|text| text.contains(part))
            })
        });
    }
}

fn deploy(fleet: &Fleet, file: &Value, flags: &str) -> (i32, String) {
    let path = fleet.dir.path().join("compose.yaml");
    std::fs::write(&path, file.to_string()).expect("a file");
    let flags = format!("--allow all {flags}");
    fleet.run(0, &format!("deploy --yes -f {} {flags}", path.display()))
}

#[track_caller]
fn deployed(fleet: &Fleet, flags: &str) -> String {
    let (code, text) = deploy(fleet, &file("shop"), flags);
    assert_eq!(code, 0, "{text}\n{}", fleet.logs());
    text
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn the_setting_is_checked_and_remembered_and_a_saved_project_wakes() {
    let mut fleet = Fleet::powered_off("setting", 3);
    fleet.boot(0);
    let shop = file("shop");
    let (_, text) = deploy(&fleet, &shop, "--failover 5m");
    assert_has(&text, &["takes three nodes, and the cluster has 1"]);
    fleet.boot_all();
    let mut unsaved = shop.clone();
    unsaved["volumes"]["rows"] = json!({"x-maelstrom": {"every": "off"}});
    let mut fixed = shop.clone();
    fixed["services"]["db"]["x-maelstrom"]["constraints"] = json!(["node=n1"]);
    let mut published = shop.clone();
    published["services"]["db"]["x-maelstrom"]["http"]["port"] = json!(8080);
    published["services"]["db"]["ports"] = json!(["7070:7070"]);
    let mut bound = shop.clone();
    bound["services"]["web"]["volumes"] = json!(["/srv/uploads:/data"]);
    let mut driven = shop.clone();
    driven["volumes"]["rows"] = json!({"driver_opts": {"type": "tmpfs", "device": "tmpfs"}});
    for (file, flag, reason) in [
        (&shop, "5", "a duration from 1m to 1h"),
        (&unsaved, "5m", "volume shop_rows has no snapshots"),
        (&fixed, "5m", "shop-db is fixed to node n1"),
        (&published, "5m", "shop-db publishes a port"),
        (
            &bound,
            "5m",
            "shop-web writes to the host path /srv/uploads",
        ),
        (&driven, "5m", "volume shop_rows has a volume driver"),
    ] {
        let (code, text) = deploy(&fleet, file, &format!("--failover {flag}"));
        assert!(code != 0 && text.contains(reason), "{reason}: {text}");
    }

    let text = deployed(&fleet, "--failover 1m --idle 2s");
    assert_has(&text, &["waking it takes a majority"]);
    fleet.await_failover("asleep and saved");
    assert_has(&fleet.ok(1, "status"), &["Failover of shop: ready"]);
    assert_eq!(fleet.node(1).ask("shop-web", "/").0, 200);
    assert_has(&deployed(&fleet, ""), &["no changes"]);

    deployed(&fleet, "--failover off");
    let view = fleet.node(0).get_json("/v1/projects/shop");
    assert_eq!(view["failover"], Value::Null);
    assert_eq!(fleet.node(1).ask("shop-web", "/").0, 200);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn restarts_failing_snapshots_and_lost_peers_neither_stop_nor_move_a_project() {
    let longer_than_the_lease = Duration::from_secs(75);
    let mut fleet = Fleet::start("ordinary", 3);
    deployed(&fleet, "--failover 1m");
    let home = fleet.await_ready("shop-db");
    let peers = [(home + 1) % 3, (home + 2) % 3];
    fleet.await_failover("loses at most 1m");

    fleet.cluster.take(home).expect("a daemon").stop();
    fleet.await_failover("shut down");
    consistently(longer_than_the_lease, "no other host runs it", || {
        peers
            .iter()
            .all(|it| fleet.node(*it).instances().is_empty())
    });
    fleet.boot_all();
    assert_eq!(fleet.await_ready("shop-db"), home);
    fleet.await_ready("shop-web");
    fleet.await_failover("loses at most 1m");

    let containers = |fleet: &Fleet| fleet.machines.engines[home].containers().expect("a list");
    let before = containers(&fleet);
    let keeps_running = |fleet: &Fleet| {
        consistently(longer_than_the_lease, "its containers run", || {
            containers(fleet) == before
        });
    };
    // The next daemon renews the lease with the watchdog of this one.
    fleet.kill_daemon(home);
    fleet.boot_all();
    fleet.await_failover("loses at most 1m");
    let failure = fleet.restic_file(home, "fail-backup");
    std::fs::write(&failure, "").expect("a file");
    fleet.write(home, "shop_rows", "changed");
    fleet.await_failover("its snapshots fail");
    keeps_running(&fleet);
    assert_has(&fleet.run(peers[0], "status").1, &["shop cannot fail over"]);
    std::fs::remove_file(failure).expect("a file");
    fleet.await_failover("loses at most 1m");

    fleet.power_off(peers[0]);
    fleet.await_failover("no majority");
    fleet.until("the withdrawal is acknowledged", || {
        !fleet.data_dir(home).join("leases/shop").exists()
    });
    fleet.power_off(peers[1]);
    keeps_running(&fleet);
    assert_eq!(fleet.read(home, "shop-db"), "changed");
}

/// The home outbids the old claim for the new volume, which overtakes the snapshot under way.
#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_volume_that_is_added_after_a_failover_reports_no_failure() {
    let mut fleet = Fleet::start("added", 3);
    deployed(&fleet, "--failover 1m");
    let lost = fleet.await_ready("shop-db");
    fleet.await_failover("loses at most 1m");
    fleet.power_off(lost);
    let via = (lost + 1) % 3;
    std::thread::sleep(Duration::from_mins(1));
    fleet.until("the project has failed over", || {
        fleet.run(via, "events").1.contains("with recovery point")
    });
    fleet.boot_all();
    fleet.await_failover("loses at most 1m");

    let mut shop = file("shop");
    shop["volumes"]["cache"] = json!({});
    shop["services"]["web"]["volumes"] = json!(["files:/data", "cache:/cache"]);
    let (code, text) = deploy(&fleet, &shop, "");
    assert_eq!(code, 0, "{text}\n{}", fleet.logs());
    consistently(Duration::from_secs(30), "no fault is reported", || {
        let text = fleet.run(via, "project show shop").1;
        !text.contains("snapshots fail") && !text.contains("--allow-empty")
    });
    fleet.await_failover("loses at most 1m");
    let events = fleet.ok(via, "events");
    assert!(!events.contains("snapshot failed"), "{events}");
}
