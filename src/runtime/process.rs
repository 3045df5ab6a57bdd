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
pub(super) mod tree;
mod user;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ballast::BallastFile;
use super::exec::Pipes;
use super::files::{FileAccess, InstanceFiles, SettingsFiles};
use super::freezer;
use super::logs::LogStore;
use super::mesh_names::MeshNames;
use super::supervisor::SupervisorKey;
use super::{
    AdoptedInstance, BlobFetcher, BoxFuture, InstanceExit, InstanceOwner, InstanceSpec, Progress,
    ProgressCallback, RunningInstance, Runtime, RuntimeError, RuntimeEvent, listening, supervisor,
};
use crate::base::clock::Clock;
use crate::base::disk::on_disk;
use crate::base::id::InstanceId;
use crate::base::telemetry;
use crate::model::Component;
use crate::model::blob::Artifact;
use crate::model::component::{Kind, Workload};
use crate::model::failure::Phase;
use crate::model::instance::ResourceUsage;
use crate::model::session::Exec;
use crate::runtime::{CheckError, ExecError};

use capture::OutputCapture;
use command::CommandRole;
pub use file_limit::set_file_limit;
use record::{InstanceDir, ProcessRecord};
use tree::ProcessTree;

/// Output poll interval while an instance is writing, short enough for near-real-time following.
const POLL_BUSY: Duration = Duration::from_millis(10);

/// Output poll interval for idle instances.
const POLL_QUIET: Duration = Duration::from_millis(200);

/// Timeout for copying an exited instance's remaining output to the log store. A full backlog takes
/// 0.1 s.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for creating a process and its files: 100 times the usual duration on an SD card, so
/// only a disk stall exceeds it.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for a killed process to exit. This takes milliseconds unless it is stuck in the
/// kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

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

/// An instance's process group leader. `None` once reaped, since the PID may be reused.
#[derive(Debug)]
struct GroupLeader(Mutex<Option<Pid>>);

impl GroupLeader {
    fn pid(&self) -> Option<Pid> {
        *self.0.lock()
    }

    /// Signals the process group, if it still exists.
    fn signal(&self, signal: Signal) {
        // Hold the lock so that the process is not reaped concurrently.
        let pid = self.0.lock();
        if let Some(pid) = *pid {
            _ = rustix::process::kill_process_group(pid, signal);
        }
    }

    /// Signals only the group leader, if it still exists.
    fn signal_alone(&self, signal: Signal) {
        let pid = self.0.lock();
        if let Some(pid) = *pid {
            _ = rustix::process::kill_process(pid, signal);
        }
    }

    /// Reaps the exited process and returns its status. `None` for an adopted process, which is not
    /// our child.
    fn wait(&self, handle: BorrowedFd<'_>) -> Option<WaitIdStatus> {
        let mut pid = self.0.lock();
        *pid = None;
        rustix::process::waitid(WaitId::PidFd(handle), WaitIdOptions::EXITED).ok()?
    }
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

/// Kills all processes whose environment identifies them as part of this instance, including those
/// in containers. Blocking.
pub fn kill(id: &InstanceId, owner: &InstanceOwner) {
    let tree = ProcessTree {
        id,
        owner,
        group: None,
        since: 0,
    };
    for pid in tree.kill() {
        tracing::warn!(instance = %id, ?pid, "a process did not exit after SIGKILL");
    }
}

impl ProcessRuntime {
    /// Kills an instance that another process of this node started, if it still exists. Touches
    /// nothing else.
    ///
    /// # Errors
    /// The instance exists and cannot be killed.
    pub async fn kill(&self, id: &InstanceId) -> Result<(), RuntimeError> {
        let instance_dir = InstanceDir::of(&self.0.instances, id);
        if instance_dir.0.exists() {
            self.0.adopt_one(id, instance_dir)?;
        }
        self.0.stop(id, "SIGKILL", Duration::ZERO, false).await
    }
}

impl Inner {
    fn get(&self, id: &InstanceId) -> Option<Arc<RunningProcess>> {
        self.running.lock().get(id).cloned()
    }

