//! Runs one source worker task per partition that this node owns.
//!
//! The node state machine decides the assignment. [`SourceWorkers`] is owned by the node task and
//! must never block it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::SourceName;
use maelstrom_io::telemetry;
use maelstrom_model::Source;
use maelstrom_observe::events::Subject;
use maelstrom_placement::assignments::HANDOVER_TIMEOUT;
use maelstrom_source::worker::{EventLogReporter, Partition, SourceWorker};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::context::Context;

/// Capacity of the report channel. Each worker has at most two reports in flight.
const REPORT_CHANNEL_CAPACITY: usize = 256;

/// A report of a source worker.
#[derive(Debug)]
pub(crate) enum WorkerReport {
    /// The desired partition count of the source.
    PartitionCount(SourceName, u32),
    /// The worker for this partition has exited.
    Ended(SourceName, u32),
}

/// A partition that this node owns.
struct RunningPartition {
    /// Index into `workers` of the implementation that runs this partition. Used to detect a change
    /// of the source's kind.
    kind: usize,
    stop: CancellationToken,
    disabled: CancellationToken,
    source: watch::Sender<Arc<Source>>,
    partitions: watch::Sender<u32>,
}

/// Starts and stops the source workers of this node.
pub(crate) struct SourceWorkers {
    context: Arc<Context>,
    workers: Vec<Arc<dyn SourceWorker>>,
    running: BTreeMap<(SourceName, u32), RunningPartition>,
    partition_counts: BTreeMap<SourceName, u32>,
    /// The enabled sources that are divided into partitions, each with the index of its source
    /// worker.
    sources: BTreeMap<SourceName, (usize, Arc<Source>)>,
    background: TaskTracker,
    reports: (mpsc::Sender<WorkerReport>, mpsc::Receiver<WorkerReport>),
    idle: watch::Sender<bool>,
}

impl SourceWorkers {
    pub(crate) fn new(
        context: &Arc<Context>,
        workers: Vec<Arc<dyn SourceWorker>>,
        background: TaskTracker,
    ) -> (Self, SourceDrainHandle) {
        let (idle, is_idle) = watch::channel(true);
        let drain = SourceDrainHandle {
            is_idle,
            background: background.clone(),
        };

        let workers = Self {
            context: Arc::clone(context),
            workers,
            running: BTreeMap::new(),
            partition_counts: BTreeMap::new(),
            sources: BTreeMap::new(),
            background,
            reports: mpsc::channel(REPORT_CHANNEL_CAPACITY),
            idle,
        };
        (workers, drain)
    }

    /// The next report of a source worker.
    pub(crate) async fn next_report(&mut self) -> Option<WorkerReport> {
        self.reports.1.recv().await
    }

    /// Reloads the event sources from the catalog, notifies running workers of changes, and returns
    /// the sources that should run.
    pub(crate) fn update_sources(&mut self) -> BTreeSet<SourceName> {
        let definitions = self.context.catalog.read();
        let sources = definitions.sources.values().filter_map(|entry| {
            let source = &entry.value;
            let kind = self
                .workers
                .iter()
                .position(|worker| worker.takes(source))?;
            let component = definitions.component(&source.component);
            let is_enabled =
                source.enabled && component.is_some_and(|found| !found.value.overrides.is_stopped);
            is_enabled.then(|| (source.name.clone(), (kind, Arc::clone(source))))
        });
        self.sources = sources.collect();
        drop(definitions);

        self.partition_counts
            .retain(|name, count| *count > 0 || self.sources.contains_key(name));

        let mut runnable: BTreeSet<SourceName> = self.sources.keys().cloned().collect();
        for ((name, _), running) in &self.running {
            match self.sources.get(name) {
                Some((kind, source)) if *kind == running.kind => {
                    running.source.send_if_modified(|known| {
                        let is_new = known != source;
                        known.clone_from(source);
                        is_new
                    });
                }
                // The source was removed or changed kind. Exclude it until its current worker has
                // exited.
                _ => {
                    running.disabled.cancel();
                    runnable.remove(name);
                }
            }
        }
        runnable
    }

