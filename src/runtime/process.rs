//! Process runtime. Each instance has its own process group and directory. It runs as the
//! daemon's user and without limits, so this runtime is for the demo, development and tests.
//!
//! On-disk records (see `record`) allow adoption after a daemon crash. A process is signaled only
//! if its record, start time and environment match.

mod capture;
mod command;
mod exec;
mod file_limit;
mod record;
mod signals;
mod start;
pub(super) mod tree;
mod user;
mod watch;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::ResourceUsage;
use maelstrom_session::Exec;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ballast::BallastFile;
use super::exec::Pipes;
use super::files::InstanceFiles;
use super::logs::LogStore;
use super::supervisor::SupervisorKey;
use super::{
    AdoptedInstance, BlobFetcher, BoxFuture, InstanceOwner, InstanceSpec, Progress,
    ProgressCallback, RunningInstance, Runtime, RuntimeError, RuntimeEvent, listening,
};
use crate::{CheckError, ExecError};

pub use file_limit::set_file_limit;
use record::{InstanceDir, ProcessRecord};
use signals::GroupLeader;
use tree::ProcessTree;

/// Timeout for creating a process and its files: 100 times the usual duration on an SD card, so
/// only a disk stall exceeds it.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs components as processes. Dropping it stops monitoring but leaves them running.
#[derive(Debug)]
pub struct ProcessRuntime(Arc<Inner>);

impl Drop for ProcessRuntime {
    fn drop(&mut self) {
        self.detach();
    }
}

#[derive(Debug)]
struct Inner {
    /// The parent of all instance directories, `data_dir/instances`.
    instances: PathBuf,
    reserve: BallastFile,
    owner: InstanceOwner,
    logs: Arc<LogStore>,
    events: mpsc::Sender<RuntimeEvent>,
    /// Host-wide OOM kill count at the last instance exit.
    out_of_memory_kills: AtomicU64,
    files: InstanceFiles,
    supervisor_key: SupervisorKey,
    blobs: OnceLock<Weak<dyn BlobFetcher>>,
    running: Mutex<BTreeMap<InstanceId, Arc<RunningProcess>>>,
    detached: CancellationToken,
}

/// An instance whose exit has not been handled yet.
#[derive(Debug)]
struct RunningProcess {
    record: ProcessRecord,
    leader: GroupLeader,
    instance_dir: InstanceDir,
    frozen: AtomicBool,
    /// Canceled once the instance is fully cleaned up.
    gone: CancellationToken,
}

fn failed(reason: String) -> RuntimeError {
    RuntimeError::new(Phase::Start, reason)
}

impl ProcessRuntime {
    /// Creates the directory of instances. The caller must be in a tokio runtime and call
    /// [`Runtime::adopt`] next.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(
        data_dir: &Path,
        owner: InstanceOwner,
        logs: Arc<LogStore>,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> Result<Self, RuntimeError> {
        let instances = data_dir.join("instances");
        let created = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&instances);
        created
            .map_err(|error| failed(format!("cannot create {}: {error}", instances.display())))?;

        Ok(Self(Arc::new(Inner {
            instances,
            reserve: BallastFile::new(data_dir),
            owner,
            logs,
            events,
            out_of_memory_kills: AtomicU64::new(tree::out_of_memory_kills()),
            files: InstanceFiles::new(&owner),
            supervisor_key: SupervisorKey::open(data_dir)?,
            blobs: OnceLock::new(),
            running: Mutex::default(),
            detached: CancellationToken::new(),
        })))
    }
}

impl Inner {
    fn get(&self, id: &InstanceId) -> Option<Arc<RunningProcess>> {
        self.running.lock().get(id).cloned()
    }

    fn note(&self, id: &InstanceId, text: impl Into<String>) {
        self.logs.system(Clock::wall(), id, text);
    }

    fn tree_of<'a>(&'a self, running: &'a RunningProcess) -> ProcessTree<'a> {
        ProcessTree {
            id: &running.record.id,
            owner: &self.owner,
            group: running.leader.pid(),
            since: running.record.start,
        }
    }
}

