//! Registry rows for projects, and the edits that advance a release. `deploy::release` defines how
//! siblings merge.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NameError, ProjectName};
use maelstrom_crdt::row::ROW_MAX;
use maelstrom_crdt::{Kind, Register, Write, WritePrecondition};
use maelstrom_deploy::release::{
    Project, ProjectResources, Release, ReleaseFailure, RollbackSkipReason, Stage,
};
use maelstrom_deploy::{Outcome, Revision};
use maelstrom_model::blob::Artifact;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::seed::DesiredSeed;
use maelstrom_observe::events::Subject;

use super::releases::{DesiredComponent, ProjectSnapshot, SnapshotKind};
use super::{
    Definitions, ProjectNodeRows, ReleaseRows, Rows, SettingRows, components, json_row,
    project_nodes, revisions, sources, values,
};
use crate::access::Principal;
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome, not_found};

/// The owner of a release: a project or a single component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReleaseOwner {
    Project(ProjectName),
    /// A single component whose update needs a `before` job or a snapshot.
    Component(ComponentName),
}

/// Formats the registry row name. Components are prefixed with `@`, which cannot occur in a project
/// name.
impl fmt::Display for ReleaseOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Project(name) => write!(f, "{name}"),
            Self::Component(name) => write!(f, "@{name}"),
        }
    }
}

impl FromStr for ReleaseOwner {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.strip_prefix('@') {
            Some(name) => name.parse().map(Self::Component),
            None => text.parse().map(Self::Project),
        }
    }
}

/// All projects by name. Dereferences to the map.
#[derive(Debug, Default)]
pub struct ProjectRows {
    projects: BTreeMap<ProjectName, Arc<Project>>,
    components: BTreeMap<ComponentName, Arc<Project>>,
}

impl ProjectRows {
    pub fn of(&self, owner: &ReleaseOwner) -> Option<&Arc<Project>> {
        match owner {
            ReleaseOwner::Project(name) => self.projects.get(name),
            ReleaseOwner::Component(name) => self.components.get(name),
        }
    }

    /// The project to which a component belongs.
    pub fn containing(&self, name: &ComponentName) -> Option<(&ProjectName, &Arc<Project>)> {
        let mut projects = self.projects.iter();
        projects.find(|(_, project)| project.members.components.contains(name))
    }

    /// The rows with a release in progress.
    pub fn open(&self) -> impl Iterator<Item = (ReleaseOwner, &Arc<Project>)> {
        let projects = self
            .projects
            .iter()
            .map(|(name, row)| (ReleaseOwner::Project(name.clone()), row));
        let components = self
            .components
            .iter()
            .map(|(name, row)| (ReleaseOwner::Component(name.clone()), row));
        projects
            .chain(components)
            .filter(|(_, row)| row.release.is_open())
    }

    pub fn lock_holder(
        &self,
        components: &BTreeSet<ComponentName>,
    ) -> Option<(ReleaseOwner, &Project)> {
        Project::lock_holder(self.open().map(|(owner, row)| (owner, &**row)), components)
    }
}

impl Deref for ProjectRows {
    type Target = BTreeMap<ProjectName, Arc<Project>>;

    fn deref(&self) -> &Self::Target {
        &self.projects
    }
}

impl Rows for ProjectRows {
    const KIND: Kind = Kind(16);
    type Name = ReleaseOwner;
    type Value = Arc<Project>;

    fn read(_: &ReleaseOwner, register: &Register) -> Option<Arc<Project>> {
        let siblings = values(register).filter_map(|bytes| serde_json::from_slice(bytes).ok());
        Project::merge(siblings).map(Arc::new)
    }

    fn set(definitions: &mut Definitions, owner: ReleaseOwner, project: Option<Arc<Project>>) {
        let rows = &mut definitions.projects;
        match owner {
            ReleaseOwner::Project(name) => super::set(&mut rows.projects, name, project),
            ReleaseOwner::Component(name) => super::set(&mut rows.components, name, project),
        };
    }
}

impl Definitions {
    /// Returns the project, or an error if it does not exist.
    pub fn require_project(&self, name: &ProjectName) -> Result<&Arc<Project>, EditError> {
        let names = self.projects.keys().map(ProjectName::as_str);
        (self.projects.get(name)).ok_or_else(|| not_found("project", name.as_str(), names))
    }

