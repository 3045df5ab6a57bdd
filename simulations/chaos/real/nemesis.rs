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
use maelstrom::base::rng::Rng;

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
const GRACE: Duration = Duration::from_secs(20);

/// Maximum packet delay, as on a poor intercontinental link.
const DELAY_MS: u64 = 400;

/// Maximum packet loss, per mille.
const LOSS: u64 = 250;

/// The largest clock shift. Certificates tolerate a day.
const SHIFT_SECONDS: i64 = 20;

/// Returns the fault kinds this run supports, each with its eligible nodes.
pub fn supported_faults(stage: &Testbed, only: &[FaultKind]) -> Vec<(FaultKind, Vec<usize>)> {
    use clap::ValueEnum as _;
    let wanted = |kind: &&FaultKind| only.is_empty() || only.contains(kind);
    let all: Vec<usize> = (0..stage.nodes.len()).collect();
    let with_programs = Vec::from_iter(
        all.iter()
            .copied()
            .filter(|index| stage.engines[*index].is_none()),
    );
    let places = |kind: FaultKind| match kind {
        FaultKind::Delay => stage.ground.behind_relays(),
        FaultKind::Disk => stage.disks.clone(),
        // At least one process-runtime node must stay up.
        FaultKind::Rotate if with_programs.len() < 3 => Vec::new(),
        FaultKind::Crash | FaultKind::Rotate => with_programs.clone(),
        FaultKind::Docker | FaultKind::Engine => all
            .iter()
            .copied()
            .filter(|index| stage.engines[*index].is_some())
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
pub fn run_episode(stage: &Testbed, episode: &FaultEpisode) {
    std::thread::scope(|scope| {
        for strike in &episode.strikes {
            scope.spawn(|| run_fault(stage, strike));
        }
    });
}

fn run_fault(stage: &Testbed, strike: &PlannedFault) {
    let nodes: Vec<&Node> = strike
        .nodes
        .iter()
        .map(|index| &stage.nodes[*index])
        .collect();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    stage.clock.print_status(&format!(
        "{} of {} for {:.1} s",
        strike.kind.name(),
        names.join(", "),
        strike.lasts.as_secs_f64()
    ));
    let from_ms = stage.clock.ms();
    if let Err(error) = inject(stage, strike, &nodes) {
        stage.find(format!(
            "{} of {}: {error:#}",
            strike.kind.name(),
            names.join(", ")
        ));
    }
    if !matches!(strike.kind, FaultKind::Upgrade | FaultKind::Rotate) {
        stage.fault(strike.kind.name(), &strike.nodes, from_ms);
    }
    stage.clock.print_status(&format!(
        "{} of {} is over",
        strike.kind.name(),
        names.join(", ")
    ));
}

fn inject(stage: &Testbed, strike: &PlannedFault, nodes: &[&Node]) -> anyhow::Result<()> {
    let others: Vec<usize> = (0..stage.nodes.len())
        .filter(|index| !strike.nodes.contains(index))
        .collect();
    let ground = &stage.ground;
    match strike.kind {
        FaultKind::Halves | FaultKind::Isolate => ground.split(&strike.nodes, &others),
        FaultKind::Bridge => ground.split(&strike.nodes[1..], &others),
        FaultKind::OneWay => {
            let [at, from] = strike.nodes[..] else {
                return Ok(());
            };
            ground.cut(at, from);
        }
        FaultKind::Link => ground.split(&strike.nodes[..1], &strike.nodes[1..]),
        FaultKind::Loss => ground.lose(1 + strike.force * LOSS / 1000),
        FaultKind::Delay => ground.delay(Duration::from_millis(1 + strike.force * DELAY_MS / 1000)),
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
            let _hands: Vec<_> = in_order
                .iter()
                .map(|node| lock(&node.lifecycle_lock))
                .collect();
            return inject_node_fault(stage, strike, nodes);
        }
        FaultKind::Upgrade => return rolling_restart(stage, strike.lasts),
    }
    wait(strike.lasts);
    ground.heal();
    Ok(())
}

fn inject_node_fault(
    stage: &Testbed,
    strike: &PlannedFault,
    nodes: &[&Node],
) -> anyhow::Result<()> {
    match strike.kind {
        FaultKind::Kill => nodes.iter().for_each(|node| node.kill()),
        FaultKind::Pause => nodes.iter().for_each(|node| node.signal("STOP")),
        FaultKind::Restart => nodes.iter().for_each(|node| stop(stage, node)),
        FaultKind::Rotate => return rotate(stage, strike, nodes),
        _ => {}
    }
    for node in nodes {
        match strike.kind {
            FaultKind::Crash => crash(stage, node, strike),
            FaultKind::Disk => fill(node, strike.lasts)?,
            FaultKind::Docker | FaultKind::Engine => {
                let engine = stage.engines[node.index]
                    .as_ref()
                    .context("a node without an engine")?;
                let mut engine = lock(engine);
                if strike.kind == FaultKind::Docker {
                    engine.stop();
                    wait(strike.lasts);
                    engine.begin()?;
                } else {
                    engine.signal("STOP");
                    wait(strike.lasts);
                    engine.signal("CONT");
                }
            }
            FaultKind::Wipe => wipe(stage, node, strike.lasts)?,
            FaultKind::Clock => shift(stage, node, strike)?,
            _ => {}
        }
    }
    if matches!(
        strike.kind,
        FaultKind::Kill | FaultKind::Pause | FaultKind::Restart
    ) {
        wait(strike.lasts);
        nodes.iter().for_each(|node| node.signal("CONT"));
    }
    nodes
        .iter()
        .try_for_each(|node| ensure_running(stage, node))
}

/// Starts a node if it is not running. Reports an unexpected exit.
pub fn ensure_running(stage: &Testbed, node: &Node) -> anyhow::Result<()> {
    if let Some(how) = node.has_ended() {
        stage.find(format!("{} ended by itself: {how}", node.name));
    }
    if node.is_gone() { node.start() } else { Ok(()) }
}

fn stop(stage: &Testbed, node: &Node) {
    if let Err(why) = node.stop() {
        stage.find(why);
    }
}

/// Repeatedly kills random instance processes on the node.
fn crash(stage: &Testbed, node: &Node, strike: &PlannedFault) {
    let mut rng = Rng::from_seed(strike.force);
    for _ in 0..=strike.lasts.as_millis() / CRASH_INTERVAL.as_millis() {
        let processes = stage.processes_of(node);
        if !processes.is_empty() {
            let chosen = rng.below(processes.len() as u64) as usize;
            send(processes[chosen], "KILL");
        }
        wait(CRASH_INTERVAL);
    }
}

/// Fills the node's disk for a while.
fn fill(node: &Node, lasts: Duration) -> anyhow::Result<()> {
    let path = node.dir.join("ballast");
    let mut file = std::fs::File::create(&path)?;
    let block = vec![1; 64 * 1024];
    while file.write_all(&block).is_ok() {}
    // Fill the remaining disk space, which is less than one block, byte by byte.
    while file.write_all(&[1]).is_ok() {}
    wait(lasts);
    drop(file);
    Ok(std::fs::remove_file(path)?)
}

/// Simulates reprovisioning a machine: kills its processes, erases its data, removes the old node
/// from the cluster and starts a new node at the same address.
fn wipe(stage: &Testbed, node: &Node, lasts: Duration) -> anyhow::Result<()> {
    let id = node
        .get_json("/v1/version")
        .and_then(|view| Some(view["node_id"].as_str()?.to_owned()));
    let id = id.context("it does not say who it is")?;
    node.spared.store(true, Ordering::Relaxed);
    wait(REPLICATION_DELAY);
    node.kill();
    stage.clear(node, &id);
    for entry in std::fs::read_dir(&node.dir)? {
        let path = entry?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(path)?
        } else {
            std::fs::remove_file(path)?
        }
    }
    wait(lasts);
    let other = &stage.nodes[(node.index + 1) % stage.nodes.len()];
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
fn rotate(stage: &Testbed, strike: &PlannedFault, nodes: &[&Node]) -> anyhow::Result<()> {
    let other = stage
        .nodes
        .iter()
        .find(|node| !strike.nodes.contains(&node.index));
    let (&[in_time, late], Some(other)) = (nodes, other) else {
        anyhow::bail!("it needs three nodes");
    };
    let from_ms = stage.clock.ms();
    stop(stage, in_time);
    stop(stage, late);
    let spec = serde_json::json!({"grace_ms": GRACE.as_millis()}).to_string();
    let answer = other.call("POST", "/v1/rotation", &spec, API_TIMEOUT);
    wait(strike.lasts);
    in_time.start()?;
    stage.fault(FaultKind::Restart.name(), &[in_time.index], from_ms);
    let has_ended = |node: &Node| {
        node.get_json("/v1/rotation")
            .is_some_and(|view| view["deadline"].is_null())
    };
    let others = || stage.nodes.iter().filter(|node| node.index != late.index);
    let is_complete = clock::until(GRACE + REJOIN_TIMEOUT, || others().all(has_ended));
    stage
        .clock
        .print_status(&format!("{} starts with the old secret", late.name));
    let is_refused = late
        .start()
        .is_err_and(|error| error.to_string().contains("was rotated"));
    stop(stage, late);
    late.join(&other.token()?)?;
    late.start()?;
    let is_back = clock::until(REJOIN_TIMEOUT, || stage.all_see_all());
    stage.fault(FaultKind::Restart.name(), &[late.index], from_ms);
    ensure!(
        matches!(answer, Ok((200, _))),
        "the rotation was refused: {answer:?}"
    );
    ensure!(
        (is_complete && is_refused && is_back) || clock::is_interrupted(),
        "the old secret has ended: {is_complete}; the late node was kept out: {is_refused}; all are back: {is_back}"
    );
    Ok(())
}

/// Runs the node with a shifted clock. The next start has the correct time again.
fn shift(stage: &Testbed, node: &Node, strike: &PlannedFault) -> anyhow::Result<()> {
    let seconds = (strike.force as i64 - 500) * SHIFT_SECONDS / 500;
    stage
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
    wait(strike.lasts);
    node.kill();
    node.state().env.clear();
    started
}

/// Restarts each node in turn with the target binary.
fn rolling_restart(stage: &Testbed, lasts: Duration) -> anyhow::Result<()> {
    for node in &stage.nodes {
        if clock::is_interrupted() {
            break;
        }
        let (lifecycle_lock, from_ms) = (lock(&node.lifecycle_lock), stage.clock.ms());
        stop(stage, node);
        node.state().binary.clone_from(&stage.binary);
        wait(lasts);
        node.start()?;
        drop(lifecycle_lock);
        ensure!(
            clock::until(REJOIN_TIMEOUT, || stage.all_see_all()) || clock::is_interrupted(),
            "{} was not seen by all within {REJOIN_TIMEOUT:?} of its restart",
            node.name
        );
        // Record each restart as a fault of its own, because the other nodes must not be affected.
        stage.fault(FaultKind::Upgrade.name(), &[node.index], from_ms);
        wait(RESTART_INTERVAL);
    }
    Ok(())
}
