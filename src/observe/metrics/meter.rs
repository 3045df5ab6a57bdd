//! Data plane request counters for one revision on one node. The success path is lock-free.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;

use super::histogram::{BUCKETS, bucket};
use super::{Histogram, MetricCounters};
use crate::model::bake::{
    ErrorBaseline, MIN_FAILING_CLIENTS, RECENT_RESPONSES, ResponseCounts, has_error_rate_dropped,
};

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

/// The hashed origin of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOrigin {
    /// Hash of the client's address or the calling component's name.
    Client(u64),
    /// Hash of a scheduled run or queue message, whose failure is counted once regardless of
    /// retries.
    Event(u64),
}

/// The counters of one revision on one node.
#[derive(Debug)]
pub struct Meter {
    /// The revision's fingerprint; empty for requests that no instance handled.
    pub fingerprint: String,
    classes: [AtomicU32; 5],
    buckets: [AtomicU32; BUCKETS],
    micros: AtomicU64,
    /// Success count of the [`ResponseCounts`].
    good: AtomicU64,
    has_client_traffic: AtomicBool,
    slow_path: Mutex<SlowPathCounters>,
}

/// Slow-path counters, which are not updated on every request.
#[derive(Debug, Default)]
struct SlowPathCounters {
    sums: MetricCounters,
    /// Response counts, excluding successes.
    tally: ResponseCounts,
    /// Recent failures, each with its origin and the response count at the time.
    last: VecDeque<(RequestOrigin, u64)>,
    slow: SlowRequests,
}

impl SlowPathCounters {
    /// The numbers of responses and failures since the error rate dropped, if it did. `responses`
    /// is the total count.
    fn since_recovery(&self, responses: u64) -> Option<(u64, u64)> {
        let ratio = self.tally.failed as f64 / responses.max(1) as f64;
        let newest_first = self.last.iter().rev();
        newest_first
            .map(|(_, number)| responses.saturating_sub(*number))
            .zip(0..)
            .find(|&(all, failed)| has_error_rate_dropped(failed, all, ratio))
    }
}

/// Requests that waited a second or more for their response, including pending and abandoned ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct SlowRequests {
    pub count: u64,
    /// Total time waited so far, in whole seconds.
    pub seconds: u64,
}

/// Guard for a request retried on the standby. Dropping it before completion discards the attempt.
#[derive(Debug)]
pub struct StandbyAttempt<'a> {
    meter: &'a Meter,
    succeeded: Option<bool>,
}

impl StandbyAttempt<'_> {
    /// Records the result. `succeeded` means a status below 500.
    pub fn end(mut self, succeeded: bool) {
        self.succeeded = Some(succeeded);
    }
}