    /// Fails unless this version can read all components that the latest release may write.
    pub fn require_readable_release(
        &self,
        owner: &ReleaseOwner,
        project: &Project,
    ) -> Result<(), EditError> {
        for side in [SnapshotKind::Target, SnapshotKind::Before] {
            let content = self.releases.get(owner, project.release.id, side);
            for (name, wanted) in content.into_iter().flat_map(|content| &content.components) {
                self.wanted(name, wanted)
                    .map_err(|_| EditError::Unreadable(name.clone()))?;
            }
        }
        self.require_readable(&project.members.components)
    }

    /// Returns the target state of the project's last successful release.
    pub fn current_content(&self, name: &ProjectName) -> Option<&Arc<ProjectSnapshot>> {
        let id = self.projects.get(name)?.current()?.id;
        self.releases.get(name, id, SnapshotKind::Target)
    }

    /// The `depends_on` of a component in the last successful release of its project.
    pub fn depends_on(&self, name: &ComponentName) -> Vec<ComponentName> {
        let project = self.projects.containing(name);
        let content = project.and_then(|(project, _)| self.current_content(project));
        let member = content.and_then(|content| content.components.get(name));
        member
            .into_iter()
            .flat_map(|member| member.after.iter().cloned())
            .collect()
    }

    /// The services that must be ready before a component starts: its `depends_on`, with each job
    /// or mesh worker replaced by its own. A job is never run again for this.
    pub fn required_services(&self, name: &ComponentName) -> BTreeSet<ComponentName> {
        let mut seen = BTreeSet::new();
        let mut services = BTreeSet::new();
        // A release starts its services in order itself, and may be changing that order.
        let project = self.projects.containing(name);
        if project.is_some_and(|(_, project)| project.release.is_open()) {
            return services;
        }
        let mut pending = self.depends_on(name);
        while let Some(next) = pending.pop() {
            let Some(entry) = self.component(&next).filter(|_| seen.insert(next.clone())) else {
                continue;
            };
            let dependency = &entry.value;
            let is_awaited = match dependency.kind {
                component::Kind::Service => true,
                component::Kind::Worker => dependency.direct_project().is_some(),
                component::Kind::Job | component::Kind::Function => false,
            };
            if !is_awaited || dependency.is_completed() {
                pending.extend(self.depends_on(&next));
            } else if !dependency.overrides.is_stopped {
                services.insert(next);
            }
        }
        services
    }

    /// Orders components for removal. Jobs come last, because a job cannot be removed while a
    /// component references it in `before`.
    pub fn removal_order<'a>(
        &self,
        names: impl IntoIterator<Item = &'a ComponentName>,
    ) -> Vec<ComponentName> {
        let mut names: Vec<_> = names.into_iter().cloned().collect();
        names.sort_by_key(|name| {
            self.component(name)
                .is_some_and(|entry| entry.value.kind == component::Kind::Job)
        });
        names
    }

    /// Iterates over the target states of in-progress releases.
    fn rolling(&self) -> impl Iterator<Item = &Arc<ProjectSnapshot>> {
        let all = self.projects.iter();
        let all = all.filter(|(_, project)| project.release.stage == Stage::Rolling);
        all.filter_map(|(name, project)| {
            self.releases
                .get(name, project.release.id, SnapshotKind::Target)
        })
    }

    /// Returns the seed of `volume` in the in-progress release, or else in the last successful one. The
    /// definition of a starting instance does not decide, because an outdated one would revert the files.
    pub fn seed(&self, volume: &str) -> Option<DesiredSeed> {
        self.projects.iter().find_map(|(name, project)| {
            let release = &project.release;
            let current = self.current_content(name);
            let rolling = (release.stage == Stage::Rolling)
                .then(|| self.releases.get(name, release.id, SnapshotKind::Target));
            let content = rolling.flatten().or(current)?;
            let seed = *content.seeds.get(volume)?;
            let old = current.and_then(|snapshot| snapshot.seeds.get(volume));
            Some(DesiredSeed {
                seed,
                resolution: content.resolutions.get(volume).copied(),
                is_new: old.is_none_or(|old| old.index != seed.index),
                is_rollback: release.undo_to.is_some()
                    || matches!(release.stage, Stage::GoingBack(_) | Stage::Failed(_)),
            })
        })
    }

    /// Iterates over the seeded volumes of the projects that are not rolling forward, each with the ID
    /// of the latest release.
    pub fn settled_seeds(&self) -> impl Iterator<Item = (&String, u64)> {
        let all = self
            .projects
            .iter()
            .filter(|(_, project)| project.release.stage != Stage::Rolling);
        all.flat_map(move |(name, project)| {
            let volumes = self
                .current_content(name)
                .into_iter()
                .flat_map(|snapshot| snapshot.seeds.keys());
            volumes.map(move |volume| (volume, project.release.id))
        })
    }

    /// Returns a component's definition, or the one that an in-progress release is about to give it.
    pub fn current_or_planned(&self, name: &ComponentName) -> Option<Arc<component::Component>> {
        if let Some(entry) = self.component(name) {
            return Some(Arc::clone(&entry.value));
        }
        let wanted = self
            .rolling()
            .find_map(|snapshot| snapshot.components.get(name))?;
        self.wanted(name, wanted).ok().map(Arc::new)
    }

    /// Returns the binding that an in-progress release has planned for a component.
    pub fn planned_binding(&self, name: &ComponentName) -> Option<&component::NodeBinding> {
        self.rolling()
            .find_map(|content| content.bindings.get(name))
    }

    /// Returns the artifacts needed to apply or roll back releases.
    pub(crate) fn project_artifacts(&self) -> BTreeSet<Artifact> {
        self.releases
            .all()
            .flat_map(|content| content.artifacts())
            .collect()
    }
}

