//! `maelctl doctor` against real faults. `pki/https.rs` covers DNS and certificates.

use std::process::Command;

use crate::support::cluster::{self, Cluster};
use crate::support::daemon::Daemon;
use crate::support::disk::SmallDisk;
use crate::support::machines::DockerHosts;
use crate::support::maelctl::{expect, until_diagnosed};

#[test]
fn doctor_finds_a_relayed_pair_and_a_stopped_node() {
    let mut cluster = Cluster::start_behind_relays("doctor-udp", 3);
    let node = &cluster.nodes[0];
    let healthy = ["udp n1 ok", "udp n2 ok", "clock n1 ok", "docker n2 skipped"];
    until_diagnosed(node, &healthy);
    cluster
        .weather
        .cut(cluster.nodes[1].ports.peer, cluster.nodes[2].ports.peer);
    until_diagnosed(
        node,
        &[
            "udp n0 ok",
            "udp n1 failed no direct connection to n2",
            "udp n2 failed no direct connection to n1",
        ],
    );
    cluster
        .weather
        .cut(cluster.nodes[1].ports.peer, node.ports.peer);
    until_diagnosed(&cluster.nodes[1], &["node n0 failed unreachable from n1"]);
    cluster.weather.heal();
    until_diagnosed(node, &healthy);

    cluster.nodes[2].terminate();
    until_diagnosed(&cluster.nodes[0], &["node n2 failed"]);
    let text = expect(10, &cluster.nodes[0], "doctor");
    assert!(text.contains("`maelctl node rm n2`"), "{text}");
}

#[test]
fn doctor_reports_the_problems_of_components() {
    let node = Daemon::start("process");
    node.put("components", "api", r#"{"command": ["false"], "min": 1}"#);
    until_diagnosed(&node, &["status api failed"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn doctor_finds_a_stopped_engine_and_a_full_or_unwritable_disk() {
    let mut machines = DockerHosts::start("doctor-host", 1);
    let disk = SmallDisk::mount(&cluster::dir("doctor-host-0"), "64m");
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    until_diagnosed(node, &["docker n0 ok", "disk n0 ok"]);

    machines.engines[0].stop();
    let ballast = disk.fill();
    until_diagnosed(
        node,
        &["docker n0 failed", "disk n0 failed The data directory has"],
    );

    std::fs::remove_file(ballast).expect("removed");
    let remount = Command::new("mount")
        .args(["-o", "remount,nr_inodes=1000"])
        .arg(disk.path())
        .status();
    assert!(remount.expect("mount runs").success());
    assert!((0..1000).any(|name| std::fs::write(disk.path().join(name.to_string()), "").is_err()));
    until_diagnosed(node, &["disk n0 failed cannot write"]);
}

#[test]
#[ignore = "requires libfaketime"]
fn doctor_blames_only_the_node_with_the_wrong_clock() {
    let mut cluster = Cluster::start("doctor-clock", 3);
    let killed = cluster.kill_9(2);
    cluster.variables = vec![
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".into()),
        ("FAKETIME", "+20".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ];
    cluster.start_again(2, killed);
    until_diagnosed(
        &cluster.nodes[0],
        &["clock n0 ok", "clock n1 ok", "clock n2 failed"],
    );
}
