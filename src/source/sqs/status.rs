//! User-facing status of this node's SQS pollers.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use maelstrom_base::id::SourceName;
use maelstrom_consumer::Counters;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The status of one queue at one poller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueStatus {
    pub queue: String,
    pub partition: u32,
    /// Messages that the component is handling or that wait for it.
    pub in_flight: u64,
    /// How many deliveries may run at once; adapts to the component's responses.
    pub allowed: u32,
    /// Messages that can be received; approximate, as last reported by the queue.
    pub backlog: Option<u64>,
    /// Milliseconds since the oldest message in flight was sent.
    pub oldest_ms: Option<u64>,
    /// Milliseconds since the oldest delivery in progress began.
    pub oldest_run_ms: Option<u64>,
    /// Deliveries that have outlived a message.
    pub orphans: u64,
    pub counters: Counters,
    /// A one-sentence reason why the queue currently cannot be polled.
    pub problem: Option<String>,
}

/// The status of all pollers of this node.
#[derive(Debug, Default)]
pub struct QueueStatuses {
    pollers: Mutex<BTreeMap<(SourceName, u32), PollerStatus>>,
    watched: Notify,
}

/// The status of one poller.
type PollerStatus = Arc<ArcSwap<Vec<QueueStatus>>>;

impl QueueStatuses {
    /// The status of a source's pollers, by partition and queue.
    pub fn of(&self, source: &SourceName) -> Vec<QueueStatus> {
        let pollers = self.pollers.lock();
        let range = (source.clone(), 0)..=(source.clone(), u32::MAX);
        pollers
            .range(range)
            .flat_map(|(_, lines)| Vec::clone(&lines.load()))
            .collect()
    }

    /// The status of all queues, each with its source.
    pub fn all(&self) -> Vec<(SourceName, QueueStatus)> {
        let mut all = Vec::new();
        for ((source, _), lines) in self.pollers.lock().iter() {
            all.extend(
                lines
                    .load()
                    .iter()
                    .map(|status| (source.clone(), status.clone())),
            );
        }
        all
    }

    /// Asks the pollers to refresh their backlog counts.
    pub fn request_backlog_refresh(&self) {
        self.watched.notify_waiters();
    }

    /// The sources with a queue that cannot be polled, and the reason.
    pub fn problems(&self) -> Vec<(SourceName, String)> {
        let pollers = self.pollers.lock();
        let problem = |lines: &PollerStatus| {
            lines
                .load()
                .iter()
                .find_map(|status| status.problem.clone())
        };
        pollers
            .iter()
            .filter_map(|((source, _), lines)| Some((source.clone(), problem(lines)?)))
            .collect()
    }

    /// Registers a status entry for a partition's poller, replacing that of any previous poller
    /// that is still draining.
    pub(super) fn open(self: &Arc<Self>, source: &SourceName, partition: u32) -> StatusWriter {
        let key = (source.clone(), partition);
        let lines = PollerStatus::default();
        self.pollers.lock().insert(key.clone(), Arc::clone(&lines));
        StatusWriter {
            statuses: Arc::clone(self),
            key,
            lines,
        }
    }
}

/// Updates the status of one poller; removes it when dropped.
#[derive(Debug)]
pub(super) struct StatusWriter {
    statuses: Arc<QueueStatuses>,
    key: (SourceName, u32),
    lines: PollerStatus,
}

impl StatusWriter {
    /// Waits for [`QueueStatuses::request_backlog_refresh`].
    pub(super) async fn is_watched(&self) {
        self.statuses.watched.notified().await;
    }

    pub(super) fn write(&self, lines: Vec<QueueStatus>) {
        self.lines.store(Arc::new(lines));
    }
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        let mut pollers = self.statuses.pollers.lock();
        if pollers
            .get(&self.key)
            .is_some_and(|lines| Arc::ptr_eq(lines, &self.lines))
        {
            pollers.remove(&self.key);
        }
    }
}
