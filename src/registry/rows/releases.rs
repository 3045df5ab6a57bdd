//! Registry rows for releases: two immutable rows each, with the project's target and previous
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_base::id::{CallId, ComponentName, NodeId, ProjectName, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Row, Write};
use maelstrom_deploy::plan::{Dependency, Plan};
use maelstrom_deploy::release::ProjectResources;
use maelstrom_model::Source;
use maelstrom_model::blob::Artifact;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component::{self, NodeBinding, Volume};
use maelstrom_model::image::UpdatePolicy;
use maelstrom_model::overrides::is_never;
use maelstrom_model::seed::{Resolution, Seed};
use maelstrom_model::snapshot::PolicyUpdate;
use maelstrom_model::{Component, ValidationErrors};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::previews::Preview;
use super::projects::ReleaseOwner;
use super::{Definitions, Rows};

mod manual;
mod parsed;
mod trial;
mod volumes;

pub use manual::{PAUSE_FIELDS, PROTECTION_FIELDS, set_field};
pub use parsed::ParsedDefinitions;
pub use trial::Trial;

/// The project states of releases, keyed by [`ReleaseSide::row_name`].
#[derive(Debug, Default)]
pub struct ReleaseRows(BTreeMap<String, Arc<ProjectState>>);

/// Selects a release's target or previous state.
#[derive(Debug, Clone, Copy)]
pub enum ReleaseSide {
    Target,
    Before,
}

impl ReleaseSide {
    pub fn row_name(self, owner: &impl Display, release: u64) -> String {
        let side = match self {
            Self::Target => "target",
            Self::Before => "before",
        };
        format!("{owner}/{release:016x}/{side}")
    }
}

/// A project's definitions at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectState {
    pub components: BTreeMap<ComponentName, DesiredComponent>,
    pub sources: BTreeMap<SourceName, Value>,
    /// The steps that lead to this state, if it is the target of a release.
    pub plan: Plan,
    /// The seeds of the components' mounts, by volume name.
    pub seeds: BTreeMap<String, Seed>,
    /// The answers to conflicts between seeds and existing volumes, by volume name.
    pub resolutions: BTreeMap<String, Resolution>,
    /// The volumes that must already exist.
    pub external_volumes: BTreeSet<String>,
    /// See `ProjectSpec::volumes_from` of the admin API.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes_from: BTreeSet<ComponentName>,
    /// The services with replicas, or in `volumes_from`, that an `allow_empty` has let rely on their
    /// image's volumes. Remembered, so that no script needs that flag for good.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub disposable: BTreeSet<ComponentName>,
    /// The node bindings that the plan chose.
    pub bindings: BTreeMap<ComponentName, NodeBinding>,
    /// The node of the direct services, and its name. A target's is written before the first of them
    /// changes.
    pub direct_node: Option<(NodeId, String)>,
    /// Snapshot settings by volume name. They are written when the release begins.
    pub policies: BTreeMap<String, PolicyUpdate>,
    /// Volumes that the plan showed as unprotected, whose failed snapshot does not stop the release.
    pub optional_snapshots: BTreeSet<String>,
    /// See `ProjectSpec::optional_sources` of the admin API. Only planning needs them.
    #[serde(skip)]
    pub optional_sources: BTreeSet<String>,
    /// Whether to remove project components absent from this state.
    pub prune: bool,
    /// See `ReleaseQuery::allow_empty` of the admin API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_empty: bool,
    pub host: Option<String>,
    /// See `ProjectSpec::hosts` of the admin API.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, String>,
    /// See `ProjectSpec::unrouted_ports` of the admin API.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unrouted_ports: BTreeMap<String, BTreeSet<u16>>,
    /// See `ProjectSpec::idle` of the admin API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<String>,
    /// See `ProjectSpec::failover` of the admin API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<String>,
    /// The duration of the project's lease, if it fails over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_lease: Option<std::time::Duration>,
    /// See `ProjectSpec::architecture` of the admin API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// Set in the targets of a preview. Its row is written when the release begins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<Preview>,
    /// The names of the variables and env files that the client provided.
    pub inputs: BTreeSet<String>,
    /// The encrypted files and variables of a new target. They are stored in a row of their own.
    #[serde(skip)]
    pub checkout: Option<Row>,
    #[serde(skip_serializing_if = "UpdatePolicy::is_default")]
    pub update: UpdatePolicy,
    /// Hashes of the notes that the client has shown.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub notes: BTreeSet<String>,
    /// Call ID with which the client can interrupt the `before` job. Single-component releases
    /// only.
    pub call: Option<CallId>,
    /// Whether to terminate the running instances of the requested component when it is written.
    pub ends_instances: bool,
}

