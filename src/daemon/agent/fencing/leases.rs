//! The durable leases of projects that may fail over, and the watchdogs that enforce them.
//!
//! A watchdog reads its project's file instead of a pipe, so that a restarted daemon can renew the
//! lease. It kills the project's instances once the lease has expired, and then exits.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId, NodeId, ProjectName};
use maelstrom_base::time::{Mono, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::try_on_disk;
use maelstrom_model::failover::Lease;
use maelstrom_runtime::process;
use maelstrom_sys::atomic_file::{self, Durability};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{KILL_RETRY, WatchdogConfig, connect, kill};
use crate::agent::Agent;
use crate::error::DaemonError;

/// The `maelstromd` subcommand that runs the watchdog of a project.
const COMMAND: &str = "guard-project";

/// The subdirectory of the data directory that has a file for each project.
const DIR: &str = "leases";

/// Bounds the time until a watchdog notices a shorter lease.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// A [`Lease`] in a form that other processes understand.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    boot_id: String,
    /// The machine's uptime at the end of the lease.
    expires: Duration,
    is_sealed: bool,
    voters: BTreeSet<NodeId>,
    volumes: BTreeSet<String>,
    components: BTreeSet<ComponentName>,
}

impl Record {
    /// A free project has `null` in its file, so that deleting the data directory frees nothing.
    fn read(path: &Path) -> io::Result<Option<Self>> {
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    fn time_left(&self) -> Duration {
        if self.boot_id == process::boot_id() {
            self.expires.saturating_sub(Clock::uptime())
        } else {
            Duration::ZERO
        }
    }
}

fn path_of(data_dir: &Path, project: &ProjectName) -> PathBuf {
    data_dir.join(DIR).join(project.as_str())
}

/// Takes the lock that a project's watchdog holds, unless one is running.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::create(path.with_extension("lock"))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Reads the leases that the previous daemon held.
pub(crate) fn load(data_dir: &Path, now: Mono) -> io::Result<BTreeMap<ProjectName, Lease>> {
    let mut leases = BTreeMap::new();
    let entries = match fs::read_dir(data_dir.join(DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(leases),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        // Locks and temporary files have a dot in their name.
        if let Ok(project) = entry.file_name().to_string_lossy().parse()
            && let Some(record) = Record::read(&entry.path())?
        {
            let lease = Lease {
                expires: now.after(record.time_left()),
                is_sealed: record.is_sealed,
                voters: record.voters,
                volumes: record.volumes,
                components: record.components,
            };
            leases.insert(project, lease);
        }
    }
    Ok(leases)
}

/// The uses of sleeping projects that need a lease.
#[derive(Debug, Default)]
pub(crate) struct LeaseDemand {
    /// Signalled when a sealed project may be about to run.
    pub(crate) changed: watch::Sender<()>,
    /// For each component, its running one-off commands and when the last began. Those of a stopped
    /// component do not wake their project.
    commands: Mutex<BTreeMap<ComponentName, (Weak<()>, Wall)>>,
}

impl LeaseDemand {
    /// Counts a one-off command as running until the result is dropped.
    pub(crate) fn begin_command(&self, component: &ComponentName) -> Arc<()> {
        let mut commands = self.commands.lock();
        let (running, began) = commands.entry(component.clone()).or_default();
        let command = running.upgrade().unwrap_or_default();
        *running = Arc::downgrade(&command);
        *began = Clock::wall();
        self.changed.send_replace(());
        command
    }

    /// When the last one-off command of a component began. `None` while one is running.
    pub(crate) fn last_command(&self, component: &ComponentName) -> Option<Wall> {
        match self.commands.lock().get(component) {
            Some((running, began)) => (running.strong_count() == 0).then_some(*began),
            None => Some(Wall(0)),
        }
    }
}

impl Agent {
    /// Makes a project's lease durable, and has its watchdog and the node task obey it.
    pub(crate) async fn enforce_lease(
        &self,
        project: &ProjectName,
        lease: Option<Lease>,
    ) -> io::Result<()> {
        let clock = self.context.clock;
        let record = lease.clone().map(|lease| Record {
            boot_id: process::boot_id(),
            expires: Clock::uptime() + lease.expires.since(clock.mono()),
            is_sealed: lease.is_sealed,
            voters: lease.voters,
            volumes: lease.volumes,
            components: lease.components,
        });
        let bytes = serde_json::to_vec(&record)?;
        let data_dir = self.watchdogs.config.data_dir.clone();
        let path = path_of(&data_dir, project);
        try_on_disk(move || {
            fs::create_dir_all(data_dir.join(DIR))?;
            File::open(&data_dir)?.sync_all()?;
            atomic_file::write(&path, &bytes, Durability::Synced)
        })
        .await?;
        self.keep_watchdog(project, lease.as_ref()).await?;
        let project = project.clone();
        let applied = self.inspect(move |node| node.set_project_lease(project, lease, clock.now()));
        applied
            .await
            .ok_or_else(|| io::ErrorKind::Interrupted.into())
    }

    /// Starts the watchdog of a lease that has yet to expire, unless it is running.
    pub(crate) async fn keep_watchdog(
        &self,
        project: &ProjectName,
        lease: Option<&Lease>,
    ) -> io::Result<()> {
        let config = &self.watchdogs.config;
        if lease.is_none_or(|lease| lease.expires <= self.context.clock.mono()) {
            return Ok(());
        }
        let path = path_of(&config.data_dir, project);
        if try_on_disk(move || try_lock(&path)).await?.is_none() {
            return Ok(());
        }
        let mut command = tokio::process::Command::from(config.command(COMMAND));
        command.arg(project.as_str());
        // tokio reaps the child.
        command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        Ok(())
    }
}

/// Runs the watchdog of a project until it is free, or its instances are gone after the lease.
///
/// # Errors
/// The lease is unreadable at the start.
pub fn run_project_watchdog(
    config: &WatchdogConfig,
    project: &ProjectName,
) -> Result<(), DaemonError> {
    let failed = DaemonError::io(format!("enforce the lease of project {project}"));
    let path = path_of(&config.data_dir, project);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(&failed)?;
    while let Some(lock) = try_lock(&path).map_err(&failed)? {
        let record = Record::read(&path).map_err(&failed)?;
        runtime.block_on(watch(config, &path, record));
        drop(lock);
        // The daemon starts no watchdog for a new lease while it finds the lock held.
        if !matches!(Record::read(&path), Ok(Some(new)) if !new.time_left().is_zero()) {
            break;
        }
    }
    Ok(())
}

async fn watch(config: &WatchdogConfig, path: &Path, mut latest: Option<Record>) {
    while let Some(record) = &latest {
        let left = record.time_left();
        if !left.is_zero() {
            tokio::time::sleep(left.min(READ_INTERVAL)).await;
        } else if matches!(kill_all(config, path, record).await, Ok(0)) {
            return;
        } else {
            tokio::time::sleep(KILL_RETRY.1).await;
        }
        // A lease that has become unreadable still expires.
        latest = Record::read(path).unwrap_or(latest);
    }
}

/// Kills the instances of an expired lease, and returns how many it has found.
async fn kill_all(config: &WatchdogConfig, path: &Path, record: &Record) -> io::Result<usize> {
    let covered = |mut found: BTreeSet<InstanceId>| {
        // What the daemon has started under a newer lease must stay.
        let is_expired = Record::read(path).map_or(true, |latest| {
            latest.is_some_and(|it| it.time_left().is_zero())
        });
        found.retain(|id| is_expired && record.components.contains(&id.component()));
        found
    };
    let owner = config.owner();
    // The processes first, in case Docker hangs.
    for id in covered(process::instances(&owner)) {
        process::kill(&id, &owner);
    }
    let docker = connect(config).await?;
    let running = covered(docker.running().await.map_err(io::Error::other)?);
    for id in &running {
        kill(config, id).await?;
    }
    Ok(running.len())
}
