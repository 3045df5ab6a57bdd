//! Helpers for daemon tests and benchmarks: a daemon on free ports, blocking HTTP and quantiles.
//!
//! Uses only blocking std sockets, so that benchmarks do not measure our own client.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test and benchmark uses its part, and waits in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use serde_json::{Value, json};

#[path = "ports.rs"]
mod ports;

pub use ports::free_port;

/// Timeout for any wait in these tests.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Credentials for the servers that stand in for SQS. Without the last entry the SDK would ask for
/// cloud metadata, which takes seconds outside a cloud.
pub const AWS_TEST_ENV: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "test"),
    ("AWS_SECRET_ACCESS_KEY", "test"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];

/// Sends a signal, named without the `SIG` prefix. Minimal systems have no `kill` binary.
pub fn kill(pid: impl ToString, name: &str) -> io::Result<()> {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        _ => panic!("unknown signal {name}"),
    };
    let pid = pid.to_string().parse().ok().and_then(Pid::from_raw);
    let pid = pid.ok_or(io::ErrorKind::InvalidInput)?;
    Ok(rustix::process::kill_process(pid, signal)?)
}

/// A child process that is killed on drop.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Asserts that a condition stays true for `window`, for events that must not happen and so cannot
/// be awaited. A slow machine cannot make this fail.
#[track_caller]
pub fn consistently(window: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    loop {
        let is_last = start.elapsed() >= window;
        assert!(holds(), "{what}: violated after {:?}", start.elapsed());
        if is_last {
            return;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The ports of a daemon.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub http: u16,
    pub api: u16,
    /// The UDP port for peer traffic.
    pub peer: u16,
}

impl Ports {
    pub fn free() -> Self {
        Self {
            http: free_port(),
            api: free_port(),
            peer: free_port(),
        }
    }
}

/// Network location of a daemon: ports, address and namespace.
#[derive(Debug, Clone)]
pub struct NetworkLocation {
    pub ports: Ports,
    /// The address at which peers reach this node over UDP and HTTP.
    pub host: IpAddr,
    /// The network namespace, if not that of the test. The API is then called over its unix socket.
    pub netns: Option<String>,
}

impl From<Ports> for NetworkLocation {
    fn from(ports: Ports) -> Self {
        Self {
            ports,
            host: Ipv4Addr::LOCALHOST.into(),
            netns: None,
        }
    }
}

/// The `maelstromd` that was built together with this program, unless `MAELSTROM_TEST_DAEMON` names
/// another, such as an optimized build.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("MAELSTROM_TEST_DAEMON") {
        return path.into();
    }
    match option_env!("CARGO_BIN_EXE_maelstromd") {
        Some(path) => path.into(),
        // Cargo sets the variable for tests and benchmarks only. Examples are built into a
        // directory next to the binaries.
        None => std::env::current_exe()
            .expect("own path")
            .with_file_name("../maelstromd"),
    }
}

/// A command that runs `program`, which may have arguments, in a network namespace.
fn command_in(netns: Option<&str>, program: &[impl AsRef<OsStr>]) -> Command {
    let Some(netns) = netns else {
        let mut command = Command::new(&program[0]);
        command.args(&program[1..]);
        return command;
    };
    // `nsenter` execs the program, so it stays a child of the test. `ip netns exec` would hide the
    // cgroups.
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{netns}"));
    command.args(program);
    command
}

