//! Data plane request counters for one revision on one node. The success path is lock-free.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use maelstrom_model::bake::RequestCounts;
use parking_lot::Mutex;

use super::histogram::{BUCKETS, bucket};
use super::{Histogram, MetricCounters};
use crate::outliers::Outcome;

/// The status class of a completed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusClass {
    /// 2xx, or a protocol upgrade.
    Success,
    Redirect,
    ClientError,
    ServerError,
    /// No instance responded.
    Unanswered,
}

impl StatusClass {
    /// Metric label values of the status classes, in variant order.
    pub const NAMES: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", "none"];

    pub fn of(status: u16) -> Self {
        match status {
            ..300 => Self::Success,
            300..400 => Self::Redirect,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }
}

/// The counters of one revision on one node.
#[derive(Debug)]
pub struct Meter {
    /// The revision's fingerprint; empty for requests that no instance handled.
    pub fingerprint: String,
    classes: [AtomicU32; 5],
    buckets: [AtomicU32; BUCKETS],
    micros: AtomicU64,
    /// Cumulative number of requests per [`Outcome`].
    outcomes: [AtomicU64; 3],
    /// Client requests that are waiting for their response.
    pending: AtomicU32,
    /// Cumulative number of requests whose client left. They are not among `outcomes`.
    hang_ups: AtomicU64,
    /// The counters that are not updated on every request.
    slow_path: Mutex<MetricCounters>,
}

impl Default for Meter {
    fn default() -> Self {
        Self::new(String::new())
    }
}

impl Meter {
    pub fn new(fingerprint: String) -> Self {
        Self {
            fingerprint,
            classes: Default::default(),
            buckets: std::array::from_fn(|_| AtomicU32::new(0)),
            micros: AtomicU64::new(0),
            outcomes: Default::default(),
            pending: AtomicU32::new(0),
            hang_ups: AtomicU64::new(0),
            slow_path: Mutex::default(),
        }
    }

    /// Records a completed request and its latency.
    pub fn count(&self, class: StatusClass, time: Duration) {
        let micros = micros(time);
        self.classes[class as usize].fetch_add(1, Relaxed);
        self.buckets[bucket(micros)].fetch_add(1, Relaxed);
        self.micros.fetch_add(micros, Relaxed);
    }

    /// Records a request that was shed, abandoned or sent to a stopped component. It has no latency.
    pub fn count_dropped(&self) {
        self.classes[StatusClass::Unanswered as usize].fetch_add(1, Relaxed);
    }

    /// Records a cold start with its pull, start and readiness durations.
    pub fn count_cold_start(&self, phases: [Duration; 3]) {
        self.slow_path.lock().add(&MetricCounters {
            cold_starts: 1,
            cold_micros: phases.map(micros),
            ..MetricCounters::default()
        });
    }

    pub fn record_cpu_time(&self, time: Duration) {
        let sum = &mut self.slow_path.lock().processor_micros;
        *sum = sum.saturating_add(micros(time));
    }

    /// Drains the counters. The [`RequestCounts`] are not reset.
    pub fn take(&self) -> MetricCounters {
        // Most counters are zero, and a load is cheaper than a swap.
        let take = |counter: &AtomicU32| match counter.load(Relaxed) {
            0 => 0,
            _ => u64::from(counter.swap(0, Relaxed)),
        };
        let buckets = (0..).zip(self.buckets.iter().map(take));
        MetricCounters {
            classes: self.classes.each_ref().map(take),
            times: Histogram(buckets.filter(|(_, count)| *count > 0).collect()),
            micros: self.micros.swap(0, Relaxed),
            ..std::mem::take(&mut *self.slow_path.lock())
        }
    }

    /// Records that a client request waits for its response, until [`Self::end_pending`].
    pub fn begin_pending(&self) {
        self.pending.fetch_add(1, Relaxed);
    }

    pub fn end_pending(&self) {
        self.pending.fetch_sub(1, Relaxed);
    }

    /// Adds a request that has ended to the [`RequestCounts`].
    pub fn record_outcome(&self, outcome: Outcome) {
        self.outcomes[outcome as usize].fetch_add(1, Relaxed);
    }

    /// Records that a client has left before its response.
    pub fn record_hang_up(&self) {
        self.hang_ups.fetch_add(1, Relaxed);
    }

    pub fn hang_ups(&self) -> u64 {
        self.hang_ups.load(Relaxed)
    }

    /// The counts since the meter was created.
    pub fn request_counts(&self) -> RequestCounts {
        let count = |outcome: Outcome| self.outcomes[outcome as usize].load(Relaxed);
        let errors = count(Outcome::Failure);
        let abandoned = count(Outcome::Abandoned);
        let answered = count(Outcome::Success) + errors;
        RequestCounts {
            requests: answered + abandoned + u64::from(self.pending.load(Relaxed)),
            answered,
            failed: errors + abandoned,
        }
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    let seconds = time.as_secs().saturating_mul(1_000_000);
    seconds.saturating_add(u64::from(time.subsec_micros()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_recorded_during_a_drain_are_taken_exactly_once() {
        let meter = Meter::default();
        let mut all = MetricCounters::default();
        std::thread::scope(|scope| {
            let count = || {
                (0..20_000)
                    .for_each(|_| meter.count(StatusClass::of(503), Duration::from_micros(7)))
            };
            let threads = [scope.spawn(count), scope.spawn(count)];
            while !threads.iter().all(|thread| thread.is_finished()) {
                all.append(&meter.take());
            }
        });
        all.append(&meter.take());
        assert_eq!(
            (all.errors(), all.times.count(), all.micros),
            (40_000, 40_000, 280_000)
        );
    }

    #[test]
    fn an_abandoned_request_has_failed_unanswered_and_a_pending_one_neither() {
        let meter = Meter::default();
        for outcome in [Outcome::Success, Outcome::Failure, Outcome::Abandoned] {
            meter.record_outcome(outcome);
        }
        meter.begin_pending();
        let counts = meter.request_counts();
        assert_eq!((counts.requests, counts.answered, counts.failed), (4, 2, 2));
    }
}
