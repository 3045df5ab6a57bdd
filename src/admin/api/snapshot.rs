//! API types for volume snapshots and their settings.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::base::time::millis;
use crate::model::snapshot::{SnapshotPolicy, Trigger};

/// A point-in-time copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotView {
    /// Volumes that were captured together share the ID.
    pub id: String,
    pub volume: String,
    pub taken: String,
    /// When the volume was last seen to have exactly this content.
    pub verified: String,
    pub trigger: Trigger,
    /// Allocated size of the volume.
    pub bytes: u64,
    /// How long the volume's containers were frozen. Absent if no freeze was needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze_ms: Option<u64>,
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
}

/// Query parameters for listing snapshots.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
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
