//! Detects outages and overload from the [`Outcomes`] of one component on one entry node.
//!
//! The thresholds are absolute, so unlike spike detection, this needs no baseline and never accepts
//! a lasting outage as normal.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::time::{Mono, Now, Wall};
use crate::model::alert::ProblemKind;
use crate::observe::outcomes::{FAILURE_EXPIRY, OVERDUE_TICKS, Outcomes, Unanswered};

/// Time for which requests must keep failing. Together with the 10 s until a request is overdue
/// and the 10 s for which alerts are grouped, it leaves a margin to notify within a minute.
const SUSTAINED: Duration = Duration::from_secs(25);

/// Length of the sliding window. With little traffic, it grows to hold [`WINDOW_REQUESTS`].
const WINDOW: Duration = Duration::from_secs(15);
const WINDOW_REQUESTS: u64 = 6;

/// Minimum number of failed or overdue requests for a problem.
const FAILURES_MIN: u64 = 3;

/// Percentages of requests at which a problem opens, and below which it is resolved.
const OUTAGE_PERCENT: (u64, u64) = (50, 25);
const OVERLOAD_PERCENT: (u64, u64) = (5, 1);

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    good: u64,
    bad: u64,
    /// Possible long polls, which count as failures only while no request succeeds.
    ambiguous: u64,
}

/// A period of failures, from the first one until their ratio drops.
#[derive(Debug)]
struct Episode {
    began: Now,
    last_failure: Mono,
    window: VecDeque<(Mono, Counts)>,
    failures: u64,
    requests: u64,
    is_firing: bool,
    reason: Option<String>,
}

impl Episode {
    /// Adds a tick. Returns the episode that is in progress afterwards.
    fn update(
        episode: Option<Self>,
        (new, overdue): (Counts, Unanswered),
        reason: Option<String>,
        (opens, resolves): (u64, u64),
        now: Now,
    ) -> Option<Self> {
        let has_failures = new.bad + new.ambiguous + overdue.unexpected + overdue.ambiguous > 0;
        let mut this = episode.or_else(|| {
            has_failures.then(|| Self {
                began: now,
                last_failure: now.mono,
                window: VecDeque::new(),
                failures: 0,
                requests: 0,
                is_firing: false,
                reason: None,
            })
        })?;
        if has_failures {
            this.last_failure = now.mono;
        }
        if reason.is_some() {
            this.reason = reason;
        }
        let sum = this.slide(new, now.mono);
        this.failures = sum.bad + overdue.unexpected;
        if sum.good == 0 {
            this.failures += sum.ambiguous + overdue.ambiguous;
        }
        this.requests = this.failures + sum.good;
        this.is_firing |= this.failures >= FAILURES_MIN
            && this.failures * 100 >= this.requests * opens
            && this.last_failure.since(this.began.mono) >= SUSTAINED;
        let is_over = this.failures * 100 < this.requests * resolves
            || now.mono.since(this.last_failure) >= FAILURE_EXPIRY;
        (!is_over).then_some(this)
    }

    /// Advances the window, and returns its sum.
    fn slide(&mut self, new: Counts, now: Mono) -> Counts {
        if new.good + new.bad + new.ambiguous > 0 {
            self.window.push_front((now, new));
        }
        let mut sum = Counts::default();
        self.window.retain(|(at, counts)| {
            let is_kept =
                now.since(*at) < WINDOW || sum.good + sum.bad + sum.ambiguous < WINDOW_REQUESTS;
            if is_kept {
                sum.good += counts.good;
                sum.bad += counts.bad;
                sum.ambiguous += counts.ambiguous;
            }
            is_kept
        });
        sum
    }
}

/// Detects that most requests fail, or that requests are being shed.
#[derive(Debug, Default)]
pub struct OutageDetector {
    outage: Option<Episode>,
    overload: Option<Episode>,
}

impl OutageDetector {
    /// Adds the outcomes of one tick.
    pub fn observe(&mut self, outcomes: Outcomes, now: Now) {
        let failed = Counts {
            good: outcomes.succeeded,
            bad: outcomes.failed + outcomes.abandoned.unexpected,
            ambiguous: outcomes.abandoned.ambiguous,
        };
        let shed = Counts {
            good: failed.good + failed.bad,
            bad: outcomes.shed,
            ambiguous: 0,
        };
        let (failed, shed) = ((failed, outcomes.overdue), (shed, Unanswered::default()));
        self.outage = Episode::update(
            self.outage.take(),
            failed,
            outcomes.error,
            OUTAGE_PERCENT,
            now,
        );
        self.overload = Episode::update(
            self.overload.take(),
            shed,
            outcomes.limit,
            OVERLOAD_PERCENT,
            now,
        );
    }