/// Runs a `maelstromd` subcommand on a data directory, with one line of input. Returns its output.
pub fn subcommand(
    binary: &Path,
    netns: Option<&str>,
    name: &str,
    dir: &Path,
    input: &str,
) -> io::Result<String> {
    let (stdin, mut writer) = io::pipe()?;
    writeln!(writer, "{input}")?;
    drop(writer);
    let mut command = command_in(netns, &[binary]);
    command.args([name, "--data-dir"]).arg(dir).stdin(stdin);
    let output = command.output()?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("maelstromd {name}: {errors}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Builds the `maelstromd serve` command for a test node.
fn serve_command(
    program: &[impl AsRef<OsStr>],
    dir: &Path,
    runtime: &str,
    site: NetworkLocation,
) -> Command {
    let NetworkLocation { ports, host, netns } = site;
    let log = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(dir.join("daemon.log"));
    let mut command = command_in(netns.as_deref(), program);
    command
        .args(["serve", "--runtime", runtime, "--data-dir"])
        .arg(dir);
    let api = (Ipv4Addr::LOCALHOST, ports.api).into();
    let addresses: [SocketAddr; 3] = [(host, ports.http).into(), api, (host, ports.peer).into()];
    for (flag, address) in ["--http", "--api", "--peer"].into_iter().zip(addresses) {
        command.args([flag, &address.to_string()]);
    }
    command
        .envs(AWS_TEST_ENV)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log.expect("a log file"));
    command
}

/// A running `maelstromd serve`. Dropping it stops the daemon and removes its data directory.
pub struct Daemon {
    child: Child,
    /// Whether SIGTERM was sent. A second signal would end the daemon at once and leave its
    /// instances behind.
    stop_requested: std::sync::atomic::AtomicBool,
    pub ports: Ports,
    /// The address at which peers reach this node.
    pub peer: SocketAddr,
    pub http: SocketAddr,
    pub api: SocketAddr,
    pub dir: PathBuf,
    pub site: NetworkLocation,
}

impl Daemon {
    pub fn start(runtime: &str) -> Self {
        let dir = std::env::temp_dir().join(format!(
            "maelstrom-test-{}-{}",
            std::process::id(),
            free_port()
        ));
        Self::start_in(dir, runtime, &[])
    }

    pub fn start_in(dir: PathBuf, runtime: &str, more: &[&str]) -> Self {
        Self::start_at(dir, runtime, Ports::free(), more)
    }

    pub fn start_at(
        dir: PathBuf,
        runtime: &str,
        site: impl Into<NetworkLocation>,
        more: &[&str],
    ) -> Self {
        let daemon = Self::spawn(dir, runtime, site, more);
        daemon.until("the daemon answers", || daemon.is_responsive());
        daemon
    }

    /// Starts a daemon after `change` has modified its command, such as its environment.
    pub fn start_changed(dir: PathBuf, runtime: &str, change: impl FnOnce(&mut Command)) -> Self {
        let daemon = Self::launch(dir, runtime, Ports::free().into(), change);
        daemon.until("the daemon answers", || daemon.is_responsive());
        daemon
    }

    /// Starts a daemon without waiting for readiness.
    pub fn spawn(
        dir: PathBuf,
        runtime: &str,
        site: impl Into<NetworkLocation>,
        more: &[&str],
    ) -> Self {
        Self::launch(dir, runtime, site.into(), |command| _ = command.args(more))
    }

    pub fn launch(
        dir: PathBuf,
        runtime: &str,
        site: NetworkLocation,
        change: impl FnOnce(&mut Command),
    ) -> Self {
        Self::try_launch(&[binary()], dir, runtime, site, change).expect("maelstromd starts")
    }

    /// Like [`Self::launch`]. `program` is any `maelstromd`, optionally after a wrapper such as
    /// valgrind and its arguments.
    pub fn try_launch(
        program: &[impl AsRef<OsStr>],
        dir: PathBuf,
        runtime: &str,
        site: NetworkLocation,
        change: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        let mut command = serve_command(program, &dir, runtime, site.clone());
        change(&mut command);
        let child = command.spawn()?;
        let NetworkLocation { ports, host, .. } = site;
        let api = (Ipv4Addr::LOCALHOST, ports.api).into();
        let http = (host, ports.http).into();
        let peer = (host, ports.peer).into();
        Ok(Self {
            child,
            stop_requested: false.into(),
            ports,
            peer,
            http,
            api,
            dir,
            site,
        })
    }

    /// Waits until `is_ready`. Returns false if the daemon exits or the time runs out first.
    pub fn is_ready_within(&mut self, timeout: Duration, is_ready: impl Fn() -> bool) -> bool {
        let start = Instant::now();
        while self.exit_status().is_none() && start.elapsed() < timeout {
            if is_ready() {
                return true;
            }
            back_off(start);
        }
        false
    }

    pub fn is_responsive(&self) -> bool {
        match self.site.netns {
            Some(_) => UnixStream::connect(self.socket()).is_ok(),
            None => TcpStream::connect(self.api).is_ok() && TcpStream::connect(self.http).is_ok(),
        }
    }

    fn socket(&self) -> PathBuf {
        self.dir.join("maelstrom.sock")
    }

    pub fn command(dir: &Path, runtime: &str, site: impl Into<NetworkLocation>) -> Command {
        serve_command(&[binary()], dir, runtime, site.into())
    }

    /// The token that lets other nodes join this cluster.
    pub fn token(&self) -> String {
        let mut token = String::new();
        self.until("it has a token", || {
            let output = subcommand(&binary(), None, "token", &self.dir, "");
            output.map(|output| token = output).is_ok()
        });
        token
    }

    pub fn signal(&self, name: &str) {
        kill(self.pid(), name).expect("signalled");
    }

    /// Returns the JSON response to a GET.
    pub fn get_json(&self, path: &str) -> Value {
        serde_json::from_str(&self.api("GET", path, "").1).unwrap_or_default()
    }

    /// Returns the items of a list endpoint.
    pub fn list(&self, path: &str) -> Vec<Value> {
        let list = self.get_json(path);
        list["items"].as_array().cloned().unwrap_or_default()
    }

    /// Returns the item of a list endpoint that has this name, or null.
    pub fn find(&self, path: &str, name: &str) -> Value {
        let mut items = self.list(path).into_iter();
        items.find(|item| item["name"] == name).unwrap_or_default()
    }

    /// Returns the response to a GET that has one JSON document per line.
    pub fn json_lines(&self, path: &str) -> Vec<Value> {
        let (status, body) = self.api("GET", path, "");
        assert_eq!(status, 200, "{body}");
        let parse = |line| serde_json::from_str(line).expect("JSON");
        body.lines().map(parse).collect()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("daemon.log")).unwrap_or_default()
    }

    /// The last 40 lines of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// Kills the daemon as a crash would, without stopping instances. Returns the data directory
    /// for a restart.
    pub fn kill_9(mut self) -> PathBuf {
        self.child.kill().expect("killed");
        self.child.wait().expect("waited for");
        std::mem::take(&mut self.dir)
    }

    /// Stops the daemon gracefully. Returns the data directory for a restart.
    pub fn stop(mut self) -> PathBuf {
        assert_eq!(self.terminate(), Some(0));
        std::mem::take(&mut self.dir)
    }

    /// Stops the daemon gracefully, and kills it after `timeout`. An error says how it ended.
    pub fn try_stop(&mut self, timeout: Duration) -> Result<(), String> {
        if self.exit_status().is_none() {
            self.request_stop();
        }
        match self.exit_within(timeout) {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("ended with {status}")),
            None => {
                let _ = self.child.kill();
                let _ = self.child.wait();
                Err(format!("had not ended after {timeout:?}"))
            }
        }
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    fn exit_within(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let start = Instant::now();
        while self.exit_status().is_none() && start.elapsed() < timeout {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.exit_status()
    }

    /// Returns the exit code if the daemon has exited.
    pub fn ended(&mut self) -> Option<i32> {
        self.exit_status()?.code()
    }

    /// Sends SIGTERM and returns the exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        self.signal("TERM");
        self.wait()
    }

    /// Waits for the daemon to exit and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        let Some(status) = self.exit_within(TEST_TIMEOUT) else {
            panic!("it did not end within {TEST_TIMEOUT:?}");
        };
        status.code()
    }

    /// Sends SIGTERM unless that was done before, and does not wait.
    pub fn request_stop(&self) {
        if !self
            .stop_requested
            .swap(true, std::sync::atomic::Ordering::Relaxed)
        {
            let _ = kill(self.pid(), "TERM");
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn put(&self, kind: &str, name: &str, document: &(impl Display + ?Sized)) {
        let (status, body) = self.api("PUT", &format!("/v1/{kind}/{name}"), &document.to_string());
        assert!(
            (200..300).contains(&status),
            "put {kind} {name}: {status} {body}"
        );
    }

    /// Routes `host` to a component, by an event source of the component's name.
    pub fn route(&self, component: &str, host: &str) {
        let source = json!({"component": component, "http": {"host": host}});
        self.put("sources", component, &source);
    }

    /// Puts a component, and routes `NAME.localhost` to it.
    pub fn deploy(&self, name: &str, document: &Value) {
        self.put("components", name, document);
        self.route(name, &format!("{name}.localhost"));
    }

    pub fn api(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let request = request(method, path, body);
        match self.site.netns {
            Some(_) => exchange(
                UnixStream::connect(self.socket()).expect("the API accepts"),
                &request,
            ),
            None => exchange(
                TcpStream::connect(self.api).expect("the API accepts"),
                &request,
            ),
        }
    }

    /// Sends `GET /` for `host` through the proxy on a new connection and returns the status.
    pub fn get(&self, host: &str) -> u16 {
        self.send("GET /", host, "").0
    }

    /// Sends an [`http_request`] through the proxy and returns status and body.
    pub fn send(&self, line: &str, host: &str, headers: &str) -> (u16, String) {
        exchange(self.connect(host), &http_request(line, host, headers))
    }

    /// Connects to the proxy as a client that may ask for `host`. A `.localhost` route needs a
    /// loopback address in the node's own network namespace.
    pub fn connect(&self, host: &str) -> TcpStream {
        let http = self.http;
        let netns = self.site.netns.as_deref();
        let Some(netns) = netns.filter(|_| host.ends_with(".localhost")) else {
            return TcpStream::connect(http).expect("the proxy accepts");
        };
        let connect = || -> io::Result<TcpStream> {
            enter_netns(netns)?;
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
            socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
            socket.connect(&http.into())?;
            Ok(socket.into())
        };
        let connected = std::thread::scope(|scope| scope.spawn(connect).join());
        connected.expect("no panic").expect("the proxy accepts")
    }

    /// Sends a request through the proxy and returns status and body. On failure, appends the
    /// logged reason.
    pub fn ask(&self, host: &str, path: &str) -> (u16, String) {
        let (status, body) = self.send(&format!("GET {path}"), host, "");
        (status, self.explained(body))
    }

    /// Appends the log line for the body's error ID, if the node can still provide it.
    pub fn explained(&self, body: String) -> String {
        let Some(id) = body
            .split_once("error ID ")
            .and_then(|(_, rest)| rest.get(..16))
        else {
            return body;
        };
        for _ in 0..100 {
            let lines = self
                .is_responsive()
                .then(|| self.api("GET", &format!("/v1/logs?grep={id}"), "").1);
            match lines {
                Some(lines) if lines.contains(id) => return body + &lines,
                Some(_) => std::thread::sleep(Duration::from_millis(20)),
                None => break,
            }
        }
        body
    }

    pub fn instances(&self) -> Vec<Value> {
        let (_, body) = self.api("GET", "/v1/instances", "");
        let value: Value = serde_json::from_str(&body).expect("JSON");
        value["items"].as_array().cloned().unwrap_or_default()
    }

    /// The instances that run on this node.
    pub fn own_instances(&self) -> Vec<Value> {
        let name = self.get_json("/v1/version")["node"].clone();
        let mut instances = self.instances();
        instances.retain(|instance| instance["node"] == name);
        instances
    }

    pub fn states(&self) -> Vec<String> {
        self.instances()
            .iter()
            .map(|item| item["state"].as_str().unwrap_or_default().to_owned())
            .collect()
    }

    pub fn until(&self, what: &str, mut done: impl FnMut() -> bool) {
        let start = Instant::now();
        while !done() {
            if start.elapsed() > TEST_TIMEOUT {
                panic!("{what}: not within {TEST_TIMEOUT:?}\n{}", self.log());
            }
            back_off(start);
        }
    }
}

/// Pauses a polling loop that began at `start`: briefly at first, and up to 50 ms later, because
/// most checks cost an unoptimized daemon milliseconds.
pub fn back_off(start: Instant) {
    let pause = start.elapsed() / 4;
    std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(50)));
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.dir.as_os_str().is_empty() {
            return;
        }
        // Stop gracefully, so that no instance is orphaned. An SQS receive may take 20 s and is
        // never aborted.
        let _ = self.try_stop(Duration::from_secs(40));
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Moves this thread into a network namespace.
pub fn enter_netns(netns: &str) -> io::Result<()> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    let file = std::fs::File::open(format!("/run/netns/{netns}"))?;
    Ok(move_into_link_name_space(
        std::os::fd::AsFd::as_fd(&file),
        Some(LinkNameSpaceType::Network),
    )?)
}

