//! Service mesh TCP on one node: throughput versus HAProxy, and memory of idle connections. Run by
//! `./scripts/bench calls [--rounds N] [--seconds N]`.
//!
//! Rounds are interleaved; ratios are medians of per-round ratios. `bench counts` covers HTTP
//! calls.

#![expect(
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a benchmark reports to the terminal, and reads the real clock"
)]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

#[path = "../support/bench.rs"]
mod bench;

use bench::cluster::daemon::Daemon;
use bench::{
    MetricLines, Process, START, anon_rss_mib, backend, free_address, median, number, start_caller,
};

/// Command bytes for the benchmark server: `STREAM` requests an endless stream, `PING` a one-byte
/// echo.
const STREAM: u8 = b's';
const PING: u8 = b'p';

const IDLE_CONNECTIONS: usize = 1000;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    backend::allow_many_files()?;
    if arguments.iter().any(|argument| argument == "--server") {
        return serve();
    }
    let time = Duration::from_secs(number(&arguments, "--seconds", 2)?);
    let dir = tempfile::tempdir()?;
    let server = free_address()?;
    let (daemon, call) = start_ours(dir.path(), server)?;
    ping(call)?;

    let mut lines = MetricLines::default();
    let before = anon_rss_mib(daemon.pid());
    let silent: Result<Vec<_>, _> = (0..IDLE_CONNECTIONS).map(|_| ping(call)).collect();
    let grown = (anon_rss_mib(daemon.pid()) - before) * 1.048_576;
    lines.put("calls.silent_1000_mb", grown, 1);
    drop(silent?);

    let (_haproxy, haproxy) = start_haproxy(dir.path(), server)?;
    let routes = [("direct", server), ("haproxy", haproxy), ("call", call)];
    let mut rounds = Vec::new();
    for round in 1..=number(&arguments, "--rounds", 5)? {
        eprintln!("round {round}");
        let measured = routes.map(|(_, address)| measure(address, time));
        rounds.push(measured.into_iter().collect::<Result<Vec<_>, _>>()?);
    }
    for (column, name) in ["mb_per_s", "round_trip_us"].into_iter().enumerate() {
        for (at, (route, _)) in routes.iter().enumerate() {
            let value = median(rounds.iter().map(|round| round[at][column]));
            lines.put(&format!("calls.{route}_{name}"), value, 0);
        }
        let ratios = rounds
            .iter()
            .map(|round| round[2][column] / round[1][column]);
        lines.put(&format!("calls.{name}_vs_haproxy"), median(ratios), 2);
    }
    lines.print();
    Ok(())
}

fn serve() -> anyhow::Result<()> {
    let listener = TcpListener::bind(format!("127.0.0.1:{}", std::env::var("PORT")?))?;
    for mut stream in listener.incoming().flatten() {
        std::thread::spawn(move || -> std::io::Result<()> {
            let mut asked = [0];
            let chunk = vec![0; 128 * 1024];
            while asked != [STREAM] {
                stream.read_exact(&mut asked)?;
                stream.write_all(&asked)?;
            }
            loop {
                stream.write_all(&chunk)?;
            }
        });
    }
    Ok(())
}

/// Connects and completes one round trip.
fn ping(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(START))?;
    stream.write_all(&[PING])?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

/// Measures single-stream throughput in MB/s and round-trip time in microseconds.
fn measure(address: SocketAddr, time: Duration) -> anyhow::Result<[f64; 2]> {
    let mut stream = ping(address)?;
    let started_at = Instant::now();
    let mut trips = 0.0;
    while started_at.elapsed() < time / 2 {
        stream.write_all(&[PING])?;
        stream.read_exact(&mut [0])?;
        trips += 1.0;
    }
    let round_trip = started_at.elapsed().as_secs_f64() * 1e6 / trips;
    stream.write_all(&[STREAM])?;
    let started_at = Instant::now();
    let mut bytes = 0;
    let mut buffer = vec![0; 128 * 1024];
    while started_at.elapsed() < time {
        let read = stream.read(&mut buffer)?;
        ensure!(read > 0, "the stream has ended");
        bytes += read;
    }
    Ok([
        bytes as f64 / 1e6 / started_at.elapsed().as_secs_f64(),
        round_trip,
    ])
}

/// Starts a daemon with the benchmark server and a caller component. Returns the daemon and the
/// service mesh address at which the caller reaches the server.
fn start_ours(dir: &Path, server: SocketAddr) -> anyhow::Result<(Daemon, SocketAddr)> {
    let daemon = Daemon::start_in(dir.join("data"), "process", &["--log", "error"]);
    let binary = std::env::current_exe()?;
    let component = json!({"command": [binary, "--server"], "port": server.port(), "min": 1});
    daemon.put("components", "bench", &component);
    let call = start_caller(&daemon, dir, "bench", START)?;
    Ok((daemon, call))
}

fn start_haproxy(dir: &Path, server: SocketAddr) -> anyhow::Result<(Process, SocketAddr)> {
    let address = free_address()?;
    let file = dir.join("haproxy.cfg");
    let config = format!(
        "listen bench\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n \
         bind {address}\n server one {server}\n"
    );
    std::fs::write(&file, config)?;
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(file);
    let process = Process::start(command)?;
    bench::until(START, || ping(address))?;
    Ok((process, address))
}
