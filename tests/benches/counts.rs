//! Counts the instructions and allocations of a daemon for each request, and compares them with
//! `counts.txt`. Run by `./scripts/bench counts [--write] [--daemon FILE]`.
//!
//! The counts do not depend on the load of the machine:
//! - The daemon runs in callgrind, on one worker thread.
//! - Its clock runs 50 times slower (libfaketime), so probes and timers hardly ever run.
//! - Client and instance take turns, also within a body, so each read finds the same bytes.
//! - A count is the difference between a long and a short series, each the least of several.
//!
//! Instructions are those of the daemon and of libc. The kernel, the clock and the allocator are left
//! out: what `malloc` costs depends on the history of the heap.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a benchmark reports to the terminal"
)]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

#[path = "../support/bench.rs"]
mod bench;

use bench::backend::{self, PIECE};
use bench::cluster::daemon::{Daemon, Ports, subcommand};

const BASELINE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/benches/counts.txt");
/// Maximum allowed ratio of a count to its baseline.
const REGRESSION_RATIO_MAX: f64 = 1.05;
/// Number of times each series of requests is repeated. The minimum cost is used.
const ROUNDS: usize = 5;
/// Timeout per step; the daemon runs under callgrind with a slowed clock.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// The size of the large routing table.
const ROUTES: usize = 10_000;
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// Sends one request and reads its response.
type RequestFn = Box<dyn FnMut() -> anyhow::Result<()>>;

fn main() -> ExitCode {
    backend::run_or(run)
}

fn run(arguments: &[String]) -> anyhow::Result<ExitCode> {
    let named = arguments.windows(2).rfind(|pair| pair[0] == "--daemon");
    let daemon = fs::canonicalize(&named.context("run it by ./scripts/bench counts")?[1])?;
    let counts = measure(&daemon)?;
    let version = output(Command::new("rustc").arg("--version"))?;
    let compiler = format!("{version} {}", std::env::consts::ARCH);
    if arguments.iter().any(|argument| argument == "--write") {
        let mut text =
            format!("# Written by `./scripts/bench counts --write`.\ncompiler={compiler}\n");
        text.extend(
            counts
                .iter()
                .map(|(name, count)| format!("{name}={count}\n")),
        );
        fs::write(BASELINE_PATH, text)?;
    }
    let code = compare(&counts, &compiler)?;
    let one = with_routes(&daemon, 1)?;
    let many = with_routes(&daemon, ROUTES)?;
    println!("instructions with 1 route: {one}, with {ROUTES} routes: {many}");
    ensure!(
        many <= one * REGRESSION_RATIO_MAX,
        "a request costs over 5 % more with {ROUTES} routes than with one"
    );
    Ok(code)
}

/// Prints the measured counts next to the recorded baseline, and fails on a regression.
fn compare(counts: &[(String, f64)], compiler: &str) -> anyhow::Result<ExitCode> {
    let text = fs::read_to_string(BASELINE_PATH).context(BASELINE_PATH)?;
    let record: BTreeMap<_, _> = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .collect();
    let recorded = |name: &str| {
        record
            .get(name)
            .with_context(|| format!("{BASELINE_PATH} lacks {name}"))
    };
    let mut is_worse = false;
    println!(
        "\n{:<24} {:>10} {:>10} {:>8}",
        "for each request", "now", "recorded", "change"
    );
    for (name, count) in counts {
        let before: f64 = recorded(name)?.parse()?;
        let change = if *count == before {
            0.0
        } else {
            (count / before - 1.0) * 100.0
        };
        let mark = if *count > before * REGRESSION_RATIO_MAX {
            "  !!!!"
        } else {
            ""
        };
        is_worse |= !mark.is_empty();
        println!("{name:<24} {count:>10} {before:>10} {change:>+7.1}%{mark}");
    }
    let theirs = recorded("compiler")?;
    let renew = "./scripts/bench counts --write";
    ensure!(
        *theirs == compiler,
        "the baseline was recorded with {theirs}, not {compiler}: use that toolchain, or run {renew}"
    );
    ensure!(
        !is_worse,
        "a request costs over 5 % more than recorded. If it has to: {renew}"
    );
    Ok(ExitCode::SUCCESS)
}

// ---- measurement ----

