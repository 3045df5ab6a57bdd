//! Long-running operations whose progress clients poll. They continue if the client disconnects.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use maelstrom_admin::api::{ApiError, ErrorCode, OperationState, OperationView};
use maelstrom_base::id::NodeId;
use maelstrom_io::telemetry;
use maelstrom_runtime::volume::ByteCounter;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// Maximum number of running operations per node.
const RUNNING_MAX: usize = 32;

/// Maximum number of running operations per volume. All but one of them wait for its lock.
const PER_VOLUME_MAX: usize = 4;

/// Number of operations remembered, so that clients can still read their results.
const RETAINED: usize = 256;

/// The handle through which an operation reports its progress.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    view: Arc<Mutex<OperationView>>,
    bytes: ByteCounter,
}

impl Default for Progress {
    fn default() -> Self {
        let view = OperationView {
            phase: "waiting".to_owned(),
            ..OperationView::default()
        };
        Self {
            view: Arc::new(Mutex::new(view)),
            bytes: ByteCounter::default(),
        }
    }
}

impl Progress {
    /// Begins a step, and returns its byte counter.
    pub(crate) fn phase(&self, description: impl Into<String>, total: Option<u64>) -> ByteCounter {
        let mut view = self.view.lock();
        view.phase = description.into();
        view.total = total;
        self.bytes.store(0, Ordering::Relaxed);
        Arc::clone(&self.bytes)
    }

    pub(crate) fn warn(&self, warning: impl Into<String>) {
        let warning = warning.into();
        tracing::warn!("{warning}");
        self.view.lock().warnings.push(warning);
    }

    /// Sets [`OperationView::applied`].
    pub(crate) fn mark_applied(&self) {
        self.view.lock().applied = true;
    }

    /// Reports that a volume was saved as snapshot `id`.
    pub(super) fn add_snapshot(&self, volume: &String, id: &str) {
        let mut view = self.view.lock();
        view.snapshot = Some(id.to_owned());
        if !view.volumes.contains(volume) {
            view.volumes.push(volume.clone());
            view.volumes.sort();
        }
    }

    /// The ID of the snapshot that was taken or confirmed last.
    pub(crate) fn snapshot(&self) -> Option<String> {
        self.view.lock().snapshot.clone()
    }

    fn view(&self) -> OperationView {
        let mut view = self.view.lock().clone();
        let bytes = self.bytes.load(Ordering::Relaxed);
        view.bytes = view.total.map_or(bytes, |total| bytes.min(total));
        view
    }

    fn is_running(&self) -> bool {
        self.view.lock().state == OperationState::Running
    }
}

/// This node's running and recent operations.
#[derive(Debug)]
pub(crate) struct Operations {
    node: NodeId,
    name: String,
    stop: CancellationToken,
    all: Mutex<VecDeque<Progress>>,
}

/// The node that runs the operation with this ID.
pub(crate) fn node_of(id: &str) -> Option<NodeId> {
    id.rsplit_once('-')?.0.parse().ok()
}

impl Operations {
    pub(super) fn new(node: NodeId, name: String, stop: CancellationToken) -> Self {
        Self {
            node,
            name,
            stop,
            all: Mutex::default(),
        }
    }

    /// Runs `work` in the background. It is dropped when shutdown or an upgrade begins.
    pub(crate) fn spawn<F, E>(
        &self,
        volumes: impl IntoIterator<Item = String>,
        work: impl FnOnce(Progress) -> F,
    ) -> Result<OperationView, ApiError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let progress = Progress::default();
        {
            let mut view = progress.view.lock();
            view.id = format!("{}-{:016x}", self.node, fastrand::u64(..));
            view.node = self.name.clone();
            view.volumes = volumes.into_iter().collect();
        }
        self.register(&progress)?;

        let started = progress.view();
        let span = tracing::info_span!("operation", id = started.id, volumes = ?started.volumes);
        let work = Box::pin(work(progress.clone())).instrument(span);
        let work = self.stop.clone().run_until_cancelled_owned(work);
        let task = telemetry::spawn("volume operation", work);

        // A second task records the result, so that a panic also ends the operation.
        telemetry::spawn("volume operation result", async move {
            let result = task.await;
            let mut view = progress.view.lock();
            view.interrupted = matches!(result, Ok(None)) && !view.applied;
            view.error = match result {
                Ok(Some(result)) => result.err().map(|error| error.to_string()),
                Ok(None) if view.applied => None,
                Ok(None) => Some(format!(
                    "interrupted by a shutdown or upgrade of node {}; try again",
                    view.node
                )),
                Err(_) => Some("internal error; see the maelstromd log".to_owned()),
            };
            view.state = if view.error.is_some() {
                OperationState::Failed.into()
            } else {
                OperationState::Succeeded.into()
            };
        });
        Ok(started)
    }

    fn register(&self, progress: &Progress) -> Result<(), ApiError> {
        let mut all = self.all.lock();
        let running: Vec<_> = all
            .iter()
            .filter(|other| other.is_running())
            .map(Progress::view)
            .collect();

        for volume in progress.view().volumes {
            let same = running
                .iter()
                .filter(|other| other.volumes.contains(&volume) && !other.applied);
            if same.count() >= PER_VOLUME_MAX {
                let message =
                    format!("volume {volume} already has {PER_VOLUME_MAX} pending operations");
                return Err(ApiError::new(ErrorCode::Busy, message)
                    .hint("try again when the operations finish"));
            }
        }

        if running.len() >= RUNNING_MAX {
            let message = format!(
                "node {} is already running {RUNNING_MAX} volume operations; try again when one finishes",
                self.name
            );
            return Err(ApiError::new(ErrorCode::Busy, message));
        }

        if all.len() >= RETAINED
            && let Some(oldest) = all.iter().position(|other| !other.is_running())
        {
            all.remove(oldest);
        }
        all.push_back(progress.clone());
        Ok(())
    }

    pub(crate) fn get(&self, id: &str) -> Option<OperationView> {
        let all = self.all.lock();
        let found = all.iter().find(|other| other.view.lock().id == id);
        found.map(Progress::view)
    }
}
