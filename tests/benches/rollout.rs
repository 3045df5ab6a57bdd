//! Client impact of an update, a drain, a graceful stop and a crash, under an open-loop load of
//! 1,000 requests per second on three nodes. Run by
//! `./scripts/bench rollout [--rate N] [update] [drain] [sigterm] [kill]`.
//!
//! Instances log each request id before responding, which exposes duplicate execution. Half the
//! requests are GETs, half POSTs with a body. Like a load balancer, the client pools connections,
//! checks them before reuse and skips nodes that refuse connections.

#![expect(clippy::print_stdout, reason = "a benchmark reports to the terminal")]
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark waits on the real clock"
)]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

#[path = "../support/bench.rs"]
mod bench;

use backend::Record;
use bench::load::{Client, IngressPool, Load, RequestResult};
use bench::{MetricLines, backend, cluster, number};
use cluster::Cluster;
use cluster::daemon::{Daemon, quantile};

const HOST: &str = "api.localhost";
const RATE: u64 = 1_000;
/// Handler latency in milliseconds, so that requests are always in flight.
const HANDLER_LATENCY_MS: u64 = 20;
/// Load duration before and after the disruption.
const LOAD_BEFORE: Duration = Duration::from_secs(3);
const LOAD_AFTER: Duration = Duration::from_secs(4);
/// Timeout for the disruption to complete.
const PHASE_TIMEOUT: Duration = Duration::from_secs(40);
/// Latency at which a response counts as affected: four times the baseline p99.
const DISTURBED_MS: f64 = 100.0;
/// The size of each phase's request ID range.
const IDS_PER_PHASE: u64 = 10_000_000;
const PHASES: [&str; 4] = ["update", "drain", "sigterm", "kill"];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--backend") {
        return backend::run().unwrap_or(ExitCode::FAILURE);
    }
    let rate = number(&arguments, "--rate", RATE).expect("a rate");
    let wanted: Vec<&str> = PHASES
        .into_iter()
        .filter(|phase| arguments.iter().any(|asked| asked == phase))
        .collect();
    let wanted = if wanted.is_empty() {
        PHASES.to_vec()
    } else {
        wanted
    };
    let mut harness = Harness::start(u32::try_from(rate).expect("a rate"));
    let mut lines = MetricLines::default();
    println!("| Phase | Requests | Failed | Duplicated | p50, ms | p99, ms | Max, ms | Took, ms |");
    println!("| --- |{}", " ---: |".repeat(7));
    for (index, phase) in wanted.into_iter().enumerate() {
        harness.phase(phase, IDS_PER_PHASE * (index as u64 + 1), &mut lines);
    }
    lines.print();
    ExitCode::SUCCESS
}

/// Builds the request with this id: a GET, which may be retried, or a POST, which must not.
fn request(id: u64) -> String {
    let target = format!("/once?id={id}&ms={HANDLER_LATENCY_MS} HTTP/1.1\r\nHost: {HOST}\r\n");
    match id % 2 {
        0 => format!("GET {target}\r\n"),
        _ => format!("POST {target}Content-Length: 8\r\n\r\nabcdefgh"),
    }
}

struct Harness {
    cluster: Cluster,
    rate: u32,
    records: PathBuf,
    version: u32,
}

impl Drop for Harness {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.records);
    }
}

impl Harness {
    fn start(rate: u32) -> Self {
        let records = cluster::dir("rollout-records");
        std::fs::create_dir_all(&records).expect("a folder");
        let mut harness = Self {
            cluster: Cluster::start_with("rollout", 3, &["--log", "info"]),
            rate,
            records,
            version: 0,
        };
        harness.put();
        harness.cluster.nodes[0].route("api", HOST);
        harness.cluster.everywhere("/v1/sources/api", 200);
        harness
    }

    /// Puts the component with an environment that differs each time, which triggers a rollout.
    fn put(&mut self) {
        self.version += 1;
        let this = std::env::current_exe().expect("a path");
        let component = json!({
            "command": [this, "--backend"],
            "env": {"RECORD": self.records, "VERSION": self.version.to_string()},
            "concurrency": 100,
            "instances": {"min": 2, "max": 6},
            "rollout": {"bake_time": "0s"},
        });
        self.cluster.nodes[0].put("components", "api", &component);
    }

