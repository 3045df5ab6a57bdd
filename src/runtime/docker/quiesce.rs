//! Freezes all containers that write to a set of volumes, for the last pass of a snapshot.
//!
//! Unlike the freeze of an idle instance, this one is invisible to the node task: requests wait in
//! the instance's sockets, and starts, stops and thaws wait on locks. A watchdog process thaws the
//! containers if the daemon dies or hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use maelstrom_base::time::millis;
use maelstrom_io::disk::{on_disk, try_on_disk};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::{sleep, timeout};

use super::instance::{FreezeState, Instance};
use super::{Shared, volumes};
use crate::freezer::Freezer;

/// The `maelstromd` subcommand that calls [`run_thaw_watchdog`].
const WATCHDOG_COMMAND: &str = "thaw";

/// How long after the freeze budget the watchdog thaws, and the interval at which it repeats that.
const WATCHDOG_GRACE: Duration = Duration::from_millis(500);

/// Timeout for preparing a freeze, during which new instances cannot start.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a freeze is postponed for writers that are stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// How long adoption waits for the freeze of a previous daemon to end.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(15);

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the watchdog of a freeze. Thaws the cgroups with these control files when stdin is closed or
/// the budget is exceeded. Normally the daemon kills the watchdog before either happens.
pub fn run_thaw_watchdog(budget: Duration, controls: &[PathBuf]) {
    let (sender, closed) = sync_channel::<()>(0);
    std::thread::spawn(move || {
        _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(sender);
    });

    // Report readiness. If that fails, the daemon is gone and stdin is closed too.
    _ = writeln!(io::stdout());

    let mut delay = budget.saturating_add(WATCHDOG_GRACE);
    loop {
        let is_daemon_alive = closed.recv_timeout(delay) == Err(RecvTimeoutError::Timeout);
        for control in controls {
            // The container may have been removed.
            _ = Freezer::from_control(control).thaw();
        }
        // A suspended daemon may still freeze when it resumes.
        if !is_daemon_alive {
            return;
        }
        delay = WATCHDOG_GRACE;
    }
}

/// The locks that keep container starts and adoption from overlapping with a freeze.
#[derive(Debug)]
pub(super) struct FreezeLocks {
    volumes: Mutex<BTreeMap<String, Weak<RwLock<()>>>>,
    /// Each freeze and its watchdog hold a shared `flock` on this file.
    file: PathBuf,
}

impl FreezeLocks {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            volumes: Mutex::default(),
            file: data_dir.join("freeze.lock"),
        }
    }

    /// Excludes freezes of these volumes while a container that writes to them starts.
    pub(super) async fn for_start(&self, names: &[String]) -> Vec<OwnedRwLockReadGuard<()>> {
        let mut guards = Vec::new();
        for lock in self.of(names) {
            guards.push(lock.read_owned().await);
        }
        guards
    }

    /// Excludes the freezes of any daemon, whose containers would be adopted as idle and frozen.
    pub(super) async fn for_adoption(&self) -> Option<File> {
        let path = self.file.clone();
        let locked = async {
            let file = on_disk(move || File::open(path)).await?.ok()?;
            flock(file, File::try_lock).await.ok()
        };
        timeout(ADOPT_TIMEOUT, locked).await.ok()?
    }

    /// Returns the locks of these volumes, in an order that prevents deadlocks.
    fn of(&self, names: &[String]) -> Vec<Arc<RwLock<()>>> {
        let mut volumes = self.volumes.lock();
        volumes.retain(|_, lock| lock.strong_count() > 0);
        let locks = names
            .iter()
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(|name| {
                let lock = volumes
                    .get(name)
                    .and_then(Weak::upgrade)
                    .unwrap_or_default();
                volumes.insert(name.clone(), Arc::downgrade(&lock));
                lock
            });
        locks.collect()
    }
}

/// Exclusive control over the writers of some volumes. Dropping it thaws them.
#[derive(Debug)]
pub(super) struct Quiescence {
    writers: Vec<Writer>,
    /// The cgroups to freeze and thaw, which excludes those that were frozen already.
    running: Vec<Freezer>,
    watchdog: Option<Child>,
    instances: Vec<(Arc<Instance>, OwnedMutexGuard<FreezeState>)>,
    _starts: Vec<OwnedRwLockWriteGuard<()>>,
}

impl Quiescence {
    /// Waits for the writers that are stopping. A stop holds its instance's lock for the grace period,
    /// which is too long for [`Self::prepare`] to block starts.
    pub(super) async fn await_stops(shared: &Shared, names: &[String]) {
        let is_stopping = shared
            .table
            .running()
            .iter()
            .any(|instance| instance.is_stopping());
        if is_stopping && let Ok(writers) = writers(shared, names).await {
            for instance in instances(shared, &writers) {
                drop(timeout(STOP_TIMEOUT, instance.frozen.lock()).await);
            }
        }
    }

    /// Takes the locks and arms the watchdog, without freezing yet.
    pub(super) async fn prepare(
        shared: &Shared,
        names: &[String],
        budget: Duration,
    ) -> io::Result<Self> {
        let prepared = timeout(PREPARE_TIMEOUT, Self::lock(shared, names, budget)).await;
        prepared
            .map_err(|_| io::Error::other("timed out waiting for containers to start or stop"))?
    }

