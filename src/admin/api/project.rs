//! Projects and blobs in the admin API.

use std::collections::{BTreeMap, BTreeSet};

pub use maelstrom_deploy::plan::{Condition, Dependency};
use maelstrom_model::image::{ImagePin, UpdatePolicy};
use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::seed::OnConflict;
use maelstrom_model::snapshot::PolicyUpdate;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::query::flag;
use crate::api::{
    Checkout, ComponentDefinition, Open, OperationView, ServiceStatus, SourceDefinition,
};

/// The complete desired state of a project.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProjectSpec {
    /// The project's components, keyed by name.
    pub components: BTreeMap<String, ComponentSpec>,
    /// The project's event source definitions, keyed by name.
    #[schema(value_type = BTreeMap<String, SourceDefinition>)]
    pub sources: BTreeMap<String, Value>,
    /// The TCP sources among `sources` that stand for published ports. One whose port is taken is left
    /// out with a warning, unless it is deployed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub optional_sources: BTreeSet<String>,
    /// The headers of schedules to store encrypted, by source. See `encrypted_env` of a component.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub encrypted_headers: BTreeMap<String, BTreeSet<String>>,
    /// The volumes that must already exist. The release is rejected if one is missing.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub external_volumes: BTreeSet<String>,
    /// The components whose volumes others are meant to mount. The release fails if the image of one
    /// declares a further volume.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes_from: BTreeSet<String>,
    /// Snapshot settings by volume name. Omitted volumes and fields keep their current settings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshot_policies: BTreeMap<String, PolicyUpdate>,
    /// The host name of the project, which is remembered for its next release.
    pub host: Option<String>,
    /// Each value of `maelctl deploy --host`, with the `SERVICE[:PORT]` to which it has led, or with
    /// an empty string. They are remembered for the next release. `sources` are what takes effect.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, String>,
    /// The container ports that have lost their route, by service. They are remembered so that
    /// `maelctl deploy` does not publish them. The `publish` fields of the components are what takes effect.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unrouted_ports: BTreeMap<String, BTreeSet<u16>>,
    /// The value of `maelctl deploy --idle`, which is remembered for the next release. The `sleep`
    /// fields of the components are what takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<String>,
    /// The value of `maelctl deploy --failover`, which is remembered for the next release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<String>,
    /// Turns failover on: the most writes that the loss of the project's node may cost, from 60 to 3600
    /// seconds. A preview ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_seconds: Option<u64>,
    /// The CPU architecture of the uploaded images, such as `amd64`. The project prefers such a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// The variables, env files and flags that `maelctl deploy` requires for the next release.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub inputs: BTreeSet<String>,
    /// The files and variables from which the spec was made. If omitted, the stored ones are kept, unless
    /// the spec changes a variable. A preview keeps none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkout: Option<Checkout>,
    #[serde(skip_serializing_if = "UpdatePolicy::is_default")]
    pub update: UpdatePolicy,
    /// Hashes of the notes that the client has shown, and omits for the next release.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub notes: BTreeSet<String>,
    /// Makes the project a preview, which is isolated from other projects and is
    /// deleted with its volumes after this time. Its name must have the form `PROJECT--NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview_ttl_seconds: Option<u64>,
}

impl PlannedChange {
    /// Whether it only follows from the change of another service, and has no effect of its own.
    pub fn is_incidental(&self) -> bool {
        self.fields.is_empty() && self.keeps_instances
    }
}

impl ProjectSpec {
    /// Separates a project's name from its preview's, so that a token's scope can cover only previews.
    pub const PREVIEW_SEPARATOR: &str = "--";

    /// Maximum components per project. The largest of 98 real-world compose files has 57 services.
    pub const COMPONENTS_MAX: usize = 200;
}

/// One component of a project.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ComponentSpec {
    /// The service name within the project.
    pub service: String,
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
    /// The components that this one waits for before it is updated, by name.
    pub depends_on: BTreeMap<String, Dependency>,
    /// Whether the component is a job that runs in every release that changes the job or one of its
    /// dependents.
    pub runs: bool,
    /// Whether an unchanged image tag gets the digest that its registry has now. By default it does,
    /// unless a service with that tag keeps data in a volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull: Option<bool>,
    /// Whether the image is an uploaded copy of a registry's. Unlike a build, it is then held as `pull` says.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stand_in: bool,
    /// Whether the service declares a UDP port, which the service mesh cannot carry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
    /// Component-scoped secrets, in base64. `null` keeps the stored value. Always `null` in
    /// responses.
    pub secrets: BTreeMap<String, Option<String>>,
    /// The variables of the definition's `env` to store encrypted. Unlike `secrets`, a rollback reverts
    /// them. Responses show such a value as `(encrypted)`, which in a request keeps it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub encrypted_env: BTreeSet<String>,
}

