//! Follows running instances, including those that an earlier daemon left: copies their output to the
//! log store, and cleans up after their exit.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_io::disk::on_disk;
use maelstrom_io::telemetry;
use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

use super::capture::OutputCapture;
use super::record::{self, InstanceDir, ProcessRecord};
use super::signals::GroupLeader;
use super::tree::{self, ProcessTree};
use super::{Inner, RunningProcess, failed};
use crate::{AdoptedInstance, InstanceExit, RunningInstance, RuntimeError, RuntimeEvent};

/// Output poll interval while an instance is writing, short enough for near-real-time following.
const POLL_BUSY: Duration = Duration::from_millis(10);

/// Output poll interval for idle instances.
const POLL_QUIET: Duration = Duration::from_millis(200);

/// Timeout for copying an exited instance's remaining output to the log store. A full backlog takes
/// 0.1 s.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    pub(super) fn adopt(self: &Arc<Self>) -> Result<Vec<AdoptedInstance>, RuntimeError> {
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
            .map(|running| running.to_adopted())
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

    /// Starts watching an instance, reporting its exit and logging its output.
    pub(super) fn watch(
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
        let code = status
            .and_then(|status| {
                status
                    .exit_status()
                    .or_else(|| status.terminating_signal().map(|signal| 128 + signal))
            })
            .or_else(|| running.instance_dir.exit_code());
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
}

impl RunningProcess {
    fn to_adopted(&self) -> AdoptedInstance {
        AdoptedInstance {
            id: self.record.id.clone(),
            version: self.record.version.clone(),
            started: RunningInstance {
                address: self.record.address,
                handle: self.record.pid.to_string(),
                warnings: Default::default(),
            },
            started_at: self.record.started_at,
            frozen: self.frozen.load(Ordering::Acquire),
        }
    }
}