    /// The instances of all live nodes, each as reported by its own node.
    fn instances(&self) -> Vec<(usize, serde_json::Value)> {
        let own = |(index, node): (usize, &Daemon)| {
            let own = node.own_instances().into_iter();
            own.map(move |instance| (index, instance))
                .collect::<Vec<_>>()
        };
        self.cluster
            .nodes
            .iter()
            .enumerate()
            .flat_map(own)
            .collect()
    }

    /// The node and state of each instance.
    fn places(&self) -> Vec<(usize, String)> {
        let index =
            |(index, instance): (usize, serde_json::Value)| (index, instance["state"].to_string());
        self.instances().into_iter().map(index).collect()
    }

    /// The node with the most instances.
    fn busiest_node(&self) -> usize {
        let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
        for (index, _) in self.instances() {
            *counts.entry(index).or_default() += 1;
        }
        counts
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map_or(0, |(index, _)| index)
    }

    /// Whether there are at least two instances, all ready, and every node serves the newest
    /// version.
    fn is_current(&self) -> bool {
        let ready = |instance: &serde_json::Value| instance["state"] == "ready";
        let instances = self.instances();
        let version = json!(self.version.to_string());
        let asked = self.cluster.nodes.iter().all(|node| {
            let (status, body) = node.ask(HOST, "/once?id=0&ms=0");
            status == 200 && body.ends_with(version.as_str().unwrap_or_default())
        });
        instances.len() >= 2 && instances.iter().all(|(_, instance)| ready(instance)) && asked
    }

    fn phase(&mut self, phase: &str, first: u64, lines: &mut MetricLines) {
        let ingresses = IngressPool::new(&self.cluster.ingresses());
        self.until("two instances serve", Self::is_current);
        let client = Client::balanced(&ingresses, request);
        let load = Load::open_loop(client, Duration::from_secs(1) / self.rate, first);
        std::thread::sleep(LOAD_BEFORE);
        let target = self.busiest_node();
        let started_at = Instant::now();
        let gone = match phase {
            "update" => {
                self.put();
                self.until("all is of the new version", Self::is_current);
                None
            }
            "drain" => {
                self.node_command("drain", target);
                self.until("nothing is left there", |harness| {
                    harness
                        .instances()
                        .iter()
                        .all(|(index, _)| *index != target)
                });
                None
            }
            "sigterm" => {
                let node = self.cluster.nodes.remove(target);
                let site = node.site.clone();
                Some((node.stop(), site))
            }
            _ => Some(self.cluster.kill_9(target)),
        };
        let took = started_at.elapsed();
        std::thread::sleep(LOAD_AFTER);
        let results = load.end();
        if phase == "drain" {
            self.node_command("uncordon", target);
        }
        if let Some(gone) = gone {
            self.cluster.start_again(target, gone);
            self.cluster.all_alive();
        }
        let record = Record::read(&self.records).expect("a record");
        report(phase, &results, &record, (target, started_at, took), lines);
    }

    fn node_command(&self, command: &str, index: usize) {
        // Send the command through a node other than its target.
        let node = &self.cluster.nodes[(index + 1) % self.cluster.nodes.len()];
        let name = self.cluster.nodes[index].get_json("/v1/version")["node"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let status = maelctl(&[
            "--node",
            &format!("http://{}", node.api),
            "node",
            command,
            &name,
        ])
        .status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "maelctl node {command} {name}"
        );
    }