/// Builds a raw HTTP request for the admin API.
pub fn request(method: &str, path: &str, body: &str) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    )
}

/// Builds a raw HTTP request without a body. `line` is the method and the target, and each of
/// `headers` ends with CRLF.
pub fn http_request(line: &str, host: &str, headers: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n")
}

/// Like [`http_request`], for a POST with a body.
pub fn http_post(path: &str, host: &str, headers: &str, body: &str) -> String {
    let headers = format!("{headers}Content-Length: {}\r\n", body.len());
    http_request(&format!("POST {path}"), host, &headers) + body
}

/// Sends `GET /` on a new connection, reads the full response and returns its status.
pub fn get(address: SocketAddr, host: &str) -> u16 {
    let stream = TcpStream::connect(address).expect("it accepts");
    exchange(stream, &http_request("GET /", host, "")).0
}

/// Sends a request on a new connection. The status is 0 if the connection is refused or breaks.
pub fn try_send(address: SocketAddr, request: &str) -> (u16, String) {
    let response = TcpStream::connect(address).and_then(|stream| try_exchange(stream, request));
    response.unwrap_or_default()
}

/// Sends a request on a new connection, and returns the whole response as it arrived.
pub fn raw_response(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("it accepts");
    stream.write_all(request.as_bytes()).expect("sent");
    io::read_to_string(stream).expect("a response")
}

