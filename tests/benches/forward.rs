//! Cross-node forwarding: failures, added latency, CPU time versus two chained nginx over TLS,
//! large bodies and many WebSockets. Run by `./scripts/bench forward [--requests N] [--rounds N]`.
//!
//! Three nodes, one instance. "Here" hosts the instance and "away" forwards to it. "Relayed" is cut
//! off from "here" (by iptables, as root) and goes through "away". Rounds are interleaved. CPU time
//! covers the daemons or nginx, not the backend, which is identical for both.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a benchmark reports to the terminal"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark waits on the real clock"
)]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[path = "../support/bench.rs"]
mod bench;

use bench::{
    MetricLines, Process, backend, cluster, cpu_seconds, free_address, load, median, number,
    start_nginx, wait_for_response,
};
use cluster::Cluster;
use cluster::daemon::quantile;
use load::{ClosedLoopResult, Connection};

const HOST: &str = "bench.localhost";
/// Enough connections to saturate the nodes. The all-nodes test opens this many to each.
const CONNECTIONS: usize = 32;
/// Requests per sample: `SERIAL_REQUESTS` on one connection for latency, `CONCURRENT_REQUESTS` on many for CPU time.
const SERIAL_REQUESTS: u64 = 2_000;
const CONCURRENT_REQUESTS: u64 = 20_000;
/// The size of the large body in bytes.
const LARGE_BODY_BYTES: u64 = 256 << 20;
const SOCKETS: usize = 2_000;
/// WebSocket idle time; long enough to expose an idle timeout on inter-node streams.
const IDLE_TIME: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    backend::run_or(measure)
}

