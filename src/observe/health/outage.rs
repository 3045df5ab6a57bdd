//! The failure detector: finds outages in the [`Outcomes`] of one component on one entry node.
//!
//! The thresholds are absolute, so it needs no baseline and never accepts a lasting outage as normal.

use std::collections::VecDeque;
use std::time::Duration;

use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::alert::ProblemKind;

use crate::outcomes::Outcomes;

/// Time for which requests must keep failing. Together with the 10 s for which alerts are grouped,
/// it leaves a margin to notify within a minute.
const SUSTAINED: Duration = Duration::from_secs(25);

/// Length of the sliding window. With little traffic, it grows to hold [`WINDOW_REQUESTS`].
const WINDOW: Duration = Duration::from_secs(15);
const WINDOW_REQUESTS: u64 = 6;

/// Minimum number of failed requests in the window for a problem.
const FAILURES_MIN: u64 = 3;

/// Percentages of requests at which a problem opens, and below which it is resolved.
pub const OUTAGE_PERCENT: u64 = 25;
const RESOLVE_PERCENT: u64 = 15;

/// Time without a failure after which a problem is resolved, if a request has succeeded since and
/// if none has been sent.
const RECOVERY_TIME: Duration = Duration::from_secs(20);
const SILENCE_TIME: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    requests: u64,
    failed: u64,
    shed: u64,
}

/// A period of failures, from the first one until their share drops.
#[derive(Debug)]
struct Episode {
    began: Now,
    last_failure: Mono,
    /// The ticks with requests, newest first.
    window: VecDeque<(Mono, Counts)>,
    sum: Counts,
    /// Set once the episode is a problem.
    kind: Option<ProblemKind>,
    error: String,
}

impl Episode {
    /// Advances the window.
    fn slide(&mut self, new: Counts, now: Mono) {
        if new.requests > 0 {
            self.window.push_front((now, new));
        }

        let mut sum = Counts::default();
        self.window.retain(|(at, counts)| {
            let is_kept = now.since(*at) < WINDOW || sum.requests < WINDOW_REQUESTS;
            if is_kept {
                sum.requests += counts.requests;
                sum.failed += counts.failed;
                sum.shed += counts.shed;
            }
            is_kept
        });
        self.sum = sum;
    }

    fn percent(&self) -> u64 {
        self.sum.failed * 100 / self.sum.requests.max(1)
    }

    fn is_over(&self, now: Mono) -> bool {
        let has_succeeded = self
            .window
            .front()
            .is_some_and(|(at, _)| *at > self.last_failure);
        let quiet = if has_succeeded {
            RECOVERY_TIME
        } else {
            SILENCE_TIME
        };
        self.percent() < RESOLVE_PERCENT || now.since(self.last_failure) >= quiet
    }
}

/// Detects that a large share of the requests keeps failing.
#[derive(Debug, Default)]
pub struct OutageDetector(Option<Episode>);

impl OutageDetector {
    /// Adds the outcomes of one tick.
    pub fn observe(&mut self, outcomes: Outcomes, now: Now) {
        if let Some(error) = outcomes.error {
            let episode = self.0.get_or_insert_with(|| Episode {
                began: now,
                last_failure: now.mono,
                window: VecDeque::new(),
                sum: Counts::default(),
                kind: None,
                error: String::new(),
            });
            episode.last_failure = now.mono;
            episode.error = error;
        }

        let Some(episode) = &mut self.0 else {
            return;
        };
        let new = Counts {
            requests: outcomes.succeeded + outcomes.failed,
            failed: outcomes.failed,
            shed: outcomes.shed,
        };
        episode.slide(new, now.mono);

        let Counts { failed, shed, .. } = episode.sum;
        if episode.is_over(now.mono) {
            self.0 = None;
        } else if failed >= FAILURES_MIN
            && episode.percent() >= OUTAGE_PERCENT
            && episode.last_failure.since(episode.began.mono) >= SUSTAINED
        {
            episode.kind.get_or_insert(if shed * 2 > failed {
                ProblemKind::Overloaded
            } else {
                ProblemKind::Errors
            });
        }
    }

    /// Whether the detector has no state, and can be dropped.
    pub fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the kind, start time and description of the open problem. `node` is this node's name.
    pub fn problem(&self, node: &str) -> Option<(ProblemKind, Wall, String)> {
        let episode = self.0.as_ref()?;
        let kind = episode.kind?;
        let percent = episode.percent();
        let error = &episode.error;
        let text = format!(
            "{percent}% of recent requests through node {node} failed. Last error: {error}."
        );
        Some((kind, episode.began.wall, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the successes and failures of each second to a detector, and returns the seconds in
    /// which it has a problem of `kind`.
    fn open(kind: ProblemKind, traffic: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let mut detector = OutageDetector::default();
        let has_problem = |second: &u64| {
            let (succeeded, failed) = traffic(*second);
            let outcomes = Outcomes {
                succeeded,
                failed,
                shed: failed * u64::from(kind == ProblemKind::Overloaded),
                error: (failed > 0).then(|| "HTTP 500".to_owned()),
            };
            let now = Now {
                mono: Mono(0).after(Duration::from_secs(*second)),
                wall: Wall(second * 1000),
            };
            detector.observe(outcomes, now);
            detector.problem("n0").is_some_and(|found| found.0 == kind)
        };
        (0..400).filter(has_problem).collect()
    }

    #[test]
    fn a_lasting_outage_opens_within_30_seconds_and_closes_within_30() {
        for kind in [ProblemKind::Errors, ProblemKind::Overloaded] {
            // Seconds between requests, and the successes and failures of each during the outage.
            for (period, outage) in [(1, (0, 100)), (1, (1, 1)), (1, (7, 3)), (10, (0, 1))] {
                let open = open(kind, |second| match second {
                    _ if second % period != 0 => (0, 0),
                    100..200 => outage,
                    _ => (1, 0),
                });
                let first = open[0];
                let last = open[open.len() - 1];
                assert!((125..=130).contains(&first), "{outage:?}: {first}");
                assert!((199..225).contains(&last), "{outage:?}: {last}");
                assert_eq!(open.len() as u64, last - first + 1, "it flapped");
            }
        }
    }

    #[test]
    fn brief_or_rare_failures_are_no_problem() {
        let traffic: [fn(u64) -> (u64, u64); 4] = [
            // A database restart.
            |second| {
                if (100..120).contains(&second) {
                    (0, 50)
                } else {
                    (50, 0)
                }
            },
            // A scanner on a quiet site.
            |second| (second % 2, u64::from((100..108).contains(&second))),
            // A path that answers 503 by design.
            |_| (8, 1),
            // One failed request, and no other.
            |second| (0, u64::from(second == 100)),
        ];
        for (index, traffic) in traffic.into_iter().enumerate() {
            assert_eq!(open(ProblemKind::Errors, traffic), [0; 0], "{index}");
        }
    }

    #[test]
    fn a_problem_expires_without_traffic() {
        let open = open(ProblemKind::Errors, |second| (0, u64::from(second <= 100)));
        assert_eq!(open.last(), Some(&189));
    }
}