    fn note(&self, id: &InstanceId, text: impl Into<String>) {
        self.logs.system(LogStore::stamp(), id, text);
    }

    /// Fetches and unpacks a component's uploaded files, if it has any.
    async fn fetch_files(
        &self,
        component: &Component,
        progress: &ProgressCallback,
    ) -> Result<Option<PathBuf>, RuntimeError> {
        let Some(digest) = command::command_of(component)?.files else {
            return Ok(None);
        };
        let blobs = self.blobs.get().and_then(Weak::upgrade);
        let blobs = blobs.ok_or_else(|| {
            failed("storage for uploaded images and files is not available on this node".to_owned())
        })?;
        blobs
            .fetch(Artifact::Archive(digest), Arc::clone(progress))
            .await?;
        let path = on_disk(move || blobs.store().unpacked(digest)).await;
        let path = path.ok_or_else(|| {
            failed("internal error: panic while unpacking the uploaded files".to_owned())
        })?;
        path.map(Some).map_err(|error| {
            failed(format!(
                "cannot unpack the uploaded files on this node: {error}"
            ))
        })
    }

    fn start(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        files: Option<&Path>,
    ) -> Result<RunningInstance, RuntimeError> {
        let component = &spec.component;
        let wanted = command::command_of(component)?;
        let used_ports = self
            .running
            .lock()
            .values()
            .map(|running| running.record.address.port())
            .collect();
        let (listener, address) = command::listen(component, &used_ports)?;
        // Only jobs inherit the listener; other kinds bind the port themselves.
        let listener = (component.kind == Kind::Job).then_some(listener);
        let instance_dir = InstanceDir::of(&self.instances, &spec.id);
        let io = |error: io::Error| {
            failed(format!(
                "cannot prepare {}: {error}",
                instance_dir.0.display()
            ))
        };
        instance_dir.remove().map_err(io)?;
        self.reserve.release_if_full();
        instance_dir
            .create(wanted.cwd.is_none(), files)
            .inspect_err(|_| instance_dir.clear())
            .map_err(io)?;
        let settings_files = self
            .files
            .write_files(spec, FileAccess::Daemon, MeshNames::of(spec));
        let started = settings_files.and_then(|settings_files| {
            self.spawn(spec, (address, listener), &instance_dir, &settings_files)
        });
        if started.is_err() {
            self.files.remove(&spec.id);
            instance_dir.clear();
            return started;
        }
        if !component.uses.is_empty()
            && let Err(why) = supervisor::may_mount()
        {
            self.note(
                &spec.id,
                format!(
                    "cannot mount a per-instance /etc/hosts, so this instance can discover other \
                     components only through environment variables such as DB_HOST and DB_PORT: \
                     {why}"
                ),
            );
        }
        started
    }

    fn spawn(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        (address, listener): (SocketAddr, Option<TcpListener>),
        instance_dir: &InstanceDir,
        settings_files: &SettingsFiles,
    ) -> Result<RunningInstance, RuntimeError> {
        let mut command = command::build(
            spec,
            &self.owner,
            &self.supervisor_key,
            address,
            instance_dir,
            settings_files,
            CommandRole::Instance,
        )?;
        if let Some(listener) = listener {
            command.stdin(OwnedFd::from(listener));
        }
        let io = |error: io::Error| {
            failed(format!(
                "cannot prepare {}: {error}",
                instance_dir.0.display()
            ))
        };
        let (out, err) = capture::create(instance_dir).map_err(io)?;
        let newest = u64::try_from(err.as_raw_fd()).unwrap_or(u64::MAX);
        let child = file_limit::spawn(command.stdout(out).stderr(err), newest)
            .map_err(|error| command::explain(&command, &error))?;
        // Do not reap here: the PID must not be reused before the watcher reads the exit status.
        let raw = i32::try_from(child.id()).unwrap_or_default();
        drop(child);
        let Some(pid) = Pid::from_raw(raw) else {
            return Err(failed(
                "cannot get the PID of the started process".to_owned(),
            ));
        };
        tree::set_mark(pid, &spec.id);
        // The daemon may be protected from the OOM killer; its components must not be.
        _ = fs::write(format!("/proc/{raw}/oom_score_adj"), "0");
        let started = self.watch_new(spec, address, instance_dir, pid);
        if started.is_err() {
            _ = rustix::process::kill_process_group(pid, Signal::KILL);
            _ = rustix::process::waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
        }
        started
    }