/// Desired state of one component.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredComponent {
    pub service: String,
    /// The canonical document, with its `kind`.
    pub doc: Value,
    pub depends_on: BTreeMap<ComponentName, Dependency>,
    pub runs: bool,
    /// Whether the service declares a UDP port.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
    /// Component-scoped setting rows by name.
    pub settings: BTreeMap<String, SettingRow>,
    /// See [`maelstrom_model::overrides::OperatorOverrides::restarted`].
    #[serde(skip_serializing_if = "is_never")]
    pub restarted: Wall,
}

/// The row of a setting, still encrypted: its format, and its bytes in base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingRow(u16, String);

impl From<&Row> for SettingRow {
    fn from(row: &Row) -> Self {
        Self(row.format, BASE64_STANDARD.encode(&row.bytes))
    }
}

impl SettingRow {
    pub fn row(&self) -> Row {
        // Invalid base64 yields an empty row, which readers treat as corrupt.
        let bytes = BASE64_STANDARD.decode(&self.1).unwrap_or_default().into();
        let format = self.0;
        Row { format, bytes }
    }
}

impl ProjectState {
    pub fn parsed_sources(&self) -> impl Iterator<Item = Source> {
        let all = self.sources.iter();
        all.filter_map(|(name, doc)| Source::parse_stored(name, doc).ok())
    }

    /// Decodes the target of a release and its owner, if `write` stores one.
    pub(crate) fn target_of(write: &Write) -> Option<(ReleaseOwner, Self)> {
        if write.key.kind() != ReleaseRows::KIND {
            return None;
        }
        let row = write.row.as_ref()?;
        let (owner, _) = write.key.name().strip_suffix("/target")?.split_once('/')?;
        Some((
            owner.parse().ok()?,
            serde_json::from_slice(&row.bytes).ok()?,
        ))
    }

    /// The ID in [`Self::direct_node`].
    pub fn project_node(&self) -> Option<NodeId> {
        self.direct_node.as_ref().map(|(node, _)| *node)
    }

    pub fn members(&self) -> ProjectResources {
        let settings = self.components.iter().flat_map(|(component, wanted)| {
            let names = wanted.settings.keys();
            names.map(move |name| format!("{component}/{name}"))
        });
        ProjectResources {
            components: self.components.keys().cloned().collect(),
            sources: self.sources.keys().cloned().collect(),
            settings: settings.collect(),
        }
    }

    /// Returns the result of applying this state to `before`, including resources that
    /// are not pruned.
    pub fn applied_to(self, mut before: Self) -> Self {
        before
            .components
            .retain(|name, _| !self.prune && !self.components.contains_key(name));
        before.sources.retain(|name, doc| {
            Source::parse_stored(name, doc)
                .is_ok_and(|source| before.components.contains_key(&source.component))
        });

        before.components.extend(self.components);
        before.sources.extend(self.sources);
        before.seeds = self.seeds;
        before.host = self.host;
        before.hosts = self.hosts;
        before.unrouted_ports = self.unrouted_ports;
        before.idle = self.idle;
        before.failover = self.failover;
        before.failover_lease = self.failover_lease;
        before.architecture = self.architecture;
        before.inputs = self.inputs;
        before.notes = self.notes;
        before.update = self.update;
        before.policies = self.policies;
        before
    }

