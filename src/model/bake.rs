//! Bake time of a new revision: per-node reports and error thresholds.
//!
//! `deploy::analysis` evaluates the reports of all nodes. See `docs/guides/deploy-and-roll-back.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Minimum failure count that is considered significant.
pub const MIN_FAILURES: f64 = 5.0;

/// Minimum error ratio that is considered elevated.
const MIN_ERROR_RATIO: f64 = 0.05;

/// Multiple of the baseline error ratio that is considered elevated.
const BASELINE_FACTOR: f64 = 3.0;

/// Number of distinct failing clients needed to rule out a single misbehaving client.
pub const MIN_FAILING_CLIENTS: usize = 3;

/// Window of recent responses in which three failures indicate an outage that predates the release.
pub const RECENT_RESPONSES: u64 = 20;

/// Number of responses to collect before ending a bake time that has seen failures, unless
/// [`BAKE_TIME_MAX`] expires first.
pub const BAKE_RESPONSES: u64 = 100;
pub const BAKE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Whether the error ratio is high, both absolutely and relative to the baseline.
pub fn is_error_rate_elevated(failed: u64, all: u64, baseline_ratio: f64) -> bool {
    failed > 0
        && failed as f64 >= all as f64 * MIN_ERROR_RATIO.max(BASELINE_FACTOR * baseline_ratio)
}

/// Whether the error ratio is elevated and the failure count is significant.
pub fn is_error_rate_significant(failed: u64, all: u64, baseline_ratio: f64) -> bool {
    is_error_rate_elevated(failed, all, baseline_ratio)
        && failed as f64 >= MIN_FAILURES + BASELINE_FACTOR * baseline_ratio * all as f64
}

/// Whether the last `all` responses have too few failures for `earlier_ratio` to still apply. A
/// steady error rate satisfies this by chance about once in 10,000 times.
pub fn has_error_rate_dropped(failed: u64, all: u64, earlier_ratio: f64) -> bool {
    all >= RECENT_RESPONSES
        && earlier_ratio * all as f64 >= 2.0 * MIN_FAILURES + BASELINE_FACTOR * failed as f64
}

/// Response counts of a revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResponseCounts {
    /// Responses with a status below 500.
    pub good: u64,
    pub failed: u64,
    /// Hashes of the first [`MIN_FAILING_CLIENTS`] clients whose requests failed.
    pub clients: BTreeSet<u16>,
    /// Failed requests retried on the standby, and how many of those failed again.
    pub asked: u64,
    pub failed_too: u64,
    /// Retries that are still in flight. They count toward `failed_too` until they succeed.
    pub pending: u64,
}

impl ResponseCounts {
    /// Whether nothing has succeeded, and the standby appears to fail mainly because it has not
    /// responded yet. It may still be draining a backlog.
    pub fn awaits_standby(&self) -> bool {
        self.good == 0 && self.pending > self.failed_too / 2
    }

    pub fn responses(&self) -> u64 {
        self.good.saturating_add(self.failed)
    }
}

/// A component's baseline response counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ErrorBaseline {
    pub answers: u64,
    pub failed: u64,
    /// Failures among the most recent [`RECENT_RESPONSES`] responses.
    pub last_failed: u64,
}

impl ErrorBaseline {
    /// Returns the smoothed error ratio, with a prior of 1 %.
    pub fn share(&self) -> f64 {
        (self.failed as f64 + 1.0) / (self.answers as f64 + 100.0)
    }
}

/// Bake progress on one node, timed from the first response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BakeStage {
    /// Warm-up of caches and connection pools: failures count only if nothing succeeds.
    #[default]
    WarmUp,
    Counting,
    /// The bake has run long enough that a single client's failures count, provided that no request
    /// has succeeded.
    Long,
    Over,
}

/// A node's bake report for the current revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BakeReport {
    /// The fingerprint of the revision.
    pub version: String,
    pub stage: BakeStage,
    pub tally: ResponseCounts,
    /// Fingerprint of the baseline revision. Empty if the node has not run one.
    pub before: String,
    pub usual: ErrorBaseline,
}

impl BakeReport {
    /// Whether `now` differs enough from `self` to be republished. Small counts are reported on
    /// every change, larger ones on changes of more than an eighth.
    pub fn differs(&self, now: &Self) -> bool {
        let counts =
            |Self { tally, .. }: &Self| [tally.good, tally.failed, tally.asked, tally.failed_too];
        let mut counts = counts(self).into_iter().zip(counts(now));
        (&self.version, self.stage) != (&now.version, now.stage)
            || self.tally.clients != now.tally.clients
            || self.tally.awaits_standby() != now.tally.awaits_standby()
            || counts.any(|(known, now)| known.abs_diff(now) > known / 8)
    }
}