impl Runtime for ProcessRuntime {
    fn name(&self) -> &'static str {
        "process"
    }

    fn files(&self) -> Option<&InstanceFiles> {
        Some(&self.0.files)
    }

    fn supervisor_secret(&self, id: &InstanceId) -> String {
        self.0.supervisor_key.secret(id)
    }

    fn set_blobs(&self, blobs: Weak<dyn BlobFetcher>) {
        _ = self.0.blobs.set(blobs);
    }

    fn detach(&self) {
        self.0.detached.cancel();
    }

    fn start<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        progress: ProgressCallback,
    ) -> BoxFuture<'a, Result<RunningInstance, RuntimeError>> {
        Box::pin(async move {
            let files = self.0.fetch_files(&spec.component, &progress).await?;
            // Copying many files is slow even on a healthy disk.
            let copy_time = files
                .as_ref()
                .map_or(Duration::ZERO, |_| spec.component.start_timeout);
            progress(Progress::Creating);

            // Kill the process if this future is canceled. Otherwise it could appear after `stop`
            // has found nothing and the caller has assumed that it is gone.
            let is_abandoned = CancellationToken::new();
            let _abandon = is_abandoned.clone().drop_guard();
            let inner = Arc::clone(&self.0);
            let spec = spec.clone();
            let start = move || {
                let started = inner.start(&spec, files.as_deref());
                if is_abandoned.is_cancelled()
                    && let Some(running) = inner.get(&spec.id)
                {
                    running.leader.signal(Signal::KILL);
                }
                started
            };

            let started = tokio::time::timeout(START_TIMEOUT + copy_time, on_disk(start))
                .await
                .map_err(|_| RuntimeError {
                    unavailable: true,
                    ..failed("this node's disk is not responding".to_owned())
                })?;
            started.ok_or_else(|| {
                failed("internal error: panic while starting the instance".to_owned())
            })?
        })
    }

    fn freeze<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.0.freeze(id))
    }

    fn thaw<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move { self.0.set_frozen(id, false) })
    }

    fn stop<'a>(
        &'a self,
        id: &'a InstanceId,
        signal: &'a str,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.0.stop(id, signal, grace, false))
    }

    fn stop_main_process<'a>(
        &'a self,
        id: &'a InstanceId,
        signal: &'a str,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.0.stop(id, signal, grace, true))
    }

    fn run_in_instance<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        started: SocketAddr,
        command: &'a [String],
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        Box::pin(async move {
            command::run(
                self.0.auxiliary_command(spec, started, command.to_vec())?,
                limit,
            )
            .await
        })
    }

    fn exec<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        started: SocketAddr,
        exec: &'a Exec,
    ) -> BoxFuture<'a, Result<Pipes, ExecError>> {
        Box::pin(exec::start(&self.0, spec, started, exec))
    }

    fn usage<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<ResourceUsage>> {
        Box::pin(async move {
            let running = self.0.get(id)?;
            // Measure only descendants, because a full scan would be slow.
            let measure = move || tree::usage(&tree::with_descendants(running.record.pid));
            tokio::task::spawn_blocking(measure).await.ok()
        })
    }

    fn listening<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<Vec<SocketAddr>>> {
        Box::pin(async move {
            let running = self.0.get(id)?;
            let inner = Arc::clone(&self.0);
            let list_sockets = move || listening::of_processes(&inner.tree_of(&running).members());
            tokio::task::spawn_blocking(list_sockets).await.ok()
        })
    }

    fn check_port<'a>(
        &'a self,
        id: &'a InstanceId,
        address: SocketAddr,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        Box::pin(async move {
            let running = self.0.get(id).ok_or(CheckError::NotListening(address))?;
            let inner = Arc::clone(&self.0);
            let check = move || {
                let pids = inner.tree_of(&running).members();
                if pids.iter().any(listening::is_hidden) {
                    return Ok(());
                }
                listening::check_owner(address, &[], || pids)
            };
            tokio::task::spawn_blocking(check).await?
        })
    }

    fn restrict_port<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(running) = self.0.get(id) else {
                return;
            };
            let inner = Arc::clone(&self.0);
            let port = running.record.address.port();
            let restrict =
                move || listening::restrict_to_loopback(port, || inner.tree_of(&running).members());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(restrict).await {
                tracing::debug!(instance = %id, %error, "cannot restrict the instance's port to loopback");
            }
        })
    }

    fn queued<'a>(&'a self, _: &'a InstanceId, port: u16) -> BoxFuture<'a, Option<u32>> {
        // The instance shares the daemon's network namespace, and is the only user of this port.
        Box::pin(async move { listening::queued(None, port) })
    }

    fn adopt(&self) -> BoxFuture<'_, Result<Vec<AdoptedInstance>, RuntimeError>> {
        Box::pin(async move { self.0.adopt() })
    }
}