fn measure(arguments: &[String]) -> anyhow::Result<ExitCode> {
    let requests = number(arguments, "--requests", 100_000)?;
    let rounds = number(arguments, "--rounds", 9)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let harness = Harness::start()?;
    let dir = tempfile::Builder::new()
        .prefix("maelstrom-bench-")
        .tempdir()?;
    let peers = NginxChain::start(dir.path());
    if let Err(error) = &peers {
        println!("!!!! NOT MEASURED: nginx: {error:#}");
    }
    let mut lines = MetricLines::default();
    let is_whole = harness.all_entrances(requests, &mut lines);
    let cut = harness.cut_relayed();
    if let Err(error) = &cut {
        println!("!!!! NOT MEASURED: through a third node: {error:#}");
    }
    let has_relay = cut.is_ok();
    harness.rounds(peers.as_ref().ok(), has_relay, rounds, &mut lines);
    drop(cut);
    harness.large_bodies(rounds, &mut lines)?;
    let is_open = runtime.block_on(harness.sockets(&mut lines));
    lines.print();
    let is_right = is_whole && is_open && peers.is_ok() && has_relay;
    Ok(if is_right {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Three nodes, one of which (`home`) runs the instance.
struct Harness {
    cluster: Cluster,
    home: usize,
}

impl Harness {
    fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start_with("forward", 3, &["--log", "info"]);
        let this = std::env::current_exe()?.display().to_string();
        let component = serde_json::json!({
            "command": [this, "--backend"], "concurrency": 5_000, "instances": {"min": 1, "max": 1},
            "max_body": "unlimited",
        });
        cluster.nodes[0].put("components", "bench", &component);
        cluster.nodes[0].route("bench", HOST);
        cluster.everywhere("/v1/sources/bench", 200);
        for node in &cluster.nodes {
            wait_for_response(node.http, HOST)?;
        }
        let homes: Vec<usize> = (0..3)
            .filter(|&index| !cluster.nodes[index].own_instances().is_empty())
            .collect();
        ensure!(
            homes.len() == 1,
            "one node should have the instance: {homes:?}"
        );
        // Wait for node status to propagate between the nodes.
        std::thread::sleep(Duration::from_secs(1));
        Ok(Self {
            home: homes[0],
            cluster,
        })
    }

    fn away(&self) -> usize {
        (self.home + 1) % 3
    }

    fn relayed(&self) -> usize {
        (self.home + 2) % 3
    }

    /// Cuts the link between the third node and the node hosting the instance, until the returned
    /// guard is dropped.
    fn cut_relayed(&self) -> anyhow::Result<LinkCut> {
        let ports = [self.home, self.relayed()].map(|index| self.cluster.nodes[index].peer.port());
        let cut = LinkCut(ports);
        cut.change("-I")?;
        // Wait for the existing connections on the cut link to time out, which takes five seconds.
        std::thread::sleep(Duration::from_secs(7));
        wait_for_response(self.address(self.relayed()), HOST)?;
        Ok(cut)
    }

    fn address(&self, index: usize) -> SocketAddr {
        self.cluster.nodes[index].http
    }

    fn pid(&self, index: usize) -> u32 {
        self.cluster.nodes[index].pid()
    }

    /// Total CPU time of all nodes. Those off the request path are idle.
    fn cpu(&self) -> f64 {
        (0..3).map(|index| cpu_seconds(self.pid(index))).sum()
    }

    fn all_entrances(&self, requests: u64, lines: &mut MetricLines) -> bool {
        let ingresses = self.cluster.ingresses();
        let get = load::get(HOST, "/");
        let all = load::closed(&ingresses, CONNECTIONS, requests, &get, is_hello);
        println!(
            "{} requests at three entrances: {} failed {:?}",
            all.asked, all.failed, all.reasons
        );
        lines.put("forward.requests", all.asked as f64, 0);
        lines.put("forward.failed", all.failed as f64, 0);
        all.failed == 0 && all.asked == requests
    }

    fn rounds(
        &self,
        peers: Option<&NginxChain>,
        has_relay: bool,
        rounds: u64,
        lines: &mut MetricLines,
    ) {
        let mut routes: Vec<Route<'_>> = vec![
            Route::new("here", self.address(self.home), Box::new(|| self.cpu())),
            Route::new("away", self.address(self.away()), Box::new(|| self.cpu())),
        ];
        if let Some(peers) = peers {
            routes.push(Route::new(
                "nginx",
                peers.back_plain,
                Box::new(|| peers.back.cpu_seconds()),
            ));
            let both = || peers.front.cpu_seconds() + peers.back.cpu_seconds();
            routes.push(Route::new(
                "nginx -> nginx",
                peers.front_address,
                Box::new(both),
            ));
        }
        if has_relay {
            let address = self.address(self.relayed());
            routes.push(Route::new("relayed", address, Box::new(|| self.cpu())));
        }
        for round in 0..=rounds {
            for route in &mut routes {
                let sample = route.sample();
                // The first round warms connections and caches and is not counted.
                if round > 0 {
                    route.samples.push(sample);
                }
            }
            eprintln!("round {round} of {rounds}");
        }
        println!(
            "\n| Path | 1 connection, p50 / p99 µs | {CONNECTIONS} connections, p50 / p99 µs \
             | Requests/s | CPU per request, µs |\n| --- | ---: | ---: | ---: | ---: |"
        );
        for route in &routes {
            let [p50, p99, busy50, busy99, rps, cpu] =
                std::array::from_fn(|column| route.median(column));
            println!(
                "| {} | {p50:.0} / {p99:.0} | {busy50:.0} / {busy99:.0} | {rps:.0} | {cpu:.1} |",
                route.name
            );
        }
        let over = |first: usize, other: usize, column: usize, combine: fn(f64, f64) -> f64| {
            // Compare within each round, so that machine noise affects both sides equally.
            let pairs = routes[first].samples.iter().zip(&routes[other].samples);
            median(pairs.map(|(first, other)| combine(first[column], other[column])))
        };
        let added_ms = |longer: f64, shorter: f64| (longer - shorter) / 1e3;
        let ratio = |first: f64, other: f64| first / other;
        lines.put("forward.added_p50_ms", over(1, 0, 0, added_ms), 3);
        lines.put("forward.added_p99_ms", over(1, 0, 1, added_ms), 3);
        lines.put("forward.busy_added_p50_ms", over(1, 0, 2, added_ms), 3);
        lines.put("forward.cpu_us", routes[1].median(5), 1);
        if has_relay {
            let last = routes.len() - 1;
            lines.put("forward.relayed_cpu_ratio", over(last, 1, 5, ratio), 3);
            lines.put("forward.relayed_p50_ratio", over(last, 1, 0, ratio), 3);
            lines.put("forward.relayed_busy_p50_ratio", over(last, 1, 2, ratio), 3);
        }
        if peers.is_some() {
            lines.put("forward.nginx_added_p50_ms", over(3, 2, 0, added_ms), 3);
            lines.put("forward.nginx_added_p99_ms", over(3, 2, 1, added_ms), 3);
            lines.put("forward.nginx_chain_cpu_us", routes[3].median(5), 1);
            lines.put("forward.cpu_ratio_vs_nginx_chain", over(1, 3, 5, ratio), 3);
        }
    }

    /// Sends a large body per round and direction through one hop, and measures memory.
    fn large_bodies(&self, rounds: u64, lines: &mut MetricLines) -> anyhow::Result<()> {
        let pids = [self.pid(self.home), self.pid(self.away())];
        let before = pids.map(bench::rss_mib);
        pids.into_iter().for_each(bench::reset_peak);
        let mut directions = [("up", true, Vec::new()), ("down", false, Vec::new())];
        for _ in 0..rounds {
            for (name, is_up, rates) in &mut directions {
                let started_at = Instant::now();
                self.large(*is_up)
                    .with_context(|| format!("large body {name}"))?;
                rates.push(LARGE_BODY_BYTES as f64 / 1e6 / started_at.elapsed().as_secs_f64());
            }
        }
        for (name, _, rates) in directions {
            println!("large body {name}: {rates:.0?} MB/s");
            let rate = median(rates.into_iter());
            lines.put(&format!("forward.large_{name}_mb_s"), rate, 0);
        }
        let growth = [0, 1].map(|at| bench::peak_mib(pids[at]) - before[at]);
        println!(
            "memory at its peak over before: home {:.1} MiB, entrance {:.1} MiB",
            growth[0], growth[1]
        );
        lines.put("forward.rss_growth_mib", growth[0].max(growth[1]), 1);
        Ok(())
    }

    fn large(&self, is_up: bool) -> anyhow::Result<()> {
        let mut stream = TcpStream::connect(self.address(self.away()))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let common = format!("HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n");
        let mut part = vec![0; 64 * 1024];
        if is_up {
            stream.write_all(
                format!("POST /sink {common}Content-Length: {LARGE_BODY_BYTES}\r\n\r\n").as_bytes(),
            )?;
            for _ in 0..LARGE_BODY_BYTES / part.len() as u64 {
                stream.write_all(&part)?;
            }
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            ensure!(
                response.ends_with(&format!("\r\n\r\n{LARGE_BODY_BYTES}")),
                "{response}"
            );
            return Ok(());
        }
        stream.write_all(format!("GET /bytes?n={LARGE_BODY_BYTES} {common}\r\n").as_bytes())?;
        let mut total = 0;
        let mut head = 0;
        loop {
            let count = stream.read(&mut part)?;
            if head == 0 {
                let end = part[..count]
                    .windows(4)
                    .position(|four| four == b"\r\n\r\n");
                head = end.context("the head comes at once")? as u64 + 4;
            }
            if count == 0 {
                break;
            }
            total += count as u64;
        }
        ensure!(
            total - head == LARGE_BODY_BYTES,
            "{} bytes came",
            total - head
        );
        Ok(())
    }

    /// Opens many WebSockets through a hop, leaves them silent for a while and then uses all.
    async fn sockets(&self, lines: &mut MetricLines) -> bool {
        let pids = [self.pid(self.home), self.pid(self.away())];
        let before = pids.map(bench::rss_mib);
        let mut open = Vec::new();
        let mut reasons = Vec::new();
        for _ in 0..SOCKETS {
            match socket(self.address(self.away())).await {
                Ok(stream) => open.push(stream),
                Err(reason) => reasons.push(reason),
            }
            // Stop early: each failure may take 5 s, and the result is clear by now.
            if reasons.len() > 20 {
                break;
            }
        }
        tokio::time::sleep(IDLE_TIME).await;
        let each =
            [0, 1].map(|at| (bench::rss_mib(pids[at]) - before[at]) * 1024.0 / open.len() as f64);
        let mut echoed = 0;
        for stream in &mut open {
            match echo(stream).await {
                Ok(()) => echoed += 1,
                Err(reason) => reasons.push(reason),
            }
        }
        let failed = SOCKETS - echoed;
        reasons.truncate(5);
        println!(
            "{SOCKETS} WebSockets across the hop: {failed} failed {reasons:?}; KiB each: home {:.1}, entrance {:.1}",
            each[0], each[1]
        );
        lines.put("forward.sockets_failed", failed as f64, 0);
        lines.put("forward.socket_home_kib", each[0], 1);
        lines.put("forward.socket_entrance_kib", each[1], 1);
        failed == 0
    }
}

/// Drops the packets between two UDP ports of this machine.
struct LinkCut([u16; 2]);

impl LinkCut {
    fn change(&self, action: &str) -> anyhow::Result<()> {
        let [first, other] = self.0.map(|port| port.to_string());
        for (from, to) in [(&first, &other), (&other, &first)] {
            let rule = [
                "INPUT", "-p", "udp", "--sport", from, "--dport", to, "-j", "DROP",
            ];
            let output = Command::new("iptables").arg(action).args(rule).output();
            let output = output.context("iptables")?;
            let problem = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "iptables: {problem}");
        }
        Ok(())
    }
}

