//! Setting up a cluster from hosts that all have the same configuration.

use std::path::Path;
use std::process::Command;

use maelstrom_base::time::Wall;
use maelstrom_catalog::store::Store;
use maelstrom_crdt::Kind;
use maelstrom_proxy::ingress::HEALTH;
use serde_json::json;

use crate::support::cluster::{Cluster, dir};
use crate::support::cron;
use crate::support::daemon::{Daemon, Ports, binary};
use crate::support::maelctl::code_and_text;
use crate::support::workstation::outcome;

fn has_tls_keys(node: &Daemon) -> bool {
    let temp = tempfile::tempdir().expect("a directory");
    let backup = temp.path().join("backup").display().to_string();
    assert_eq!(
        code_and_text(node, &["backup", "run", "--file", &backup]).0,
        0
    );
    let restored = temp.path().join("restored");
    maelstrom_daemon::restore(Path::new(&backup), &restored).expect("restored");
    let (_, loaded) = Store::open(&restored, 0, Wall(0)).expect("a store");
    loaded
        .registers
        .iter()
        .any(|(key, _)| key.kind() == Kind::TLS_KEY)
}

#[test]
fn an_empty_node_with_https_joins_and_discards_its_tls_keys() {
    let mut cluster = Cluster::start("https-join", 1);
    let https = [
        "--https",
        "127.0.0.1:0",
        "--redirect-port",
        "none",
        "--acme-ca",
        "https://127.0.0.1:1/dir",
    ];
    let node = Daemon::start_at(dir("https-join-new"), "process", Ports::free(), &https);
    node.until("it has session ticket keys", || has_tls_keys(&node));

    // Restart without HTTPS, so that no node generates new session ticket keys.
    let node = Daemon::start_in(node.stop(), "process", &["--token", &cluster.token]);
    cluster.nodes.push(node);

    cluster.all_alive();
    assert!(!cluster.nodes.iter().any(has_tls_keys));
}

/// Three hosts with the same secret, which all list all three as seeds.
struct BootstrapFixture {
    test: &'static str,
    ports: [Ports; 3],
    token: String,
}

impl BootstrapFixture {
    fn new(test: &'static str) -> Self {
        let (code, token) = outcome(Command::new(binary()).args(["token", "--new"]));
        assert_eq!(code, 0, "{token}");
        Self {
            test,
            ports: std::array::from_fn(|_| Ports::free()),
            token,
        }
    }

    fn spawn(&self, index: usize) -> Daemon {
        let seeds = self
            .ports
            .map(|ports| format!("localhost:{}", ports.peer))
            .join(",");
        let name = format!("{}-{index}", self.test);
        let flags = [
            "--name",
            &name,
            "--token",
            self.token.trim(),
            "--join",
            &seeds,
        ];
        Daemon::spawn(dir(&name), "process", self.ports[index], &flags)
    }

    fn start(&self, count: usize) -> Cluster {
        let mut cluster = Cluster::empty();
        cluster
            .nodes
            .extend((0..count).map(|index| self.spawn(index)));
        cluster.until_all("all answer", Daemon::is_responsive);
        cluster.all_alive();
        cluster
    }
}

fn until_joined(node: &Daemon) {
    node.until("it has joined", || node.ask("any", HEALTH).0 == 200);
}

#[test]
fn empty_nodes_with_the_same_configuration_form_a_cluster_with_a_quorum() {
    let cluster = BootstrapFixture::new("bootstrap").start(3);
    let node = &cluster.nodes[0];
    let record = cron::record("bootstrap", "tick");
    until_joined(node);

    cron::component(node);
    cron::schedule(node, "tick", &record, json!({"delivery": "at-most-once"}));

    cluster.until("a majority grants runs", || cron::fired(&record).len() >= 3);
    assert!(
        cron::planned(&cron::fired(&record))
            .values()
            .all(|count| *count == 1)
    );
}

#[test]
fn reinstalled_nodes_wait_for_an_unreachable_member_even_after_a_restart() {
    let hosts = BootstrapFixture::new("reinstall");
    let mut old = hosts.start(3);
    let record = cron::record("reinstall", "old");
    until_joined(&old.nodes[2]);
    cron::component(&old.nodes[2]);
    cron::schedule(&old.nodes[2], "old", &record, json!({}));
    old.until("the cluster works", || !cron::fired(&record).is_empty());
    old.nodes.remove(2).stop();
    drop(old);

    let mut cluster = hosts.start(2);
    cluster.nodes.remove(1).stop();
    cluster.nodes.push(hosts.spawn(1));
    let remedy = format!("Start maelstromd on localhost:{} with", hosts.ports[2].peer);
    cluster.until_all("both name the missing seed", |node| {
        node.log().contains(&remedy)
    });
    for node in &cluster.nodes {
        let (status, text) = node.ask("any", HEALTH);
        assert!(status == 503 && text.starts_with("joining"), "{text}");
        let (status, text) = node.api("PUT", "/v1/cfg/PASSWORD", "new");
        assert!(status == 503 && text.contains("has not joined"), "{text}");
    }

    cluster.nodes.push(hosts.spawn(2));
    cluster.nodes[..2].iter().for_each(until_joined);
    cluster.until_all("all answer", Daemon::is_responsive);
    cluster.everywhere("/v1/sources/old", 200);
}

#[test]
fn a_node_with_the_join_token_of_a_lost_cluster_says_how_to_create_a_new_one() {
    let token = Cluster::start("lost", 1).token.clone();

    let node = Daemon::spawn(
        dir("lost-again"),
        "process",
        Ports::free(),
        &["--token", &token],
    );

    node.until("it names the command", || {
        node.log().contains("maelstromd token --new")
    });
    std::fs::remove_dir_all(node.kill_9()).expect("removed");
}

#[test]
fn health_is_unknown_during_an_incomplete_bootstrap() {
    let node = BootstrapFixture::new("incomplete").spawn(0);
    node.until("it responds", || node.is_responsive());
    let (code, text) = code_and_text(&node, &["status"]);
    assert!(code == 11 && text.contains("has not joined"), "{text}");
}