    /// Builds a command with an instance's environment, files and working directory.
    fn beside(
        &self,
        spec: &InstanceSpec,
        started: SocketAddr,
        argv: Vec<String>,
    ) -> Result<std::process::Command, RuntimeError> {
        let mut beside = Component::clone(&spec.component);
        if let Workload::Command(workload) = &mut beside.workload {
            workload.argv = argv;
        }
        // Run the auxiliary command as a worker: unlike a job or function, it does not wait for an
        // event.
        beside.kind = Kind::Worker;
        let spec = InstanceSpec {
            component: Arc::new(beside),
            ..spec.clone()
        };
        let instance_dir = InstanceDir::of(&self.instances, &spec.id);
        let (owner, settings_files) = (&self.owner, self.files.placed(&spec));
        command::build(
            &spec,
            owner,
            &self.supervisor_key,
            started,
            &instance_dir,
            &settings_files,
            CommandRole::Auxiliary,
        )
    }

    fn watch_new(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        address: SocketAddr,
        instance_dir: &InstanceDir,
        pid: Pid,
    ) -> Result<RunningInstance, RuntimeError> {
        let raw = pid.as_raw_nonzero().get();
        let start = tree::stat(raw)
            .map(|stat| stat.starttime)
            .unwrap_or_default();
        let record = ProcessRecord {
            id: spec.id.clone(),
            version: spec.version.clone(),
            owner: self.owner,
            address,
            pid: raw,
            start,
            boot: tree::boot_id(),
            started_at: Some(Clock::wall()),
        };
        instance_dir.write(&record).map_err(|error| {
            failed(format!(
                "cannot write to {}: {error}",
                instance_dir.0.display()
            ))
        })?;
        let handle = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::NONBLOCK);
        let handle =
            handle.map_err(|error| failed(format!("cannot monitor process {raw}: {error}")))?;
        self.watch(record, pid, handle, instance_dir.clone(), false)?;
        Ok(RunningInstance {
            address,
            handle: raw.to_string(),
        })
    }