/// A release that is about to begin.
#[derive(Debug)]
pub struct BeginRelease {
    pub name: ReleaseOwner,
    pub release: Release,
    pub target: ProjectSnapshot,
    /// The project snapshot that the plan was computed from.
    pub base: (Option<Arc<Project>>, ProjectSnapshot),
}

impl From<BeginRelease> for Edit {
    fn from(begin: BeginRelease) -> Self {
        let BeginRelease {
            name,
            release,
            target,
            base: (project, mut before),
        } = begin;
        Self::new(move |definitions, _| {
            let mut members = project
                .as_ref()
                .map_or_else(ProjectResources::default, |project| project.members.clone());
            members.extend(target.members());
            if definitions.projects.of(&name) != project.as_ref()
                || definitions.snapshot(&members, &[&before]) != before
            {
                return Err(EditError::Conflict);
            }
            if matches!(name, ReleaseOwner::Component(_)) {
                // Lock the jobs too, so that components sharing a migration job do not run it
                // concurrently.
                members.components.extend(target.jobs.iter().cloned());
            }
            if definitions
                .projects
                .lock_holder(&members.components)
                .is_some()
            {
                return Err(EditError::Conflict);
            }
            let project = Project::begin(project.as_deref(), release, members);
            let release = &project.release;
            let rows = |release: &Release| {
                [SnapshotKind::Target, SnapshotKind::Before]
                    .map(|side| side.row_name(&name, release.id))
            };
            let kept: BTreeSet<_> = project.succeeded().flat_map(rows).collect();
            let old = definitions
                .releases
                .of(&name)
                .filter(|row| !kept.contains(*row));
            let mut writes = old
                .map(|row| ReleaseRows::write(row, None))
                .collect::<Result<Vec<_>, _>>()?;
            if let Some(preview) = &target.preview {
                writes.push(preview.write(definitions)?);
            }
            if let (ReleaseOwner::Project(project), Some((node, node_name))) =
                (&name, &target.direct_node)
            {
                writes.push(project_nodes::write(project, *node, node_name)?);
            }
            for (volume, update) in &target.policies {
                let old = definitions.snapshot_policies.get(volume);
                if let Some(write) = definitions.snapshot_policies.updated(volume, update)?
                    && let Ok(new) = old.updated(update)
                {
                    writes.push(write);
                    before.policies.insert(volume.clone(), new.diff(&old));
                }
            }
            for (side, content) in [
                (SnapshotKind::Target, &target),
                (SnapshotKind::Before, &before),
            ] {
                let row = json_row(content);
                if row.bytes.len() > ROW_MAX {
                    return Err(EditError::Rejected(format!(
                        "project {name} is too large: definitions and secrets total {} bytes, and \
                         the limit is {ROW_MAX} bytes; split the project",
                        row.bytes.len()
                    )));
                }
                writes.push(ReleaseRows::write(
                    &side.row_name(&name, release.id),
                    Some(row),
                )?);
            }
            let what = if release.undo_to.is_some() {
                " (rollback)"
            } else {
                ""
            };
            let text = format!("release {}{what} started", release.number);
            writes.push(ProjectRows::write(&name, Some(json_row(&project)))?);
            Ok(logged(writes, EventKind::Rollout, &name, text))
        })
    }
}

/// A release as last observed by this node. Its edits fail with a conflict if the release has since
/// advanced.
#[derive(Debug, Clone)]
pub struct ObservedRelease {
    pub name: ReleaseOwner,
    pub project: Arc<Project>,
}

