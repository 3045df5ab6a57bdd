//! Detects error and latency spikes relative to a component's baseline on this node.
//!
//! Requests are evaluated in windows large enough to be significant. Windows without a spike feed
//! the baseline.

use std::time::Duration;

use super::{Histogram, MetricCounters};
use crate::base::time::{Mono, Now, Wall};
use crate::model::alert::ProblemKind;
use crate::model::bake::{ErrorBaseline, is_error_rate_elevated, is_error_rate_significant};
use crate::observe::outcomes::FAILURE_EXPIRY;

/// Minimum duration and request count of a window. It closes regardless after [`WINDOW_MAX`].
const WINDOW: (Duration, u64) = (Duration::from_secs(10), 20);
const WINDOW_MAX: Duration = Duration::from_secs(300);

/// A response is slow if it exceeds the baseline p95 both by this factor and by [`SLOW_MARGIN`].
const SLOW_FACTOR: u32 = 3;
const SLOW_MARGIN: Duration = Duration::from_millis(100);

/// Minimum samples for a latency baseline.
const BASELINE_SAMPLES_MIN: u64 = 100;

/// Half-life of the baseline. A latency spike that lasts this long becomes the new baseline.
const HALF_LIFE: Duration = Duration::from_secs(6 * 3600);

/// A period of elevated errors or latency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spike {
    pub kind: ProblemKind,
    pub since: Wall,
    /// Description of the measurements that triggered detection.
    pub text: String,
}

#[derive(Debug, Default)]
pub(super) struct SpikeDetector {
    /// The current window and the time of its first request.
    window: Option<(Now, MetricCounters)>,
    first_error: Option<Wall>,
    usual: ErrorBaseline,
    baseline_latency: Histogram,
    halved: Now,
    errors: Option<Spike>,
    last_error: Mono,
    /// A node that gets little or none of the traffic takes minutes to complete a clean window. Until
    /// then, an error spike is reported only while errors continue.
    has_recent_error: bool,
    /// Start of the current sequence of slow windows. One slow window alone is not a spike, since
    /// it may just contain a cold start.
    slow_since: Option<Now>,
    slow: Option<Spike>,
    last_request: Now,
}

impl SpikeDetector {
    pub(super) fn open(&self) -> impl Iterator<Item = &Spike> {
        let errors = self.errors.iter().filter(|_| self.has_recent_error);
        errors.chain(&self.slow)
    }

    /// Adds the requests since the last call.
    pub(super) fn observe(&mut self, sums: &MetricCounters, now: Now) {
        if sums.errors() > sums.dropped {
            self.last_error = now.mono;
        }
        self.has_recent_error = now.mono.since(self.last_error) < FAILURE_EXPIRY;
        if sums.requests() > sums.dropped {
            self.last_request = now;
            self.window
                .get_or_insert_with(|| (now, MetricCounters::default()))
                .1
                .append(sums);
        } else if now.mono.since(self.last_request.mono) >= WINDOW_MAX {
            (self.errors, self.slow, self.slow_since) = (None, None, None);
        }
        let Some((began, window)) = &self.window else {
            return;
        };
        let (requests, errors) = (
            window.requests() - window.dropped,
            window.errors() - window.dropped,
        );
        if errors > 0 {
            let since = *self.first_error.get_or_insert(now.wall);
            if self.errors.is_none()
                && is_error_rate_significant(errors, requests, self.usual.share())
            {
                let text = format!(
                    "{errors} of {requests} requests failed (5xx or no response) when the spike was detected."
                );
                let kind = ProblemKind::Errors;
                self.errors = Some(Spike { kind, since, text });
            }
        }
        let is_suspect = is_error_rate_elevated(errors, requests, self.usual.share());
        let length = now.mono.since(began.mono);
        // Extend a window whose error rate is elevated, since more requests may make it
        // significant.
        let needs_more = requests < WINDOW.1 || (is_suspect && self.errors.is_none());
        if length >= if needs_more { WINDOW_MAX } else { WINDOW.0 } {
            self.end_window(is_suspect, now);
        }
    }

    fn end_window(&mut self, is_suspect: bool, now: Now) {
        let Some((began, window)) = self.window.take() else {
            return;
        };
        self.first_error = None;
        self.errors.take_if(|_| !is_suspect);
        if self.errors.is_none() {
            self.usual.answers += window.requests() - window.dropped;
            self.usual.failed += window.errors() - window.dropped;
        }
        self.evaluate_latency(&window.times, began, now);
        if now.mono.since(self.halved.mono) >= HALF_LIFE {
            self.halved = now;
            (self.usual.answers, self.usual.failed) =
                (self.usual.answers / 2, self.usual.failed / 2);
            self.baseline_latency.halve();
        }
    }

