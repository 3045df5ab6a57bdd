//! Per-container state, which ensures that each exit is reported exactly once. Makes no Docker
//! calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use maelstrom_base::id::InstanceId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::super::InstanceExit;
use super::super::freezer::Freezer;

/// The mechanism that froze an instance, which must also be used to thaw it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum FreezeState {
    #[default]
    Thawed,
    /// Frozen directly through the cgroup, bypassing Docker.
    Cgroup(Freezer),
    /// Paused through Docker, by this daemon or externally.
    Paused,
}

/// A container managed by this node.
#[derive(Debug)]
pub(super) struct Instance {
    pub(super) id: InstanceId,
    /// Docker's container ID, once created. Like the other `OnceLock` fields, set by the task that
    /// creates or adopts the container.
    pub(super) container: OnceLock<String>,
    /// Process id on this machine; 0 if unknown.
    pub(super) pid: OnceLock<i64>,
    /// The port that the container listens on. Set only with host networking.
    host_port: OnceLock<u16>,
    /// The image's health check.
    pub(super) check: OnceLock<super::image::ImageCheck>,
    /// Image and host CPU architectures, if they differ.
    pub(super) architectures: OnceLock<(String, String)>,
    /// Not set for an adopted instance.
    pub(super) image: OnceLock<super::image::ImageMetadata>,
    /// See [`crate::RunningInstance::warnings`].
    pub(super) warnings: OnceLock<BTreeSet<String>>,
    /// Set once the exec supervisor was copied to a remote engine.
    pub(super) has_supervisor: tokio::sync::OnceCell<()>,
    /// Whether a task is waiting to see if the container survives an OOM kill.
    pub(super) is_oom_pending: AtomicBool,
    state: Mutex<LifecycleState>,
    /// Canceled once the process has exited.
    pub(super) ended: CancellationToken,
    /// Counts the reads of its output.
    pub(super) log_batches: AtomicU64,
    /// Canceled once all output is in the log store.
    pub(super) captured: CancellationToken,
    /// Locked during a start, freeze, thaw or stop.
    pub(super) frozen: Arc<tokio::sync::Mutex<FreezeState>>,
    /// Incremented before and after a snapshot freezes the container, so it is odd meanwhile.
    pub(super) snapshot_sequence: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct LifecycleState {
    /// Whether the instance was started or adopted, so its exit must be reported.
    started: bool,
    ended: bool,
    code: Option<i32>,
    out_of_memory: bool,
    /// Whether a caller has already taken responsibility for reporting the container's exit.
    reported: bool,
    /// `stop` is in progress and will release the container.
    stopping: bool,
    /// Whether Docker has sent the container a signal that may stop it.
    signaled: bool,
}

impl Instance {
    pub(super) fn new(id: InstanceId) -> Self {
        Self {
            id,
            container: OnceLock::new(),
            pid: OnceLock::new(),
            host_port: OnceLock::new(),
            check: OnceLock::new(),
            architectures: OnceLock::new(),
            image: OnceLock::new(),
            warnings: OnceLock::new(),
            has_supervisor: tokio::sync::OnceCell::new(),
            is_oom_pending: AtomicBool::new(false),
            state: Mutex::default(),
            ended: CancellationToken::new(),
            log_batches: AtomicU64::new(0),
            captured: CancellationToken::new(),
            frozen: Arc::default(),
            snapshot_sequence: watch::Sender::default(),
        }
    }

    pub(super) fn container(&self) -> Option<&str> {
        self.container.get().map(String::as_str)
    }

    /// Waits until no snapshot freezes the container, and returns its snapshot sequence number.
    pub(super) async fn wait_for_snapshot(&self) -> u64 {
        let mut sequence = self.snapshot_sequence.subscribe();
        let thawed = sequence.wait_for(|number| number.is_multiple_of(2)).await;
        thawed.map_or(0, |number| *number)
    }

    /// Whether the container uses host networking.
    pub(super) fn is_on_host(&self) -> bool {
        self.host_port.get().is_some()
    }

    pub(super) fn pid(&self) -> i64 {
        self.pid.get().copied().unwrap_or(0)
    }

    /// Marks the instance as started. Returns true if it has already exited and the caller must
    /// report that.
    #[must_use]
    pub(super) fn set_started(&self) -> bool {
        let mut state = self.state.lock();
        state.started = true;
        state.take_report()
    }

    /// Like [`Self::set_started`], unless `announce` fails. Both are one step, so that whoever learns
    /// of the start can stop the instance at once.
    pub(super) fn announce_start<E>(
        &self,
        announce: impl FnOnce() -> Result<(), E>,
    ) -> Result<bool, E> {
        let mut state = self.state.lock();
        announce()?;
        state.started = true;
        Ok(state.take_report())
    }

    pub(super) fn is_started(&self) -> bool {
        self.state.lock().started
    }

    /// Marks the process as exited. Returns true to exactly one caller, which must report the exit.
    #[must_use]
    pub(super) fn set_ended(&self, code: Option<i32>) -> bool {
        let mut state = self.state.lock();
        if !state.ended {
            state.ended = true;
            state.code = code;
        }
        let report = state.take_report();
        drop(state);
        self.ended.cancel();
        report
    }

    pub(super) fn is_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Records an OOM kill in the container.
    pub(super) fn set_out_of_memory(&self) {
        self.state.lock().out_of_memory = true;
    }

