//! Watchdogs, which kill the instances of a strict singleton or of a project with failover when its
//! lease expires. Another node may then start them.
//!
//! Instances outlive the daemon, so each lease has a process of its own. It must also outlive Docker
//! and the disks: it reads its [`Deadline`] from a file in memory, and kills through the kernel. A
//! restarted daemon renews a lease by writing that file.

pub(crate) mod leases;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use maelstrom_base::id::{ClusterId, ComponentName, InstanceId, NodeId, ProjectName};
use maelstrom_base::time::Mono;
use maelstrom_io::clock::Clock;
use maelstrom_placement::lease::{LEASE_DURATION, RENEW_DEADLINE};
use maelstrom_runtime::{InstanceFiles, InstanceOwner};
use maelstrom_sys::atomic_file::{self, Durability};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

pub use watchdog::run_watchdog;

/// The `maelstromd` subcommand that calls [`run_watchdog`].
const COMMAND: &str = "guard";

/// The positional arguments of a watchdog, in order. The file with its deadline follows them.
#[derive(Debug, Clone, clap::Args)]
pub struct WatchdogConfig {
    /// The node that owns the instances.
    pub node: NodeId,
    pub cluster: ClusterId,
    /// Docker's address, or empty for the default.
    pub docker_host: String,
}

impl WatchdogConfig {
    fn owner(&self) -> InstanceOwner {
        InstanceOwner {
            node: self.node,
            cluster: self.cluster,
        }
    }
}

/// What runs under a lease.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Project(ProjectName),
    Singleton(InstanceId),
}

impl Holder {
    /// The file with the holder's [`Deadline`].
    fn path(&self, owner: &InstanceOwner) -> io::Result<PathBuf> {
        let dir = InstanceFiles::new(owner).lease_dir()?;
        Ok(dir.join(match self {
            Self::Project(name) => format!("project.{name}"),
            Self::Singleton(id) => format!("singleton.{id}"),
        }))
    }
}

/// What a watchdog kills, and when. A reboot removes it, together with the instances.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Deadline {
    /// The machine's uptime at the end of the lease.
    expires: Duration,
    /// One instance, or all instances of these components.
    instance: Option<InstanceId>,
    components: BTreeSet<ComponentName>,
    /// For the next daemon; see [`maelstrom_model::failover::Lease::is_sealed`].
    is_sealed: bool,
}

impl Deadline {
    /// `None` if the lease was ended.
    fn read(path: &Path) -> io::Result<Option<Self>> {
        match read_if_present(path)? {
            Some(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            None => Ok(None),
        }
    }

    fn time_left(&self) -> Duration {
        self.expires.saturating_sub(Clock::uptime())
    }

    fn covers(&self, id: &InstanceId) -> bool {
        self.instance.as_ref() == Some(id) || self.components.contains(&id.component())
    }
}

fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The watchdogs that this daemon has armed. No method waits for a disk.
#[derive(Debug)]
pub(crate) struct Watchdogs {
    config: WatchdogConfig,
    clock: Clock,
    armed: Mutex<BTreeMap<Holder, Watchdog>>,
    /// When the lease of each strict singleton expires.
    singletons: Mutex<BTreeMap<ComponentName, Mono>>,
}

#[derive(Debug, Default)]
struct Watchdog {
    /// `None` if the lease had already expired when it was armed.
    process: Option<Child>,
    expires: Mono,
}

impl Watchdogs {
    pub(crate) fn new(config: WatchdogConfig, clock: Clock) -> Self {
        Self {
            config,
            clock,
            armed: Mutex::default(),
            singletons: Mutex::default(),
        }
    }

    /// Arms the watchdog of a strict singleton's instance that is about to start.
    pub(crate) fn begin(&self, id: &InstanceId) -> io::Result<()> {
        let singletons = self.singletons.lock();
        let expires = singletons.get(&id.component()).copied();
        self.arm_singleton(id.clone(), expires.unwrap_or_default())
    }

    /// Extends the lease of a strict singleton until `until`, when its instance must begin to stop.
    pub(crate) fn extend(&self, component: &ComponentName, until: Mono) {
        let expires = until.after(LEASE_DURATION.saturating_sub(RENEW_DEADLINE));
        let mut singletons = self.singletons.lock();
        let previous = singletons.insert(component.clone(), expires);

        let holders: Vec<_> = self.armed.lock().keys().cloned().collect();
        for holder in holders {
            if let Holder::Singleton(id) = holder
                && id.component() == *component
                && let Err(error) = self.arm_singleton(id, expires)
            {
                tracing::warn!(%component, %error, "cannot renew the lease of a strict singleton");
            }
        }
        drop(singletons);

        // A log can block, so the watchdogs come first.
        let now = self.clock.mono();
        if now < until && previous.is_none_or(|at| at <= now) {
            tracing::info!(%component, "a majority has granted the lease of a strict singleton");
        }
    }

    /// Disarms the watchdog of an instance that has exited, if it has one.
    pub(crate) fn end(&self, id: &InstanceId) {
        let holder = Holder::Singleton(id.clone());
        if self.armed.lock().contains_key(&holder) {
            // Otherwise the lease expires, and the watchdog finds nothing to kill.
            _ = self.disarm(&holder);
        }
    }

    /// Lets an instance's lease run out under its watchdog, because an unresponsive runtime may still
    /// complete a start that was reported as failed.
    pub(crate) fn leave(&self, id: &InstanceId) {
        self.armed.lock().remove(&Holder::Singleton(id.clone()));
    }

    fn arm_singleton(&self, id: InstanceId, expires: Mono) -> io::Result<()> {
        let deadline = Deadline {
            expires: self.uptime_at(expires),
            instance: Some(id.clone()),
            ..Deadline::default()
        };
        self.arm(Holder::Singleton(id), &deadline, expires)
    }

    fn uptime_at(&self, time: Mono) -> Duration {
        Clock::uptime() + time.since(self.clock.mono())
    }

    fn arm(&self, holder: Holder, deadline: &Deadline, expires: Mono) -> io::Result<()> {
        let path = holder.path(&self.config.owner())?;
        atomic_file::write(&path, &serde_json::to_vec(deadline)?, Durability::Buffered)?;
        self.supervise(holder, expires)
    }

    /// Starts a watchdog for a lease that has yet to expire, unless one is sure to enforce it.
    fn supervise(&self, holder: Holder, expires: Mono) -> io::Result<()> {
        let now = self.clock.mono();
        let mut armed = self.armed.lock();
        let watchdog = armed.entry(holder.clone()).or_default();

        // One that has seen its lease expire exits without reading the next.
        let is_watching = match &mut watchdog.process {
            Some(process) => now < watchdog.expires && process.try_wait()?.is_none(),
            None => false,
        };
        if !is_watching && now < expires {
            watchdog.process = Some(self.spawn(&holder)?);
        }
        watchdog.expires = expires;
        Ok(())
    }

    fn spawn(&self, holder: &Holder) -> io::Result<Child> {
        let config = &self.config;
        // `/proc/self/exe` refers to the running binary, even if an upgrade has replaced its file.
        Command::new("/proc/self/exe")
            .arg(COMMAND)
            .args([config.node.to_string(), config.cluster.to_string()])
            .arg(&config.docker_host)
            .arg(holder.path(&config.owner())?)
            // Signals to the daemon's process group must not reach the watchdog.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
    }

    /// Ends a lease. Its watchdog exits when it misses the file.
    fn disarm(&self, holder: &Holder) -> io::Result<()> {
        self.armed.lock().remove(holder);
        match fs::remove_file(holder.path(&self.config.owner())?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}