    fn evaluate_latency(&mut self, times: &Histogram, began: Now, now: Now) {
        let baseline = self.baseline_latency.quantile(0.95);
        let slow =
            times.count() - times.count_up_to((baseline * SLOW_FACTOR).max(baseline + SLOW_MARGIN));
        if self.baseline_latency.count() < BASELINE_SAMPLES_MIN
            || slow < 5
            || slow * 5 < times.count()
        {
            (self.slow, self.slow_since) = (None, None);
            return self.baseline_latency.add(times);
        }
        match self.slow_since {
            None => self.slow_since = Some(began),
            Some(since) if now.mono.since(since.mono) >= HALF_LIFE => {
                (self.slow, self.slow_since, self.baseline_latency) = (None, None, times.clone());
            }
            Some(since) => {
                let (now, baseline) = (
                    times.quantile(0.95).as_millis(),
                    baseline.as_millis().max(1),
                );
                self.slow.get_or_insert_with(|| Spike {
                    kind: ProblemKind::Slow,
                    since: since.wall,
                    text: format!("p95 latency rose from {baseline} ms to {now} ms."),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;

    #[derive(Default)]
    struct TestDetector(SpikeDetector, u64);

    impl TestDetector {
        /// Feeds the same traffic for `seconds` seconds. Returns the open spikes with their start
        /// times.
        fn has(&mut self, seconds: u64, each: &MetricCounters) -> Vec<(ProblemKind, u64)> {
            for _ in 0..seconds {
                self.1 += 1;
                let (mono, wall) = (Mono(self.1 * 1_000_000_000), Wall(self.1 * 1000));
                self.0.observe(each, Now { mono, wall });
            }
            self.0
                .open()
                .map(|spike| (spike.kind, spike.since.0 / 1000))
                .collect()
        }
    }

    #[test]
    fn error_spike_is_detected_immediately_and_ends_on_recovery() {
        let mut site = TestDetector::default();
        assert_eq!(site.has(100, &sums(10, 5, 0)), []);
        assert_eq!(site.has(1, &sums(0, 5, 10)), [(ProblemKind::Errors, 101)]);
        assert_eq!(site.has(3600, &sums(5, 5, 5)), [(ProblemKind::Errors, 101)]);
        assert_eq!(site.has(25, &sums(10, 5, 0)), []);
    }

    #[test]
    fn dropped_requests_are_errors_but_not_a_spike() {
        let (meter, mut each) = (super::super::Meter::default(), sums(4, 5, 0));
        meter.count_dropped();
        each.add(&meter.take());
        assert_eq!((each.requests(), each.errors()), (5, 1));
        assert_eq!(TestDetector::default().has(100, &each), []);
    }

    #[test]
    fn few_or_baseline_errors_are_not_a_spike() {
        let mut site = TestDetector::default();
        assert_eq!(site.has(1, &sums(0, 5, 4)), []);
        assert_eq!(site.has(400, &MetricCounters::default()), []);
        assert_eq!(site.has(600, &sums(96, 5, 4)), []);
        assert_eq!(site.has(600, &sums(92, 5, 8)), []);
    }

    #[test]
    fn low_traffic_spike_is_detected_and_expires_without_requests() {
        let mut site = TestDetector::default();
        for _ in 0..6 {
            site.has(1, &sums(0, 5, 1));
            site.has(40, &MetricCounters::default());
        }
        assert_eq!(
            site.has(1, &MetricCounters::default()),
            [(ProblemKind::Errors, 1)]
        );
        assert_eq!(site.has(300, &MetricCounters::default()), []);
    }

    #[test]
    fn error_spike_ends_when_traffic_moves_to_other_nodes_and_resumes_with_the_next_error() {
        let mut site = TestDetector::default();
        assert_eq!(site.has(5, &sums(0, 5, 2)), [(ProblemKind::Errors, 1)]);
        assert_eq!(site.has(90, &MetricCounters::default()), []);
        assert_eq!(site.has(1, &sums(0, 5, 1)), [(ProblemKind::Errors, 1)]);
    }

    #[test]
    fn latency_spike_lasts_from_second_slow_window_until_it_is_the_baseline() {
        let mut site = TestDetector::default();
        assert_eq!(site.has(110, &sums(10, 20, 0)), []);
        assert_eq!(site.has(5, &sums(10, 900, 0)), [], "a cold start");
        assert_eq!(site.has(105, &sums(10, 20, 0)), []);
        assert_eq!(site.has(25, &sums(10, 900, 0)), [(ProblemKind::Slow, 221)]);
        assert_eq!(site.has(6 * 3600, &sums(10, 900, 0)), []);
    }
}
