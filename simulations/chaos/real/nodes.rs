//! Daemon process control: start, API calls, stop and kill. A node may be shared between threads,
//! even while it is not running.

use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::clock;
use super::cluster::daemon::{self, NetworkLocation, request, try_exchange};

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
    child: Option<Child>,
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
            child: None,
            binary: binary.to_owned(),
            env: Vec::new(),
            join: Vec::new(),
            token: None,
        };
        let (dir, log) = (root.join(&name), root.join(format!("{name}.log")));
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
        {
            let mut state = self.state();
            std::fs::create_dir_all(&self.dir)?;
            let mut command = daemon::command(
                &state.binary,
                &self.dir,
                &self.log,
                self.runtime,
                self.site.clone(),
            );
            command
                .args(["--name", &self.name])
                .args(&self.flags)
                .args(&state.join)
                .args(state.token.iter().flat_map(|token| ["--token", token]))
                .envs(state.env.iter().cloned());
            // Use a separate process group, so that Ctrl-C does not reach the child.
            let child = command.process_group(0).spawn();
            state.child = Some(child.context("maelstromd does not start")?);
        }
        let mut exit = None;
        let is_up_or_exited = || {
            exit = self.has_ended();
            exit.is_some() || self.get_json("/v1/version").is_some()
        };
        let is_up = clock::until(START_TIMEOUT, is_up_or_exited);
        ensure!(
            exit.is_none(),
            "{} ended when it was started: {}",
            self.name,
            exit.unwrap_or_default()
        );
        ensure!(
            is_up,
            "{} does not answer within {START_TIMEOUT:?} of its start",
            self.name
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
        let netns = self
            .site
            .netns
            .iter()
            .flat_map(|name| ["nsenter".to_owned(), format!("--net=/run/netns/{name}")]);
        let output = Command::new("sh")
            .args(["-c", r#"echo "$0" | "$@""#, input])
            .args(netns)
            .arg(self.state().binary.clone())
            .args([command, "--data-dir"])
            .arg(&self.dir)
            .output()?;
        ensure!(
            output.status.success(),
            "maelstromd {command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Describes the daemon's unexpected exit, if any. Each exit is reported only once.
    pub fn has_ended(&self) -> Option<String> {
        let mut state = self.state();
        let status = state.child.as_mut()?.try_wait().ok()??;
        state.child = None;
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        Some(format!(
            "{status}; last it logged: {}",
            log.lines().last().unwrap_or_default()
        ))
    }

    /// Whether the process was terminated or never started.
    pub fn is_gone(&self) -> bool {
        self.state().child.is_none()
    }

    pub fn signal(&self, name: &str) {
        if let Some(child) = &self.state().child {
            send(child.id(), name);
        }
    }

    /// Kills the process as a crash would, without stopping instances.
    pub fn kill(&self) {
        if let Some(mut child) = self.state().child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Stops the node gracefully. An error describes what went wrong.
    pub fn stop(&self) -> Result<(), String> {
        let Some(mut child) = self.state().child.take() else {
            return Ok(());
        };
        send(child.id(), "TERM");
        let mut exit = None;
        let has_exited = || {
            exit = child.try_wait().ok().flatten();
            exit.is_some()
        };
        clock::until_uninterruptible(STOP_TIMEOUT, has_exited);
        match exit {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!(
                "{} was asked to stop and ended with {status}",
                self.name
            )),
            None => {
                let _ = child.kill();
                let _ = child.wait();
                Err(format!(
                    "{} was asked to stop and had not ended after {STOP_TIMEOUT:?}",
                    self.name
                ))
            }
        }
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
    let _ = Command::new("kill")
        .args([&format!("-{signal}"), &pid.to_string()])
        .status();
}