    /// Waits until the condition holds. After [`PHASE_TIMEOUT`], prints a notice and returns
    /// instead of failing, because the results so far are still useful.
    fn until(&self, what: &str, is: impl Fn(&Self) -> bool) {
        let started_at = Instant::now();
        while !is(self) {
            if started_at.elapsed() > PHASE_TIMEOUT {
                println!(
                    "!!!! {what}: not within {PHASE_TIMEOUT:?}; {:?}",
                    self.places()
                );
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

fn maelctl(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_maelctl"));
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
}

/// A disruption: the affected node's index, the start time and the duration.
type Disruption = (usize, Instant, Duration);

fn report(
    phase: &str,
    results: &[RequestResult],
    record: &Record,
    event: Disruption,
    lines: &mut MetricLines,
) {
    let (target, at, took) = event;
    let failed: Vec<&RequestResult> = results
        .iter()
        .filter(|result| result.result().is_err())
        .collect();
    let executed = |result: &&RequestResult| record.executed.get(&result.id).copied().unwrap_or(0);
    let duplicated: Vec<&RequestResult> = results
        .iter()
        .filter(|result| executed(result) > 1)
        .collect();
    let unwritten = results
        .iter()
        .filter(|result| result.result().is_ok() && executed(result) == 0)
        .count();
    let mut latencies: Vec<f64> = results
        .iter()
        .filter(|result| result.result().is_ok())
        .map(RequestResult::latency_ms)
        .collect();
    println!(
        "| {phase} | {} | {} | {} | {:.1} | {:.1} | {:.1} | {:.0} |",
        results.len(),
        failed.len(),
        duplicated.len(),
        quantile(&mut latencies, 0.5),
        quantile(&mut latencies, 0.99),
        quantile(&mut latencies, 1.0),
        took.as_secs_f64() * 1e3,
    );
    if unwritten > 0 {
        println!("!!!! {unwritten} answers without an execution: the record is wrong");
    }
    explain(&failed, at);
    for result in duplicated.iter().take(5) {
        let method = if result.id % 2 == 0 { "GET" } else { "POST" };
        println!(
            "    executed twice: {method} due {:+.0} ms: {:?}",
            since(at, result.planned),
            result.result()
        );
    }
    if phase != "kill" {
        lines.put(&format!("rollout.{phase}_failed"), failed.len() as f64, 0);
        lines.put(
            &format!("rollout.{phase}_duplicated"),
            duplicated.len() as f64,
            0,
        );
        lines.put(
            &format!("rollout.{phase}_max_ms"),
            quantile(&mut latencies, 1.0),
            1,
        );
        return;
    }
    // Requests in flight on the killed node, received directly or forwarded to it.
    let was_there = |result: &RequestResult| {
        let lost = result.status() == 502;
        result.planned < at + took && (result.entrance == Some(target) || lost)
    };
    let (in_flight, other): (Vec<&RequestResult>, Vec<&RequestResult>) =
        failed.into_iter().partition(|result| was_there(result));
    let posts_twice = duplicated
        .iter()
        .filter(|result| result.id % 2 == 1)
        .count();
    let is_disturbed = |result: &&RequestResult| {
        result.done > at && (result.result().is_err() || result.latency_ms() > DISTURBED_MS)
    };
    let disturbed = results
        .iter()
        .filter(|result| !was_there(result))
        .filter(is_disturbed)
        .map(|result| result.done)
        .max();
    lines.put("rollout.kill_failed_in_flight", in_flight.len() as f64, 0);
    lines.put("rollout.kill_failed_other", other.len() as f64, 0);
    lines.put("rollout.kill_posts_duplicated", posts_twice as f64, 0);
    lines.put(
        "rollout.kill_gap_ms",
        disturbed.map_or(0.0, |last| since(at, last)),
        0,
    );
}

/// Prints how many requests failed for each reason, and when they were due.
fn explain(failed: &[&RequestResult], at: Instant) {
    let mut kinds: BTreeMap<String, (usize, f64, f64)> = BTreeMap::new();
    for result in failed {
        let reason = result.result().err().unwrap_or_default();
        let method = if result.id % 2 == 0 { "GET" } else { "POST" };
        // Remove the error ID, which would make every reason unique.
        let words = reason.split(" (error ID").next().unwrap_or_default();
        let ingress = result
            .entrance
            .map_or_else(|| "no".to_owned(), |index| index.to_string());
        let due = since(at, result.planned);
        let kind = kinds
            .entry(format!("{method} at entrance {ingress}: {words}"))
            .or_insert((0, due, due));
        *kind = (kind.0 + 1, kind.1.min(due), kind.2.max(due));
    }
    for (kind, (count, first, last)) in kinds {
        println!("    {count} failed, due {first:+.0} to {last:+.0} ms: {kind}");
    }
}

/// Milliseconds from `at` to `instant`, negative if it was earlier.
fn since(at: Instant, instant: Instant) -> f64 {
    match instant.checked_duration_since(at) {
        Some(after) => after.as_secs_f64() * 1e3,
        None => -(at - instant).as_secs_f64() * 1e3,
    }
}