    /// Adds the ports whose routes in `applied`, the last release, were removed or changed by hand.
    pub fn remember_unrouted(&mut self, applied: &Self) {
        for (name, doc) in &applied.sources {
            if self.sources.get(name) != Some(doc)
                && let Ok(source) = Source::parse_stored(name, doc)
                && let Some(wanted) = applied.components.get(&source.component)
                && let Some(port) = source.shielded_port(u16::deserialize(&wanted.doc["port"]).ok())
            {
                let ports = self.unrouted_ports.entry(wanted.service.clone());
                ports.or_default().insert(port);
            }
        }
    }

    /// Iterates over the jobs that this state runs but does not define.
    pub fn external_jobs(&self) -> impl Iterator<Item = &ComponentName> {
        self.plan
            .jobs()
            .filter(|job| !self.components.contains_key(*job))
    }

    /// Whether a release of this state must keep each service with its data. A preview's is disposable.
    pub fn guards_data(&self) -> bool {
        !self.allow_empty && self.preview.is_none()
    }

    /// Whether a release of this state removes its project or component.
    pub fn is_removal(&self) -> bool {
        self.prune && self.components.is_empty()
    }

    pub fn mounts(&self) -> impl Iterator<Item = Volume> {
        let all = self.components.iter().filter_map(|(name, component)| {
            Component::parse_stored(name, &component.doc, &[]).ok()
        });
        all.flat_map(|component| component.volumes)
    }

    /// Iterates over the components' artifacts.
    pub fn artifacts(&self) -> impl Iterator<Item = Artifact> {
        self.definitions().flat_map(|it| it.artifacts())
    }

    /// The components, without the fields that this version does not know.
    pub fn definitions(&self) -> impl Iterator<Item = Component> {
        let all = self.components.iter();
        all.filter_map(|(name, component)| Component::parse_lossy(name, &component.doc))
    }
}

impl Rows for ReleaseRows {
    const KIND: Kind = Kind::RELEASE;
    type Name = String;
    type Value = Arc<ProjectState>;
    type Stored = ProjectState;

    fn read(_: &String, register: &Register) -> Option<Arc<ProjectState>> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, name: String, content: Option<Arc<ProjectState>>) {
        super::set(&mut definitions.releases.0, name, content);
    }
}

impl ReleaseRows {
    pub fn get(
        &self,
        owner: &impl Display,
        id: u64,
        side: ReleaseSide,
    ) -> Option<&Arc<ProjectState>> {
        self.0.get(&side.row_name(owner, id))
    }

    /// Iterates over the names of `owner`'s state rows.
    pub(super) fn of(&self, owner: &impl Display) -> impl Iterator<Item = &String> {
        let start = format!("{owner}/");
        let names = self.0.range(start.clone()..).map(|(name, _)| name);
        names.take_while(move |name| name.starts_with(&start))
    }

    pub(super) fn states_of(
        &self,
        owner: &impl Display,
    ) -> impl Iterator<Item = &Arc<ProjectState>> {
        self.of(owner).filter_map(|name| self.0.get(name))
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<ProjectState>> {
        self.0.values()
    }
}

impl Definitions {
    /// Returns the component that applying `wanted` would store.
    pub fn wanted(
        &self,
        name: &ComponentName,
        wanted: &DesiredComponent,
    ) -> Result<Component, ValidationErrors> {
        let new = Arc::unwrap_or_clone(self.parse(name, &wanted.doc)?);
        let Some(old) = self.component(name).map(|entry| &entry.value) else {
            return Ok(new);
        };

        // Earlier versions stored no `kind` for a worker that they had inferred.
        if old.kind == component::Kind::Worker
            && wanted.doc.get("kind").is_none()
            && new.may_be_worker()
        {
            let mut doc = wanted.doc.clone();
            doc["kind"] = serde_json::json!(component::Kind::Worker);
            if let Ok(worker) = Component::parse_stored(name, &doc, self.image_volumes.of(name)) {
                return Ok(worker.bound_like(old));
            }
        }
        Ok(new.bound_like(old))
    }

