//! Scales 0 -> 1 -> 20 -> 0 on three nodes: how fast instances start once requests wait, and
//! whether more start than needed. Run by `./scripts/bench scale [--rounds N]`.
//!
//! Observes from outside: every instance records its start time, and the API lists the live ones.
//! The load is closed, so the needed number is known exactly: one instance per `CONCURRENCY`
//! connections.

#![expect(clippy::print_stdout, reason = "a benchmark reports to the terminal")]
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark waits on the real clock"
)]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

#[path = "../support/bench.rs"]
mod bench;

use backend::{Record, micros};
use bench::{MetricLines, backend, cluster, load, number};
use cluster::Cluster;
use cluster::daemon::{Daemon, quantile};
use load::ClosedLoopResult;

const HOST: &str = "scale.localhost";
/// Concurrent requests per instance.
const CONCURRENCY: usize = 5;
const TARGET_INSTANCES: usize = 20;
/// Handler latency in milliseconds.
const WORK_MS: u64 = 250;
/// Load duration: forty requests per connection.
const LOAD_DURATION: Duration = Duration::from_secs(10);
/// Instance idle timeout.
const IDLE: &str = "3s";
/// Timeout for scaling to zero.
const SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--backend") {
        return backend::run().unwrap_or(ExitCode::FAILURE);
    }
    let rounds = number(&arguments, "--rounds", 3).expect("a number");
    let harness = Harness::start();
    let mut all = Measurements::default();
    println!(
        "{:<6} {:>12} {:>13} {:>13} {:>9} {:>7} {:>7} {:>12}",
        "round",
        "0 -> 1 ms",
        "step p50 ms",
        "step max ms",
        "to 20 ms",
        "most",
        "failed",
        "back to 0 ms"
    );
    for round in 1..=rounds {
        harness.round(round, &mut all);
    }
    let over = all.peak.saturating_sub(TARGET_INSTANCES) as f64;
    let mut lines = MetricLines::default();
    lines.put(
        "scale.reaction_p50_ms",
        quantile(&mut all.reactions, 0.5),
        1,
    );
    lines.put(
        "scale.reaction_max_ms",
        quantile(&mut all.reactions, 1.0),
        1,
    );
    lines.put("scale.reaction_ms", quantile(&mut all.reactions, 1.0), 1);
    lines.put("scale.to_needed_ms", quantile(&mut all.to_needed, 0.5), 0);
    lines.put("scale.over", over, 0);
    lines.put(
        "scale.over_percent",
        over * 100.0 / TARGET_INSTANCES as f64,
        1,
    );
    lines.put("scale.started_over", all.started_over as f64, 0);
    lines.put("scale.failed", all.failed as f64, 0);
    lines.put("scale.to_zero_ms", quantile(&mut all.to_zero, 0.5), 0);
    lines.print();
    ExitCode::SUCCESS
}

#[derive(Debug, Default)]
struct Measurements {
    /// Milliseconds from the first waiting request to the start of each needed instance. Instances
    /// beyond the needed number serve no waiting request and are counted in `started_over`.
    reactions: Vec<f64>,
    to_needed: Vec<f64>,
    to_zero: Vec<f64>,
    /// Peak number of concurrent instances.
    peak: usize,
    /// Largest number of instance starts beyond the needed count in any round, whether or not those
    /// instances ran concurrently.
    started_over: usize,
    failed: u64,
}

struct Harness {
    cluster: Cluster,
    records: PathBuf,
}

impl Drop for Harness {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.records);
    }
}

impl Harness {
    fn start() -> Self {
        let records = cluster::dir("scale-records");
        std::fs::create_dir_all(&records).expect("a folder");
        let cluster = Cluster::start_with("scale", 3, &["--log", "info"]);
        let this = std::env::current_exe().expect("a path");
        let component = json!({
            "command": [this, "--backend"], "env": {"RECORD": records},
            "concurrency": {"limit": CONCURRENCY, "target": CONCURRENCY},
            "instances": {"max": TARGET_INSTANCES * 2}, "idle": {"freeze": "never", "stop": IDLE}, "queue": 1_000,
        });
        cluster.nodes[0].put("components", "scale", &component);
        cluster.nodes[0].route("scale", HOST);
        cluster.everywhere("/v1/sources/scale", 200);
        // Wait for node status to propagate between the nodes.
        std::thread::sleep(Duration::from_secs(1));
        Self { cluster, records }
    }

