//! Snapshots before migrations and image changes.

use serde_json::{Value, json};

use super::Fleet;
use crate::support::engine::IMAGE;

/// The arguments of the restore command that `maelctl` printed.
#[track_caller]
fn restore_command(output: &str) -> String {
    let mut quoted = output
        .split('`')
        .filter_map(|part| part.strip_prefix("maelctl "));
    let command =
        quoted.find(|line| line.starts_with("volume restore ") && line.contains(" --at "));
    format!("{} --yes", command.expect(output))
}

#[track_caller]
fn snapshot_id(output: &str) -> &str {
    &output
        .split_once("took pre-release snapshot ")
        .expect(output)
        .1[..8]
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_release_takes_a_snapshot_before_it_can_damage_data() {
    let mut fleet = Fleet::start("release", 3);
    let tag = format!("/images/{IMAGE}/tag?repo=next&tag=2");
    for engine in &fleet.machines.engines {
        engine.call("POST", &tag, None);
    }
    let path = fleet.dir.path().join("compose.yaml");
    let apply = |file: &Value| {
        std::fs::write(&path, file.to_string()).expect("a file");
        format!("deploy -f {}", path.display())
    };
    let mut file = json!({
        "name": "shop",
        "services": {"db": {
            "image": IMAGE, "volumes": ["data:/data"], "environment": {"BIND": "0.0.0.0"},
            "expose": [8080], "stop_grace_period": "1s",
            "x-maelstrom": {"pull": "never", "constraints": ["node=n0"], "http": {"host": "shop"}},
        }},
        "volumes": {"data": {}},
    });
    fleet.ok(1, &apply(&file));
    fleet.write(0, "shop_data", "orders");

    // The migration appends to the file, and then fails. The release's coordinator dies meanwhile.
    let mut migrating = file.clone();
    migrating["services"]["migrate"] = json!({
        "image": IMAGE, "volumes": ["data:/data"],
        "environment": {"WITNESS": "/data/row", "START_DELAY_MS": "5000", "FAILS_TO_LOAD": "0"},
        "x-maelstrom": {"kind": "job", "pull": "never"},
    });
    let plan = fleet.ok(1, &format!("{} --detach", apply(&migrating)));
    assert!(
        plan.contains("n0; a snapshot will be taken first"),
        "{plan}"
    );
    fleet.until("the migration has started", || {
        fleet.read(0, "shop") != "orders"
    });
    fleet.kill_daemon(1);
    fleet.await_membership();
    let (code, output) = fleet.run(0, "project show shop --wait");
    assert_ne!(code, 0, "{output}");
    fleet.ok(0, &restore_command(&output));
    assert_eq!(fleet.read(0, "shop"), "orders");

    // A rollback points to the snapshot of the reverted change.
    let host = fleet.deploy("solo", "solo_data");
    let output = fleet.ok(host, "comp set solo --image next:2 --wait");
    fleet.write(host, "solo_data", "upgraded");
    let undone = fleet.ok(host, "rollback solo --yes");
    assert!(
        restore_command(&undone).contains(snapshot_id(&output)),
        "{undone}"
    );

    let unchanged = file.clone();
    file["services"]["db"]["image"] = "next:2".into();
    let output = fleet.ok(0, &apply(&file));
    let undone = fleet.ok(0, "rollback shop --yes --no-snapshot");
    assert!(
        restore_command(&undone).contains(snapshot_id(&output)),
        "{undone}"
    );

    // The file's settings apply to its own release, and are rolled back with it.
    let mut broken = file.clone();
    broken["volumes"]["data"] = json!({"x-maelstrom": {"keep": "30d"}});
    std::fs::write(fleet.restic_file(0, "fail-backup"), "").expect("a file");
    fleet.fails(0, &apply(&broken), "add --no-snapshot");
    assert!(fleet.ok(0, &apply(&unchanged)).contains("no changes"));
    assert!(
        !fleet
            .ok(0, "volume ls -o yaml")
            .contains("keep_ms: 2592000000")
    );

    // A file without settings keeps those of `volume set`, and a retry is not an override.
    fleet.ok(0, "volume set shop_data --keep 30d");
    fleet.fails(0, &apply(&file), "add --no-snapshot");
    fleet.ok(0, &format!("{} --no-snapshot", apply(&file)));
    assert!(
        fleet
            .ok(0, "volume ls -o yaml")
            .contains("keep_ms: 2592000000")
    );
    fleet.fails(0, "rollback shop --yes", "add --no-snapshot");

    fleet.power_off(0);
    fleet.await_membership();
    let advice = "n0, which is down; if the node is permanently lost, run `maelctl volume restore shop_data`";
    fleet.fails(2, &apply(&migrating), advice);
}
