//! A node of the run: a [`Daemon`] that threads share even while it is not running, and whose
//! failures are results to record.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::clock;
use super::cluster::daemon::{self, Daemon, NetworkLocation, request, try_exchange};

/// Startup timeout, which covers adopting instances on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Graceful shutdown timeout, which covers in-flight requests and a pending SQS receive.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// API response timeout. A paused node never responds.
pub const API_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Node {
    pub index: usize,
    pub name: String,
    pub site: NetworkLocation,
    /// The data directory.
    pub dir: PathBuf,
    pub log: PathBuf,
    pub runtime: &'static str,
    /// Command-line flags passed on every start of the daemon.
    pub flags: Vec<String>,
    /// Held while starting, stopping or modifying the node. Not needed for API calls.
    pub lifecycle_lock: Mutex<()>,
    /// While true, the registry writer threads send no writes to this node.
    pub spared: AtomicBool,
    state: Mutex<DaemonProcess>,
}

/// Launch configuration and the running process.
pub struct DaemonProcess {
    /// Always ended by [`Daemon::kill_9`], because dropping it would remove the data directory.
    daemon: Option<Daemon>,
    pub binary: PathBuf,
    /// Environment variables for the next start only.
    pub env: Vec<(String, String)>,
    /// Additional arguments with which the node joins the cluster.
    pub join: Vec<String>,
    pub token: Option<String>,
}

impl Node {
    pub fn new(
        index: usize,
        site: NetworkLocation,
        root: &Path,
        runtime: &'static str,
        binary: &Path,
        flags: Vec<String>,
    ) -> Self {
        let name = format!("n{index}");
        let state = DaemonProcess {
            daemon: None,
            binary: binary.to_owned(),
            env: Vec::new(),
            join: Vec::new(),
            token: None,
        };
        let dir = root.join(&name);
        let log = root.join(format!("{name}.log"));
        Self {
            index,
            name,
            site,
            dir,
            log,
            runtime,
            flags,
            lifecycle_lock: Mutex::default(),
            spared: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, DaemonProcess> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the node and waits until it responds.
    pub fn start(&self) -> anyhow::Result<()> {
        // The log is outside the data directory, which faults fill and erase.
        let log = File::options().append(true).create(true).open(&self.log)?;

        let state = self.state();
        let dir = self.dir.clone();
        let site = self.site.clone();
        let launched = Daemon::try_launch(&[&state.binary], dir, self.runtime, site, |command| {
            command
                .args(["--name", &self.name])
                .args(&self.flags)
                .args(&state.join)
                .args(state.token.iter().flat_map(|token| ["--token", token]))
                .envs(state.env.iter().cloned())
                .stderr(log)
                // Use a separate process group, so that Ctrl-C does not reach the child.
                .process_group(0);
        });
        drop(state);

        let mut daemon = launched.context("maelstromd does not start")?;
        let is_up = daemon.is_ready_within(START_TIMEOUT, || {
            clock::is_interrupted() || self.get_json("/v1/version").is_some()
        });
        self.state().daemon = Some(daemon);

        let name = &self.name;
        if let Some(exit) = self.has_ended() {
            bail!("{name} ended when it was started: {exit}");
        }
        ensure!(
            is_up,
            "{name} does not answer within {START_TIMEOUT:?} of its start"
        );
        Ok(())
    }

    /// Creates a join token on this node.
    pub fn token(&self) -> anyhow::Result<String> {
        self.run("token", "")
    }

    /// Runs `maelstromd join` on this stopped node.
    pub fn join(&self, token: &str) -> anyhow::Result<()> {
        self.run("join", token).map(drop)
    }

    /// Runs a `maelstromd` subcommand on this node's host and returns its output.
    fn run(&self, command: &str, input: &str) -> anyhow::Result<String> {
        let binary = self.state().binary.clone();
        let netns = self.site.netns.as_deref();
        daemon::subcommand(&binary, netns, command, &self.dir, input).map_err(Into::into)
    }

    /// Describes the daemon's unexpected exit, if any. Each exit is reported only once.
    pub fn has_ended(&self) -> Option<String> {
        let status = self.state().daemon.as_mut()?.exit_status()?;
        self.kill();
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        Some(format!(
            "{status}; last it logged: {}",
            log.lines().last().unwrap_or_default()
        ))
    }

    /// Whether the process was terminated or never started.
    pub fn is_gone(&self) -> bool {
        self.state().daemon.is_none()
    }

    pub fn signal(&self, name: &str) {
        if let Some(daemon) = &self.state().daemon {
            send(daemon.pid(), name);
        }
    }

    /// Kills the process as a crash would, without stopping instances.
    pub fn kill(&self) {
        self.state().daemon.take().map(Daemon::kill_9);
    }

    /// Stops the node gracefully. An error describes what went wrong.
    pub fn stop(&self) -> Result<(), String> {
        let Some(mut daemon) = self.state().daemon.take() else {
            return Ok(());
        };
        let stopped = daemon.try_stop(STOP_TIMEOUT);
        daemon.kill_9();
        stopped.map_err(|end| format!("{} was asked to stop and {end}", self.name))
    }

    /// Sends an API request. Returns the status and body, or the transport error.
    pub fn call(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<(u16, String), String> {
        let exchange = || {
            let stream = UnixStream::connect(self.dir.join("maelstrom.sock"))?;
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            try_exchange(stream, &request(method, path, body))
        };

        match exchange() {
            Ok((0, _)) => Err(format!("no answer within {timeout:?}, or it broke off")),
            Ok(response) => Ok(response),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the JSON body of a successful GET.
    pub fn get_json(&self, path: &str) -> Option<Value> {
        self.get_json_within(path, API_TIMEOUT)
    }

    pub fn get_json_within(&self, path: &str, timeout: Duration) -> Option<Value> {
        let (status, body) = self.call("GET", path, "", timeout).ok()?;
        (status == 200).then(|| serde_json::from_str(&body).ok())?
    }

    /// Fetches the items of a list endpoint.
    pub fn list(&self, path: &str, timeout: Duration) -> Option<Vec<Value>> {
        self.get_json_within(path, timeout)?["items"]
            .as_array()
            .cloned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

pub fn send(pid: u32, signal: &str) {
    let _ = daemon::kill(pid, signal);
}
