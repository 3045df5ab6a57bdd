//! Fencing watchdogs for strict singletons: one process per instance that kills it when its lease
//! expires.
//!
//! Instances survive a daemon crash, but a strict singleton must stop by lease expiry, after which
//! another node may start it. The daemon writes the remaining lease time in milliseconds to the
//! watchdog's stdin. EOF only means that the daemon is gone; the lease still runs to expiry. A
//! restarted daemon stops such an instance itself.

pub(crate) mod leases;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use maelstrom_base::id::{ClusterId, ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::try_on_disk;
use maelstrom_placement::lease::{LEASE_DURATION, RENEW_DEADLINE};
use maelstrom_runtime::docker::DockerRuntime;
use maelstrom_runtime::logs::LogStore;
use maelstrom_runtime::process::{self, ProcessRuntime};
use maelstrom_runtime::{InstanceOwner, Runtime as _, RuntimeEvent};
use parking_lot::Mutex;

use crate::error::DaemonError;

pub use leases::run_project_watchdog;

/// The `maelstromd` subcommand that runs a fencing watchdog.
pub(crate) const COMMAND: &str = "guard";

/// The watchdog's positional arguments, in order. The instance ID or project name follows them.
#[derive(Debug, Clone, clap::Args)]
pub struct WatchdogConfig {
    pub data_dir: PathBuf,
    /// The instance's runtime: `docker` or `process`.
    pub runtime: String,
    /// Docker's address, or empty for the default.
    pub docker_host: String,
    /// The node that owns the instance.
    pub node: NodeId,
    pub cluster: ClusterId,
}

impl WatchdogConfig {
    fn owner(&self) -> InstanceOwner {
        InstanceOwner {
            node: self.node,
            cluster: self.cluster,
        }
    }

    fn command(&self, subcommand: &str) -> Command {
        // `/proc/self/exe` refers to the running binary, even if an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg(subcommand)
            .arg(&self.data_dir)
            .args([&self.runtime, &self.docker_host])
            .args([self.node.to_string(), self.cluster.to_string()]);
        // Use a separate process group, so signals to the daemon's group do not kill the watchdog.
        command.process_group(0);
        command
    }
}

/// Attempt count and retry delay for the kill, in case Docker is restarting.
const KILL_RETRY: (u32, Duration) = (600, Duration::from_millis(500));

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Capacity of the lease update channel. Only the latest update matters.
const LEASE_CHANNEL_CAPACITY: usize = 4;

/// Capacity of the runtime event channel, whose events are ignored.
const EVENT_CHANNEL_CAPACITY: usize = 1024;

#[derive(Debug)]
pub(crate) struct FencingWatchdogs {
    config: WatchdogConfig,
    clock: Clock,
    state: Mutex<WatchdogTable>,
}

#[derive(Debug, Default)]
struct WatchdogTable {
    watchdogs: BTreeMap<InstanceId, (Child, ChildStdin)>,
    /// Per-component deadline at which the instance must begin to stop, unless its lease is
    /// extended.
    until: BTreeMap<ComponentName, Mono>,
}

impl FencingWatchdogs {
    pub(crate) fn new(config: WatchdogConfig, clock: Clock) -> Self {
        Self {
            config,
            clock,
            state: Mutex::default(),
        }
    }

    /// Waits until a component has no watchdog, and returns the lock for the next. One that no daemon
    /// controls would kill the next run of a container, even minutes later if Docker was down.
    pub(crate) async fn lock(&self, component: &ComponentName) -> std::io::Result<File> {
        let dir = self.config.data_dir.join("fencing");
        let path = dir.join(component.as_str());
        let file = try_on_disk(move || {
            fs::create_dir_all(dir)?;
            File::create(path)
        })
        .await?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }

    /// Spawns the watchdog for an instance that is about to start. It holds `lock` until it exits.
    pub(crate) fn begin(&self, id: &InstanceId, lock: Option<File>) -> std::io::Result<()> {
        let mut command = self.config.command(COMMAND);
        command
            .arg(id.to_string())
            .stdin(Stdio::piped())
            .stdout(lock.map_or_else(Stdio::null, Stdio::from))
            .stderr(Stdio::inherit());
        let mut child = command.spawn()?;
        let Some(input) = child.stdin.take() else {
            return Err(std::io::Error::other(
                "cannot open the stdin pipe of the fencing watchdog",
            ));
        };
        // Make the pipe non-blocking, so that a stuck watchdog cannot block the daemon.
        rustix::io::ioctl_fionbio(&input, true)?;
        let mut state = self.state.lock();
        let until = state
            .until
            .get(&id.component())
            .copied()
            .unwrap_or_default();
        send_time_left(&input, until, self.clock.mono())?;
        state.watchdogs.insert(id.clone(), (child, input));
        Ok(())
    }

