//! Projects and blobs in the admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use crate::admin::api::{ComponentDefinition, SourceDefinition};

/// All that a project is to consist of.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProjectSpec {
    /// By the name of the component.
    pub components: BTreeMap<String, ComponentSpec>,
    /// The definitions of its event sources, by name.
    #[schema(value_type = BTreeMap<String, SourceDefinition>)]
    pub sources: BTreeMap<String, Value>,
    /// For volumes that do not exist yet, the digest of a blob that fills them: a tar archive with the folder
    /// `volumes/NAME`.
    pub seeds: BTreeMap<String, String>,
    /// The host name of the project, which is remembered for its next release.
    pub host: Option<String>,
}

/// One component of a project.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ComponentSpec {
    /// Its name within the project.
    pub service: String,
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
    /// The components that are ready, or have run, before this one is changed.
    pub after: Vec<String>,
    /// Whether it is a job that runs in each release that changes it, or a component that comes after it.
    pub runs: bool,
    /// Its own secrets, in base64. `null` keeps the value that the cluster has; answers have no other.
    pub secrets: BTreeMap<String, Option<String>>,
}

impl std::fmt::Debug for ComponentSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ComponentSpec({})", self.service)
    }
}

/// Of a request that begins a release.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct ReleaseQuery {
    /// Answer with the plan, and change nothing.
    pub dry_run: bool,
    /// Remove the components that the project has put and no longer has. Their volumes stay.
    pub prune: bool,
    /// The `base` of a plan. If the release would now be another one, the answer is 409.
    pub base: Option<String>,
    /// For an undo, the number of the release to restore.
    pub to: Option<u32>,
    /// The git commit to record in the history.
    pub commit: Option<String>,
}

/// What a release changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectPlan {
    pub name: String,
    /// Empty if the project is as it should be.
    pub changes: Vec<PlannedChange>,
    pub warnings: Vec<String>,
    /// Images that the node has found in no registry.
    pub unresolved: Vec<String>,
    /// Identifies this plan, with the state on which it is based.
    pub base: String,
    /// The ID of the release, if one has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedChange {
    pub action: Action,
    /// `component` or `source`.
    pub kind: String,
    pub name: String,
    /// What differs. Values that may be secret are left out.
    pub fields: Vec<String>,
    /// What the change does, as the end of a sentence.
    pub effect: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Create,
    Change,
    Remove,
    /// A job runs, whose definition stays as it is.
    Run,
}

/// A project with its latest release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectView {
    pub name: String,
    pub state: ReleaseState,
    /// The number of the latest release.
    pub number: u32,
    /// The ID of the latest release.
    pub release: String,
    /// Whether the latest release is an undo.
    pub undo: bool,
    pub began_at: String,
    /// Why the latest release was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The component that has that problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    /// The host name of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// What the rollback of the latest release has left in place, with the reason for each component.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<String, String>,
    /// What the release in progress is waiting for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
    /// For each component, how it is in a few words.
    pub components: BTreeMap<String, String>,
    /// For each event source, what it listens to.
    pub sources: BTreeMap<String, String>,
}

/// An entry in the history of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseView {
    pub number: u32,
    pub state: ReleaseState,
    /// Whether it is the last release that succeeded.
    pub current: bool,
    pub began_at: String,
    pub author: Option<String>,
    /// The git commit, with `-dirty` if tracked files were modified.
    pub commit: Option<String>,
    /// For an undo, the release that it restored.
    pub undo_to: Option<u32>,
    /// Why it was rolled back.
    pub problem: Option<String>,
}

/// Blobs by their digests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlobList {
    /// The size of each in bytes.
    pub blobs: BTreeMap<String, u64>,
}

/// The state of a project's latest release: `failed` once it has been rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ReleaseState {
    Rolling,
    GoingBack,
    Done,
    Failed,
}
