//! Setting up a cluster from hosts that all have the same configuration.

use std::path::Path;

use maelstrom::crdt::Kind;
use maelstrom::store::Store;
use maelstrom::time::Wall;

use crate::support::cluster::{Cluster, dir};
use crate::support::daemon::{Daemon, Ports};
use crate::support::maelctl::code_and_text;

fn has_tls_keys(node: &Daemon) -> bool {
    let temp = tempfile::tempdir().expect("a directory");
    let backup = temp.path().join("backup").display().to_string();
    assert_eq!(code_and_text(node, &["backup", &backup]).0, 0);
    let restored = temp.path().join("restored");
    maelstrom::daemon::restore(Path::new(&backup), &restored).expect("restored");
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

    // Without https, so that no node generates new keys.
    let node = Daemon::start_in(node.stop(), "process", &["--token", &cluster.token]);
    cluster.nodes.push(node);

    cluster.all_alive();
    assert!(!cluster.nodes.iter().any(has_tls_keys));
}
