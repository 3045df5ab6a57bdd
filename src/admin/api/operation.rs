//! API types for long-running volume operations, such as snapshots and restores.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The status of a volume operation. It runs on one node and is aborted if that node's daemon stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationView {
    pub id: String,
    /// The name of the node that runs the operation.
    pub node: String,
    pub volumes: Vec<String>,
    pub state: OperationState,
    /// A description of the current step.
    pub phase: String,
    /// Bytes processed in the current step.
    pub bytes: u64,
    /// Expected bytes of the current step, if known.
    pub total: Option<u64>,
    /// The ID of the snapshot that the operation has taken, if any.
    pub snapshot: Option<String>,
    pub warnings: Vec<String>,
    /// The failure reason.
    pub error: Option<String>,
    /// Whether a shutdown or an upgrade caused the failure, so that a retry may succeed.
    pub interrupted: bool,
}

/// The state of a volume operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    Running,
    Succeeded,
    Failed,
}
