//! Soak test: samples memory, file descriptors, threads and disk of three nodes every minute under
//! mixed load. Run by `./scripts/bench soak [--minutes N]`, two hours by default.
//!
//! The load is 60 requests per second on new connections to one instance, a cron run every second,
//! a cold start every five seconds and a component change every minute. Before the load starts, it
//! reports the idle memory of the cluster, and of a single node that uses Docker if available.

#![expect(clippy::print_stdout, reason = "a benchmark reports to the terminal")]
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark waits on the real clock"
)]

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

#[path = "../support/bench.rs"]
mod bench;

use bench::{MetricLines, backend, cluster, load, number, wait_for_response};
use cluster::Cluster;
use cluster::daemon::Daemon;

const HOST: &str = "bench.localhost";

/// Requests per second, spread over `CONNECTIONS` connections.
const RATE: u64 = 60;
const CONNECTIONS: usize = 6;

/// Initial minutes excluded from the resource growth measurement, while buffers and caches fill.
const WARM_MINUTES: u64 = 10;

/// How long the nodes are idle before their idle memory is sampled.
const IDLE_TIME: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    backend::run_or(measure)
}

/// Resource usage of one node.
#[derive(Debug, Clone, Copy)]
struct ResourceUsage {
    memory_mib: f64,
    /// Anonymous memory, excluding file-backed pages.
    anon_mib: f64,
    descriptors: usize,
    threads: usize,
    disk_kib: u64,
}

impl ResourceUsage {
    fn of(node: &Daemon) -> Self {
        let count = |what| {
            let entries = std::fs::read_dir(format!("/proc/{}/{what}", node.pid()));
            entries.map_or(0, Iterator::count)
        };
        Self {
            memory_mib: bench::rss_mib(node.pid()),
            anon_mib: bench::anon_rss_mib(node.pid()),
            descriptors: count("fd"),
            threads: count("task"),
            disk_kib: disk(&node.dir) / 1024,
        }
    }
}

/// Disk usage of a directory tree in bytes.
fn disk(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(found) if found.is_dir() => disk(&entry.path()),
            Ok(found) => found.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}

fn component(version: u64) -> anyhow::Result<String> {
    let this = std::env::current_exe()?.display().to_string();
    let document = serde_json::json!({
        "command": [this, "--backend"], "env": {"VERSION": version.to_string()},
        "instances": {"min": 1, "max": 1},
    });
    Ok(document.to_string())
}

/// The least-squares slope of evenly spaced values, per step.
fn slope(values: &[f64]) -> f64 {
    let middle = (values.len() as f64 - 1.0) / 2.0;
    let offsets = (0..values.len()).map(|index| index as f64 - middle);
    let covariance: f64 = offsets.clone().zip(values).map(|(x, y)| x * y).sum();
    covariance / offsets.map(|x| x * x).sum::<f64>()
}

fn measure_idle(cluster: &Cluster, lines: &mut MetricLines) {
    let single = Daemon::start("process");
    std::thread::sleep(IDLE_TIME);
    let rss_mb = |node: &Daemon| bench::rss_mib(node.pid()) * 1.048_576;
    lines.put("soak.idle_single_node_mb", rss_mb(&single), 1);
    let largest = cluster.nodes.iter().map(rss_mb).fold(0.0, f64::max);
    lines.put("soak.idle_cluster_node_mb", largest, 1);
}

fn measure(arguments: &[String]) -> anyhow::Result<ExitCode> {
    let minutes = number(arguments, "--minutes", 120)?;
    let cluster = Cluster::start_with("soak", 3, &["--log", "info"]);
    let mut lines = MetricLines::default();
    measure_idle(&cluster, &mut lines);
    let first = &cluster.nodes[0];
    let http = serde_json::json!({"component": "web", "http": {"host": HOST}});
    let cron =
        serde_json::json!({"component": "web", "cron": {"schedule": "* * * * * *", "path": "/"}});
    first.put("components", "web", &component(0)?);
    first.put("sources", "web", &http);
    first.put("sources", "ticks", &cron);
    let cold = serde_json::json!({
        "command": [std::env::current_exe()?, "--backend"], "idle": {"freeze": "1s", "stop": "2s"},
    });
    let wake =
        serde_json::json!({"component": "cold", "cron": {"schedule": "@every 5s", "path": "/"}});
    first.put("components", "cold", &cold);
    first.put("sources", "wake", &wake);
    for node in &cluster.nodes {
        wait_for_response(node.http, HOST)?;
    }
    let ingresses = cluster.ingresses();
    let started_at = Instant::now();
    let mut failed = 0;
    let mut samples = Vec::new();
    println!(
        "minute, and for each node: MiB memory, without files, descriptors, threads, KiB on disk"
    );
    for minute in 0..=minutes {
        let sample: Vec<ResourceUsage> = cluster.nodes.iter().map(ResourceUsage::of).collect();
        let texts = sample.iter().map(|usage| {
            let memory = usage.memory_mib;
            let own = usage.anon_mib;
            let disk = usage.disk_kib;
            format!(
                "{memory:>6.1} {own:>5.1} {:>4} {:>3} {disk:>6}",
                usage.descriptors, usage.threads
            )
        });
        println!("{minute:>4}  {}", texts.collect::<Vec<_>>().join("  |"));
        samples.push(sample);
        cluster.nodes[minute as usize % 3].put("components", "changed", &component(minute)?);
        while minute < minutes && started_at.elapsed().as_secs() < (minute + 1) * 60 {
            let second = Instant::now();
            let get = load::get(HOST, "/");
            let result = load::closed(&ingresses, CONNECTIONS, RATE, &get, |body| {
                body == "Hello, world\n"
            });
            failed += result.failed;
            for reason in &result.reasons {
                println!("!!!! {reason}");
            }
            std::thread::sleep(Duration::from_secs(1).saturating_sub(second.elapsed()));
        }
    }
    lines.put("soak.failed", failed as f64, 0);
    let steady = &samples[WARM_MINUTES.min(minutes / 2) as usize..];
    let trends = (0..cluster.nodes.len()).map(|node| {
        let memory = steady.iter().map(|sample| sample[node].memory_mib);
        60.0 * slope(&memory.collect::<Vec<_>>())
    });
    let trend = trends.fold(f64::NAN, f64::max);
    lines.put("soak.memory_trend_mib_per_hour", trend, 1);
    let warm = &steady[0];
    let growth = |get: fn(&ResourceUsage) -> f64| {
        let pairs = samples[minutes as usize].iter().zip(warm);
        let growth = pairs.map(|(last, warm)| get(last) - get(warm));
        growth.fold(f64::MIN, f64::max)
    };
    lines.put(
        "soak.memory_growth_mib",
        growth(|usage| usage.memory_mib),
        1,
    );
    lines.put(
        "soak.own_memory_growth_mib",
        growth(|usage| usage.anon_mib),
        1,
    );
    lines.put(
        "soak.descriptors_growth",
        growth(|usage| usage.descriptors as f64),
        0,
    );
    lines.put(
        "soak.threads_growth",
        growth(|usage| usage.threads as f64),
        0,
    );
    lines.put(
        "soak.disk_growth_kib",
        growth(|usage| usage.disk_kib as f64),
        0,
    );
    lines.print();
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
