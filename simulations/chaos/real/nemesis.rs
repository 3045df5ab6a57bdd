//! Injects the planned faults one episode at a time, healing each before the next.
//!
//! `plan.rs` defines the schedule.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a kind is named where it is special"
)]

use std::io::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use maelstrom_base::rng::Rng;

use super::clock::{self, wait};
use super::nodes::{API_TIMEOUT, Node, send};
use super::plan::{FaultEpisode, FaultKind, PlannedFault};
use super::testbed::{Testbed, faketime, lock};

/// Time for which writers avoid a node before its disk is wiped, so that its writes replicate.
const REPLICATION_DELAY: Duration = Duration::from_secs(2);

/// Interval between instance kills.
const CRASH_INTERVAL: Duration = Duration::from_millis(300);

/// Delay between nodes in a rolling restart.
const RESTART_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for membership to converge before a rolling restart proceeds.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Grace period of a secret rotation for absent nodes.
const ROTATION_GRACE: Duration = Duration::from_secs(20);

/// Maximum packet delay, as on a poor intercontinental link.
const DELAY_MS: u64 = 400;

/// Maximum packet loss, per mille.
const LOSS_MAX_PER_MILLE: u64 = 250;

/// The largest clock shift. Certificates tolerate a day.
const SHIFT_SECONDS: i64 = 20;

/// Returns the fault kinds this run supports, each with its eligible nodes.
pub fn supported_faults(testbed: &Testbed, only: &[FaultKind]) -> Vec<(FaultKind, Vec<usize>)> {
    use clap::ValueEnum as _;
    let wanted = |kind: &&FaultKind| only.is_empty() || only.contains(kind);
    let all: Vec<usize> = (0..testbed.nodes.len()).collect();
    let process_nodes: Vec<_> = all
        .iter()
        .copied()
        .filter(|index| testbed.engines[*index].is_none())
        .collect();

    let places = |kind: FaultKind| match kind {
        FaultKind::Delay => testbed.network.behind_relays(),
        FaultKind::Disk => testbed.disks.clone(),
        // At least one process-runtime node must stay up.
        FaultKind::Rotate if process_nodes.len() < 3 => Vec::new(),
        FaultKind::Crash | FaultKind::Rotate => process_nodes.clone(),
        FaultKind::Docker | FaultKind::Engine => all
            .iter()
            .copied()
            .filter(|index| testbed.engines[*index].is_some())
            .collect(),
        FaultKind::Clock if faketime().is_none() => Vec::new(),
        _ => all.clone(),
    };

    let kinds = FaultKind::value_variants().iter().filter(wanted);
    kinds
        .map(|kind| (*kind, places(*kind)))
        .filter(|(_, places)| !places.is_empty())
        .collect()
}

/// Injects an episode's faults concurrently and returns once all are healed.
pub fn run_episode(testbed: &Testbed, episode: &FaultEpisode) {
    std::thread::scope(|scope| {
        for fault in &episode.faults {
            scope.spawn(|| run_fault(testbed, fault));
        }
    });
}

fn run_fault(testbed: &Testbed, fault: &PlannedFault) {
    let nodes: Vec<&Node> = fault
        .nodes
        .iter()
        .map(|index| &testbed.nodes[*index])
        .collect();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();

    testbed.clock.print_status(&format!(
        "{} of {} for {:.1} s",
        fault.kind.name(),
        names.join(", "),
        fault.duration.as_secs_f64()
    ));

    let from_ms = testbed.clock.ms();
    if let Err(error) = inject(testbed, fault, &nodes) {
        testbed.find(format!(
            "{} of {}: {error:#}",
            fault.kind.name(),
            names.join(", ")
        ));
    }
    if !matches!(fault.kind, FaultKind::Upgrade | FaultKind::Rotate) {
        testbed.fault(fault.kind.name(), &fault.nodes, from_ms);
    }

    testbed.clock.print_status(&format!(
        "{} of {} is over",
        fault.kind.name(),
        names.join(", ")
    ));
}

