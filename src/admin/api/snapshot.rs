//! API types for volume snapshots, their settings, and long-running volume operations.

use maelstrom_base::time::millis;
use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::snapshot::{SnapshotPolicy, Trigger};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::Open;

/// A point-in-time copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotView {
    /// Shared by the volumes of a project's recovery point.
    pub id: String,
    pub volume: String,
    pub taken: String,
    /// When the volume was last seen to have exactly this content.
    pub verified: String,
    pub trigger: Open<Trigger>,
    /// The number of the release that the data belongs to, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u32>,
    /// Allocated size of the volume.
    pub bytes: u64,
    /// How long the volume's containers were frozen. Absent if no freeze was needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze_ms: Option<u64>,
    /// Whether the tables of a Postgres were copied before the freeze, by its online backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub online: bool,
    /// The locations of intact, available replicas: node names, or `off-site`.
    pub stored_on: Vec<String>,
    /// The nodes that store a replica but are down.
    #[serde(default)]
    pub unavailable_on: Vec<String>,
    /// The locations of replicas that are missing or failed verification.
    pub damaged_on: Vec<String>,
    /// When the snapshot will be deleted. Present if its volume was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// If this is the last snapshot before a second container wrote to the volume, or to another one
    /// of its project: the name of that container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_second_writer: Option<String>,
}

/// Query parameters for listing snapshots.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotQuery {
    /// The name of a volume, which may have been deleted. Defaults to all volumes.
    pub volume: Option<String>,
}

/// The snapshot settings of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotPolicyView {
    /// Interval between snapshots. Absent if automatic snapshots are turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    pub keep_ms: u64,
    pub max_freeze_ms: u64,
}

impl From<SnapshotPolicy> for SnapshotPolicyView {
    fn from(policy: SnapshotPolicy) -> Self {
        Self {
            every_ms: policy.every.map(millis),
            keep_ms: millis(policy.keep),
            max_freeze_ms: millis(policy.max_freeze),
        }
    }
}

/// The snapshot status of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProtectionView {
    /// When the volume last matched a snapshot that is reachable on another node or off-site. Losing
    /// the volume's node loses the writes since then. Absent if there is no such snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backed_up_at: Option<String>,
    /// Why the last attempt stored no snapshot or too few replicas, or why none is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why the last attempt could not use the online backup of a large Postgres, and needed a longer pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub online_refusal: Option<String>,
    /// What `psql` has printed about that.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub online_output: ProgramOutput,
    /// The latest snapshot. If the volume's node is down or removed, the latest one stored
    /// elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotView>,
    pub policy: SnapshotPolicyView,
}

/// Why a volume's node did not report the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum NodeOutage {
    /// The node is alive, but it or its container engine did not respond.
    Unresponsive,
    Down,
    Removed,
}

/// The status of a volume operation. It runs on one node and is aborted if that node's daemon stops.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationView {
    pub id: String,
    /// The name of the node that runs the operation.
    pub node: String,
    pub volumes: Vec<String>,
    pub state: Open<OperationState>,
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
    /// Whether the snapshot or the restored data is in place. Only an upload is left, which the node
    /// completes even after a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub applied: bool,
}

/// The state of a volume operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OperationState {
    #[default]
    Running,
    Succeeded,
    Failed,
}
