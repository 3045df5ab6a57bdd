//! Compares our cluster with serf, as real processes on loopback in one run: how fast all nodes
//! learn of a change, a crash and a leave, and what an idle cluster costs. Run by
//! `./scripts/bench cluster`.
//!
//! Both are observed in the same way: by the log lines of their processes, with the time at which
//! this program reads them.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a benchmark waits, measures and prints"
)]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, PipeWriter};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[path = "../support/bench.rs"]
mod bench;

use bench::cluster::daemon::{Daemon, KillOnDrop, Ports, free_port, kill, quantile};

/// Timeout for an event to reach all nodes.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time budget for a cluster's crash and leave rounds. The output shows if it cut them short.
const ROUNDS_TIME_BUDGET: Duration = Duration::from_secs(150);
/// Measurement window for idle traffic.
const IDLE_WINDOW: Duration = Duration::from_secs(20);

/// The output of a process, with the time at which each line was read.
#[derive(Default)]
struct Log(Arc<Mutex<Vec<(Instant, String)>>>);

impl Log {
    /// Returns a log of the lines that are written to the pipe.
    fn follow() -> (Self, PipeWriter) {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let log = Self::default();
        let lines = Arc::clone(&log.0);
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                let entry = (Instant::now(), line);
                lines.lock().expect("not poisoned").push(entry);
            }
        });
        (log, writer)
    }

    /// The time of the first line after `from` that contains all parts.
    fn seen(&self, from: Instant, parts: &[String]) -> Option<Instant> {
        let lines = self.0.lock().expect("not poisoned");
        let fits = |line: &String| parts.iter().all(|part| line.contains(part.as_str()));
        lines
            .iter()
            .rev()
            .take_while(|(at, _)| *at >= from)
            .filter(|(_, line)| fits(line))
            .last()
            .map(|(at, _)| *at)
    }
}