fn inject(testbed: &Testbed, fault: &PlannedFault, nodes: &[&Node]) -> anyhow::Result<()> {
    let others: Vec<usize> = (0..testbed.nodes.len())
        .filter(|index| !fault.nodes.contains(index))
        .collect();
    let network = &testbed.network;

    match fault.kind {
        FaultKind::Halves | FaultKind::Isolate => network.split(&fault.nodes, &others),
        FaultKind::Bridge => network.split(&fault.nodes[1..], &others),
        FaultKind::OneWay => {
            let [at, from] = fault.nodes[..] else {
                return Ok(());
            };
            network.cut(at, from);
        }
        FaultKind::Link => network.split(&fault.nodes[..1], &fault.nodes[1..]),
        FaultKind::Loss => network.lose(1 + fault.intensity * LOSS_MAX_PER_MILLE / 1000),
        FaultKind::Delay => {
            network.delay(Duration::from_millis(1 + fault.intensity * DELAY_MS / 1000))
        }
        FaultKind::Kill
        | FaultKind::Crash
        | FaultKind::Pause
        | FaultKind::Restart
        | FaultKind::Disk
        | FaultKind::Docker
        | FaultKind::Engine
        | FaultKind::Wipe
        | FaultKind::Rotate
        | FaultKind::Clock => {
            // Lock all affected nodes, in the order of their indexes, so that no other thread
            // starts them meanwhile.
            let mut in_order = nodes.to_vec();
            in_order.sort_by_key(|node| node.index);
            let _guards: Vec<_> = in_order
                .iter()
                .map(|node| lock(&node.lifecycle_lock))
                .collect();
            return inject_node_fault(testbed, fault, nodes);
        }
        FaultKind::Upgrade => return rolling_restart(testbed, fault.duration),
    }

    wait(fault.duration);
    network.heal();
    Ok(())
}

fn inject_node_fault(
    testbed: &Testbed,
    fault: &PlannedFault,
    nodes: &[&Node],
) -> anyhow::Result<()> {
    match fault.kind {
        FaultKind::Kill => nodes.iter().for_each(|node| node.kill()),
        FaultKind::Pause => nodes.iter().for_each(|node| node.signal("STOP")),
        FaultKind::Restart => nodes.iter().for_each(|node| stop(testbed, node)),
        FaultKind::Rotate => return rotate(testbed, fault, nodes),
        _ => {}
    }

    for node in nodes {
        match fault.kind {
            FaultKind::Crash => crash(testbed, node, fault),
            FaultKind::Disk => fill(node, fault.duration)?,
            FaultKind::Docker | FaultKind::Engine => {
                let engine = testbed.engines[node.index]
                    .as_ref()
                    .context("a node without an engine")?;
                let mut engine = lock(engine);
                if fault.kind == FaultKind::Docker {
                    engine.stop();
                    wait(fault.duration);
                    engine.begin()?;
                } else {
                    engine.signal("STOP");
                    wait(fault.duration);
                    engine.signal("CONT");
                }
            }
            FaultKind::Wipe => wipe(testbed, node, fault.duration)?,
            FaultKind::Clock => shift(testbed, node, fault)?,
            _ => {}
        }
    }

    if matches!(
        fault.kind,
        FaultKind::Kill | FaultKind::Pause | FaultKind::Restart
    ) {
        wait(fault.duration);
        nodes.iter().for_each(|node| node.signal("CONT"));
    }

    nodes
        .iter()
        .try_for_each(|node| ensure_running(testbed, node))
}

/// Starts a node if it is not running. Reports an unexpected exit.
pub fn ensure_running(testbed: &Testbed, node: &Node) -> anyhow::Result<()> {
    if let Some(exit) = node.has_ended() {
        testbed.find(format!("{} ended by itself: {exit}", node.name));
    }
    if node.is_gone() { node.start() } else { Ok(()) }
}

fn stop(testbed: &Testbed, node: &Node) {
    if let Err(reason) = node.stop() {
        testbed.find(reason);
    }
}

/// Repeatedly kills random instance processes on the node.
fn crash(testbed: &Testbed, node: &Node, fault: &PlannedFault) {
    let mut rng = Rng::from_seed(fault.intensity);
    for _ in 0..=fault.duration.as_millis() / CRASH_INTERVAL.as_millis() {
        let processes = testbed.processes_of(node);
        if !processes.is_empty() {
            let chosen = rng.below(processes.len() as u64) as usize;
            send(processes[chosen], "KILL");
        }
        wait(CRASH_INTERVAL);
    }
}

/// Fills the node's disk for a while.
fn fill(node: &Node, duration: Duration) -> anyhow::Result<()> {
    let path = node.dir.join("ballast");
    let mut file = std::fs::File::create(&path)?;
    let block = vec![1; 64 * 1024];
    while file.write_all(&block).is_ok() {}
    // Fill the remaining disk space, which is less than one block, byte by byte.
    while file.write_all(&[1]).is_ok() {}

    wait(duration);
    drop(file);
    Ok(std::fs::remove_file(path)?)
}