impl std::fmt::Debug for ComponentSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ComponentSpec({})", self.service)
    }
}

/// Query parameters for starting a release.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseQuery {
    /// Return the plan without applying it.
    #[serde(deserialize_with = "flag")]
    pub dry_run: bool,
    /// Remove components that the project created but no longer defines, and allow hostnames to be
    /// dropped. Volumes are kept.
    #[serde(deserialize_with = "flag")]
    pub prune: bool,
    /// The `base` of a previously fetched plan. The request fails with 409 if the plan has changed.
    pub base: Option<String>,
    /// For an undo, the number of the release to restore.
    pub to: Option<u32>,
    /// For an undo, the ID of a release in progress that a deploy replaces. The request fails with
    /// 409 if that release may be migrating data, or another one is in progress.
    pub replace: Option<String>,
    /// The git commit to record in the history.
    pub commit: Option<String>,
    /// The client's project directory, which is compared with that of Docker Compose on the nodes.
    pub directory: Option<String>,
    /// Skip the volume snapshots that precede a migration or an image change.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub no_snapshot: bool,
    /// Let services start on empty or outdated volumes. By default, such a release is refused.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub allow_empty: bool,
    /// Let a new entry of `hosts` lead to a service without the protection that another hostname gives it.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub open_routes: bool,
    /// The variables that may return to a credential which a release has replaced, separated by commas.
    pub reuse: Option<String>,
    /// What happens to mounted files that have changed both locally and in their volume. By default,
    /// a release fails with 409, and an undo keeps the volume's version.
    #[param(inline)]
    pub on_conflict: Option<OnConflict>,
}

/// The changes that a release makes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectPlan {
    pub name: String,
    /// The planned changes. Empty if the project is up to date.
    pub changes: Vec<PlannedChange>,
    /// The volumes and host paths that pin the project's components, with their nodes.
    #[serde(default)]
    pub volumes: Vec<PlannedVolume>,
    /// The direct services, which run together on the project's Docker networks.
    #[serde(default)]
    pub direct: Vec<String>,
    /// The name of their node. Absent if no node can run them now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The other components, which are reached through the service mesh.
    #[serde(default)]
    pub mesh: Vec<String>,
    /// What the user must act on.
    pub warnings: Vec<String>,
    /// What is worth knowing, but needs no action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// What the project newly gets from outside, as `KIND:NAME`, followed by `@PROJECT` if it has an
    /// owner. The kinds are `volume`, `network`, `secret`, `hostname`, `component` for calls, `name`
    /// for the logs and image volumes of a removed component, `aws-credentials` for a queue that is
    /// read with those of the nodes, and `queue` for one that another project reads, or on another
    /// server outside AWS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outside: Vec<String>,
    /// Whether the request encrypts values that the project has stored in plain text. That is not one of
    /// the `changes`, and restarts nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts: bool,
    /// Whether the spec's `checkout` differs from the stored one. It is stored even without `changes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stores_checkout: bool,
    /// The images for which no registry has returned a digest.
    pub unresolved: Vec<String>,
    /// Those of them that their registry may have, each with the reason why it has not answered.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub registry_errors: BTreeMap<String, String>,
    /// The image that each component gets. To deploy exactly these, copy their fields into the definitions.
    /// With `pinned: null`, a tag is not looked up again either.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, ImagePin>,
    /// A token that identifies this plan and the cluster state it was computed from.
    pub base: String,
    /// For an undo, the release that it restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_to: Option<u32>,
    /// The ID of the release, if one has begun. In a dry run, that of a release in progress, which
    /// an undo must end first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
}

/// The location of a volume or host path after a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedVolume {
    /// The volume name or host path.
    pub name: String,
    /// The name of the node that stores the data.
    pub node: String,
    pub node_id: String,
    /// Whether the node does not have the data yet.
    pub new: bool,
    /// Whether `name` is a host path.
    pub host_path: bool,
    /// Whether the release takes a snapshot before it changes anything.
    pub snapshot: bool,
    /// Why the data is not protected by snapshots. If set, a failed snapshot does not stop the release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedChange {
    pub action: Open<PlannedAction>,
    /// The kind of the changed resource: `component`, `source`, `volume` or `project`.
    pub kind: String,
    pub name: String,
    /// The changed fields. Potentially secret values are omitted.
    pub fields: Vec<String>,
    /// The effect of the change, as a sentence fragment.
    pub effect: String,
    /// Whether this changes a component, but does nothing to its instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_instances: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PlannedAction {
    Create,
    Change,
    Remove,
    /// Run a job whose definition is unchanged.
    Run,
}