    async fn lock(shared: &Shared, names: &[String], budget: Duration) -> io::Result<Self> {
        let path = shared.freeze_locks.file.clone();
        let file = try_on_disk(move || File::create(path)).await?;
        let file = flock(file, File::try_lock_shared).await?;

        let mut starts = Vec::new();
        for lock in shared.freeze_locks.of(names) {
            starts.push(lock.write_owned().await);
        }
        let mut this = Self {
            writers: writers(shared, names).await?,
            running: Vec::new(),
            watchdog: None,
            instances: Vec::new(),
            _starts: starts,
        };

        for instance in instances(shared, &this.writers) {
            let guard = Arc::clone(&instance.frozen).lock_owned().await;
            instance
                .snapshot_sequence
                .send_modify(|sequence| *sequence += 1);
            this.instances.push((instance, guard));
        }

        let freezers = this.writers.iter().map(|writer| &writer.freezer);
        let running: Vec<_> = freezers
            .filter(|freezer| !freezer.is_frozen())
            .cloned()
            .collect();
        if !running.is_empty() {
            this.watchdog = Some(spawn_watchdog(&running, budget, file).await?);
        }
        this.running = running;
        Ok(this)
    }

    /// Whether [`Self::freeze`] interrupts any container.
    pub(super) fn has_running_writers(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) async fn freeze(&self) -> io::Result<()> {
        for freezer in &self.running {
            freezer.freeze().await?;
        }
        self.check_frozen()
    }

    /// Thaws the writers. Fails if one was thawed or started externally since [`Self::freeze`].
    pub(super) async fn finish(mut self, shared: &Shared, names: &[String]) -> io::Result<()> {
        self.check_frozen()?;
        self.thaw();

        let current = writers(shared, names).await?;
        match current.iter().find(|writer| !self.writers.contains(writer)) {
            Some(new) => Err(io::Error::other(format!(
                "container {} started while the volume was frozen for a snapshot",
                new.name
            ))),
            None => Ok(()),
        }
    }

    fn check_frozen(&self) -> io::Result<()> {
        for Writer { name, freezer, .. } in &self.writers {
            if !freezer.is_fully_frozen().unwrap_or(false) {
                return Err(io::Error::other(format!(
                    "container {name} was unpaused before the snapshot finished"
                )));
            }
        }
        Ok(())
    }

    fn thaw(&mut self) {
        for freezer in self.running.drain(..) {
            if let Err(error) = freezer.thaw()
                && freezer.is_frozen()
            {
                tracing::warn!(%error, ?freezer, "cannot unpause a frozen container after a snapshot");
            }
        }

        if let Some(mut watchdog) = self.watchdog.take() {
            // Kill it before its stdin closes, or it could thaw an instance that is frozen next.
            _ = watchdog.start_kill();
        }

        for (instance, _guard) in self.instances.drain(..) {
            instance
                .snapshot_sequence
                .send_modify(|sequence| *sequence += 1);
        }
    }
}

impl Drop for Quiescence {
    fn drop(&mut self) {
        self.thaw();
    }
}

/// A running container that mounts one of the volumes read-write.
#[derive(Debug, PartialEq, Eq)]
struct Writer {
    name: String,
    id: String,
    pid: i64,
    freezer: Freezer,
}

async fn writers(shared: &Shared, names: &[String]) -> io::Result<Vec<Writer>> {
    let listed = volumes::writers(&shared.client, shared.owner.cluster, names)
        .await
        .map_err(io::Error::other)?;
    let containers: BTreeSet<_> = listed.into_iter().map(|writer| writer.container).collect();

    let mut writers = Vec::new();
    for name in containers {
        let container = match shared.client.inspect(&name).await {
            Err(error) if error.is_missing() => continue,
            result => result.map_err(io::Error::other)?,
        };

        // A container that has exited or waits for its restart has no process.
        let Some(pid @ 1..) = container.state.and_then(|state| state.pid) else {
            continue;
        };
        let id = container.id.unwrap_or_default();
        let freezer = shared.freezer(pid, &id).ok_or_else(|| {
            io::Error::other(format!("the cgroup of container {name} is not accessible"))
        })?;
        writers.push(Writer {
            name,
            id,
            pid,
            freezer,
        });
    }
    Ok(writers)
}

/// Returns the writers that are instances of this node.
fn instances(shared: &Shared, writers: &[Writer]) -> Vec<Arc<Instance>> {
    let mut all = shared.table.all();
    all.retain(|instance| {
        writers
            .iter()
            .any(|writer| instance.container() == Some(&writer.id))
    });
    all
}

async fn spawn_watchdog(freezers: &[Freezer], budget: Duration, lock: File) -> io::Result<Child> {
    // `/proc/self/exe` refers to the running binary, even if an upgrade has replaced its file.
    let mut child = Command::new("/proc/self/exe")
        .args([WATCHDOG_COMMAND, &millis(budget).to_string()])
        .args(freezers.iter().map(Freezer::control))
        // Signals to the daemon's process group must not reach the watchdog.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // The watchdog inherits the lock, and holds it until it exits.
        .stderr(lock)
        .kill_on_drop(true)
        .spawn()?;

    let ready = child
        .stdout
        .as_mut()
        .ok_or(io::ErrorKind::BrokenPipe)?
        .read_u8()
        .await;
    ready.map_err(|_| {
        io::Error::other("cannot start the watchdog process that resumes frozen containers")
    })?;
    Ok(child)
}

/// Polls until a file is locked. The caller sets the deadline.
async fn flock(file: File, try_lock: fn(&File) -> Result<(), TryLockError>) -> io::Result<File> {
    loop {
        match try_lock(&file) {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => sleep(LOCK_POLL_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}