/// Simulates reprovisioning a machine: kills its processes, erases its data, removes the old node
/// from the cluster and starts a new node at the same address.
fn wipe(testbed: &Testbed, node: &Node, duration: Duration) -> anyhow::Result<()> {
    let id = node
        .get_json("/v1/version")
        .and_then(|view| Some(view["node_id"].as_str()?.to_owned()));
    let id = id.context("it does not say who it is")?;

    node.spared.store(true, Ordering::Relaxed);
    wait(REPLICATION_DELAY);
    node.kill();
    testbed.clear(node, &id);

    for entry in std::fs::read_dir(&node.dir)? {
        let path = entry?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(path)?
        } else {
            std::fs::remove_file(path)?
        }
    }
    wait(duration);

    let other = &testbed.nodes[(node.index + 1) % testbed.nodes.len()];
    let removed = || {
        matches!(
            other.call("DELETE", &format!("/v1/nodes/{id}"), "", API_TIMEOUT),
            Ok((200..=299, _))
        )
    };
    let is_removed = clock::until(REJOIN_TIMEOUT, removed);

    // Fetch a new join token, because removing the node revoked the previous token.
    node.state().token = Some(other.token()?);
    node.start()?;
    node.spared.store(false, Ordering::Relaxed);

    ensure!(
        is_removed || clock::is_interrupted(),
        "{} would not remove the lost node {id}",
        other.name
    );
    Ok(())
}

/// Rotates the secret. Only the restarts are recorded as faults, because rotation itself must cause
/// no failures.
fn rotate(testbed: &Testbed, fault: &PlannedFault, nodes: &[&Node]) -> anyhow::Result<()> {
    let other = testbed
        .nodes
        .iter()
        .find(|node| !fault.nodes.contains(&node.index));
    let (&[in_time, late], Some(other)) = (nodes, other) else {
        anyhow::bail!("it needs three nodes");
    };

    let from_ms = testbed.clock.ms();
    stop(testbed, in_time);
    stop(testbed, late);
    let spec =
        serde_json::json!({"grace_ms": ROTATION_GRACE.as_millis(), "force": true}).to_string();
    let response = other.call("POST", "/v1/rotation", &spec, API_TIMEOUT);

    wait(fault.duration);
    in_time.start()?;
    testbed.fault(FaultKind::Restart.name(), &[in_time.index], from_ms);

    let has_ended = |node: &Node| {
        node.get_json("/v1/rotation")
            .is_some_and(|view| view["deadline"].is_null())
    };
    let others = || testbed.nodes.iter().filter(|node| node.index != late.index);
    let is_complete = clock::until(ROTATION_GRACE + REJOIN_TIMEOUT, || others().all(has_ended));

    testbed
        .clock
        .print_status(&format!("{} starts with the old secret", late.name));
    let is_rejected = late
        .start()
        .is_err_and(|error| error.to_string().contains("was rotated"));
    stop(testbed, late);

    late.join(&other.token()?)?;
    late.start()?;
    let is_back = clock::until(REJOIN_TIMEOUT, || testbed.all_see_all());
    testbed.fault(FaultKind::Restart.name(), &[late.index], from_ms);

    ensure!(
        matches!(response, Ok((200, _))),
        "the rotation was refused: {response:?}"
    );
    ensure!(
        (is_complete && is_rejected && is_back) || clock::is_interrupted(),
        "the old secret has ended: {is_complete}; the late node was kept out: {is_rejected}; all are back: {is_back}"
    );
    Ok(())
}

/// Runs the node with a shifted clock. The next start has the correct time again.
fn shift(testbed: &Testbed, node: &Node, fault: &PlannedFault) -> anyhow::Result<()> {
    let seconds = (fault.intensity as i64 - 500) * SHIFT_SECONDS / 500;
    testbed
        .clock
        .print_status(&format!("{}: its clock is {seconds:+} s off", node.name));

    let library = faketime().context("no libfaketime")?;
    let env = [
        ("LD_PRELOAD", library),
        ("FAKETIME", &format!("{seconds:+}")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];

    node.kill();
    node.state().env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    let started = node.start();

    wait(fault.duration);
    node.kill();
    node.state().env.clear();
    started
}

/// Restarts each node in turn with the target binary.
fn rolling_restart(testbed: &Testbed, duration: Duration) -> anyhow::Result<()> {
    for node in &testbed.nodes {
        if clock::is_interrupted() {
            break;
        }

        let lifecycle_lock = lock(&node.lifecycle_lock);
        let from_ms = testbed.clock.ms();
        stop(testbed, node);
        node.state().binary.clone_from(&testbed.binary);
        wait(duration);
        node.start()?;
        drop(lifecycle_lock);

        ensure!(
            clock::until(REJOIN_TIMEOUT, || testbed.all_see_all()) || clock::is_interrupted(),
            "{} was not seen by all within {REJOIN_TIMEOUT:?} of its restart",
            node.name
        );

        // Record each restart as a fault of its own, because the other nodes must not be affected.
        testbed.fault(FaultKind::Upgrade.name(), &[node.index], from_ms);
        wait(RESTART_INTERVAL);
    }
    Ok(())
}