impl Drop for LinkCut {
    fn drop(&mut self) {
        if let Err(error) = self.change("-D") {
            eprintln!("!!!! {error:#}");
        }
    }
}

fn is_hello(body: &str) -> bool {
    body == "Hello, world\n"
}

async fn socket(ingress: SocketAddr) -> Result<tokio::net::TcpStream, String> {
    let request = format!(
        "GET /socket HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    let opened = async {
        let mut connection = Connection::open(ingress)
            .await
            .map_err(|error| error.to_string())?;
        connection.write(request.as_bytes()).await?;
        let head = connection.head().await?;
        if !head.starts_with("http/1.1 101") {
            return Err(head);
        }
        let mut stream = connection.into_stream();
        echo(&mut stream).await?;
        Ok(stream)
    };
    tokio::time::timeout(Duration::from_secs(5), opened)
        .await
        .unwrap_or_else(|_| Err("not open in 5 s".to_owned()))
}

/// Sends bytes and expects them back. They need not be valid WebSocket frames, because the proxy
/// does not read them.
async fn echo(stream: &mut tokio::net::TcpStream) -> Result<(), String> {
    let echoed = async {
        stream.write_all(b"are you there?").await?;
        let mut response = [0; 14];
        stream.read_exact(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    match tokio::time::timeout(Duration::from_secs(5), echoed).await {
        Ok(Ok(response)) if &response == b"are you there?" => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// One path to the instance, with its samples.
struct Route<'a> {
    name: &'static str,
    address: SocketAddr,
    cpu: Box<dyn Fn() -> f64 + 'a>,
    /// Single-connection p50 and p99, loaded p50 and p99, requests per second and CPU time per
    /// request. Times are in microseconds.
    samples: Vec<[f64; 6]>,
}

impl<'a> Route<'a> {
    fn new(name: &'static str, address: SocketAddr, cpu: Box<dyn Fn() -> f64 + 'a>) -> Self {
        Self {
            name,
            address,
            cpu,
            samples: Vec::new(),
        }
    }

    fn sample(&self) -> [f64; 6] {
        let mut alone = self.load(1, SERIAL_REQUESTS).latencies_us;
        let before = (self.cpu)();
        let mut busy = self.load(CONNECTIONS, CONCURRENT_REQUESTS);
        let cpu = ((self.cpu)() - before) * 1e6 / CONCURRENT_REQUESTS as f64;
        [
            quantile(&mut alone, 0.5),
            quantile(&mut alone, 0.99),
            quantile(&mut busy.latencies_us, 0.5),
            quantile(&mut busy.latencies_us, 0.99),
            CONCURRENT_REQUESTS as f64 / busy.took.as_secs_f64(),
            cpu,
        ]
    }

    fn load(&self, connections: usize, requests: u64) -> ClosedLoopResult {
        let get = load::get(HOST, "/");
        let closed = load::closed(&[self.address], connections, requests, &get, is_hello);
        if closed.failed > 0 {
            println!(
                "!!!! {}: {} of {requests} failed: {:?}",
                self.name, closed.failed, closed.reasons
            );
        }
        closed
    }

    fn median(&self, column: usize) -> f64 {
        median(self.samples.iter().map(|sample| sample[column]))
    }
}

/// Two chained nginx proxies with persistent TLS connections, in front of the same backend.
struct NginxChain {
    front: Process,
    front_address: SocketAddr,
    back: Process,
    /// Plaintext HTTP address of the nginx that is directly in front of the backend.
    back_plain: SocketAddr,
    _backend: Process,
}

impl NginxChain {
    fn start(dir: &Path) -> anyhow::Result<Self> {
        let (backend_process, backend) = bench::start_backend(HOST)?;
        let front_address = free_address()?;
        let back_plain = free_address()?;
        let back_tls = free_address()?;
        let [back_home, front_home] = ["back", "front"].map(|name| dir.join(name));
        fs::create_dir_all(&back_home)?;
        let mut certificate = Command::new("openssl");
        certificate.args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
        ]);
        certificate.args([
            "-keyout",
            "key.pem",
            "-out",
            "cert.pem",
            "-days",
            "2",
            "-subj",
            "/CN=bench",
        ]);
        let status = certificate
            .current_dir(&back_home)
            .stderr(Stdio::null())
            .status()
            .context("openssl")?;
        ensure!(status.success(), "openssl made no certificate");
        let headers = "proxy_http_version 1.1; proxy_set_header Connection \"\"; proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Host $http_host;
            proxy_set_header X-Forwarded-Proto $scheme;";
        let upstream = |server: SocketAddr| {
            format!(
                "    upstream next {{ server {server}; keepalive 128; keepalive_requests 1000000000; }}\n"
            )
        };
        let back_blocks = format!(
            "{}    server {{
        listen {back_plain}; listen {back_tls} ssl; server_name {HOST};
        ssl_certificate {home}/cert.pem; ssl_certificate_key {home}/key.pem;
        location / {{ proxy_pass http://next; {headers} }}
    }}",
            upstream(backend),
            home = back_home.display()
        );
        let front_blocks = format!(
            "{}    server {{
        listen {front_address}; server_name {HOST};
        location / {{ proxy_pass https://next; proxy_ssl_session_reuse on; {headers} }}
    }}",
            upstream(back_tls)
        );
        let back = start_nginx(&back_home, &back_blocks)?;
        wait_for_response(back_plain, HOST)?;
        let front = start_nginx(&front_home, &front_blocks)?;
        wait_for_response(front_address, HOST)?;
        Ok(Self {
            front,
            front_address,
            back,
            back_plain,
            _backend: backend_process,
        })
    }
}
