//! The move of a volume to another node.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Of a request to move a volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct MoveQuery {
    /// The name or ID of the node that gets the volume.
    pub node: String,
}

/// A move of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveView {
    /// Higher than that of each earlier move of the volume. 0 if it is on the node already.
    pub number: u64,
    pub state: MoveState,
    /// The names of the two nodes.
    pub from: String,
    pub to: String,
    /// The volumes that move together.
    pub volumes: Vec<String>,
    /// The components that mount them.
    pub components: Vec<String>,
    /// How much was copied so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// How far a move is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    /// The new node fetches images. The components still run.
    Preparing,
    /// The instances stop.
    Stopping,
    Copying,
    /// The node that has the volumes is down. The move ends when that node is back.
    Stalled,
    /// The volumes are where they were.
    Failed,
    Done,
}
