//! Tests what happens when a container of someone else writes to a volume that is in use.

use serde_json::json;

use super::Fleet;
use crate::support::engine::IMAGE;
use crate::support::{netns, webhook};

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_second_writer_is_reported_and_the_snapshot_before_it_outlasts_it() {
    let fleet = Fleet::start("writer", 1);
    fleet.deploy("db", "data");
    let (url, requests) = webhook::receiver_on(netns::SWITCH, 200);
    fleet.ok(0, &format!("alert put team {url} --group-wait 1s"));

    let engine = &fleet.machines.engines[0];
    let start = |name: &str, mode: &str| {
        let binds = [format!("data:/data:{mode}")];
        let body = json!({"Image": IMAGE, "Env": ["PORT=8080"], "HostConfig": {"Binds": binds}});
        engine.call(
            "POST",
            &format!("/containers/create?name={name}"),
            Some(&body),
        );
        engine.call("POST", &format!("/containers/{name}/start"), None);
    };
    let await_scheduled_snapshot = |text: &str| {
        let id = || {
            fleet
                .snapshots(0, "data")
                .first()
                .map(|it| it["id"].clone())
        };
        let before = id();
        fleet.write(0, "data", text);
        fleet.until("a further snapshot is taken", || id() != before);
    };

    start("reader", "ro");
    fleet.write(0, "data", "intact");
    fleet.ok(0, "volume set data --every 10s");
    fleet.until("a snapshot is taken", || {
        !fleet.snapshots(0, "data").is_empty()
    });
    let intact = fleet.snapshots(0, "data").remove(0);
    let intact = intact["id"].as_str().expect("an ID");

    start("shop-db-1", "rw");
    let remedy = "`docker stop shop-db-1` on node n0";
    fleet.until("the alert names the container", || {
        let alerts = webhook::alerts(&requests);
        alerts.iter().any(|it| it.to_string().contains(remedy))
    });
    let (code, status) = fleet.run(0, "status");
    let expected = ["Volume data has a second writer", "shop-db-1", intact];
    let is_reported = expected.iter().all(|part| status.contains(part));
    assert!(
        code != 0 && is_reported && !status.contains("reader"),
        "{status}"
    );

    await_scheduled_snapshot("corrupt");
    engine.call("DELETE", "/containers/shop-db-1?force=true", None);
    fleet.until("the problem is resolved", || fleet.run(0, "status").0 == 0);
    await_scheduled_snapshot("more corrupt");
    await_scheduled_snapshot("even more corrupt");

    let listing = fleet.ok(0, "volume show data");
    let marked: Vec<_> = listing
        .lines()
        .filter(|it| it.contains("shop-db-1"))
        .collect();
    assert!(
        marked.len() == 1 && marked[0].starts_with(intact),
        "{listing}"
    );
    engine.call("DELETE", "/containers/reader?force=true", None);
    fleet.ok(
        0,
        &format!("volume restore data --at {intact} --no-snapshot --yes"),
    );
    assert_eq!(fleet.read(0, "db"), "intact");
}
