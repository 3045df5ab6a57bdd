//! Detects error and latency spikes relative to a component's baseline on this node.
//!
//! Requests are evaluated in windows large enough to be significant. Windows without a spike feed
//! the baseline.

use std::time::Duration;

use super::{Histogram, Sums};
use crate::base::time::{Now, Wall};
use crate::model::alert::ProblemKind;
use crate::model::trial::{Usual, is_too_many, is_unusual};

/// Minimum duration and request count of a window. It closes regardless after [`WINDOW_MAX`].
const WINDOW: (Duration, u64) = (Duration::from_secs(10), 20);
const WINDOW_MAX: Duration = Duration::from_secs(300);

/// A response is slow if it exceeds the baseline p95 both by this factor and by [`SLOW_LEAST`].
const SLOW_FACTOR: u32 = 3;
const SLOW_LEAST: Duration = Duration::from_millis(100);

/// Minimum samples for a latency baseline.
const KNOWN_AFTER: u64 = 100;

/// Half-life of the baseline. A latency spike that lasts this long becomes the new baseline.
const HALF_LIFE: Duration = Duration::from_secs(6 * 3600);

/// A period of elevated errors or latency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wave {
    pub kind: ProblemKind,
    pub since: Wall,
    /// Description of the measurements that triggered detection.
    pub text: String,
}

#[derive(Debug, Default)]
pub(super) struct Waves {
    /// The current window and the time of its first request.
    window: Option<(Now, Sums)>,
    first_error: Option<Wall>,
    usual: Usual,
    usual_times: Histogram,
    halved: Now,
    errors: Option<Wave>,
    /// Start of the current run of slow windows. A single one may be just a cold start.
    slow_since: Option<Now>,
    slow: Option<Wave>,
    last_request: Now,
}

impl Waves {
    pub(super) fn open(&self) -> impl Iterator<Item = &Wave> {
        self.errors.iter().chain(&self.slow)
    }

    /// Adds the requests since the last call.
    pub(super) fn observe(&mut self, sums: &Sums, now: Now) {
        if sums.requests() > 0 {
            self.last_request = now;
            self.window
                .get_or_insert_with(|| (now, Sums::default()))
                .1
                .append(sums);
        } else if now.mono.since(self.last_request.mono) >= WINDOW_MAX {
            (self.errors, self.slow, self.slow_since) = (None, None, None);
        }
        let Some((began, window)) = &self.window else {
            return;
        };
        let (requests, errors) = (window.requests(), window.errors());
        if errors > 0 {
            let since = *self.first_error.get_or_insert(now.wall);
            if self.errors.is_none() && is_too_many(errors, requests, self.usual.share()) {
                let text =
                    format!("At first, {errors} of {requests} requests got a 5xx or no answer.");
                let kind = ProblemKind::Errors;
                self.errors = Some(Wave { kind, since, text });
            }
        }
        let is_suspect = is_unusual(errors, requests, self.usual.share());
        let length = now.mono.since(began.mono);
        // Keep a suspicious window open, since its errors may yet become significant.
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
            self.usual.answers += window.requests();
            self.usual.failed += window.errors();
        }
        self.judge_times(&window.times, began, now);
        if now.mono.since(self.halved.mono) >= HALF_LIFE {
            self.halved = now;
            (self.usual.answers, self.usual.failed) =
                (self.usual.answers / 2, self.usual.failed / 2);
            self.usual_times.halve();
        }
    }

    fn judge_times(&mut self, times: &Histogram, began: Now, now: Now) {
        let usual = self.usual_times.quantile(0.95);
        let slow = times.count() - times.count_up_to((usual * SLOW_FACTOR).max(usual + SLOW_LEAST));
        if self.usual_times.count() < KNOWN_AFTER || slow < 5 || slow * 5 < times.count() {
            (self.slow, self.slow_since) = (None, None);
            return self.usual_times.add(times);
        }
        match self.slow_since {
            None => self.slow_since = Some(began),
            Some(since) if now.mono.since(since.mono) >= HALF_LIFE => {
                (self.slow, self.slow_since, self.usual_times) = (None, None, times.clone());
            }
            Some(since) => {
                let (now, usual) = (times.quantile(0.95).as_millis(), usual.as_millis().max(1));
                self.slow.get_or_insert_with(|| Wave {
                    kind: ProblemKind::Slow,
                    since: since.wall,
                    text: format!("Its p95 rose from {usual} ms to {now} ms."),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;
    use crate::base::time::Mono;

    #[derive(Default)]
    struct Site(Waves, u64);

    impl Site {
        /// Feeds the same traffic for `seconds` seconds. Returns the open spikes with their start
        /// times.
        fn has(&mut self, seconds: u64, each: &Sums) -> Vec<(ProblemKind, u64)> {
            for _ in 0..seconds {
                self.1 += 1;
                let (mono, wall) = (Mono(self.1 * 1_000_000_000), Wall(self.1 * 1000));
                self.0.observe(each, Now { mono, wall });
            }
            self.0
                .open()
                .map(|wave| (wave.kind, wave.since.0 / 1000))
                .collect()
        }
    }

    #[test]
    fn a_wave_of_errors_is_noticed_at_once_and_is_over_when_good_answers_follow() {
        let mut site = Site::default();
        assert_eq!(site.has(100, &sums(10, 5, 0)), []);
        assert_eq!(site.has(1, &sums(0, 5, 10)), [(ProblemKind::Errors, 101)]);
        assert_eq!(site.has(3600, &sums(5, 5, 5)), [(ProblemKind::Errors, 101)]);
        assert_eq!(site.has(25, &sums(10, 5, 0)), []);
    }

    #[test]
    fn a_few_errors_and_the_usual_ones_are_no_wave() {
        let mut site = Site::default();
        assert_eq!(site.has(1, &sums(0, 5, 4)), []);
        assert_eq!(site.has(400, &Sums::default()), []);
        assert_eq!(site.has(600, &sums(96, 5, 4)), []);
        assert_eq!(site.has(600, &sums(92, 5, 8)), []);
    }

    #[test]
    fn a_quiet_site_that_fails_is_noticed_too_and_is_forgotten_when_nobody_comes() {
        let mut site = Site::default();
        for _ in 0..6 {
            site.has(1, &sums(0, 5, 1));
            site.has(40, &Sums::default());
        }
        assert_eq!(site.has(1, &Sums::default()), [(ProblemKind::Errors, 1)]);
        assert_eq!(site.has(300, &Sums::default()), []);
    }

    #[test]
    fn a_component_is_slow_from_its_second_slow_window_until_that_is_usual() {
        let mut site = Site::default();
        assert_eq!(site.has(110, &sums(10, 20, 0)), []);
        assert_eq!(site.has(5, &sums(10, 900, 0)), [], "a cold start");
        assert_eq!(site.has(105, &sums(10, 20, 0)), []);
        assert_eq!(site.has(25, &sums(10, 900, 0)), [(ProblemKind::Slow, 221)]);
        assert_eq!(site.has(6 * 3600, &sums(10, 900, 0)), []);
    }
}