fn measure(daemon: &Path) -> anyhow::Result<Vec<(String, f64)>> {
    let dir = tempfile::Builder::new()
        .prefix("maelstrom-bench-")
        .tempdir()?;
    let mut local = Node::start(daemon, dir.path(), "home", &[])?;
    until_ok(local.daemon.api, "/v1/version")?;
    let component = serde_json::json!({
        "command": [std::env::current_exe()?, "--backend"],
        "instances": {"min": 1, "max": 1}, "constraints": ["node=home"], "protocol": "http",
    });
    local.daemon.put("components", "bench", &component);
    local.daemon.route("bench", "localhost");
    let http = local.daemon.http;
    until_ok(http, "/")?;
    let mut counts = Vec::new();
    counts.extend(count("http1", &mut [&mut local], http1(http)?, 40)?);
    counts.extend(count("http2", &mut [&mut local], http2(http)?, 40)?);
    counts.extend(count(
        "websocket",
        &mut [&mut local],
        websocket(http)?,
        100,
    )?);
    // Disable request buffering, because the client waits for each body chunk to be echoed before
    // sending the next.
    let mut streaming = component.clone();
    streaming["buffer"] = false.into();
    local.daemon.put("components", "bench", &streaming);
    counts.extend(count("mebibyte", &mut [&mut local], mebibyte(http)?, 2)?);
    local.daemon.put("components", "bench", &component);

    let callee = bench::start_caller(&local.daemon, dir.path(), "bench", STEP_TIMEOUT)?;
    counts.extend(count("call", &mut [&mut local], http1(callee)?, 40)?);

    let token = subcommand(daemon, None, "token", &local.daemon.dir, "")?;
    let join = ["--join", &local.daemon.peer.to_string(), "--token", &token];
    let mut remote = Node::start(daemon, dir.path(), "away", &join)?;
    until_ok(remote.daemon.http, "/")?;
    let client = http1(remote.daemon.http)?;
    counts.extend(count("hop", &mut [&mut local, &mut remote], client, 40)?);
    Ok(counts)
}

/// Counts the instructions of a request to one of `routes` template routes on the same host. All
/// have an access policy, so that the search for overlapping policies is counted too.
fn with_routes(daemon: &Path, routes: usize) -> anyhow::Result<f64> {
    // Concurrent writes share an fsync and a rebuild of the routing table.
    const WRITERS: usize = 16;
    let dir = tempfile::tempdir()?;
    // Writing the routes under callgrind would take hours.
    let native = launch(&[daemon.as_os_str()], dir.path(), "home", |_| {})?;
    until_ok(native.api, "/v1/version")?;
    let component = serde_json::json!({
        "command": [std::env::current_exe()?, "--backend"], "max": 1, "protocol": "http",
    });
    native.put("components", "bench", &component);
    let put_route = &|n: usize| {
        let source = serde_json::json!({"component": "bench", "http": {
            "host": "localhost", "method": "GET", "path": format!("/r{n:04}/{{id}}"), "allow": ["127.0.0.0/8"],
        }});
        native.put("sources", &format!("r{n}"), &source);
    };
    std::thread::scope(|scope| {
        for first in 0..WRITERS {
            scope.spawn(move || (first..routes).step_by(WRITERS).for_each(put_route));
        }
    });
    native.stop();

    let mut node = Node::start(daemon, dir.path(), "home", &[])?;
    let path = format!("/r{:04}/7", routes - 1);
    until_ok(node.daemon.http, &path)?;
    let mut stream = connect(node.daemon.http)?;
    let head = format!("GET {path} HTTP/1.1");
    let client = Box::new(move || send_request(&mut stream, &head, "200", "\r\n\r\n0"));
    let [(_, instructions), _] = count("routes", &mut [&mut node], client, 40)?;
    Ok(instructions)
}

/// Measures instructions and allocations per request, summed over `nodes`, from the difference
/// between a series of `short` requests and one four times as long.
fn count(
    name: &str,
    nodes: &mut [&mut Node],
    mut client: RequestFn,
    short: u32,
) -> anyhow::Result<[(String, f64); 2]> {
    eprintln!("counting {name}");
    let mut series = |requests: u32| -> anyhow::Result<Cost> {
        (0..requests)
            .try_for_each(|_| client())
            .context(name.to_owned())?;
        let mut cost = Cost::default();
        nodes
            .iter_mut()
            .try_for_each(|node| node.collect(&mut cost))?;
        Ok(cost)
    };
    // Warm up first: a connection's first 250 requests allocate less, until its initial buffers are
    // used up.
    series(10 * short)?;
    let mut few = Vec::new();
    let mut many = Vec::new();
    for _ in 0..ROUNDS {
        few.push(series(short)?);
        many.push(series(4 * short)?);
    }
    let each = |of: fn(&Cost) -> u64| {
        let least = |costs: &[Cost]| costs.iter().map(of).min().unwrap_or(0) as f64;
        (least(&many) - least(&few)).max(0.0) / f64::from(3 * short)
    };
    let instructions = each(|cost| cost.instructions).round();
    let allocations = (each(|cost| cost.allocations) * 10.0).round() / 10.0;
    ensure!(instructions > 0.0, "{name}: callgrind counted nothing");
    Ok([
        (format!("{name}.instructions"), instructions),
        (format!("{name}.allocations"), allocations),
    ])
}

