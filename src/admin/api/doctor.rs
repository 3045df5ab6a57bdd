//! The results of `maelctl doctor`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Open, Verdict};

/// The results of all diagnostic checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Diagnosis {
    /// `problems` if a check failed, and otherwise `unknown` if a check was inconclusive.
    pub verdict: Open<Verdict>,
    pub checks: Vec<CheckResult>,
}

impl Diagnosis {
    pub fn new(mut checks: Vec<CheckResult>) -> Self {
        checks.sort_by(|a, b| (&a.check, &a.subject).cmp(&(&b.check, &b.subject)));
        let state = |check: &CheckResult| check.state.known().unwrap_or(CheckState::Unknown);
        let verdict = match checks.iter().map(state).max() {
            Some(CheckState::Failed) => Verdict::Problems,
            Some(CheckState::Ok) => Verdict::Healthy,
            Some(CheckState::Unknown | CheckState::Skipped) | None => Verdict::Unknown,
        };
        Self {
            verdict: verdict.into(),
            checks,
        }
    }
}

/// The result of one check of one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckResult {
    pub check: Open<CheckKind>,
    /// The name of the node, host or other resource that was checked.
    pub subject: String,
    pub state: Open<CheckState>,
    pub detail: String,
    /// What to do. Present if the state is `failed` or `unknown`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// What was checked. `status` covers the remaining problems that `maelctl status` reports.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    ToSchema,
    strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum CheckKind {
    Node,
    Udp,
    Clock,
    Docker,
    Disk,
    Snapshots,
    Dns,
    Certificate,
    Status,
}

/// The outcome of a check, in order of severity. A `skipped` check does not apply to its subject.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    ToSchema,
    strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum CheckState {
    Skipped,
    Ok,
    Unknown,
    Failed,
}
