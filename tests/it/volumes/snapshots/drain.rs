//! Tests that draining and removing a node loses none of the snapshots that it stores.

use serde_json::json;

use super::Fleet;

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_node_is_removed_only_once_a_drain_has_copied_its_snapshots() {
    let mut fleet = Fleet::start("evacuate", 2);
    let pinned = json!({"volumes": ["data:/data"], "constraints": ["node=n0"]});
    fleet.deploy_with("db", &pinned);
    let snapshot = |fleet: &Fleet, text: &str| {
        fleet.write(0, "data", text);
        fleet.snapshot(0, "data");
        let latest = fleet.snapshots(0, "data").remove(0);
        latest["id"].as_str().expect("an ID").to_owned()
    };
    let stop_peer = |fleet: &mut Fleet| {
        fleet.cluster.take(1).expect("a running host").stop();
        fleet.await_membership();
    };

    // The restore makes the first snapshot one of an earlier epoch.
    let first = snapshot(&fleet, "first");
    fleet.ok(0, "volume restore data --no-snapshot --yes");
    stop_peer(&mut fleet);
    fleet.fails(0, "node rm n1 --yes", "`maelctl node drain n1 --wait`");
    fleet.boot_all();

    let mut drain = fleet.hold(0, "node drain n1 --wait", 0, "copy");
    fleet.until("the node reports what is left", || {
        fleet.node(0).get_json("/v1/nodes/n1")["snapshots"].as_u64() > Some(0)
    });
    assert!(drain.try_wait().expect("our child").is_none());
    fleet.release(0, "copy");
    assert!(
        drain.wait().expect("a status").success(),
        "{}",
        fleet.logs()
    );

    let during_drain = snapshot(&fleet, "during the drain");
    stop_peer(&mut fleet);
    fleet.ok(0, "node rm n1 --yes");
    for (id, text) in [(first, "first"), (during_drain, "during the drain")] {
        fleet.ok(
            0,
            &format!("volume restore data --at {id} --no-snapshot --yes"),
        );
        assert_eq!(fleet.read(0, "db"), text);
    }
}
