//! API types for restoring volumes.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ProjectName;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::query::flag;

/// Selects the volumes and snapshots of a restore. Exactly one of `volumes`, `project`, `from` and
/// `all` is required. A volume is *lost* if it is missing or its node is unavailable.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreSelector {
    pub volumes: Vec<String>,
    /// Selects a project's lost volumes. Selects all of its volumes if none is lost or `at` is set.
    pub project: Option<String>,
    /// Selects the lost volumes of the node with this name or ID.
    pub from: Option<String>,
    /// Selects all lost volumes.
    pub all: bool,
    /// A snapshot ID, or a timestamp that selects the last snapshot up to that time.
    pub at: Option<String>,
    /// The name or ID of the target node.
    pub node: Option<String>,
    /// Restores the only selected volume under this new name. With `project`, names the project that
    /// gets clones of all its volumes, which requires the admin role.
    pub clone_as: Option<String>,
    /// Repeats the project of `clone_as`, to replace its volumes even if they are no earlier clones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace: Option<String>,
    /// Recreates lost volumes that have no snapshot as empty volumes.
    pub allow_empty: bool,
    /// Proceeds without a quorum. Requires the admin role.
    pub force: bool,
}

/// The result of a dry run.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RestorePlan {
    pub steps: Vec<RestoreStep>,
    /// The reasons why some of the selected volumes cannot be restored.
    pub skipped: Vec<String>,
    pub warnings: Vec<String>,
}

/// Volumes that one operation restores on one node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RestoreStep {
    /// The name of the target node.
    pub node: String,
    pub node_id: String,
    pub volumes: Vec<RestoredVolume>,
    /// The project that uses the volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The project that owns the volumes from now on, if they are clones of another project's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloned_as: Option<String>,
    /// The components that mount the volumes or move with them, whose instances are stopped.
    pub components: Vec<String>,
    /// The services that must be ready afterwards, once their project is awake.
    pub restarted: BTreeSet<String>,
    /// The jobs that the restored data has missed. They run again before their dependents start.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub jobs: BTreeSet<String>,
}

impl RestoreStep {
    /// The project that gets clones of another's volumes, and the source of each.
    pub fn project_clones(&self) -> Option<(ProjectName, BTreeMap<String, String>)> {
        let project = self.cloned_as.as_ref()?.parse().ok()?;
        let sources = self
            .volumes
            .iter()
            .filter_map(|it| Some((it.name.clone(), it.source()?.clone())));
        Some((project, sources.collect()))
    }
}

/// One volume of a restore.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RestoredVolume {
    pub name: String,
    pub content: VolumeContent,
    /// The name of the volume's current node. Absent for a new or deleted volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Whether the volume is missing or its node is unavailable.
    pub lost: bool,
    /// Identifies the volume's current node and restore epoch. The restore is rejected if either
    /// has changed since the dry run.
    pub version: String,
}

impl RestoredVolume {
    /// The volume whose snapshot this one receives.
    pub fn source(&self) -> Option<&String> {
        match &self.content {
            VolumeContent::Snapshot { volume, .. } => Some(volume),
            VolumeContent::Empty => None,
        }
    }

    /// Whether an intact volume goes back to its own past, in place. That often undoes a migration, so
    /// no job runs again.
    pub fn is_rewound_on(&self, node: &String) -> bool {
        !self.lost && self.from.as_ref() == Some(node) && self.source() == Some(&self.name)
    }
}

/// The data that a volume receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum VolumeContent {
    Snapshot {
        /// The volume that the snapshot was taken of.
        volume: String,
        id: String,
        created_at: String,
        /// When the volume last matched the snapshot. Later changes are lost.
        verified_at: String,
        /// The number of the release that the data belongs to, if known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        release: Option<u32>,
    },
    Empty,
}

/// Query parameters for starting a restore.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreQuery {
    /// Proceeds without a quorum. Requires the admin role.
    #[serde(deserialize_with = "flag")]
    pub force: bool,
    /// Replaces existing data without taking a snapshot of it first.
    #[serde(deserialize_with = "flag")]
    pub no_snapshot: bool,
}