    /// Publishes whether this node owns no partitions.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.idle
            .send_if_modified(|idle| std::mem::replace(idle, is_idle) != is_idle);
    }

    pub(crate) fn set_partition_count(&mut self, name: SourceName, count: u32) {
        let range = (name.clone(), 0)..=(name.clone(), u32::MAX);
        for (_, running) in self.running.range(range) {
            running.partitions.send_replace(count);
        }
        self.partition_counts.insert(name, count);
    }

    /// Signals a partition's worker to stop. [`WorkerReport::Ended`] follows.
    pub(crate) fn stop(&self, name: SourceName, partition: u32) {
        tracing::info!(source = %name, partition, "released an event source partition");
        if let Some(running) = self.running.get(&(name, partition)) {
            running.stop.cancel();
        }
    }

    /// Signals all workers to stop.
    pub(crate) fn stop_all(&self) {
        for running in self.running.values() {
            running.stop.cancel();
        }
    }

    /// Removes the entry of a worker that has exited.
    pub(crate) fn remove(&mut self, name: SourceName, partition: u32) {
        self.running.remove(&(name, partition));
    }

    /// Starts the worker of a partition. Returns false if there is no such source any more.
    pub(crate) fn start(&mut self, name: SourceName, partition: u32) -> bool {
        let found = self
            .sources
            .get(&name)
            .and_then(|(kind, source)| Some((*kind, source, self.workers.get(*kind)?)));
        let Some((kind, source, worker)) = found else {
            return false;
        };
        tracing::info!(source = %name, partition, "acquired an event source partition");

        let stop = CancellationToken::new();
        let disabled = CancellationToken::new();
        let (source, source_seen) = watch::channel(Arc::clone(source));
        let (partitions, partitions_seen) =
            watch::channel(self.partition_counts.get(&name).copied().unwrap_or(1));
        let (desired_count, desired_count_seen) = watch::channel(1);

        let event_log = Arc::clone(&self.context.event_log);
        let seen = source_seen.clone();
        let reporter = EventLogReporter::new(move |what, text| {
            let source = Arc::clone(&seen.borrow());
            let subject = Subject::Source(source.name.to_string());
            event_log.note(what, subject, Some(&source.component), text);
        });

        let work = Arc::clone(worker).run(Partition {
            source: source_seen,
            index: partition,
            partitions: partitions_seen,
            wanted_partitions: desired_count,
            stop: stop.clone(),
            disabled: disabled.clone(),
            reporter,
            background: self.background.clone(),
        });

        let reports = self.reports.0.clone();
        let work = telemetry::spawn("source", self.background.track_future(work));
        let of = name.clone();
        let until = stop.clone();
        telemetry::spawn_supervised("source worker", async move {
            supervise(work, &of, partition, desired_count_seen, until, &reports).await;
            let _ = reports.send(WorkerReport::Ended(of, partition)).await;
        });

        self.running.insert(
            (name, partition),
            RunningPartition {
                kind,
                stop,
                disabled,
                source,
                partitions,
            },
        );
        true
    }
}

/// Forwards a worker's desired partition count until it exits, panics, or fails to stop within
/// [`HANDOVER_TIMEOUT`] of cancellation.
async fn supervise(
    mut work: JoinHandle<()>,
    name: &SourceName,
    partition: u32,
    mut desired_count: watch::Receiver<u32>,
    stop: CancellationToken,
    reports: &mpsc::Sender<WorkerReport>,
) {
    let overdue = async {
        stop.cancelled().await;
        tokio::time::sleep(HANDOVER_TIMEOUT).await;
    };
    let mut overdue = pin!(overdue);

    loop {
        tokio::select! {
            biased;
            ended = &mut work => {
                if let Err(error) = ended {
                    tracing::error!(source = %name, partition, %error, "an event source worker failed");
                }
                break;
            }
            () = &mut overdue => {
                tracing::warn!(
                    source = %name, partition, after = ?HANDOVER_TIMEOUT,
                    "timed out waiting for an event source worker to stop; another node will take \
                     over its work"
                );
                break;
            }
            Ok(()) = desired_count.changed(), if partition == 0 => {
                let partitions = *desired_count.borrow_and_update();
                let _ = reports.send(WorkerReport::PartitionCount(name.clone(), partitions)).await;
            }
        }
    }
}

/// Handle for awaiting source worker shutdown.
#[derive(Debug)]
pub(crate) struct SourceDrainHandle {
    is_idle: watch::Receiver<bool>,
    background: TaskTracker,
}

impl SourceDrainHandle {
    /// Waits up to `limit` for all partitions to be released and their background work to finish.
    /// Partitions are released once the node has published that it is draining.
    pub(crate) async fn wait(&mut self, limit: Duration) {
        let left = async {
            let _ = self.is_idle.wait_for(|idle| *idle).await;
            self.background.close();
            self.background.wait().await;
        };
        if tokio::time::timeout(limit, left).await.is_err() {
            tracing::info!(
                open = self.background.len(),
                "timed out waiting for event sources to stop; shutting down anyway"
            );
        }
    }
}
