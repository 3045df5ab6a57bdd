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
use std::io::{BufRead as _, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[path = "../support/daemon.rs"]
mod support;

use support::{Ports, exchange, free_port, quantile};

/// Timeout for an event to reach all nodes.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time budget for a cluster's crash and leave rounds. The output shows if it cut them short.
const ROUNDS_TIME_BUDGET: Duration = Duration::from_secs(150);
/// Measurement window for idle traffic.
const IDLE_WINDOW: Duration = Duration::from_secs(20);

type TimestampedLogLines = Arc<Mutex<Vec<(Instant, String)>>>;

/// A process whose log lines are collected. Killed when dropped.
struct Process {
    child: Child,
    lines: TimestampedLogLines,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn follow(source: impl Read + Send + 'static, lines: &TimestampedLogLines) {
    let lines = Arc::clone(lines);
    std::thread::spawn(move || {
        for line in BufReader::new(source).lines().map_while(Result::ok) {
            lines
                .lock()
                .expect("not poisoned")
                .push((Instant::now(), line));
        }
    });
}

impl Process {
    fn start(mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        let lines = TimestampedLogLines::default();
        follow(child.stdout.take().expect("piped"), &lines);
        follow(child.stderr.take().expect("piped"), &lines);
        Self { child, lines }
    }

    /// The time of the first line after `from` that contains all parts.
    fn seen(&self, from: Instant, parts: &[&str]) -> Option<Instant> {
        let lines = self.lines.lock().expect("not poisoned");
        let fits = |line: &String| parts.iter().all(|part| line.contains(part));
        lines
            .iter()
            .rev()
            .take_while(|(at, _)| *at >= from)
            .filter(|(_, line)| fits(line))
            .last()
            .map(|(at, _)| *at)
    }

    fn rss_mb(&self) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))
            .unwrap_or_default();
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .unwrap_or_default();
        line.split_whitespace()
            .nth(1)
            .and_then(|kb| kb.parse::<f64>().ok())
            .unwrap_or(f64::NAN)
            / 1024.0
    }

    fn signal(&self, name: &str) {
        let _ = Command::new("kill")
            .args([&format!("-{name}"), &self.child.id().to_string()])
            .status();
    }
}

