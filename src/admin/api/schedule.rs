//! The runs of schedules in the admin API.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::source::cron::history::{Cause, RunState};

/// A run of a schedule, or one attempt at it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunView {
    /// The same for all attempts, and in the header `Maelstrom-Run-Id` of their requests.
    pub run: String,
    /// The planned time of the run; for a manual run, when it was requested.
    pub planned_at: String,
    /// Counts from 1.
    pub attempt: u32,
    pub cause: Cause,
    pub status: RunState,
    /// When the request was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    /// When the end of the run was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    /// The name or id of the node that sent the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The instance that answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The status of the answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u16>,
    /// Why the run failed or was skipped, in a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The end of the answer's body. It may contain control characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

/// When a schedule runs next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NextView {
    /// The name of the event source.
    pub name: String,
    /// The cron expression.
    pub schedule: String,
    /// The time zone of the expression.
    pub timezone: String,
    /// The version of the time zone database.
    pub zone_data: String,
    pub enabled: bool,
    /// How long after its planned time a run starts.
    pub jitter_ms: u64,
    /// RFC 3339 with the offset of the time zone.
    pub times: Vec<String>,
}