/// Sends a request and reads until the other side closes. Returns status and body.
pub fn exchange(stream: impl io::Read + io::Write, request: &str) -> (u16, String) {
    try_exchange(stream, request).expect("the request is sent")
}

/// Like [`exchange`], but tolerates the daemon exiting. The status is 0 without a response.
pub fn try_exchange(
    mut stream: impl io::Read + io::Write,
    request: &str,
) -> io::Result<(u16, String)> {
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    Ok(parse(&response))
}

/// The status, which is 0 if there is none, and the body of a whole response.
pub fn parse(response: &[u8]) -> (u16, String) {
    let text = String::from_utf8_lossy(response);
    let status = text
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .unwrap_or(0);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let body = if head
        .to_ascii_lowercase()
        .contains("transfer-encoding: chunked")
    {
        unchunk(body)
    } else {
        body.into()
    };
    (status, body)
}

fn unchunk(mut body: &str) -> String {
    let mut whole = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let size = usize::from_str_radix(size.trim(), 16).unwrap_or(0);
        if size == 0 || rest.len() < size {
            break;
        }
        whole.push_str(&rest[..size]);
        body = rest[size..].trim_start_matches("\r\n");
    }
    whole
}

/// Polls every 0.5 ms until a request returns 200.
pub fn first_200(address: SocketAddr) {
    let start = Instant::now();
    while start.elapsed() < TEST_TIMEOUT {
        if let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_millis(100)) {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
            let mut response = [0; 256];
            if stream
                .write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                .is_ok()
                && stream.read(&mut response).is_ok_and(|read| read > 12)
                && &response[9..12] == b"200"
            {
                return;
            }
        }
        std::thread::sleep(Duration::from_micros(500));
    }
    panic!("{address} never answered 200");
}

pub fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The value below which the given fraction of the values lies.
pub fn quantile(values: &mut [f64], fraction: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    let index = ((values.len() as f64 - 1.0) * fraction).round() as usize;
    values.get(index).copied().unwrap_or(f64::NAN)
}