/// Milliseconds until the last process has logged a line with all parts.
fn convergence_ms(all: &BTreeMap<usize, Process>, from: Instant, parts: &[&str]) -> Option<f64> {
    while from.elapsed() < CONVERGENCE_TIMEOUT {
        let seen: Option<Vec<Instant>> = all
            .values()
            .map(|process| process.seen(from, parts))
            .collect();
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
    fn all(&mut self) -> &mut BTreeMap<usize, Process>;
    fn start(&mut self, index: usize);
    /// Publishes a change on node `on`. Returns the substrings of the log line that shows its
    /// arrival.
    fn change(&mut self, on: usize, number: usize) -> Vec<String>;
    fn up(&self, index: usize) -> Vec<String>;
    fn down(&self, index: usize) -> Vec<String>;
    fn left(&self, index: usize) -> Vec<String>;
    /// Asks a node to leave. Returns the time from which the leave is measured.
    fn leave(&mut self, index: usize) -> Instant;
}

fn strs(parts: &[String]) -> Vec<&str> {
    parts.iter().map(String::as_str).collect()
}

/// Measures one cluster. Results are in table order.
fn measure(name: &str, count: usize, cluster: &mut dyn Cluster) -> Vec<(String, f64)> {
    let (changes, deaths) = if count > 10 { (60, 8) } else { (100, 15) };
    for index in 0..count {
        let from = Instant::now();
        cluster.start(index);
        if index > 0 {
            let up = cluster.up(index);
            let mut rest: BTreeMap<usize, Process> = std::mem::take(cluster.all());
            let own = rest.remove(&index);
            if convergence_ms(&rest, from, &strs(&up)).is_none() {
                println!("!!!! {name}: node {index} was not seen by all");
            }
            rest.extend(own.map(|own| (index, own)));
            *cluster.all() = rest;
        }
    }
    std::thread::sleep(Duration::from_secs(3));
    let before = loopback();
    std::thread::sleep(IDLE_WINDOW);
    let idle = (loopback() - before) / IDLE_WINDOW.as_secs_f64() / count as f64;
    let rss = cluster.all().values().map(Process::rss_mb).sum::<f64>() / count as f64;
    let mut times = Vec::new();
    for number in 0..changes {
        let from = Instant::now();
        let parts = cluster.change(number % count, number);
        times.extend(convergence_ms(cluster.all(), from, &strs(&parts)));
        std::thread::sleep(Duration::from_millis(20));
    }
    println!(
        "{name}: {} of {changes} changes were seen by all",
        times.len()
    );
    let (change_p50, change_p99) = (quantile(&mut times, 0.5), quantile(&mut times, 0.99));
    let mut crashes = Vec::new();
    let mut leaves = Vec::new();
    let mut tried = [0, 0];
    let started_at = Instant::now();
    for round in (0..deaths * 2).take_while(|_| started_at.elapsed() < ROUNDS_TIME_BUDGET) {
        let index = 1 + round % (count - 1);
        let is_crash = round % 2 == 0;
        let parts = if is_crash {
            cluster.down(index)
        } else {
            cluster.left(index)
        };
        let mut from = Instant::now();
        if !is_crash {
            from = cluster.leave(index);
        }
        let Some(mut gone) = cluster.all().remove(&index) else {
            continue;
        };
        if is_crash {
            from = Instant::now();
            let _ = gone.child.kill();
        }
        tried[usize::from(!is_crash)] += 1;
        let times = if is_crash { &mut crashes } else { &mut leaves };
        times.extend(convergence_ms(cluster.all(), from, &strs(&parts)));
        let _ = gone.child.wait();
        let again = Instant::now();
        let up = cluster.up(index);
        let rest = std::mem::take(cluster.all());
        cluster.start(index);
        let own = std::mem::take(cluster.all());
        let _ = convergence_ms(&rest, again, &strs(&up));
        cluster.all().extend(rest.into_iter().chain(own));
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

struct MaelstromCluster {
    all: BTreeMap<usize, Process>,
    dir: PathBuf,
    ports: BTreeMap<usize, Ports>,
    token: String,
}

impl Drop for MaelstromCluster {
    fn drop(&mut self) {
        self.all.clear();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Cluster for MaelstromCluster {
    fn all(&mut self) -> &mut BTreeMap<usize, Process> {
        &mut self.all
    }

    fn start(&mut self, index: usize) {
        let ports = *self.ports.entry(index).or_insert_with(Ports::free);
        let dir = self.dir.join(index.to_string());
        let mut command = Command::new(support::binary());
        command
            .args([
                "serve",
                "--runtime",
                "process",
                "--name",
                &format!("node-{index}-"),
                "--data-dir",
            ])
            .arg(&dir);
        command.args(["--log", "info,maelstrom::registry=debug"]);
        for (flag, port) in [
            ("--http", ports.http),
            ("--api", ports.api),
            ("--peer", ports.peer),
        ] {
            command.args([flag, &format!("127.0.0.1:{port}")]);
        }
        if index > 0 {
            let seed = format!("127.0.0.1:{}", self.ports[&0].peer);
            command.args(["--join", &seed, "--token", &self.token]);
        }
        let from = Instant::now();
        let process = Process::start(command);
        while process.seen(from, &["serving"]).is_none() && from.elapsed() < CONVERGENCE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(2));
        }
        if index == 0 {
            self.token = std::fs::read_to_string(dir.join("token"))
                .expect("a token")
                .trim()
                .to_owned();
        }
        self.all.insert(index, process);
    }

    fn change(&mut self, on: usize, number: usize) -> Vec<String> {
        let name = format!("change-{number}-");
        let body = format!(r#"{{"command":["sleep","{number}"]}}"#);
        let api = std::net::SocketAddr::from(([127, 0, 0, 1], self.ports[&on].api));
        let request = format!(
            "PUT /v1/components/{name} HTTP/1.1\r\nHost: {api}\r\nContent-Type: application/json\r\nContent-Length: {}\
             \r\nConnection: close\r\n\r\n{body}",
            body.len()
        );
        let (status, response) = exchange(
            std::net::TcpStream::connect(api).expect("it accepts"),
            &request,
        );
        assert_eq!(status, 201, "{response}");
        vec!["applied a component change".into(), name]
    }

    fn up(&self, index: usize) -> Vec<String> {
        vec![
            "node is up".into(),
            format!(
                "127.0.0.1:{}",
                self.ports.get(&index).map_or(0, |ports| ports.peer)
            ),
        ]
    }

    fn down(&self, index: usize) -> Vec<String> {
        vec!["node is down".into(), format!("node-{index}-")]
    }

    fn left(&self, index: usize) -> Vec<String> {
        vec!["node has left".into(), format!("node-{index}-")]
    }

    fn leave(&mut self, index: usize) -> Instant {
        let from = Instant::now();
        let process = &self.all[&index];
        process.signal("TERM");
        loop {
            if let Some(at) = process.seen(from, &["leaving the cluster"]) {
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
struct Serf {
    all: BTreeMap<usize, Process>,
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
    fn all(&mut self) -> &mut BTreeMap<usize, Process> {
        &mut self.all
    }

    fn start(&mut self, index: usize) {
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
        self.all.insert(index, Process::start(command));
        std::thread::sleep(Duration::from_millis(500));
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

    fn leave(&mut self, index: usize) -> Instant {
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
        let dir = std::env::temp_dir().join(format!(
            "maelstrom-bench-cluster-{}-{count}",
            std::process::id()
        ));
        std::fs::create_dir_all(&dir).expect("a directory");
        let mut ours = MaelstromCluster {
            all: BTreeMap::new(),
            dir,
            ports: BTreeMap::new(),
            token: String::new(),
        };
        let mine = measure(&format!("cluster.n{count}"), count, &mut ours);
        drop(ours);
        let theirs = if has_serf && !alone {
            let mut serf = Serf {
                all: BTreeMap::new(),
                ports: BTreeMap::new(),
            };
            measure(&format!("serf.n{count}"), count, &mut serf)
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
