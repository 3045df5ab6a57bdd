//! A Compose project with default settings on three hosts survives reboots, the loss of the disk
//! with its data, and the loss of all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use super::Fleet;
use crate::support::daemon::{binary, http_post, try_exchange};
use crate::support::load::{Client, Load};
use crate::support::netns::SWITCH;
use crate::support::s3::{CREDENTIALS, S3Server};
use crate::support::workstation::{Workstation, outcome};

/// Places an order, and returns its ID. Maelstrom never delivers a POST twice, so retries cannot
/// hide a failure.
fn order(ingress: SocketAddr) -> Result<String, String> {
    let id = format!("{:016x}", fastrand::u64(..));
    let request = http_post("/", "shop", "", &id);
    match TcpStream::connect(ingress).and_then(|stream| try_exchange(stream, &request)) {
        Ok((200, _)) => Ok(id),
        response => Err(format!("{ingress}: {response:?}")),
    }
}

/// Reboots a host without draining it, while orders arrive at the others. Returns their IDs.
fn reboot_under_load(fleet: &mut Fleet, host: usize) -> BTreeSet<String> {
    let ingresses = [1, 2].map(|offset| fleet.node((host + offset) % 3).http);
    let series = fastrand::u32(..);
    let id = move |number: u64| format!("{series:08x}{number:08x}");
    let request = move |number| http_post("/", "shop", "", &id(number));
    let clients = ingresses.map(|ingress| Client::new(&[ingress], request));
    let customers = Load::closed_loop(clients, Duration::from_millis(50));
    fleet.cluster.take(host).expect("a running host").stop();
    fleet.machines.engines[host].stop();
    fleet.await_membership();
    await_web_replicas(fleet);
    fleet.machines.engines[host].begin().expect("an engine");
    fleet.boot_all();
    await_web_replicas(fleet);
    let results = customers.end();
    let failed: Vec<_> = results
        .iter()
        .filter(|result| result.status() != 200)
        .collect();
    assert!(failed.is_empty(), "{failed:#?}\n{}", fleet.logs());
    assert!(!results.is_empty());
    results.iter().map(|result| id(result.id)).collect()
}

fn await_web_replicas(fleet: &Fleet) {
    fleet.until("three web replicas are ready", || {
        fleet.running().all(|node| {
            let mut ready = node.instances();
            ready.retain(|instance| {
                instance["component"] == "shop-web" && instance["state"] == "ready"
            });
            ready.len() >= 3
        })
    });
}

/// Waits for the stateful services, and asserts that they share a host.
fn data_host(fleet: &Fleet) -> usize {
    let hosts = ["shop-db", "shop-cache", "shop-media"].map(|name| fleet.await_ready(name));
    assert_eq!(hosts, [hosts[0]; 3]);
    hosts[0]
}

/// Asserts that Postgres, Redis and the uploads each have exactly these orders.
#[track_caller]
fn assert_orders(fleet: &Fleet, expected: &BTreeSet<String>) {
    data_host(fleet);
    for node in fleet.running() {
        let (status, body) = node.ask("shop", "/");
        assert_eq!(status, 200, "{body}\n{}", fleet.logs());
        let found: BTreeMap<String, BTreeSet<String>> = serde_json::from_str(&body).expect("JSON");
        for store in ["postgres", "redis", "uploads"] {
            assert_eq!(&found[store], expected, "{store}");
        }
    }
}

#[tokio::test]
#[ignore = "requires root, dockerd, restic, the Debian databases and an S3 server"]
async fn a_shop_survives_reboots_a_dead_disk_and_the_loss_of_all_hosts() {
    let mut fleet = Fleet::start("lost-shop", 3);
    let laptop = Workstation::new();
    for (from, to) in [("shop.yaml", "compose.yaml"), ("shop.py", "shop.py")] {
        let from = format!(
            "{}/../tests/it/volumes/snapshots/{from}",
            env!("CARGO_MANIFEST_DIR")
        );
        std::fs::copy(from, laptop.path(to)).expect("a file");
    }
    laptop.expect(0, fleet.node(0), "deploy --yes");
    let owner = data_host(&fleet);
    let survivor = (owner + 1) % 3;
    let other = (owner + 2) % 3;
    let mut orders = reboot_under_load(&mut fleet, survivor);
    orders.extend(reboot_under_load(&mut fleet, other));
    assert_orders(&fleet, &orders);

    // Stands in for the hourly schedule.
    for volume in ["shop_postgres", "shop_redis", "shop_uploads"] {
        fleet.ok(survivor, &format!("volume snapshot {volume}"));
    }
    fleet.destroy_disk(owner);
    fleet.await_membership();
    fleet.ok(survivor, "volume restore --project shop --yes");
    assert_orders(&fleet, &orders);
    orders.insert(order(fleet.node(other).http).expect("an order"));

    let s3 = S3Server::start(SWITCH).await;
    let url = s3.url("shop");
    let recovery_file = laptop.path("recovery");
    let mut put = format!(
        "backup put {url} --recovery-file {}",
        recovery_file.display()
    );
    for (name, value) in CREDENTIALS {
        fleet.ok(survivor, &format!("cfg put {name}={value}"));
        put += &format!(" --cfg {name}");
    }
    fleet.ok(survivor, &put);
    fleet.ok(survivor, "backup run");
    fleet.destroy_disk(survivor);
    fleet.destroy_disk(other);

    let mut restore = Command::new(binary());
    restore.args(["restore", &url]).envs(CREDENTIALS);
    restore.arg("--key-file").arg(recovery_file);
    let (code, text) = outcome(restore.arg("--data-dir").arg(fleet.data_dir(0)));
    assert_eq!(code, 0, "{text}");
    fleet.boot(0);
    fleet.ok(0, "volume restore --all --yes");
    assert_orders(&fleet, &orders);
    order(fleet.node(0).http).expect("an order");
}