    fn living(&self) -> usize {
        let own = |node: &Daemon| node.own_instances().len();
        self.cluster.nodes.iter().map(own).sum()
    }

    /// The start times of instances since `from`.
    fn starts(&self, from: u64) -> Vec<u64> {
        let record = Record::read(&self.records).expect("a record");
        record.starts.into_iter().filter(|at| *at >= from).collect()
    }

    /// Sends `requests` requests. `connections` is the number of connections to each node.
    fn load(&self, connections: &[usize], requests: u64) -> ClosedLoopResult {
        let request = load::get(HOST, &format!("/once?id=1&ms={WORK_MS}"));
        let ingresses: Vec<SocketAddr> = self
            .cluster
            .nodes
            .iter()
            .zip(connections)
            .flat_map(|(node, count)| vec![node.http; *count])
            .collect();
        load::closed(&ingresses, 1, requests, &request, is_done)
    }

    fn round(&self, round: u64, all: &mut Measurements) {
        let asked = micros();
        let first = self.load(&[1], 1);
        let starts = self.starts(asked);
        let reaction = starts
            .first()
            .map_or(f64::NAN, |at| (*at - asked) as f64 / 1e3);

        let over = Arc::new(AtomicBool::new(false));
        let peak = Arc::new(AtomicUsize::new(0));
        let total = CONCURRENCY * TARGET_INSTANCES;
        let connections = [total - total / 3 * 2, total / 3, total / 3];
        let requests = total as u64 * (LOAD_DURATION.as_millis() as u64 / WORK_MS);
        let asked = micros();
        let step = std::thread::scope(|scope| {
            let is_over = Arc::clone(&over);
            let seen = Arc::clone(&peak);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    seen.fetch_max(self.living(), Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(50));
                }
            });
            let step = self.load(&connections, requests);
            over.store(true, Ordering::Relaxed);
            step
        });
        let ended = Instant::now();
        let mut starts: Vec<f64> = self
            .starts(asked)
            .iter()
            .map(|at| (at - asked) as f64 / 1e3)
            .collect();
        starts.sort_by(f64::total_cmp);
        // Expect one start fewer than the needed count, because one instance was already running
        // before the load step.
        let mut reactions: Vec<f64> = starts.iter().copied().take(TARGET_INSTANCES - 1).collect();
        let to_needed = reactions
            .get(TARGET_INSTANCES - 2)
            .copied()
            .unwrap_or(f64::NAN);
        while self.living() > 0 && ended.elapsed() < SCALE_DOWN_TIMEOUT {
            std::thread::sleep(Duration::from_millis(50));
        }
        let to_zero = if self.living() == 0 {
            ended.elapsed().as_secs_f64() * 1e3
        } else {
            f64::NAN
        };
        let peak = peak.load(Ordering::Relaxed);
        let failed = first.failed + step.failed;
        println!(
            "{round:<6} {reaction:>12.1} {:>13.1} {:>13.1} {to_needed:>9.0} {peak:>7} {failed:>7} {to_zero:>12.0}",
            quantile(&mut reactions, 0.5),
            quantile(&mut reactions, 1.0),
        );
        println!(
            "       the {} starts of the step, ms: {starts:.0?}",
            starts.len()
        );
        if failed > 0 {
            println!("!!!! {:?} {:?}", first.reasons, step.reasons);
        }
        all.started_over = all
            .started_over
            .max((starts.len() + 1).saturating_sub(TARGET_INSTANCES));
        all.reactions.push(reaction);
        all.reactions.extend(reactions);
        all.to_needed.push(to_needed);
        all.to_zero.push(to_zero);
        all.peak = all.peak.max(peak);
        all.failed += failed;
    }
}

fn is_done(body: &str) -> bool {
    body.starts_with('1')
}