impl ObservedRelease {
    /// Combines `edit` atomically with a project update.
    pub fn with(
        &self,
        edit: Option<Edit>,
        change: impl FnOnce(&Definitions, &mut Project) + Send + Sync + 'static,
    ) -> Edit {
        let Self { name, project } = self.clone();
        Edit::new(move |definitions, now| {
            let is_same = |found: &&Arc<Project>| {
                (found.release.id, &found.release.stage)
                    == (project.release.id, &project.release.stage)
            };
            let found = definitions.projects.of(&name).filter(is_same);
            let mut project = Project::clone(found.ok_or(EditError::Conflict)?);
            let edit_outcome = edit.map(|edit| edit.check(definitions, now));
            let mut edit_outcome = edit_outcome.transpose()?.unwrap_or_default();
            if matches!(project.release.stage, Stage::GoingBack(_)) {
                edit_outcome.principal = Principal::Rollback;
            }
            change(definitions, &mut project);
            project.release.generation += u64::from(!edit_outcome.writes.is_empty());
            if matches!(name, ReleaseOwner::Component(_)) && !project.release.is_open() {
                // A finished single-component release keeps only its outcome; the component's
                // revisions hold the history.
                project.members = ProjectResources::default();
                edit_outcome
                    .writes
                    .extend(remove_contents(definitions, &name)?);
            }
            (edit_outcome.writes).push(ProjectRows::write(&name, Some(json_row(&project)))?);
            Ok(edit_outcome)
        })
    }

    /// Writes a component and the project's settings for it in one step. `put` writes the definition.
    pub fn put(&self, component: ComponentName, wanted: DesiredComponent, put: Edit) -> Edit {
        let name = component.clone();
        let members = self.project.members.clone();
        let both = Edit::new(move |definitions, now| {
            let mut edit_outcome = put.check(definitions, now)?;
            let present = definitions.member_settings(&name, &members);
            if present != wanted.settings
                && let Some(write) = revisions::recorded(definitions, &name)?
                && edit_outcome
                    .writes
                    .iter()
                    .all(|other| other.key != write.key)
            {
                edit_outcome.writes.push(write);
            }
            let names: BTreeSet<_> = present.keys().chain(wanted.settings.keys()).collect();
            for setting in names {
                let row = wanted.settings.get(setting).map(|row| row.row());
                (edit_outcome.writes).push(SettingRows::write(&format!("{name}/{setting}"), row)?);
            }
            Ok(edit_outcome)
        });
        self.with(Some(both), |_, project| {
            project.release.put.insert(component);
        })
    }

    /// Transitions to `stage`. Terminal stages prune members that no longer exist.
    pub fn enter(&self, stage: Stage) -> Edit {
        let number = self.project.release.number;
        let (what, text) = match &stage {
            Stage::Rolling => (EventKind::Rollout, format!("release {number} in progress")),
            Stage::Done => (EventKind::RolledOut, format!("release {number} succeeded")),
            Stage::GoingBack(problem) => (
                EventKind::RolloutFailed,
                format!("release {number} failed: {problem}"),
            ),
            Stage::Failed(problem) => (
                EventKind::RolledBack,
                format!("release {number} was rolled back: {problem}"),
            ),
        };
        let mut edit_outcome = logged(Vec::new(), what, &self.name, text);
        // Alerts report failed rollouts by component.
        if let (Stage::Failed(problem), [entry]) = (&stage, &mut edit_outcome.audit[..]) {
            entry.component.clone_from(&problem.component);
        }
        let done = (stage == Stage::Done).then(|| Arc::clone(&self.project));
        let note = Edit::new(move |definitions, _| {
            // Conclude the rollouts that no instance has tried, so that none rolls back afterwards.
            for name in done.iter().flat_map(|project| &project.release.put) {
                let revision = revisions::current_revision(definitions, name);
                if let Some(Revision { number, .. }) = revision.filter(Revision::is_pending) {
                    let marked = revisions::marked(definitions, name, number, Outcome::Healthy)?;
                    edit_outcome.writes.extend(marked);
                }
            }
            Ok(edit_outcome)
        });
        self.with(Some(note), |definitions, project| {
            let release = &mut project.release;
            if stage != Stage::Done {
                release.kept.extend(
                    release
                        .ran
                        .iter()
                        .map(|job| (job.clone(), RollbackSkipReason::Migration)),
                );
            }
            release.stage = stage;
            if !project.release.is_open() {
                let members = &mut project.members;
                members
                    .components
                    .retain(|name| definitions.component(name).is_some());
                members
                    .sources
                    .retain(|name| definitions.sources.contains_key(name));
                members.settings.retain(|name| {
                    CfgKey::from_row_name(name)
                        .is_some_and(|key| definitions.settings.get(&key).is_some())
                });
            }
        })
    }
}

