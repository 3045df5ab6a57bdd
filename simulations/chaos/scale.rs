//! Measures how traffic and memory per node grow with the size of a fault-free cluster.
//!
//! The workload per node is the same at every size: one instance on average, and a fixed rate of
//! requests for uniformly random components.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use maelstrom_gossip::{Member, Peer, State};
use maelstrom_model::component::Kind;

use super::sim::faults::component;
use super::sim::request::{CLIENT_TIMEOUT, RequestKind};
use super::sim::script::{ComponentProfile, NetworkProfile, ScenarioConfig, Script};
use super::sim::simulation::{SimTask, Simulation};
use super::sim::traffic::{Counter, Traffic};

const REPLICAS: usize = 2;
const SERVICE_TIME: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

/// During startup, messages within this interval are batched into one tick, like a daemon draining
/// its queue. A tick per message would replan once per node pair. Well below the probe timeout.
const STARTUP_BATCH: Duration = Duration::from_millis(10);

/// Cluster startup timeout. Startup normally takes about four seconds.
const STARTUP_SECONDS_MAX: u32 = 60;

/// Warm-up period, which keeps the transition from idle to busy out of the measurement.
const WARM_UP_SECONDS: u64 = 2;

/// The violated property and the evidence.
type Violation = (&'static str, String);

/// The results for one cluster size. Displays as Markdown.
#[derive(Debug)]
pub struct Report {
    nodes: usize,
    rate: u64,
    seconds: u64,
    pub idle: Traffic,
    pub loaded: Traffic,
    /// Number of requests. Like `failed`, it includes the warm-up.
    pub requests: u64,
    pub failed: u64,
    pub heap_per_node: u64,
}

/// Measures a cluster for `seconds` while idle, then for `seconds` under `rate` requests per second
/// per node.
pub fn measure(nodes: usize, rate: u64, seconds: u64) -> Result<Report, Violation> {
    let mut sim = boot(nodes);
    converge(&mut sim)?;

    let idle = run(&mut sim, 0, seconds)?;
    run(&mut sim, rate, WARM_UP_SECONDS)?;
    let loaded = run(&mut sim, rate, seconds)?;

    let deadline = sim.net.now().after(CLIENT_TIMEOUT);
    while !sim.oracle.open.is_empty() && sim.net.now() < deadline {
        advance(&mut sim, SERVICE_TIME)?;
    }

    let requests = nodes as u64 * rate * (WARM_UP_SECONDS + seconds);
    let succeeded = sim.oracle.coverage.0.get("answered").copied().unwrap_or(0);
    Ok(Report {
        nodes,
        rate,
        seconds,
        idle,
        loaded,
        requests,
        failed: requests - succeeded,
        heap_per_node: heap(sim) / nodes as u64,
    })
}

fn script(nodes: usize) -> Script {
    let service = ComponentProfile {
        kind: Kind::Service,
        min: REPLICAS as u32,
        max: 8,
        slots: 10,
        memory_mib: 16,
        strict: false,
        bad_starts: 0,
        home: None,
        direct: false,
        rolls_back: false,
        sleep_tier: None,
        start_ms: 0,
    };

    Script {
        seed: 0,
        hosts: nodes,
        mix: ScenarioConfig {
            weather: NetworkProfile::CALM,
            zones_ms: 0,
            skew_ms: 0,
            drift_us: 0,
            keep_deletes_ms: 3_600_000,
            components: vec![service; nodes / REPLICAS],
            schedules: Vec::new(),
            queues: Vec::new(),
            behind_routers: Vec::new(),
            sleep_after_s: 0,
        },
        steps: Vec::new(),
    }
}

/// Boots nodes that already have the registry, the member list and a full mesh of connections,
/// because simulating every join takes cubic time.
fn boot(nodes: usize) -> Simulation {
    let mut sim = Simulation::new(&script(nodes), false);
    sim.is_fault_free = true;
    sim.deferred_ticks = Some(BTreeSet::new());

    let ids: BTreeSet<_> = sim.at.keys().copied().collect();
    for machine in &mut sim.machines {
        machine.disk.known.voters.clone_from(&ids);
        machine.learned_addresses = (0..nodes).map(|host| (host, 0)).collect();
    }

    sim.boot(0);
    for index in 0..sim.script.mix.components.len() {
        sim.put(0, index, None);
    }
    for host in 1..nodes {
        sim.machines[host].disk.rows = sim.machines[0].disk.rows.clone();
        sim.boot(host);
    }

    let processes = sim.machines.iter().flat_map(|machine| &machine.process);
    let mut peers: Vec<Peer> = processes
        .map(|process| *process.node.membership().me())
        .collect();
    peers.sort_by_key(|peer| peer.node);

    for host in 0..nodes {
        let now = sim.now(host);
        let process = sim.process(host).expect("a booted node");
        let member = |&peer| Member {
            peer,
            state: State::Alive,
            since: now.mono,
        };
        process
            .node
            .preload(&peers.iter().map(member).collect::<Vec<_>>(), now);
        for peer in peers.iter().filter(|peer| peer.node != process.id) {
            process.connected_peers.insert(peer.node, peer.start);
            process.node.set_rtt(peer.node, Duration::from_micros(500));
        }
    }
    sim
}

/// Runs until every node serves, all replicas run, and no status has changed for a second.
fn converge(sim: &mut Simulation) -> Result<(), Violation> {
    for _ in 0..STARTUP_SECONDS_MAX {
        sim.traffic = Some(Traffic::default());
        let end = sim.net.now().after(SECOND);
        while sim.net.now() < end {
            sim.deferred_ticks.get_or_insert_default();
            advance(sim, STARTUP_BATCH)?;
            for host in sim.deferred_ticks.take().unwrap_or_default() {
                sim.tick(host);
            }
        }

        let is_quiet = sim.traffic.take().unwrap_or_default().status.messages == 0;
        let machines = &sim.machines;
        let instances: usize = machines.iter().map(|machine| machine.instances.len()).sum();
        let mut processes = machines.iter().flat_map(|machine| &machine.process);
        let is_ready = processes.all(|process| {
            let status = process.node.view().status();
            let serving = status.nodes.values().filter(|info| info.serves_sources);
            serving.count() == machines.len()
        });
        if is_quiet && is_ready && instances == sim.script.mix.components.len() * REPLICAS {
            return Ok(());
        }
    }

    Err((
        "an idle cluster converges",
        format!("not within {STARTUP_SECONDS_MAX} s"),
    ))
}

/// Applies open-loop load and returns the traffic during that time.
fn run(sim: &mut Simulation, rate: u64, seconds: u64) -> Result<Traffic, Violation> {
    sim.traffic = Some(Traffic::default());
    let components = sim.script.mix.components.len() as u64;
    for _ in 0..seconds {
        for host in 0..sim.machines.len() {
            for _ in 0..rate {
                let name = component(sim.rng.below(components) as usize);
                let get = RequestKind::Client { once: false };
                let request = sim.new_request(host, name, SERVICE_TIME, get);
                sim.oracle.record_request(&request);
                let delay = Duration::from_micros(sim.rng.below(1_000_000));
                sim.later(
                    host,
                    sim.net.now().after(delay),
                    SimTask::RequestArrival(request),
                );
            }
        }
        advance(sim, SECOND)?;
    }

    Ok(sim.traffic.replace(Traffic::default()).unwrap_or_default())
}

fn advance(sim: &mut Simulation, by: Duration) -> Result<(), Violation> {
    sim.run_until(sim.net.now().after(by));
    let violation = sim.failure.take().or_else(|| sim.oracle.fault.take());
    violation.map_or(Ok(()), Err)
}

/// Measures the nodes' heap usage as the number of bytes freed by dropping them. Unlike RSS, this
/// excludes the simulator's own state.
fn heap(mut sim: Simulation) -> u64 {
    let processes = sim
        .machines
        .iter_mut()
        .filter_map(|machine| machine.process.take());
    let nodes: Vec<_> = processes
        .map(|process| (process.node, process.writer))
        .collect();
    drop(sim);
    allocation_counter::measure(|| drop(nodes))
        .bytes_current
        .unsigned_abs()
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            nodes,
            rate,
            idle,
            loaded,
            ..
        } = self;
        let node_seconds = (*nodes as u64 * self.seconds) as f64;
        let cells = |counter: Counter| {
            let messages = counter.messages as f64 / node_seconds;
            format!("{messages:.1} | {:.0}", counter.bytes as f64 / node_seconds)
        };

        let components = nodes / REPLICAS;
        writeln!(
            f,
            "### {nodes} nodes, {components} components, {rate} requests/s per node\n"
        )?;

        writeln!(
            f,
            "| per node | idle, messages/s | idle, B/s | loaded, messages/s | loaded, B/s |"
        )?;
        writeln!(f, "| --- | ---: | ---: | ---: | ---: |")?;
        for (name, idle, loaded) in [
            ("membership", idle.membership, loaded.membership),
            ("status", idle.status, loaded.status),
            ("forwarding", idle.forwarding, loaded.forwarding),
            ("other", idle.other, loaded.other),
            ("total", idle.total(), loaded.total()),
        ] {
            writeln!(f, "| {name} | {} | {} |", cells(idle), cells(loaded))?;
        }

        let added = loaded.total().bytes.saturating_sub(idle.total().bytes);
        let per_request = added as f64 / node_seconds / *rate as f64;
        writeln!(f, "\n- Bytes per request above idle: {per_request:.0}")?;
        writeln!(f, "- Failed requests: {} of {}", self.failed, self.requests)?;
        writeln!(f, "- Heap per node: {} kB", self.heap_per_node / 1_000)
    }
}