/// A project with its latest release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectView {
    pub name: String,
    #[serde(default)]
    pub status: Open<ProjectStatus>,
    pub state: Open<ReleaseState>,
    /// The number of the latest release.
    pub number: u32,
    /// The ID of the latest release.
    pub release: String,
    /// Whether the latest release is an undo.
    pub undo: bool,
    pub began_at: String,
    /// For a preview, when it is deleted with its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The reason the latest release was aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last lines of the program that `problem` is about.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    /// The component that caused the release to fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    /// Whether the latest release has failed and was left in place.
    #[serde(default)]
    pub halted: bool,
    /// The host name of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The remembered values of `maelctl deploy --host`, each with its `SERVICE[:PORT]`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, String>,
    /// The remembered value of `maelctl deploy --idle`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle: Option<String>,
    /// The remembered value of `maelctl deploy --failover`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_flag: Option<String>,
    /// Omitted unless failover is turned on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverView>,
    /// Omitted unless the images update themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updates: Option<UpdatesView>,
    /// For a project that sleeps, what used it last, such as `GET /feed from 192.0.2.7`. Omitted in
    /// lists, like the next two fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_by: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_at: Option<String>,
    /// When the project sleeps without further use. Omitted while it is in use or asleep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleeps_at: Option<String>,
    /// Whether the project is asleep or going to sleep. Its next use wakes it.
    #[serde(default)]
    pub asleep: bool,
    /// The variables, env files and flags that `maelctl deploy` requires for the next release.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub inputs: BTreeSet<String>,
    /// The components that the latest release could not roll back, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<String, String>,
    /// What the latest release has not failed for, but did not go as the file says.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The HTTP status with which each routed service answered the probe of the latest release.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub answers: BTreeMap<String, u16>,
    /// What the release in progress is waiting for, apart from its `components`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
    /// The outcome of each finished pre-release snapshot, by volume name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshots: BTreeMap<String, String>,
    /// The pre-release snapshot in progress. Omitted in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationView>,
    /// After a failure or a rollback, the commands that restore volumes from their pre-release snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_commands: Vec<String>,
    /// The jobs that have yet to run again after a restore, each with the number of its failed runs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_jobs: BTreeMap<String, u32>,
    /// The volumes that the project mounts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
    pub components: BTreeMap<String, ServiceStatus>,
    /// A description of each event source's trigger.
    pub sources: BTreeMap<String, String>,
}

/// Whether a project would survive the loss of its node without a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailoverView {
    /// The most writes that a failover loses.
    pub lease_seconds: u64,
    pub ready: bool,
    /// The state and its reason, such as `not ready, because a release is in progress`.
    pub text: String,
}

/// The scheduled updates of a project's images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpdatesView {
    pub schedule: String,
    /// When the tags were last looked up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_at: Option<String>,
    /// The services whose tag has a newer image that is not deployed, each with the reason.
    pub held: BTreeMap<String, String>,
    /// Why the last check was incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An entry in the history of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseView {
    pub number: u32,
    pub state: Open<ReleaseState>,
    /// Whether this release is in place: it is the latest that has succeeded or halted.
    pub current: bool,
    pub began_at: String,
    pub author: Option<String>,
    /// The git commit, with `-dirty` if tracked files were modified.
    pub commit: Option<String>,
    /// For an undo, the release that it restored.
    pub undo_to: Option<u32>,
    /// The reason the release was rolled back.
    pub problem: Option<String>,
    /// The last lines of the program that `problem` is about.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    /// One line for each component or event source that the release changes, without potentially
    /// secret values. Empty for a rolled-back release that is no longer the latest.
    #[serde(default)]
    pub changes: Vec<String>,
}

/// A set of blobs, identified by digest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlobList {
    /// Blob sizes in bytes, by digest.
    pub blobs: BTreeMap<String, u64>,
}

/// What a project is doing now, whatever became of its latest release.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ProjectStatus {
    #[default]
    Running,
    Starting,
    Asleep,
    Stopped,
    /// Some services are stopped, failing or short of instances.
    Degraded,
    /// None of its routed services can serve, or none at all if it has no route.
    Down,
}

/// The state of a project's latest release: `failed` once it has been rolled back, or has halted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ReleaseState {
    Rolling,
    GoingBack,
    Done,
    Failed,
}

/// Explains one of [`ProjectView::restore_commands`] to the user.
pub fn restore_advice(command: &str) -> String {
    format!(
        "volume data was not rolled back; if you also need to restore the pre-release snapshot, \
         which discards all later writes, run `{command}`"
    )
}