    /// Starts watching an instance, reporting its exit and logging its output.
    fn watch(
        self: &Arc<Self>,
        record: ProcessRecord,
        pid: Pid,
        handle: OwnedFd,
        instance_dir: InstanceDir,
        frozen: bool,
    ) -> Result<(), RuntimeError> {
        let id = record.id.clone();
        let io = |error: io::Error| failed(format!("cannot monitor instance {id}: {error}"));
        let capture =
            OutputCapture::open(&instance_dir, &id, Arc::clone(&self.logs)).map_err(io)?;
        #[expect(
            deprecated,
            reason = "its successor is an unsafe function; an owned descriptor keeps the promise it asks for"
        )]
        let handle = AsyncFd::new(handle).map_err(io)?;
        let running = Arc::new(RunningProcess {
            record,
            leader: GroupLeader(Mutex::new(Some(pid))),
            instance_dir,
            frozen: AtomicBool::new(frozen),
            gone: CancellationToken::new(),
        });
        self.running.lock().insert(id, Arc::clone(&running));
        telemetry::spawn_supervised("process", Arc::clone(self).follow(running, handle, capture));
        Ok(())
    }

    async fn follow(
        self: Arc<Self>,
        running: Arc<RunningProcess>,
        handle: AsyncFd<OwnedFd>,
        capture: OutputCapture,
    ) {
        let capture = Arc::new(Mutex::new(capture));
        let drain = |last| {
            let capture = Arc::clone(&capture);
            on_disk(move || capture.lock().drain(last))
        };
        let mut interval = POLL_BUSY;
        loop {
            let copied = async {
                tokio::select! {
                    () = self.logs.catch_up_requested() => {}
                    () = tokio::time::sleep(interval) => {}
                }
                let is_behind = capture.lock().is_behind();
                is_behind && drain(false).await == Some(true)
            };
            let has_more = tokio::select! {
                biased;
                () = self.detached.cancelled() => return,
                _ = handle.readable() => break,
                has_more = copied => has_more,
            };
            interval = if has_more {
                POLL_BUSY
            } else {
                POLL_QUIET.min(interval * 2)
            };
        }
        let this = Arc::clone(&self);
        let ended = Arc::clone(&running);
        let exit = tokio::task::spawn_blocking(move || this.end(&ended, &handle)).await;
        let ended = Arc::clone(&running);
        let clear = on_disk(move || {
            while capture.lock().drain(true) {}
            ended.instance_dir.clear();
        });
        // During a disk stall, report the exit without waiting for the remaining output.
        let _ = tokio::time::timeout(LAST_OUTPUT_TIMEOUT, clear).await;
        let id = running.record.id.clone();
        self.running.lock().remove(&id);
        running.gone.cancel();
        // Fails if the receiver was dropped during shutdown.
        let exit = RuntimeEvent::Exited(id, exit.unwrap_or_default());
        let _ = self.events.send(exit).await;
    }

    /// Cleans up after the leader has exited. Blocks for a few milliseconds.
    fn end(&self, running: &RunningProcess, handle: &AsyncFd<OwnedFd>) -> InstanceExit {
        let id = &running.record.id;
        // The process group ID is still valid because the leader has not been reaped.
        for pid in self.tree_of(running).kill() {
            tracing::error!(
                instance = %id, pid = pid.as_raw_nonzero().get(),
                "cannot kill a leftover process of an exited instance"
            );
        }
        let status = running.leader.wait(handle.get_ref().as_fd());
        let code = status.and_then(|status| {
            status
                .exit_status()
                .or_else(|| status.terminating_signal().map(|signal| 128 + signal))
        });
        let code = code.or_else(|| running.instance_dir.exit_code());
        self.files.remove(id);
        let kills = tree::out_of_memory_kills();
        let is_host_oom = kills > self.out_of_memory_kills.swap(kills, Ordering::AcqRel);
        InstanceExit {
            code,
            out_of_memory: false,
            is_host_oom,
            is_graceful_stop: false,
            architectures: None,
        }
    }

    fn tree_of<'a>(&'a self, running: &'a RunningProcess) -> ProcessTree<'a> {
        ProcessTree {
            id: &running.record.id,
            owner: &self.owner,
            group: running.leader.pid(),
            since: running.record.start,
        }
    }

    /// Freezes an instance and waits until its threads have stopped, because `SIGSTOP` is
    /// asynchronous. After a timeout, the instance keeps running.
    async fn freeze(&self, id: &InstanceId) -> Result<(), RuntimeError> {
        self.set_frozen(id, true)?;
        let Some(running) = self.get(id) else {
            return Ok(());
        };
        let members = self.tree_of(&running).members();
        let stopped = tokio::time::timeout(freezer::FREEZE_TIMEOUT, async {
            for pid in members {
                while !tree::is_stopped(pid) {
                    // The process may have been forked after its parent was listed.
                    _ = rustix::process::kill_process(pid, Signal::STOP);
                    tokio::time::sleep(freezer::POLL_INTERVAL).await;
                }
            }
        });
        let result = stopped.await.map_err(io::Error::from);
        result.or_else(|error| {
            self.set_frozen(id, false)?;
            Err(RuntimeError::new(Phase::Ready, error.to_string()))
        })
    }

    fn set_frozen(&self, id: &InstanceId, frozen: bool) -> Result<(), RuntimeError> {
        let ready = |reason| RuntimeError::new(Phase::Ready, reason);
        let running = self
            .get(id)
            .ok_or_else(|| ready(format!("instance {id} is not running")))?;
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        for pid in self.tree_of(&running).members() {
            let sent = rustix::process::kill_process(pid, signal);
            if let Err(error) = sent
                && error != rustix::io::Errno::SRCH
            {
                return Err(ready(format!(
                    "cannot signal process {}: {error}",
                    pid.as_raw_nonzero()
                )));
            }
        }
        running.frozen.store(frozen, Ordering::Release);
        Ok(())
    }

    async fn stop(
        &self,
        id: &InstanceId,
        signal: &str,
        grace: Duration,
        leader_only: bool,
    ) -> Result<(), RuntimeError> {
        let Some(running) = self.get(id) else {
            return Ok(());
        };
        if running.frozen.load(Ordering::Acquire)
            && let Err(error) = self.set_frozen(id, false)
        {
            tracing::warn!(instance = %id, %error, "cannot unpause a frozen instance before stopping it");
        }
        let signal = tree::signal(signal).unwrap_or(Signal::TERM);
        if leader_only {
            running.leader.signal_alone(signal);
        } else {
            running.leader.signal(signal);
        }
        if tokio::time::timeout(grace, running.gone.cancelled())
            .await
            .is_ok()
        {
            return Ok(());
        }
        if signal != Signal::KILL {
            self.note(
                id,
                format!("killed: graceful shutdown timed out after {grace:?}"),
            );
        }
        running.leader.signal(Signal::KILL);
        tokio::time::timeout(KILL_TIMEOUT, running.gone.cancelled())
            .await
            .map_err(|_| {
                let pid = running.record.pid;
                let reason = format!("process {pid} did not exit after SIGKILL");
                RuntimeError::new(Phase::Ready, reason)
            })
    }

    fn adopt(self: &Arc<Self>) -> Result<Vec<AdoptedInstance>, RuntimeError> {
        let io =
            |error: io::Error| failed(format!("cannot read {}: {error}", self.instances.display()));
        for (id, instance_dir) in record::instance_dirs(&self.instances).map_err(io)? {
            self.adopt_one(&id, instance_dir)?;
        }
        // Clean up after starts that were interrupted between spawning the process and writing its
        // record.
        for id in tree::of_owner(&self.owner) {
            if self.get(&id).is_none() {
                self.clear(&id, &InstanceDir::of(&self.instances, &id), false);
            }
        }
        self.files.sweep(|id| self.get(id).is_some());
        let running = self.running.lock();
        Ok(running
            .values()
            .filter(|running| !running.gone.is_cancelled())
            .map(|running| running.found())
            .collect())
    }

    /// Adopts an instance if its process runs, else removes what is left of it.
    fn adopt_one(
        self: &Arc<Self>,
        id: &InstanceId,
        instance_dir: InstanceDir,
    ) -> Result<(), RuntimeError> {
        if self.get(id).is_some() {
            return Ok(());
        }
        let record = instance_dir.read();
        if record
            .as_ref()
            .is_some_and(|record| record.owner != self.owner)
        {
            tracing::warn!(dir = %instance_dir.0.display(), "ignoring an instance that belongs to another node");
            return Ok(());
        }
        let handle = record
            .as_ref()
            .filter(|record| record.runs())
            .and_then(|record| {
                let pid = Pid::from_raw(record.pid)?;
                Some((pid, tree::open(pid, record.start)?))
            });
        match (record, handle) {
            (Some(record), Some((pid, handle))) => {
                let frozen = tree::stat(record.pid).is_some_and(|stat| stat.state == 'T');
                self.watch(record, pid, handle, instance_dir, frozen)
            }
            (record, _) => {
                self.clear(id, &instance_dir, record.is_some());
                Ok(())
            }
        }
    }

    /// Cleans up an instance whose main process has exited. If `read` is set, its remaining output
    /// is logged first.
    fn clear(&self, id: &InstanceId, instance_dir: &InstanceDir, read: bool) {
        if read
            && let Ok(mut capture) = OutputCapture::open(instance_dir, id, Arc::clone(&self.logs))
        {
            while capture.drain(true) {}
            self.note(
                id,
                match instance_dir.exit_code() {
                    Some(code) => format!("exited with code {code} while maelstromd was down"),
                    None => "exited while maelstromd was down".to_owned(),
                },
            );
        }
        let tree = ProcessTree {
            id,
            owner: &self.owner,
            group: None,
            since: 0,
        };
        tree.kill();
        self.files.remove(id);
        instance_dir.clear();
    }
}