    /// Marks the instance as stopping. The caller releases the container.
    pub(super) fn set_stopping(&self) {
        self.state.lock().stopping = true;
    }

    pub(super) fn set_signaled(&self) {
        self.state.lock().signaled = true;
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.state.lock().stopping
    }

    /// Returns the exit status. An OOM kill counts only with the SIGKILL exit code; any other code
    /// means that the victim was not the main process.
    pub(super) fn exit(&self) -> InstanceExit {
        let state = self.state.lock();
        let killed = matches!(state.code, Some(137) | None);
        InstanceExit {
            code: state.code,
            out_of_memory: state.out_of_memory && killed && !state.stopping,
            is_host_oom: false,
            is_graceful_stop: state.stopping || (state.code == Some(0) && state.signaled),
            architectures: self.architectures.get().cloned(),
        }
    }
}

impl LifecycleState {
    fn take_report(&mut self) -> bool {
        let report = self.started && self.ended && !self.reported;
        self.reported |= report;
        report
    }
}

/// Tracked containers: starting, running, or with a pending exit report.
#[derive(Debug, Default)]
pub(super) struct ContainerTable(Mutex<BTreeMap<InstanceId, Arc<Instance>>>);

impl ContainerTable {
    /// Adds an entry. `None` if there is already one with this id.
    pub(super) fn insert(&self, id: &InstanceId) -> Option<Arc<Instance>> {
        let mut table = self.0.lock();
        if table.contains_key(id) {
            return None;
        }
        let instance = Arc::new(Instance::new(id.clone()));
        table.insert(id.clone(), Arc::clone(&instance));
        Some(instance)
    }

    /// Reserves a host port for an instance. False if another live instance holds it.
    pub(super) fn claim_port(&self, instance: &Instance, port: u16) -> bool {
        let table = self.0.lock();
        let mut others = table
            .values()
            .filter(|other| other.id != instance.id && !other.is_ended());
        let is_free = !others.any(|other| other.host_port.get() == Some(&port));
        if is_free {
            // The port is set only once, by the task that starts or adopts the instance.
            _ = instance.host_port.set(port);
        }
        is_free
    }

    pub(super) fn get(&self, id: &InstanceId) -> Option<Arc<Instance>> {
        self.0.lock().get(id).cloned()
    }

    pub(super) fn contains(&self, id: &InstanceId) -> bool {
        self.0.lock().contains_key(id)
    }

    /// Removes this instance's entry, but not a newer entry with the same ID.
    pub(super) fn remove(&self, instance: &Arc<Instance>) {
        let mut table = self.0.lock();
        if table
            .get(&instance.id)
            .is_some_and(|found| Arc::ptr_eq(found, instance))
        {
            table.remove(&instance.id);
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<Instance>> {
        self.0.lock().values().cloned().collect()
    }

    /// All started instances that have not exited.
    pub(super) fn running(&self) -> Vec<Arc<Instance>> {
        self.0
            .lock()
            .values()
            .filter(|instance| instance.is_started() && !instance.is_ended())
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance() -> Instance {
        Instance::new("api-00000001".parse().expect("an id"))
    }

    #[test]
    fn exit_is_reported_exactly_once() {
        let instance = instance();
        assert!(!instance.set_started());
        assert!(instance.set_ended(Some(3)));
        assert!(!instance.set_ended(None));
        assert_eq!(
            instance.exit(),
            InstanceExit {
                code: Some(3),
                ..InstanceExit::default()
            }
        );
    }

    #[test]
    fn exit_during_start_is_reported_by_start() {
        let instance = instance();
        assert!(!instance.set_ended(Some(1)));
        assert!(instance.set_started());
        assert!(!instance.set_ended(Some(1)));
    }

    #[test]
    fn whoever_learns_of_a_start_finds_the_instance_started() {
        let instance = &instance();
        let (announce, announced) = std::sync::mpsc::sync_channel(1);

        std::thread::scope(|scope| {
            let listener = scope.spawn(move || announced.recv().is_ok() && instance.is_started());
            let has_exited = instance.announce_start(|| {
                let sent = announce.send(());
                // The starting thread is preempted.
                std::thread::sleep(std::time::Duration::from_millis(50));
                sent
            });

            assert_eq!(has_exited, Ok(false));
            assert!(listener.join().expect("no panic"));
        });
    }

    #[test]
    fn start_that_nobody_awaits_does_not_count() {
        let instance = instance();
        assert!(instance.announce_start(|| Err(())).is_err());
        assert!(!instance.is_started());
    }

    #[test]
    fn oom_requires_unrequested_sigkill() {
        let killed = instance();
        killed.set_out_of_memory();
        assert!(!killed.set_ended(Some(1)));
        assert!(!killed.exit().out_of_memory);
        let other = instance();
        other.set_out_of_memory();
        assert!(!other.set_ended(Some(137)));
        assert!(other.exit().out_of_memory);
        other.set_stopping();
        assert!(!other.exit().out_of_memory);
    }

    #[test]
    fn removing_an_old_entry_leaves_a_new_one_with_the_same_id() {
        let table = ContainerTable::default();
        let id = "api-00000001".parse().expect("an id");
        let old = table.insert(&id).expect("free");
        assert!(table.insert(&id).is_none());
        table.remove(&old);
        let new = table.insert(&id).expect("free again");
        table.remove(&old);
        assert!(
            table
                .get(&id)
                .is_some_and(|found| Arc::ptr_eq(&found, &new))
        );
    }
}
