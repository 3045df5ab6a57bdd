//! The runs of schedules in the admin API.

use maelstrom_cron::history::{RunState, RunTrigger};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Open;

/// A run of a schedule, or one attempt at it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunView {
    /// The run id, shared by all attempts and sent in the `Maelstrom-Run-Id` header.
    pub run: String,
    /// The scheduled time, or the request time of a manual run.
    pub planned_at: String,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    pub cause: Open<RunTrigger>,
    pub status: Open<RunState>,
    /// When the request was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    /// When the end of the run was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    /// The name or id of the node that sent the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The instance that responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The response status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u16>,
    /// The reason the run failed or was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The tail of the response body. May contain control characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}