impl RunningProcess {
    fn found(&self) -> AdoptedInstance {
        AdoptedInstance {
            id: self.record.id.clone(),
            version: self.record.version.clone(),
            started: RunningInstance {
                address: self.record.address,
                handle: self.record.pid.to_string(),
            },
            started_at: self.record.started_at,
            frozen: self.frozen.load(Ordering::Acquire),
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
            let (inner, wanted) = (Arc::clone(&self.0), spec.clone());
            let start = move || {
                let started = inner.start(&wanted, files.as_deref());
                if is_abandoned.is_cancelled()
                    && let Some(running) = inner.get(&wanted.id)
                {
                    running.leader.signal(Signal::KILL);
                }
                started
            };
            let started = tokio::time::timeout(START_TIMEOUT + copy_time, on_disk(start)).await;
            let started = started.map_err(|_| RuntimeError {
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
            command::run(self.0.beside(spec, started, command.to_vec())?, limit).await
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

    fn restrict_port<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(running) = self.0.get(id) else {
                return;
            };
            let (inner, port) = (Arc::clone(&self.0), running.record.address.port());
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

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn kill_finds_container_processes_by_environment_without_docker() {
        let owner = InstanceOwner {
            node: crate::base::id::NodeId(71),
            cluster: crate::base::id::ClusterId(72),
        };
        let spawn = |id: &str| {
            let mut command = Command::new("sleep");
            command.arg("60").env("MAELSTROM_INSTANCE_ID", id);
            command.env("MAELSTROM_NODE_ID", owner.node.to_string());
            command.env("MAELSTROM_CLUSTER_ID", owner.cluster.to_string());
            command.spawn().expect("a process")
        };
        let (mut one, mut other) = (spawn("db-00000001"), spawn("db-00000002"));
        kill(&"db-00000001".parse().expect("an id"), &owner);
        // `kill` may already have reaped the child.
        assert!(!matches!(one.try_wait(), Ok(None)), "it was killed");
        assert!(matches!(other.try_wait(), Ok(None)), "it is another one");
        other.kill().expect("it runs");
        other.wait().expect("it has ended");
    }

    #[test]
    fn reused_pid_is_not_signaled() {
        let spawn = |seconds: &str| {
            let child = Command::new("sleep")
                .arg(seconds)
                .process_group(0)
                .spawn()
                .expect("a process");
            let pid = Pid::from_child(&child);
            (child, pid)
        };
        let ((_ended, ended), (mut other, pid)) = (spawn("0"), spawn("60"));
        let flags = rustix::process::PidfdFlags::empty();
        let handle = rustix::process::pidfd_open(ended, flags).expect("a handle");
        // Simulate PID reuse right after the exit.
        let leader = GroupLeader(Mutex::new(Some(pid)));
        assert!(leader.wait(handle.as_fd()).is_some());
        leader.signal(Signal::KILL);
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(other.try_wait().expect("our child"), None);
        other.kill().expect("our child");
        other.wait().expect("our child");
    }
}