    /// Returns a component's current project-owned settings by name.
    pub fn member_settings(
        &self,
        component: &ComponentName,
        members: &ProjectResources,
    ) -> BTreeMap<String, SettingRow> {
        let row = |name: &maelstrom_model::cfg::CfgName| {
            let key = CfgKey {
                component: Some(component.clone()),
                name: name.clone(),
            };
            let row = self.settings.get(&key)?.row()?;
            members
                .settings
                .contains(&key.row_name())
                .then(|| (name.to_string(), row.into()))
        };
        self.settings.own(component).filter_map(row).collect()
    }

    /// Whether a component's definition or settings differ from `wanted`. An undo keeps the current
    /// registry credentials.
    pub fn differs(
        &self,
        name: &ComponentName,
        wanted: &DesiredComponent,
        members: &ProjectResources,
        is_undo: bool,
    ) -> bool {
        let Some(current) = self.component(name) else {
            return true;
        };
        let compare = || {
            let Ok(mut new) = self.wanted(name, wanted) else {
                return true;
            };
            if is_undo {
                new.inherit_credentials(&current.value);
            }
            current.value.to_doc() != new.to_doc()
        };

        current.value.overrides.restarted != wanted.restarted
            || self.compare_once(current, &wanted.doc, is_undo, compare)
            || self.member_settings(name, members) != wanted.settings
    }

    /// The state of a project as it runs, in the form of a target that changes nothing.
    pub fn running_state(&self, name: &ProjectName, members: &ProjectResources) -> ProjectState {
        let known = self.current_content(name).map(|content| &**content);
        let mut now = self.project_state(members, known.as_slice());
        now.prune = false;

        // A release of this state must not take manual fields for part of the file.
        let owner = ReleaseOwner::Project(name.clone());
        for (name, doc) in &mut now.sources {
            for (field, in_file) in self.manual_fields(&owner, &self.sources[name].value) {
                set_field(doc, field, in_file);
            }
        }
        if let Some(applied) = known {
            now.remember_unrouted(applied);
        }
        now
    }

    /// Returns the current state of `members`. `known` supplies metadata absent from definitions,
    /// such as ordering.
    pub fn project_state(
        &self,
        members: &ProjectResources,
        known: &[&ProjectState],
    ) -> ProjectState {
        let component = |name: &ComponentName| {
            let known = known
                .iter()
                .find_map(|content| content.components.get(name))
                .cloned()
                .unwrap_or_default();
            let doc = self.component(name)?.value.to_doc_with_kind();
            let settings = self.member_settings(name, members);
            Some((
                name.clone(),
                DesiredComponent {
                    doc,
                    settings,
                    restarted: self.overrides.of(name).restarted,
                    ..known
                },
            ))
        };
        let source =
            |name: &SourceName| Some((name.clone(), self.sources.get(name)?.value.to_doc()));

        let empty = ProjectState::default();
        let first = known.first().copied().unwrap_or(&empty);
        ProjectState {
            components: members.components.iter().filter_map(component).collect(),
            sources: members.sources.iter().filter_map(source).collect(),
            host: first.host.clone(),
            hosts: first.hosts.clone(),
            unrouted_ports: first.unrouted_ports.clone(),
            idle: first.idle.clone(),
            failover: first.failover.clone(),
            failover_lease: first.failover_lease,
            architecture: first.architecture.clone(),
            inputs: first.inputs.clone(),
            notes: first.notes.clone(),
            update: first.update.clone(),
            prune: true,
            ..ProjectState::default()
        }
    }
}

/// The project's sources that a release removes. Sources of unpruned orphan components are kept.
pub fn dropped_sources<'a>(
    present: impl Iterator<Item = &'a Source>,
    target: &ProjectState,
) -> impl Iterator<Item = &'a Source> {
    present.filter(|source| {
        let is_managed = target.prune || target.components.contains_key(&source.component);
        is_managed && !target.sources.contains_key(&source.name)
    })
}
