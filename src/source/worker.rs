//! Interface for sources that generate each event once per cluster. Each of their partitions is
//! assigned to one node (`placement::assignments`), which runs a worker for it.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use maelstrom_model::Source;
use maelstrom_model::event_kind::EventKind;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Processes the partitions of one kind of source.
pub trait SourceWorker: fmt::Debug + Send + Sync + 'static {
    /// Whether this worker handles the source.
    fn takes(&self, source: &Source) -> bool;

    /// Processes a partition until `partition.stop`, then drains or releases any work that must not
    /// overlap with the next owner. Another node takes over on return, or after
    /// `placement::assignments::HANDOVER_TIMEOUT` at the latest. Returning early releases the partition
    /// temporarily.
    ///
    /// Work that may overlap, such as a recorded cron run, must not delay the handover: spawn it on
    /// `partition.background`, which the node awaits at shutdown.
    fn run(self: Arc<Self>, partition: Partition) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

type ReportFn = dyn Fn(EventKind, &str) + Send + Sync;

/// Writes entries about one event source to the cluster's event log, which `maelctl events` shows.
#[derive(Clone)]
pub struct EventLogReporter(Arc<ReportFn>);

impl EventLogReporter {
    /// Creates a reporter that passes each event log entry to `write`.
    pub fn new(write: impl Fn(EventKind, &str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(write))
    }

    /// Reports a source failure.
    pub(crate) fn failed(&self, problem: &str) {
        (self.0)(EventKind::Failed, problem);
    }

    /// Reports recovery from a failure.
    pub(crate) fn recovered(&self, text: &str) {
        (self.0)(EventKind::Ready, text);
    }
}

impl fmt::Debug for EventLogReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reporter")
    }
}

/// A partition of a source that was assigned to this node.
#[derive(Debug)]
pub struct Partition {
    /// The source definition, which may change while the partition is owned.
    pub source: watch::Receiver<Arc<Source>>,
    /// The number of the partition, from 0.
    pub index: u32,
    /// How many partitions the source has now.
    pub partitions: watch::Receiver<u32>,
    /// How many partitions the source should have, as estimated by this worker. Only the value of
    /// partition 0 counts.
    pub wanted_partitions: watch::Sender<u32>,
    /// Canceled when the worker must stop accepting work, drain and return.
    pub stop: CancellationToken,
    /// Canceled if the source was paused or removed, so that no further event may start.
    pub disabled: CancellationToken,
    /// Reports failures and recoveries to the event log.
    pub reporter: EventLogReporter,
    /// Tracks work that outlives the partition. Drained at shutdown, like requests.
    pub background: TaskTracker,
}
