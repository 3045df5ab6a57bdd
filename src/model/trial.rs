//! Bake time of a new revision: per-node reports and error thresholds.
//!
//! `deploy::analysis` evaluates the reports of all nodes. `docs/monitoring.md` explains the rule.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Minimum failure count that is considered significant.
const FAILED_LEAST: f64 = 5.0;

/// Minimum error ratio that is considered elevated.
const SHARE_LEAST: f64 = 0.05;

/// Multiple of the baseline error ratio that is considered elevated.
const FACTOR: f64 = 3.0;

/// Number of distinct failing clients needed to rule out a single misbehaving client.
pub const CLIENTS: usize = 3;

/// Window of recent responses in which three failures indicate an outage that predates the release.
pub const LAST_ANSWERS: u64 = 20;

/// Number of responses that a bake with failures collects, unless [`TRIAL_MAX`] expires first.
pub const TRIAL_ANSWERS: u64 = 100;
pub const TRIAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Whether the error ratio is high, both absolutely and relative to the baseline.
pub fn is_unusual(failed: u64, all: u64, usual_share: f64) -> bool {
    failed > 0 && failed as f64 >= all as f64 * SHARE_LEAST.max(FACTOR * usual_share)
}

/// Whether the error ratio is elevated and the failure count is significant.
pub fn is_too_many(failed: u64, all: u64, usual_share: f64) -> bool {
    is_unusual(failed, all, usual_share)
        && failed as f64 >= FAILED_LEAST + FACTOR * usual_share * all as f64
}

/// Response counts of a revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tally {
    /// Responses with a status below 500.
    pub good: u64,
    pub failed: u64,
    /// Hashes of the first [`CLIENTS`] clients whose requests failed.
    pub clients: BTreeSet<u16>,
    /// Failed requests retried on the standby, and how many of those failed again.
    pub asked: u64,
    pub failed_too: u64,
}

impl Tally {
    pub fn answers(&self) -> u64 {
        self.good.saturating_add(self.failed)
    }
}

/// A component's baseline response counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usual {
    pub answers: u64,
    pub failed: u64,
    /// Failures among the most recent [`LAST_ANSWERS`] responses.
    pub last_failed: u64,
}

impl Usual {
    /// Returns the smoothed error ratio, with a prior of 1 %.
    pub fn share(&self) -> f64 {
        (self.failed as f64 + 1.0) / (self.answers as f64 + 100.0)
    }
}

/// Bake progress on one node, timed from the first response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Warm-up of caches and connection pools: failures count only if nothing succeeds.
    #[default]
    WarmUp,
    Counting,
    /// Running long enough that a single client's failures count, if nothing has succeeded.
    Long,
    Over,
}

/// A node's bake report for the current revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TrialReport {
    /// The fingerprint of the revision.
    pub version: String,
    pub stage: Stage,
    pub tally: Tally,
    /// Fingerprint of the baseline revision. Empty if the node has not run one.
    pub before: String,
    pub usual: Usual,
}

impl TrialReport {
    /// Whether `now` differs enough from `self` to be republished. Small counts are reported on
    /// every change, larger ones on changes of more than an eighth.
    pub fn differs(&self, now: &Self) -> bool {
        let counts =
            |Self { tally, .. }: &Self| [tally.good, tally.failed, tally.asked, tally.failed_too];
        let mut counts = counts(self).into_iter().zip(counts(now));
        (&self.version, self.stage) != (&now.version, now.stage)
            || self.tally.clients != now.tally.clients
            || counts.any(|(known, now)| known.abs_diff(now) > known / 8)
    }
}