#[derive(Debug, Default)]
struct Cost {
    instructions: u64,
    allocations: u64,
}

impl Cost {
    /// Adds the costs of `daemon` from a callgrind dump
    /// (`https://valgrind.org/docs/manual/cl-format.html`).
    fn add(&mut self, daemon: &Path, dump: &str) -> Option<()> {
        let cost = |line: &str| line.split(' ').nth(1)?.parse::<u64>().ok();
        let mut is_ours = false;
        let mut calls_libc = false;
        let mut callee = "";
        let mut lines = dump.lines();
        while let Some(line) = lines.next() {
            match line.split_once('=') {
                Some(("ob", object)) => is_ours = Path::new(object) == daemon,
                Some(("cob", object)) => calls_libc = object.contains("/libc.so"),
                Some(("cfn", name)) => callee = name,
                Some(("calls", calls)) => {
                    let inclusive = cost(lines.next()?).unwrap_or(0);
                    if std::mem::take(&mut calls_libc) && is_ours {
                        if ALLOCATORS.contains(&callee) {
                            self.allocations += calls.split(' ').next()?.parse::<u64>().ok()?;
                        } else if callee != "free" {
                            self.instructions += inclusive;
                        }
                    }
                }
                None if is_ours && line.starts_with(|first: char| first.is_ascii_digit()) => {
                    self.instructions += cost(line)?;
                }
                _ => {}
            }
        }
        Some(())
    }
}

/// Starts a daemon that logs only errors, to the terminal.
fn launch(
    program: &[&OsStr],
    dir: &Path,
    name: &str,
    change: impl FnOnce(&mut Command),
) -> std::io::Result<Daemon> {
    let site = Ports::free().into();
    Daemon::try_launch(program, dir.join(name), "process", site, |command| {
        command.args(["--log", "error", "--name", name]);
        change(command.stderr(Stdio::inherit()));
    })
}

/// A daemon in callgrind.
struct Node {
    daemon: Daemon,
    binary: PathBuf,
    /// Number of callgrind dumps read.
    dumps: u32,
}

impl Node {
    fn start(binary: &Path, dir: &Path, name: &str, more: &[&str]) -> anyhow::Result<Self> {
        // Make callgrind dump its counters on each new connection, for which the daemon calls
        // `getsockname` once.
        let callgrind = "valgrind --quiet --tool=callgrind --vgdb=no --compress-strings=no \
            --compress-pos=no --dump-before=getsockname";
        let out = format!("--callgrind-out-file={}.out", dir.join(name).display());
        let mut program: Vec<_> = callgrind.split(' ').map(OsStr::new).collect();
        program.extend([OsStr::new(&out), binary.as_os_str()]);
        let daemon = launch(&program, dir, name, |command| {
            // Skip connection draining on shutdown, which would take too long with the slowed
            // clock.
            command.args(["--drain-timeout", "1ms"]).args(more);
            command.env("TOKIO_WORKER_THREADS", "1");
            command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1");
            command.env("FAKETIME", "+0 x0.02");
            // Stop glibc from copying with `rep movsb` on some CPUs, which callgrind counts once
            // per byte.
            command.env(
                "GLIBC_TUNABLES",
                "glibc.cpu.x86_rep_movsb_threshold=0x10000000:glibc.cpu.x86_rep_stosb_threshold=0x10000000",
            );
        });
        Ok(Self {
            daemon: daemon.context("valgrind did not start")?,
            binary: binary.to_owned(),
            dumps: 0,
        })
    }