/// Milliseconds until the last process has logged a line with all parts.
fn convergence_ms(all: &BTreeMap<usize, Log>, from: Instant, parts: &[String]) -> Option<f64> {
    while from.elapsed() < CONVERGENCE_TIMEOUT {
        let seen: Option<Vec<Instant>> = all.values().map(|log| log.seen(from, parts)).collect();
        if let Some(last) = seen.and_then(|seen| seen.into_iter().max()) {
            return Some((last - from).as_secs_f64() * 1e3);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    None
}

/// Bytes received on the loopback interface since boot.
fn loopback() -> f64 {
    let text = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text
        .lines()
        .find(|line| line.trim_start().starts_with("lo:"))
        .unwrap_or_default();
    line.split_whitespace()
        .nth(1)
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(f64::NAN)
}

/// A cluster under benchmark, either Maelstrom or serf. Methods that return strings return the
/// substrings that identify the corresponding event's log line.
trait Cluster {
    /// Starts a node that logs to `output`.
    fn start(&mut self, index: usize, output: PipeWriter);
    fn pid(&self, index: usize) -> u32;
    /// Waits for the exit of a node that was killed or has left.
    fn wait(&mut self, index: usize);
    /// Publishes a change on node `on`. Returns the substrings of the log line that shows its
    /// arrival.
    fn change(&mut self, on: usize, number: usize) -> Vec<String>;
    fn up(&self, index: usize) -> Vec<String>;
    fn down(&self, index: usize) -> Vec<String>;
    fn left(&self, index: usize) -> Vec<String>;
    /// Asks a node to leave. Returns the time from which the leave is measured.
    fn leave(&mut self, index: usize, log: &Log) -> Instant;
}

/// Starts a node, and returns whether all others saw it in time.
fn join(cluster: &mut dyn Cluster, logs: &mut BTreeMap<usize, Log>, index: usize) -> bool {
    let from = Instant::now();
    let (log, output) = Log::follow();
    cluster.start(index, output);
    let is_seen = logs.is_empty() || convergence_ms(logs, from, &cluster.up(index)).is_some();
    logs.insert(index, log);
    is_seen
}

/// Measures one cluster. Results are in table order.
fn measure(name: &str, count: usize, cluster: &mut dyn Cluster) -> Vec<(String, f64)> {
    let (changes, deaths) = if count > 10 { (60, 8) } else { (100, 15) };
    let mut logs = BTreeMap::new();
    for index in 0..count {
        if !join(cluster, &mut logs, index) {
            println!("!!!! {name}: node {index} was not seen by all");
        }
    }
    std::thread::sleep(Duration::from_secs(3));
    let before = loopback();
    std::thread::sleep(IDLE_WINDOW);
    let idle = (loopback() - before) / IDLE_WINDOW.as_secs_f64() / count as f64;
    let rss = (0..count).map(|index| bench::rss_mib(cluster.pid(index)));
    let rss = rss.sum::<f64>() / count as f64;
    let mut times = Vec::new();
    for number in 0..changes {
        let from = Instant::now();
        let parts = cluster.change(number % count, number);
        times.extend(convergence_ms(&logs, from, &parts));
        std::thread::sleep(Duration::from_millis(20));
    }
    println!(
        "{name}: {} of {changes} changes were seen by all",
        times.len()
    );
    let change_p50 = quantile(&mut times, 0.5);
    let change_p99 = quantile(&mut times, 0.99);
    let mut crashes = Vec::new();
    let mut leaves = Vec::new();
    let mut tried = [0, 0];
    let started_at = Instant::now();
    for round in (0..deaths * 2).take_while(|_| started_at.elapsed() < ROUNDS_TIME_BUDGET) {
        let index = 1 + round % (count - 1);
        let is_crash = round % 2 == 0;
        let log = logs.remove(&index).expect("a running node");
        let (from, parts) = if is_crash {
            let from = Instant::now();
            let _ = kill(cluster.pid(index), "KILL");
            (from, cluster.down(index))
        } else {
            (cluster.leave(index, &log), cluster.left(index))
        };
        tried[usize::from(!is_crash)] += 1;
        let times = if is_crash { &mut crashes } else { &mut leaves };
        times.extend(convergence_ms(&logs, from, &parts));
        cluster.wait(index);
        join(cluster, &mut logs, index);
        // Give the restarted node time to connect to all other nodes before the next round.
        std::thread::sleep(Duration::from_millis(1500));
    }
    let [killed, asked] = tried;
    println!(
        "{name}: {} of {killed} crashes and {} of {asked} farewells were seen by all (of so few p99 is the longest)",
        crashes.len(),
        leaves.len()
    );
    crashes.sort_by(f64::total_cmp);
    println!(
        "{name}: the slowest crashes took {:.0?} ms",
        &crashes[crashes.len().saturating_sub(5)..]
    );
    let figure = |what: &str, value: f64| {
        // Print at once, so that an aborted run still shows its results.
        println!("{name}.{what} {value:.1}");
        (format!("{name}.{what}"), value)
    };
    vec![
        figure("change_everywhere_p50_ms", change_p50),
        figure("change_everywhere_p99_ms", change_p99),
        figure("crash_known_p50_ms", quantile(&mut crashes, 0.5)),
        figure("crash_known_p99_ms", quantile(&mut crashes, 0.99)),
        figure("leave_known_p99_ms", quantile(&mut leaves, 0.99)),
        figure("idle_bytes_per_node_s", idle),
        figure("rss_mb", rss),
    ]
}

/// Its nodes keep their data directories and ports across restarts.
struct MaelstromCluster {
    nodes: BTreeMap<usize, Daemon>,
    dir: tempfile::TempDir,
    token: String,
}

impl Drop for MaelstromCluster {
    fn drop(&mut self) {
        // Lets the nodes shut down in parallel.
        self.nodes.values().for_each(Daemon::request_stop);
    }
}

impl Cluster for MaelstromCluster {
    fn start(&mut self, index: usize, output: PipeWriter) {
        let before = self.nodes.remove(&index);
        let ports = before.as_ref().map_or_else(Ports::free, |node| node.ports);
        let dir = before.map_or_else(|| self.dir.path().join(index.to_string()), Daemon::kill_9);
        let node = Daemon::launch(dir, "process", ports.into(), |command| {
            command.args(["--name", &format!("node-{index}-")]);
            command.args(["--log", "info,maelstrom_registry=debug"]);
            if let Some(seed) = self.nodes.get(&0) {
                command.args(["--join", &seed.peer.to_string(), "--token", &self.token]);
            }
            command.stderr(output);
        });
        node.until("it answers", || node.is_responsive());
        if index == 0 {
            self.token = node.token();
        }
        self.nodes.insert(index, node);
    }

    fn pid(&self, index: usize) -> u32 {
        self.nodes[&index].pid()
    }

    fn wait(&mut self, index: usize) {
        self.nodes.get_mut(&index).expect("a node").wait();
    }

    fn change(&mut self, on: usize, number: usize) -> Vec<String> {
        let name = format!("change-{number}-");
        let body = format!(r#"{{"command":["sleep","{number}"]}}"#);
        let (status, response) =
            self.nodes[&on].api("PUT", &format!("/v1/components/{name}"), &body);
        assert_eq!(status, 201, "{response}");
        vec!["applied a component change".into(), name]
    }

    fn up(&self, index: usize) -> Vec<String> {
        vec!["node is up".into(), self.nodes[&index].peer.to_string()]
    }

    fn down(&self, index: usize) -> Vec<String> {
        vec!["node is down".into(), format!("node-{index}-")]
    }

    fn left(&self, index: usize) -> Vec<String> {
        vec!["node has left".into(), format!("node-{index}-")]
    }

    fn leave(&mut self, index: usize, log: &Log) -> Instant {
        let from = Instant::now();
        let parts = ["leaving the cluster".to_owned()];
        self.nodes[&index].request_stop();
        loop {
            if let Some(at) = log.seen(from, &parts) {
                return at;
            }
            if from.elapsed() > CONVERGENCE_TIMEOUT {
                return from;
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }
}

/// A cluster of serf agents, observed through their logs.
#[derive(Default)]
struct Serf {
    agents: BTreeMap<usize, KillOnDrop>,
    ports: BTreeMap<usize, (u16, u16)>,
}

impl Serf {
    fn ask(&self, index: usize, arguments: &[&str]) {
        let rpc = format!("-rpc-addr=127.0.0.1:{}", self.ports[&index].1);
        let mut command = Command::new("serf");
        command
            .arg(arguments[0])
            .arg(rpc)
            .args(&arguments[1..])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let _ = command.status();
    }
}

impl Cluster for Serf {
    fn start(&mut self, index: usize, output: PipeWriter) {
        let (bind, rpc) = *self
            .ports
            .entry(index)
            .or_insert_with(|| (free_port(), free_port()));
        let mut command = Command::new("serf");
        command.args([
            "agent",
            "-profile=lan",
            "-log-level=info",
            &format!("-node=node-{index}-"),
        ]);
        command.args([
            &format!("-bind=127.0.0.1:{bind}"),
            &format!("-rpc-addr=127.0.0.1:{rpc}"),
        ]);
        if index > 0 {
            command.arg(format!("-retry-join=127.0.0.1:{}", self.ports[&0].0));
        }
        let errors = output.try_clone().expect("a pipe");
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        let agent = KillOnDrop(command.spawn().expect("it starts"));
        self.agents.insert(index, agent);
        std::thread::sleep(Duration::from_millis(500));
    }

    fn pid(&self, index: usize) -> u32 {
        self.agents[&index].0.id()
    }

    fn wait(&mut self, index: usize) {
        let _ = self.agents.remove(&index).expect("an agent").0.wait();
    }

    fn change(&mut self, on: usize, number: usize) -> Vec<String> {
        let name = format!("change-{number}-");
        self.ask(on, &["event", "-coalesce=false", &name]);
        vec!["user-event".into(), name]
    }

    fn up(&self, index: usize) -> Vec<String> {
        vec!["EventMemberJoin: ".into(), format!("node-{index}-")]
    }

    fn down(&self, index: usize) -> Vec<String> {
        vec!["EventMemberFailed: ".into(), format!("node-{index}-")]
    }

    fn left(&self, index: usize) -> Vec<String> {
        vec!["EventMemberLeave: ".into(), format!("node-{index}-")]
    }

    fn leave(&mut self, index: usize, _: &Log) -> Instant {
        let from = Instant::now();
        self.ask(index, &["leave"]);
        from
    }
}

fn main() {
    let sizes: Vec<usize> = std::env::args()
        .skip(1)
        .filter_map(|argument| argument.parse().ok())
        .collect();
    let sizes = if sizes.is_empty() { vec![5, 20] } else { sizes };
    // The `ours` argument skips the serf comparison, in which detecting each crash takes seven
    // seconds.
    let alone = std::env::args().any(|argument| argument == "ours");
    let has_serf = Command::new("serf")
        .arg("version")
        .stdout(Stdio::null())
        .status()
        .is_ok_and(|s| s.success());
    let mut measurements = Vec::new();
    for count in sizes {
        let mut ours = MaelstromCluster {
            nodes: BTreeMap::new(),
            dir: tempfile::tempdir().expect("a directory"),
            token: String::new(),
        };
        let mine = measure(&format!("cluster.n{count}"), count, &mut ours);
        drop(ours);
        let theirs = if has_serf && !alone {
            measure(&format!("serf.n{count}"), count, &mut Serf::default())
        } else {
            println!("!!!! serf was not started: its figures are missing");
            Vec::new()
        };
        println!("\n| {count} nodes | Maelstrom | serf | Ratio |\n| --- | ---: | ---: | ---: |");
        for (index, (name, value)) in mine.iter().enumerate() {
            let other = theirs.get(index).map_or(f64::NAN, |(_, value)| *value);
            let label = name.rsplit('.').next().unwrap_or(name);
            println!(
                "| {label} | {value:.1} | {other:.1} | {:.3} |",
                value / other
            );
        }
        println!();
        measurements.extend(mine.into_iter().chain(theirs));
    }
    for (name, value) in measurements {
        println!("{name}={value:.2}");
    }
}
