//! The request counts by which a new revision is judged during its bake time.
//!
//! Each node reports its counts to the component's owner, where `deploy::decide` evaluates their sum.
//! See `docs/guides/deploy-and-roll-back.md`.

use serde::{Deserialize, Serialize};

/// Failures by which a new revision must exceed what [`BASELINE_FACTOR`] allows.
const EXCESS_FAILURES: f64 = 5.0;

/// Multiple of the old revision's error rate that a new one may have, which absorbs chance.
const BASELINE_FACTOR: f64 = 2.0;

/// Error rate below which a busy revision never fails.
const ERROR_RATE_MIN: f64 = 0.05;

/// The requests that were sent to a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    /// All requests, including those that still wait for their response.
    pub requests: u64,
    /// Requests that ended before a timeout and before their client gave up.
    pub answered: u64,
    /// Requests that got a server error or timed out.
    pub failed: u64,
}

impl RequestCounts {
    /// The counts that were added since `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: with(self.requests, other.requests),
            answered: with(self.answered, other.answered),
            failed: with(self.failed, other.failed),
        }
    }
}

/// The counts of the current revision and its predecessor, on one node or on all.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BakeReport {
    /// The fingerprint of the current revision.
    pub version: String,
    pub new: RequestCounts,
    /// The counts of the previous revision in up to a minute before the change.
    pub old: RequestCounts,
}

impl BakeReport {
    /// Adds up the reports about the revision with this fingerprint.
    pub fn sum<'a>(version: &str, reports: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self {
            version: version.to_owned(),
            ..Self::default()
        };
        for report in reports
            .into_iter()
            .filter(|report| report.version == version)
        {
            sum.new = sum.new.combine(report.new, u64::saturating_add);
            sum.old = sum.old.combine(report.old, u64::saturating_add);
        }
        sum
    }

    /// Whether the error rate is clearly above that of the previous revision.
    pub fn is_failing(&self) -> bool {
        let failed = self.new.failed as f64;
        let requests = self.new.requests as f64;
        let old_rate = self.old.failed as f64 / self.old.requests.max(1) as f64;
        failed >= EXCESS_FAILURES + BASELINE_FACTOR * old_rate * requests
            && failed >= ERROR_RATE_MIN * requests
    }

    /// Whether `now` differs enough from `self` to be republished. Small counts are reported on
    /// every change, larger ones on changes of more than an eighth.
    pub fn differs(&self, now: &Self) -> bool {
        let counts_of = |Self { new, .. }: &Self| [new.requests, new.answered, new.failed];
        let mut counts = counts_of(self).into_iter().zip(counts_of(now));
        self.version != now.version || counts.any(|(known, now)| known.abs_diff(now) > known / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_fails_only_clearly_above_the_old_error_rate() {
        let counts = |(failed, requests)| RequestCounts {
            requests,
            answered: requests,
            failed,
        };
        for (new, old, is_failing) in [
            ((5, 5), (0, 0), true),
            ((5, 10), (0, 100), true),
            ((4, 4), (0, 100), false),
            // Rare errors of a busy service.
            ((40, 1000), (0, 4000), false),
            // A path that answers 503 by design.
            ((6, 20), (60, 540), false),
            ((60, 130), (60, 540), true),
            // An outage that began before the release.
            ((100, 100), (50, 100), false),
        ] {
            let report = BakeReport {
                new: counts(new),
                old: counts(old),
                ..BakeReport::default()
            };
            assert_eq!(report.is_failing(), is_failing, "{report:?}");
        }
    }
}