    /// Adds the costs since the last call.
    fn collect(&mut self, cost: &mut Cost) -> anyhow::Result<()> {
        // Open a new connection, which makes callgrind write a dump before the response is sent.
        until_ok(self.daemon.http, maelstrom_proxy::ingress::HEALTH)?;
        let before = self.dumps;
        let data = self.daemon.dir.display();
        while let Ok(dump) = fs::read_to_string(format!("{data}.out.{}", self.dumps + 1)) {
            self.dumps += 1;
            cost.add(&self.binary, &dump)
                .context("a file of callgrind is malformed")?;
        }
        ensure!(self.dumps > before, "callgrind wrote no file");
        Ok(())
    }
}

impl Drop for Node {
    /// Removes libfaketime's leftover files.
    fn drop(&mut self) {
        // Do not wait long for a graceful stop on the slowed clock.
        let _ = self.daemon.try_stop(Duration::from_secs(10));
        let pid = self.daemon.pid();
        for name in ["faketime_shm", "sem.faketime_sem"] {
            let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
        }
    }
}

fn until_ok(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    bench::until(STEP_TIMEOUT, || bench::get_ok(address, "localhost", path))
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?} failed");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

// ---- clients ----

fn connect(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    Ok(stream)
}

/// Sends the head of a request, and reads a response with this status until `end`.
fn send_request(stream: &mut TcpStream, head: &str, status: &str, end: &str) -> anyhow::Result<()> {
    stream.write_all(format!("{head}\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    let mut buffer = [0; 1024];
    while !text.ends_with(end) {
        let count = stream.read(&mut buffer)?;
        text.push_str(&String::from_utf8_lossy(&buffer[..count]));
        ensure!(
            count > 0 && text.split(' ').nth(1) == Some(status),
            "{text:?}"
        );
    }
    Ok(())
}

fn echo(stream: &mut TcpStream, bytes: &mut [u8]) -> anyhow::Result<()> {
    stream.write_all(bytes)?;
    Ok(stream.read_exact(bytes)?)
}

fn http1(address: SocketAddr) -> anyhow::Result<RequestFn> {
    let mut stream = connect(address)?;
    Ok(Box::new(move || {
        send_request(&mut stream, "GET / HTTP/1.1", "200", "world\n")
    }))
}

/// HTTP/2 client with hand-built frames, since a library's write timing is not deterministic.
fn http2(address: SocketAddr) -> anyhow::Result<RequestFn> {
    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_ACK: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";
    /// The header of a HEADERS frame that ends its stream, without the stream's id.
    const HEADERS: &[u8] = b"\0\0\x0e\x01\x05";
    /// `GET http://localhost/` in HPACK.
    const GET: &[u8] = b"\x82\x86\x84\x01\x09localhost";
    let mut stream = connect(address)?;
    stream.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", SETTINGS].concat())?;
    let mut id = 1_u32;
    Ok(Box::new(move || {
        stream.write_all(&[HEADERS, &id.to_be_bytes(), GET].concat())?;
        id += 2;
        loop {
            let mut header = [0; 9];
            stream.read_exact(&mut header)?;
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            stream.read_exact(&mut payload)?;
            // Match on frame type and flags: `(4, 0)` is SETTINGS, `(0, 1)` is DATA that ends the
            // stream.
            match (header[3], header[4]) {
                (4, 0) => stream.write_all(SETTINGS_ACK)?,
                (0, 1) => {
                    ensure!(payload.ends_with(b"world\n"), "{payload:?}");
                    return Ok(());
                }
                _ => {}
            }
        }
    }))
}

/// Returns a WebSocket client for which each request is the round trip of one 64-byte frame.
fn websocket(address: SocketAddr) -> anyhow::Result<RequestFn> {
    let mut stream = connect(address)?;
    let head = "GET / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket";
    send_request(&mut stream, head, "101", "\r\n\r\n")?;
    // Build a masked binary WebSocket frame with a 58-byte payload.
    let mut frame = [&[0x82, 0x80 | 58][..], &[0; 62]].concat();
    Ok(Box::new(move || echo(&mut stream, &mut frame)))
}

/// Returns a client that sends a 1 MiB request body and reads it back as the response.
fn mebibyte(address: SocketAddr) -> anyhow::Result<RequestFn> {
    const LENGTH: usize = 1 << 20;
    let mut stream = connect(address)?;
    let mut piece = vec![0; PIECE];
    let head = format!("POST /echo HTTP/1.1\r\nContent-Length: {LENGTH}");
    Ok(Box::new(move || {
        send_request(&mut stream, &head, "200", "\r\n\r\n")?;
        (0..LENGTH / PIECE).try_for_each(|_| echo(&mut stream, &mut piece))
    }))
}
