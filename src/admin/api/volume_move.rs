//! API types for moving a volume to another node.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::Open;

/// Query parameters for moving a volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct MoveQuery {
    /// The name or ID of the destination node.
    pub node: String,
}

/// The status of a volume move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMoveView {
    /// A per-volume sequence number of the move. 0 if the volume is already on the destination
    /// node.
    pub number: u64,
    pub state: Open<MoveState>,
    /// The name of the source node.
    pub from: String,
    pub to: String,
    /// The volumes that move together.
    pub volumes: Vec<String>,
    /// The components that mount the moving volumes.
    pub components: Vec<String>,
    /// Bytes copied so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The failure reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The phase of a volume move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MoveState {
    /// The destination node is pulling images, and gets the data so far. The components are still running.
    Preparing,
    /// The instances are stopping.
    Stopping,
    Copying,
    /// The source node is down. The move cannot end until it returns.
    Stalled,
    /// The move failed; the volumes remain on the source node.
    Failed,
    Done,
}

/// Volumes on a draining node that should move together, such as those of one project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProposedMove {
    pub volumes: Vec<String>,
    /// Set in place of `volumes` for a project that only its published ports keep on the node.
    pub project: Option<String>,
    /// The components whose clients must be pointed to the new node.
    pub publishers: Vec<String>,
    /// The destination node: its name, or its ID if the name is ambiguous. Absent if the volumes
    /// cannot move.
    pub to: Option<String>,
    /// The reason why the volumes cannot move.
    pub problem: Option<String>,
}
