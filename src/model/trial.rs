//! The trial of a new revision: what a node reports of its answers, and when failures are too many.
//!
//! `rollout::answers` decides by the reports of all nodes. `docs/monitoring.md` gives the rule and its reasons.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Fewer failures may be chance.
const FAILED_LEAST: f64 = 5.0;

/// A smaller share of failures is no reason to act.
const SHARE_LEAST: f64 = 0.05;

/// How many times the usual share of failures is too much.
const FACTOR: f64 = 3.0;

/// So many clients that got errors are more than one stubborn client.
pub const CLIENTS: usize = 3;

/// So many last answers show an outage that began before a release, if three of them failed.
pub const LAST_ANSWERS: u64 = 20;

/// A trial with some failures lasts for so many answers, but for [`TRIAL_MAX`] at most.
pub const TRIAL_ANSWERS: u64 = 100;
pub const TRIAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Whether the share of failures is high, also compared with the usual one.
pub fn is_unusual(failed: u64, all: u64, usual_share: f64) -> bool {
    failed > 0 && failed as f64 >= all as f64 * SHARE_LEAST.max(FACTOR * usual_share)
}

/// The same, and they are too many to be chance.
pub fn is_too_many(failed: u64, all: u64, usual_share: f64) -> bool {
    is_unusual(failed, all, usual_share)
        && failed as f64 >= FAILED_LEAST + FACTOR * usual_share * all as f64
}

/// The answers of a revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tally {
    /// Answers with a status below 500.
    pub good: u64,
    pub failed: u64,
    /// Hashes of the first [`CLIENTS`] clients whose requests failed.
    pub clients: BTreeSet<u16>,
    /// How many of the failed requests the standby got, and how many of those it failed too.
    pub asked: u64,
    pub failed_too: u64,
}

impl Tally {
    pub fn answers(&self) -> u64 {
        self.good.saturating_add(self.failed)
    }
}

/// How a component has answered before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usual {
    pub answers: u64,
    pub failed: u64,
    /// How many of the [`LAST_ANSWERS`] failed.
    pub last_failed: u64,
}

impl Usual {
    /// The share of failures. Without answers it is 1 %.
    pub fn share(&self) -> f64 {
        (self.failed as f64 + 1.0) / (self.answers as f64 + 100.0)
    }
}

/// How far the trial on one node is. Its time begins with the first answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Caches fill and pools connect: failures count only if nothing succeeds.
    #[default]
    WarmUp,
    Counting,
    /// It has lasted so long that the failures of one client count, if nothing has succeeded.
    Long,
    Over,
}

/// What a node reports of the trial of the current revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TrialReport {
    /// The fingerprint of the revision.
    pub version: String,
    pub stage: Stage,
    pub tally: Tally,
    /// The fingerprint of the revision that is the measure, and its answers. Empty if the node has not run one.
    pub before: String,
    pub usual: Usual,
}

impl TrialReport {
    /// Whether an owner that knows `self` must be told of `now`: the first failures count one by one, and then
    /// changes of more than an eighth.
    pub fn differs(&self, now: &Self) -> bool {
        let counts =
            |Self { tally, .. }: &Self| [tally.good, tally.failed, tally.asked, tally.failed_too];
        let mut counts = counts(self).into_iter().zip(counts(now));
        (&self.version, self.stage) != (&now.version, now.stage)
            || self.tally.clients != now.tally.clients
            || counts.any(|(known, now)| known.abs_diff(now) > known / 8)
    }
}
