//! Request outcomes as clients experience them, counted once, on the node where a request enters.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

/// The outcomes of one tick.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub succeeded: u64,
    /// Requests that got a server error, timed out, or were abandoned before the response head.
    pub failed: u64,
    /// The failed requests that were rejected because the component is at capacity.
    pub shed: u64,
    /// The reason for one of the failures.
    pub error: Option<String>,
}

/// The outcome counters of one component on one node. The success path is lock-free.
#[derive(Debug, Default)]
pub struct OutcomeTracker {
    succeeded: AtomicU64,
    slow_path: Mutex<Outcomes>,
}

impl OutcomeTracker {
    pub fn record_success(&self) {
        self.succeeded.fetch_add(1, Relaxed);
    }

    /// Records a failure. `reason` is called at most once per tick.
    pub fn record_failure(&self, is_shed: bool, reason: impl FnOnce() -> String) {
        let mut outcomes = self.slow_path.lock();
        outcomes.failed += 1;
        outcomes.shed += u64::from(is_shed);
        outcomes.error.get_or_insert_with(reason);
    }

    /// Ends the current tick and drains its outcomes.
    pub fn take(&self) -> Outcomes {
        Outcomes {
            succeeded: self.succeeded.swap(0, Relaxed),
            ..std::mem::take(&mut *self.slow_path.lock())
        }
    }
}