/// The edits that remove a project and its members, in order. Some members may not exist.
pub fn removal(definitions: &Definitions, name: &ProjectName, project: &Arc<Project>) -> Vec<Edit> {
    let mut edits = Vec::new();
    let members = &project.members;
    if let Err(error) = definitions.require_readable(&members.components) {
        return vec![Edit::new(move |_, _| Err(error))];
    }
    if project.release.is_open() {
        // Mark the release as failed first, so that the release controller does not recreate the
        // deleted resources.
        let observed = ObservedRelease {
            name: ReleaseOwner::Project(name.clone()),
            project: Arc::clone(project),
        };
        edits.push(observed.enter(Stage::Failed(ReleaseFailure {
            component: None,
            text: "the project was removed".to_owned(),
        })));
    }
    for name in &members.sources {
        edits.push(sources::remove(name.clone(), WritePrecondition::Any));
    }
    for name in definitions.removal_order(&members.components) {
        edits.push(components::remove(name, WritePrecondition::Any));
    }
    edits.push(remove(name.clone()));
    edits
}

/// Removes a project's rows but not its members.
pub(crate) fn remove(name: ProjectName) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.require_project(&name)?;
        let owner = ReleaseOwner::Project(name);
        Ok(logged(
            remove_rows(definitions, &owner)?,
            EventKind::Removed,
            &owner,
            "removed".to_owned(),
        ))
    })
}

pub(super) fn remove_rows(
    definitions: &Definitions,
    owner: &ReleaseOwner,
) -> Result<Vec<Write>, EditError> {
    let mut writes = remove_contents(definitions, owner)?;
    writes.push(ProjectRows::write(owner, None)?);
    if let ReleaseOwner::Project(project) = owner {
        writes.push(ProjectNodeRows::write(project, None)?);
    }
    Ok(writes)
}

fn remove_contents(
    definitions: &Definitions,
    owner: &ReleaseOwner,
) -> Result<Vec<Write>, EditError> {
    let rows = definitions.releases.of(owner);
    rows.map(|row| ReleaseRows::write(row, None)).collect()
}

/// Builds the edit outcome, with an audit entry for project releases only. A single-component
/// release is already logged as a component change.
fn logged(writes: Vec<Write>, what: EventKind, owner: &ReleaseOwner, text: String) -> EditOutcome {
    let edit_outcome = EditOutcome::of(writes);
    match owner {
        ReleaseOwner::Project(name) => edit_outcome.logged(AuditEntry::new(
            what,
            Subject::Project(name.to_string()),
            None,
            text,
        )),
        ReleaseOwner::Component(_) => edit_outcome,
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Registry};
    use serde_json::json;

    use super::*;
    use crate::rows::components::ComponentRows;
    use crate::rows::releases::SettingRow;
    use crate::secrets;

    #[test]
    fn a_revision_that_a_new_setting_supersedes_keeps_its_definition_and_time() {
        let name: ComponentName = "shop-api".parse().unwrap();
        let owner: ReleaseOwner = "shop".parse().unwrap();
        let release = Release::new(None, 1, Wall(1), NodeId(1));
        let project = Project::begin(None, release, ProjectResources::default());
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        let writes = vec![
            ComponentRows::write(&name, Some(json_row(&json!({"image": "app:1"})))).unwrap(),
            ProjectRows::write(&owner, Some(json_row(&project))).unwrap(),
        ];
        registry.write(writes, Wall(1_000)).unwrap();
        let before = Definitions::of(&registry);
        let first = revisions::current_revision(&before, &name).unwrap();

        let setting = SettingRow::from(&secrets::plain(b"debug"));
        let wanted = DesiredComponent {
            settings: [("LEVEL".to_owned(), setting)].into(),
            ..DesiredComponent::default()
        };
        let observed = ObservedRelease {
            name: owner,
            project: Arc::new(project),
        };
        let unchanged = Edit::new(|_, _| Ok(EditOutcome::default()));
        let edit = observed.put(name.clone(), wanted, unchanged);
        let writes = edit.check(&before, Wall(2_000)).unwrap().writes;
        registry.write(writes, Wall(2_000)).unwrap();

        let all = Definitions::of(&registry).revisions(&name).unwrap();
        let kept = all.get(1).unwrap();
        let current = all.get(2).unwrap();
        assert_eq!(kept.doc.as_ref().unwrap()["image"], "app:1");
        assert_eq!(kept.at(), first.at());
        assert!(current.at() > first.at());
    }
}