impl Drop for StandbyAttempt<'_> {
    fn drop(&mut self) {
        let tally = &mut self.meter.slow_path.lock().tally;
        // Saturate, because the counts may have been reset meanwhile.
        tally.asked = tally
            .asked
            .saturating_sub(u64::from(self.succeeded.is_none()));
        tally.pending = tally.pending.saturating_sub(1);
        tally.failed_too = tally
            .failed_too
            .saturating_sub(u64::from(self.succeeded != Some(false)));
    }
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
            good: AtomicU64::new(0),
            has_client_traffic: AtomicBool::new(false),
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

    /// Records a request as [`MetricCounters::dropped`]. It has no latency.
    pub fn count_dropped(&self) {
        self.slow_path.lock().sums.dropped += 1;
    }

    /// Records a cold start with its pull, start and readiness durations.
    pub fn count_cold_start(&self, phases: [Duration; 3]) {
        self.slow_path.lock().sums.add(&MetricCounters {
            cold_starts: 1,
            cold_micros: phases.map(micros),
            ..MetricCounters::default()
        });
    }

    pub fn record_cpu_time(&self, time: Duration) {
        let sum = &mut self.slow_path.lock().sums.processor_micros;
        *sum = sum.saturating_add(micros(time));
    }

    /// Drains the counters. The [`ResponseCounts`] is not reset.
    pub fn take(&self) -> MetricCounters {
        // Most counters are zero, and a load is cheaper than a swap.
        let take = |counter: &AtomicU32| match counter.load(Relaxed) {
            0 => 0,
            _ => u64::from(counter.swap(0, Relaxed)),
        };
        let buckets = (0..).zip(self.buckets.iter().map(take));
        let mut counters = MetricCounters {
            classes: self.classes.each_ref().map(take),
            times: Histogram(buckets.filter(|(_, count)| *count > 0).collect()),
            micros: self.micros.swap(0, Relaxed),
            ..std::mem::take(&mut self.slow_path.lock().sums)
        };
        counters.classes[StatusClass::Unanswered as usize] += counters.dropped;
        counters
    }

    /// Records that the revision receives client requests, not only runs and messages.
    pub fn record_client_traffic(&self) {
        if !self.has_client_traffic() {
            self.has_client_traffic.store(true, Relaxed);
        }
    }

    pub fn has_client_traffic(&self) -> bool {
        self.has_client_traffic.load(Relaxed)
    }

    /// Adds a success to the [`ResponseCounts`].
    pub fn tally_success(&self) {
        self.good.fetch_add(1, Relaxed);
    }

    /// Adds a failure to the [`ResponseCounts`]: a 5xx, a broken connection or a timeout.
    pub fn tally_failure(&self, sender: RequestOrigin) {
        let SlowPathCounters { tally, last, .. } = &mut *self.slow_path.lock();
        let hash = match sender {
            RequestOrigin::Event(_) if last.iter().any(|(known, _)| *known == sender) => return,
            RequestOrigin::Event(hash) | RequestOrigin::Client(hash) => hash,
        };
        tally.failed += 1;
        if tally.clients.len() < MIN_FAILING_CLIENTS {
            // 16 bits distinguish a few clients without revealing their addresses.
            tally.clients.insert(hash as u16);
        }
        if last.len() as u64 == RECENT_RESPONSES {
            last.pop_front();
        }
        last.push_back((sender, self.good.load(Relaxed) + tally.failed));
    }

    /// Records in the [`ResponseCounts`] that a failed request is retried on the standby. The retry counts
    /// as failed until it completes, because in an outage both revisions may hang.
    pub fn retry_on_standby(&self) -> StandbyAttempt<'_> {
        let tally = &mut self.slow_path.lock().tally;
        tally.asked += 1;
        tally.failed_too += 1;
        tally.pending += 1;
        StandbyAttempt {
            meter: self,
            succeeded: None,
        }
    }

    pub fn tally(&self) -> ResponseCounts {
        ResponseCounts {
            good: self.good.load(Relaxed),
            ..self.slow_path.lock().tally.clone()
        }
    }

    /// Records that a request has waited another second for its response.
    pub fn record_slow_second(&self, is_first: bool) {
        let slow = &mut self.slow_path.lock().slow;
        slow.count += u64::from(is_first);
        slow.seconds += 1;
    }

    pub fn slow_requests(&self) -> SlowRequests {
        self.slow_path.lock().slow
    }

    /// Resets the [`ResponseCounts`].
    pub fn reset_tally(&self) {
        self.forget_failures();
        self.good.store(0, Relaxed);
        self.slow_path.lock().slow = SlowRequests::default();
    }

    /// Clears the failures in the [`ResponseCounts`], keeping the successes.
    pub fn forget_failures(&self) {
        let mut slow_path = self.slow_path.lock();
        slow_path.tally = ResponseCounts::default();
        slow_path.last.clear();
    }

    /// Whether most failures belong to an incident that is over.
    pub fn has_recovered(&self) -> bool {
        let slow_path = self.slow_path.lock();
        let responses = self.good.load(Relaxed) + slow_path.tally.failed;
        slow_path.since_recovery(responses).is_some()
    }

    /// Returns the [`ResponseCounts`] as a baseline for the next revision. Excludes past incidents,
    /// which would excuse the errors of a bad release.
    pub fn baseline(&self) -> ErrorBaseline {
        let slow_path = self.slow_path.lock();
        let responses = self.good.load(Relaxed) + slow_path.tally.failed;
        let is_recent = |(_, number): &&(RequestOrigin, u64)| number + RECENT_RESPONSES > responses;
        let (answers, failed) = slow_path
            .since_recovery(responses)
            .unwrap_or((responses, slow_path.tally.failed));
        ErrorBaseline {
            answers,
            failed,
            last_failed: slow_path.last.iter().filter(is_recent).count() as u64,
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
        let (meter, mut all) = (Meter::default(), MetricCounters::default());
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
    fn the_attempts_of_one_run_are_one_failure_and_those_of_a_client_are_many() {
        let meter = Meter::default();
        for _ in 0..4 {
            meter.tally_failure(RequestOrigin::Event(1));
            meter.tally_failure(RequestOrigin::Client(2));
        }
        assert_eq!((meter.tally().failed, meter.tally().clients.len()), (5, 2));
        (0..18).for_each(|_| meter.tally_success());
        assert_eq!(
            (meter.baseline().answers, meter.baseline().last_failed),
            (23, 2)
        );
    }
}