    /// Extends the lease of a component until `until`, when its instance must begin to stop.
    pub(crate) fn extend(&self, component: &ComponentName, until: Mono) {
        let now = self.clock.mono();
        let mut state = self.state.lock();
        state.until.insert(component.clone(), until);
        for (id, (_, input)) in state
            .watchdogs
            .iter()
            .filter(|(id, _)| id.component() == *component)
        {
            if let Err(error) = send_time_left(input, until, now) {
                tracing::warn!(
                    instance = %id, %error,
                    "cannot send the lease renewal to the fencing watchdog of a strict singleton"
                );
            }
        }
    }

    /// Kills the watchdog of an instance that has exited.
    pub(crate) fn end(&self, id: &InstanceId) {
        if let Some((mut child, input)) = self.state.lock().watchdogs.remove(id) {
            drop(input);
            // Ignore errors, because the watchdog has already exited if it fenced the instance.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Detaches the watchdog but leaves it armed, because an unresponsive runtime may still
    /// complete a start that was reported as failed.
    pub(crate) fn leave(&self, id: &InstanceId) {
        if let Some((mut child, input)) = self.state.lock().watchdogs.remove(id) {
            drop(input);
            std::thread::spawn(move || child.wait());
        }
    }
}

fn send_time_left(mut input: &ChildStdin, until: Mono, now: Mono) -> std::io::Result<()> {
    let left = until
        .after(LEASE_DURATION.saturating_sub(RENEW_DEADLINE))
        .since(now);
    input.write_all(format!("{}\n", left.as_millis()).as_bytes())
}

/// Runs the watchdog: blocks until the lease expires, then kills the instance.
///
/// # Errors
/// The instance could not be killed.
pub fn run_watchdog(
    config: &WatchdogConfig,
    id: &InstanceId,
    daemon: impl Read + Send + 'static,
) -> Result<(), DaemonError> {
    let clock = Clock::new();
    let (sender, receiver) = sync_channel(LEASE_CHANNEL_CAPACITY);
    std::thread::spawn(move || {
        for line in BufReader::new(daemon).lines().map_while(Result::ok) {
            let left = line.parse().map(Duration::from_millis).unwrap_or_default();
            if sender.send(clock.mono().after(left)).is_err() {
                return;
            }
        }
    });
    let mut until = clock.mono().after(LEASE_DURATION);
    loop {
        let left = until.since(clock.mono());
        match receiver.recv_timeout(left) {
            Ok(later) => until = later,
            Err(RecvTimeoutError::Timeout) => break,
            Err(RecvTimeoutError::Disconnected) => {
                std::thread::sleep(until.since(clock.mono()));
                break;
            }
        }
    }
    let failed = DaemonError::io(format!(
        "kill instance {id}, whose singleton lease has expired"
    ));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(&failed)?;
    let mut last = std::io::Error::other("not attempted");
    for _ in 0..KILL_RETRY.0 {
        match runtime.block_on(kill(config, id)) {
            Ok(()) => return Ok(()),
            Err(error) => last = error,
        }
        std::thread::sleep(KILL_RETRY.1);
    }
    Err(failed(last))
}

async fn kill(config: &WatchdogConfig, id: &InstanceId) -> std::io::Result<()> {
    let owner = config.owner();
    if config.runtime != "docker" {
        let logs = Arc::new(LogStore::open(&config.data_dir)?);
        let (events, _receiver) = tokio::sync::mpsc::channel(EVENT_CHANNEL_CAPACITY);
        let opened = ProcessRuntime::open(&config.data_dir, owner, logs, events)
            .map_err(std::io::Error::other)?;
        return opened.kill(id).await.map_err(std::io::Error::other);
    }
    // Kill the processes directly, in case Docker hangs. Still call Docker afterwards, because only
    // root sees all processes.
    let instance = id.clone();
    let killed = tokio::task::spawn_blocking(move || process::kill(&instance, &owner));
    killed.await?;
    let docker = connect(config).await?;
    docker
        .stop(id, "SIGKILL", Duration::ZERO)
        .await
        .map_err(std::io::Error::other)
}

async fn connect(config: &WatchdogConfig) -> std::io::Result<DockerRuntime> {
    let logs = Arc::new(LogStore::open(&config.data_dir)?);
    let (events, mut receiver) = tokio::sync::mpsc::channel::<RuntimeEvent>(EVENT_CHANNEL_CAPACITY);
    let discard = async move { while receiver.recv().await.is_some() {} };
    maelstrom_io::telemetry::spawn("runtime events", discard);
    let host = Some(&*config.docker_host).filter(|host| !host.is_empty());
    let connected = DockerRuntime::connect(host, &config.data_dir, config.owner(), logs, events);
    connected.await.map_err(std::io::Error::other)
}