    /// Whether the detector has no state, and can be dropped.
    pub fn is_idle(&self) -> bool {
        self.outage.is_none() && self.overload.is_none()
    }

    /// Returns the kind, start time and description of each open problem. `node` is this node's name.
    pub fn problems(&self, node: &str) -> Vec<(ProblemKind, Wall, String)> {
        let episodes = [
            (ProblemKind::Errors, &self.outage),
            (ProblemKind::Overloaded, &self.overload),
        ];
        let problems = episodes.into_iter().filter_map(|(kind, episode)| {
            let episode = episode.as_ref().filter(|episode| episode.is_firing)?;
            let what = match &episode.reason {
                Some(limit) if kind == ProblemKind::Overloaded => {
                    format!("were rejected due to overload: {limit}")
                }
                Some(error) => format!("failed. Last error: {error}"),
                None => {
                    format!("got no response within {OVERDUE_TICKS} s or before the client gave up")
                }
            };
            let percent = (episode.failures * 100)
                .checked_div(episode.requests)
                .unwrap_or(100);
            let text = format!("{percent}% of recent requests through node {node} {what}.");
            Some((kind, episode.began.wall, text))
        });
        problems.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::outcomes::Expectation::{Fast, Unknown};
    use crate::observe::outcomes::OutcomeTracker;

    /// Runs `traffic` every second for an hour. Returns the first problem's kind, and the first and
    /// last second in which a problem was open.
    fn detect(traffic: impl Fn(&OutcomeTracker, u64)) -> Option<(ProblemKind, u64, u64)> {
        let (tracker, mut detector) = (OutcomeTracker::default(), OutageDetector::default());
        let mut found = None;
        for second in 0..3600 {
            traffic(&tracker, second);
            let (mono, wall) = (Mono(second * 1_000_000_000), Wall(second * 1000));
            detector.observe(tracker.advance(), Now { mono, wall });
            for (kind, ..) in detector.problems("n1") {
                found.get_or_insert((kind, second, second)).2 = second;
            }
        }
        found
    }

    #[test]
    fn an_outage_needs_no_baseline_and_little_traffic() {
        let found = detect(|tracker, second| match second % 9 {
            0 | 3 => tracker.record_failure(String::new),
            6 => tracker.record_success(),
            _ => {}
        });
        assert_eq!(found, Some((ProblemKind::Errors, 27, 3599)));
    }

    #[test]
    fn a_hang_is_detected_with_impatient_and_patient_clients() {
        for expectation in [Fast, Unknown] {
            let impatient = detect(|tracker, second| match second {
                100..200 => tracker.record_abandoned(expectation),
                _ => (0..100).for_each(|_| tracker.record_success()),
            });
            assert_eq!(impatient, Some((ProblemKind::Errors, 125, 199)));
            let patient = detect(|tracker, _| _ = tracker.begin_wait(expectation));
            assert_eq!(patient, Some((ProblemKind::Errors, 34, 3599)));
        }
    }

    #[test]
    fn long_polls_occasional_cancellations_and_short_bursts_are_no_problem() {
        let polls = detect(|tracker, second| {
            let _open = tracker.begin_wait(Unknown);
            tracker.record_abandoned(Unknown);
            match second % 15 {
                0 | 3 | 6 | 9 => tracker.record_success(),
                12 => tracker.record_abandoned(Fast),
                _ => {}
            }
        });
        let burst = detect(|tracker, second| {
            if second < 20 {
                tracker.record_failure(String::new);
                tracker.record_shed("max is 1");
            }
        });
        assert_eq!((polls, burst), (None, None));
    }

    #[test]
    fn shedding_is_overload_and_expires_without_traffic() {
        let found = detect(|tracker, second| {
            if second <= 100 {
                tracker.record_success();
                (0..9).for_each(|_| tracker.record_shed("max is 1"));
            }
        });
        assert_eq!(found, Some((ProblemKind::Overloaded, 25, 189)));
    }
}
