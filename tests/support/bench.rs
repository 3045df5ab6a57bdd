//! What all benchmarks share: the backend, clusters and load, child processes and their resource
//! use, arguments, medians and report lines.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "each benchmark uses its part, waits in real time and prints"
)]
#![allow(unreachable_pub, reason = "shared by benchmarks only")]

#[path = "backend.rs"]
pub mod backend;
#[path = "cluster.rs"]
pub mod cluster;
#[path = "load.rs"]
pub mod load;

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use cluster::daemon::{Daemon, http_request, kill, try_exchange};

/// Ticks per second in `/proc/<pid>/stat`. The kernel fixes this value on all platforms that we
/// build for.
const TICKS_PER_SECOND: f64 = 100.0;
/// Timeout for a process's first response.
pub const START: Duration = Duration::from_secs(15);

/// The number that follows `name` in the arguments.
pub fn number(arguments: &[String], name: &str, default: u64) -> anyhow::Result<u64> {
    let Some(at) = arguments.iter().position(|argument| argument == name) else {
        return Ok(default);
    };
    let text = arguments
        .get(at + 1)
        .with_context(|| format!("{name} needs a number"))?;
    text.parse()
        .ok()
        .filter(|number| *number > 0)
        .with_context(|| format!("{name} {text}: not a number above 0"))
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 0 => f64::midpoint(values[middle - 1], values[middle]),
        _ => values[middle],
    }
}

/// Machine-readable `name=value` lines at the end of a report.
#[derive(Debug, Default)]
pub struct MetricLines(Vec<String>);

impl MetricLines {
    pub fn put(&mut self, name: &str, value: f64, digits: usize) {
        self.0.push(format!("{name}={value:.digits$}"));
    }

    pub fn print(&self) {
        println!("\n{}", self.0.join("\n"));
    }
}

// ---- processes ----

/// A child process. Dropping it sends SIGTERM, so that it can end its own children, and SIGKILL
/// after 10 s.
pub struct Process(pub Child);

impl Process {
    pub fn start(mut command: Command) -> anyhow::Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        child
            .map(Self)
            .with_context(|| format!("{:?} did not start", command.get_program()))
    }

    /// CPU seconds of the process and its children, excluding backends.
    pub fn cpu_seconds(&self) -> f64 {
        cpu_seconds(self.0.id())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill(self.0.id(), "TERM");
        let end = Instant::now() + Duration::from_secs(10);
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// CPU seconds of a process and its descendants, excluding those that run this benchmark's binary,
/// such as backends.
pub fn cpu_seconds(pid: u32) -> f64 {
    let mut left = vec![pid];
    let mut ticks = 0_u64;
    let this = fs::read_link("/proc/self/exe").ok();
    while let Some(pid) = left.pop() {
        if fs::read_link(format!("/proc/{pid}/exe")).ok() == this {
            continue;
        }
        ticks += ticks_of(pid);
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten();
        for thread in threads {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            left.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
        }
    }
    ticks as f64 / TICKS_PER_SECOND
}

/// User and system time of all threads of a process, including those that have ended.
fn ticks_of(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Parse after the last `)`, because the process name may contain spaces. `utime` and `stime`
    // (fields 14 and 15) are the 12th and 13th fields from there.
    let fields = text
        .rsplit_once(')')
        .map_or("", |(_, rest)| rest)
        .split_whitespace();
    fields
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum()
}

/// The amount of memory on one line of `/proc/<pid>/status`, in MiB.
fn memory(pid: u32, line: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let found = status
        .lines()
        .find(|text| text.starts_with(line))
        .unwrap_or_default();
    found
        .split_whitespace()
        .nth(1)
        .and_then(|kb| kb.parse::<f64>().ok())
        .unwrap_or(f64::NAN)
        / 1024.0
}

/// Resident memory, in MiB.
pub fn rss_mib(pid: u32) -> f64 {
    memory(pid, "VmRSS:")
}

/// Anonymous resident memory, in MiB.
pub fn anon_rss_mib(pid: u32) -> f64 {
    memory(pid, "RssAnon:")
}

/// The highest resident memory since [`reset_peak`], in MiB.
pub fn peak_mib(pid: u32) -> f64 {
    memory(pid, "VmHWM:")
}

pub fn reset_peak(pid: u32) {
    // The value 5 resets the peak, see "clear_refs" in proc(5).
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

// ---- other programs ----

/// Starts nginx with one worker and with `blocks` inside its `http` section.
pub fn start_nginx(prefix_dir: &Path, blocks: &str) -> anyhow::Result<Process> {
    fs::create_dir_all(prefix_dir)?;
    let user = if rustix::process::geteuid().is_root() {
        "user root;"
    } else {
        ""
    };
    let config = format!(
        "{user} daemon off; worker_processes 1; pid nginx.pid; error_log stderr error;
events {{ worker_connections 1024; }}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    keepalive_requests 1000000000;
{blocks}
}}
"
    );
    fs::write(prefix_dir.join("nginx.conf"), config)?;
    let mut command = Command::new("nginx");
    command
        .arg("-p")
        .arg(prefix_dir)
        .args(["-c", "nginx.conf", "-e", "stderr"]);
    Process::start(command)
}

/// Starts this program again as [`backend`].
pub fn start_backend(host: &str) -> anyhow::Result<(Process, SocketAddr)> {
    let address = free_address()?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--backend")
        .env("PORT", address.port().to_string());
    let process = Process::start(command)?;
    wait_for_response(address, host)?;
    Ok((process, address))
}

pub fn wait_for_response(address: SocketAddr, host: &str) -> anyhow::Result<()> {
    until(START, || get_ok(address, host, "/"))
}

/// Sends a GET on a new connection, and expects a 200.
pub fn get_ok(address: SocketAddr, host: &str, path: &str) -> anyhow::Result<()> {
    let stream = TcpStream::connect(address).context(address)?;
    stream.set_read_timeout(Some(START))?;
    let (status, body) = try_exchange(stream, &http_request(&format!("GET {path}"), host, ""))?;
    ensure!(status == 200, "{address}{path}: {status} {body}");
    Ok(())
}

/// Returns a loopback address with a currently unused port. The port is not reserved.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Retries until the attempt succeeds or the timeout expires.
pub fn until<T>(timeout: Duration, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let end = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < end => std::thread::sleep(timeout / 400),
            result => return result,
        }
    }
}

/// Starts a service mesh caller of `callee`. Returns its mesh address, which any local process can
/// connect to.
pub fn start_caller(
    node: &Daemon,
    directory: &Path,
    callee: &str,
    timeout: Duration,
) -> anyhow::Result<SocketAddr> {
    let file = directory.join("callee");
    let script = format!(
        "echo $CALLEE_HOST:$CALLEE_PORT >{}; exec sleep 1d",
        file.display()
    );
    let caller = serde_json::json!({
        "kind": "worker", "command": ["sh", "-c", script], "uses": [format!("callee={callee}")],
    });
    node.put("components", "caller", &caller);
    until(timeout, || Ok(fs::read_to_string(&file)?.trim().parse()?))
}
