//! Tests where a project's volumes and host paths are placed, on nodes with separate Docker engines.

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::engine::IMAGE;
use crate::support::machines::DockerHosts;
use crate::support::workstation::{Workstation, assert_has};

fn service(volumes: &[&str]) -> Value {
    json!({
        "image": IMAGE, "expose": [8080], "volumes": volumes,
        "environment": {"BIND": "0.0.0.0", "PORT": "8080"}, "stop_grace_period": "1s",
        "x-maelstrom": {"memory": "16MiB", "pull": "never"},
    })
}

fn await_instances(cluster: &Cluster, count: usize, node: &str) {
    cluster.until(&format!("{count} instances are ready on {node}"), || {
        let mut all = cluster.nodes[0].instances();
        all.retain(|instance| instance["component"] != "shop-lazy");
        let is_there = |instance: &Value| instance["state"] == "ready" && instance["node"] == node;
        all.len() == count && all.iter().all(is_there)
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn the_volumes_of_a_project_share_a_node_and_leave_it_together() {
    let machines = DockerHosts::start("together", 3);
    for engine in &machines.engines {
        engine.call(
            "POST",
            "/containers/create?name=base",
            Some(&json!({"Image": IMAGE})),
        );
        engine.call(
            "POST",
            "/commit?container=base&repo=cache&tag=1&changes=VOLUME%20/data",
            None,
        );
    }
    let volume_counts = || {
        machines
            .engines
            .iter()
            .map(|engine| {
                let entries = engine.volumes().read_dir().expect("a directory").flatten();
                entries
                    .filter(|entry| entry.path().join("_data").exists())
                    .count()
            })
            .collect::<Vec<_>>()
    };
    let cluster = machines.cluster();
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    let mut project = json!({
        "name": "shop",
        "services": {"db": service(&["old:/data"]), "web": service(&["media:/media"])},
        "volumes": {"old": {"external": true}, "media": {}},
    });
    project["services"]["web"]["deploy"] = json!({"replicas": 2});
    laptop.write("compose.yaml", &project.to_string());
    assert_has(
        &laptop.expect(1, node, "deploy --dry-run"),
        &["external volume old was not found"],
    );

    machines.engines[2].call("POST", "/volumes/create", Some(&json!({"Name": "old"})));
    let expected = [
        "volume old is on node n2",
        "volume shop_media will be on node n2",
    ];
    node.until("the plan follows the existing volume", || {
        let (_, plan) = laptop.run(node, "deploy --dry-run");
        expected.iter().all(|line| plan.contains(line))
    });
    assert_has(&laptop.expect(0, node, "deploy"), &expected);
    await_instances(&cluster, 3, "n2");

    // Image volumes are discovered on whichever node tries the first start.
    for (name, min) in [("cache", 1), ("lazy", 0)] {
        let mut added = service(&[]);
        added["image"] = json!("cache:1");
        added["x-maelstrom"]["min"] = json!(min);
        project["services"][name] = added;
    }
    laptop.write("compose.yaml", &project.to_string());
    node.until("n2 has reported the image", || {
        laptop
            .run(node, "deploy --dry-run")
            .1
            .contains("direct, on node n2")
    });
    laptop.expect(0, node, "deploy");
    await_instances(&cluster, 4, "n2");
    assert_eq!(volume_counts(), [0, 0, 4]);

    assert_has(
        &laptop.expect(9, node, "node drain n2 --wait"),
        &["were drained; move the volumes with `maelctl node drain n2 --move-volumes`"],
    );
    assert_eq!(volume_counts(), [0, 0, 4]);
    laptop.expect(0, node, "node drain n2 --move-volumes --wait");
    let (owner, other) = match volume_counts()[..] {
        [4, 0, _] => ("n0", "n1"),
        [0, 4, _] => ("n1", "n0"),
        ref split => panic!("{split:?}"),
    };
    await_instances(&cluster, 4, owner);

    // The only destination left has stale copies, which are saved and replaced.
    laptop.expect(0, node, "node uncordon n2");
    laptop.expect(0, node, &format!("node cordon {other}"));
    assert_eq!(volume_counts()[2], 4);
    let drain = format!("node drain {owner} --move-volumes");
    node.until("n2 is proposed", || laptop.run(node, &drain).0 == 0);
    let snapshots = node.get_json("/v1/snapshots");
    let mut items = snapshots["items"].as_array().into_iter().flatten();
    assert!(
        items.any(|snapshot| snapshot["trigger"] == "restore"),
        "{snapshots}"
    );
    await_instances(&cluster, 4, "n2");

    // --yes consents to the move.
    laptop.expect(0, node, &format!("node uncordon {owner}"));
    node.until("the volumes move back", || {
        laptop.run(node, "node drain n2 --yes").0 == 0
    });
    await_instances(&cluster, 4, owner);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_writable_host_path_pins_its_writers_and_readers() {
    let machines = DockerHosts::start("host-path", 2);
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = machines.cluster();
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    let path = dir.path().display();
    let services = json!({
        "app": service(&[&format!("{path}:/files"), "data:/data"]),
        "proxy": service(&[&format!("{path}/public:/www:ro")]),
    });
    let mut project = json!({"name": "shop", "services": services, "volumes": {"data": {}}});
    // A direct service would move together with the volume.
    project["services"]["proxy"]["x-maelstrom"]["max"] = 2.into();
    laptop.write("compose.yaml", &project.to_string());
    let plan = laptop.expect(0, node, "deploy");
    let is_first = plan.contains(&format!("host path {path} will be on node n0"));
    let (owner, other) = if is_first { ("n0", "n1") } else { ("n1", "n0") };
    await_instances(&cluster, 2, owner);

    let refusal = laptop.expect(6, node, &format!("volume move shop_data {other} --yes"));
    assert_has(&refusal, &["shop-proxy shares a host path"]);
    let drain = laptop.expect(9, node, &format!("node drain {owner} --wait"));
    assert_has(
        &drain,
        &[
            "cannot move volume shop_data",
            "it mounts host path",
            "shop-proxy can only run on",
        ],
    );
    await_instances(&cluster, 2, owner);
}
