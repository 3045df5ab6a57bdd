//! What `volume ls`, the health verdict and alerts report about a volume's snapshots.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::fs::symlink;

use serde_json::json;

use super::Fleet;
use crate::support::components::container_with;
use crate::support::{netns, webhook};

/// Waits until `maelctl` prints `part`. Returns its exit code and output.
#[track_caller]
fn await_output(fleet: &Fleet, host: usize, line: &str, part: &str) -> (i32, String) {
    let mut result = (0, String::new());
    fleet.until(&format!("`{line}` prints {part:?}"), || {
        result = fleet.run(host, line);
        result.1.contains(part)
    });
    result
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn unprotected_overdue_and_lost_volumes_are_reported() {
    let mut programs = BTreeMap::new();
    for dir in std::env::split_paths(&std::env::var_os("PATH").expect("a PATH")) {
        for file in dir.read_dir().into_iter().flatten().flatten() {
            programs
                .entry(file.file_name())
                .or_insert_with(|| file.path());
        }
    }
    let restic = programs.remove(OsStr::new("restic")).expect("restic");
    let bins = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let install_restic = |host: usize| {
        symlink(&restic, bins[host].path().join("restic")).expect("a link");
    };
    let mut fleet = Fleet::powered_off("status", 2);
    for (host, bin) in bins.iter().enumerate() {
        for (name, program) in &programs {
            symlink(program, bin.path().join(name)).expect("a link");
        }
        fleet.boot_with(host, |command| _ = command.env("PATH", bin.path()));
    }
    fleet.await_membership();
    let owner = fleet.deploy("db", "data");
    let peer = 1 - owner;
    fleet.write(owner, "data", "first");

    await_output(
        &fleet,
        peer,
        "volume ls",
        "restic 0.14 or later is not installed",
    );
    fleet.fails(peer, "volume snapshot data", "restic");
    let (_, status) = await_output(&fleet, peer, "status", "Healthy");
    assert!(
        status.contains("not protected against disk loss: data"),
        "{status}"
    );

    // The peer still cannot store replicas.
    install_restic(owner);
    fleet.ok(peer, "volume set data --every 10s");
    assert_eq!(
        await_output(&fleet, peer, "status", "does not have restic").0,
        10
    );
    fleet.ok(peer, "volume set data --every off");
    await_output(&fleet, peer, "status", "Healthy");

    install_restic(peer);
    fleet.ok(peer, "volume set data --every 10s");
    fleet.until("the peer has a backup", || {
        fleet.protection(peer)["backed_up_at"].is_string()
    });

    let (url, requests) = webhook::receiver_on(netns::SWITCH, 200);
    fleet.ok(
        peer,
        &format!("alert put team {url} --on node --group-wait 1s"),
    );
    fleet.power_off(owner);
    let (_, listing) = await_output(&fleet, peer, "volume ls", &format!("n{owner} (down)"));
    assert!(
        listing.contains(" ago ") && listing.contains("maelctl volume restore data"),
        "{listing}"
    );
    fleet.fails(peer, "volume rm data --yes", "is down");
    let advice =
        format!("`maelctl volume restore --from n{owner} --force`. Snapshot age by volume: data ");
    fleet.until("the alert has the restore command", || {
        webhook::alerts(&requests)
            .iter()
            .any(|alert| alert.to_string().contains(&advice))
    });

    fleet.ok(peer, &format!("node rm n{owner} --yes --force"));
    await_output(&fleet, peer, "volume ls", &format!("n{owner} (removed)"));
    fleet.fails(peer, "comp set db --image next:2", "which is removed");
    fleet.until("status reports the removal", || {
        let (code, text) = fleet.run(peer, "status");
        code != 0 && text.contains(&format!("former node n{owner} was removed"))
    });
    fleet.fails(peer, "volume rm data --yes", "in use by component db");
    fleet.node(peer).api("DELETE", "/v1/components/db", "");
    assert!(
        fleet
            .ok(peer, "volume rm data --yes")
            .contains("kept for 7 days, and the latest snapshot is ")
    );
    assert!(fleet.ok(peer, "volume ls").contains("no volumes"));
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_drain_sends_no_alert_until_its_dependents_had_time_to_recover() {
    let fleet = Fleet::start("drain-alert", 2);
    let owner = fleet.deploy("db", "data");
    let node = fleet.node(1 - owner);
    let (url, notifications) = webhook::receiver_on(netns::SWITCH, 200);
    node.put("alerts", "team", &json!({"url": url, "on": ["crash"]}));
    fleet.ok(owner, &format!("node drain n{owner} --move-volumes --wait"));

    let worker = json!({"uses": ["db"], "min": 1, "env": {"EXIT_AT_ONCE": "1"}});
    node.put("components", "worker", &container_with(&worker));
    let problem = || node.get_json("/v1/overview")["problems"]["crash/worker"].clone();
    fleet.until("the crash is blamed on the move", || {
        let problem = problem();
        problem["planned"] == true && problem["text"].to_string().contains("depends on db")
    });
    fleet.until("the move no longer explains the crash", || {
        let alerts = webhook::alerts(&notifications);
        let is_planned = problem()["planned"] == true;
        assert!(alerts.is_empty() || !is_planned, "{alerts:?}");
        !is_planned
    });
    fleet.until("the lasting crash is notified", || {
        !webhook::alerts(&notifications).is_empty()
    });
}
