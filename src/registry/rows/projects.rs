//! Registry rows for projects, and the edits that advance a release. `deploy::release` defines how
//! siblings merge.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NameError, NodeId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::row::ROW_MAX;
use maelstrom_crdt::{Kind, Register, Write, WritePrecondition};
use maelstrom_deploy::plan::{Condition, Scope};
use maelstrom_deploy::release::{
    Project, ProjectResources, Release, ReleaseFailure, RollbackSkipReason, Stage,
};
use maelstrom_deploy::{Outcome, Revision};
use maelstrom_model::Component;
use maelstrom_model::blob::Artifact;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::Reason;
use maelstrom_model::seed::DesiredSeed;
use maelstrom_observe::events::Subject;

use super::releases::{DesiredComponent, ProjectState, ReleaseSide};
use super::sources::SourceRows;
use super::{
    CheckoutRows, Definitions, ProjectNodeRows, ReleaseRows, Rows, SettingRows, UpdateRows,
    checkouts, components, json_row, overrides, project_nodes, revisions, values,
};
use crate::access::Principal;
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome, not_found};

/// The owner of a release: a project or a single component.
///
/// Displays as the registry row name. Components are prefixed with `@`, which cannot occur in a
/// project name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum ReleaseOwner {
    #[strum(to_string = "{0}")]
    Project(ProjectName),
    /// A component that is changed on its own.
    #[strum(to_string = "@{0}")]
    Component(ComponentName),
}

impl ReleaseOwner {
    pub fn scope(&self) -> Scope {
        match self {
            Self::Project(_) => Scope::Project,
            Self::Component(_) => Scope::Component,
        }
    }

    /// The name of the project or component.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Project(name) => name.as_str(),
            Self::Component(name) => name.as_str(),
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
    /// The rows with a release in progress, so that a change need not scan the others.
    open: BTreeMap<ReleaseOwner, Arc<Project>>,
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
        self.open.iter().map(|(owner, row)| (owner.clone(), row))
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
    type Stored = Project;

    fn read(owner: &ReleaseOwner, register: &Register) -> Option<Arc<Project>> {
        let siblings = values(register).filter_map(|bytes| serde_json::from_slice(bytes).ok());
        Project::merge(siblings, owner.scope()).map(Arc::new)
    }

    fn set(definitions: &mut Definitions, owner: ReleaseOwner, project: Option<Arc<Project>>) {
        let open = project.clone().filter(|row| row.release.is_open());
        if open.is_none() {
            definitions.parsed = Default::default();
        }

        let rows = &mut definitions.projects;
        super::set(&mut rows.open, owner.clone(), open);
        match owner {
            ReleaseOwner::Project(name) => super::set(&mut rows.projects, name, project),
            ReleaseOwner::Component(name) => super::set(&mut rows.components, name, project),
        };
    }

    fn announce(
        definitions: &mut Definitions,
        owner: ReleaseOwner,
        changed: &mut Vec<ComponentName>,
    ) {
        // A release wakes its project.
        let sleeper = definitions.first_sleeper(&owner);
        changed.extend(sleeper.map(|member| member.name.clone()));
    }
}

impl Definitions {
    /// A component that stands for the project which a release of `owner` wakes.
    pub fn first_sleeper(&self, owner: &ReleaseOwner) -> Option<Arc<Component>> {
        let members = match owner {
            ReleaseOwner::Project(project) => self.colocated_services(project),
            ReleaseOwner::Component(name) => vec![Arc::clone(&self.component(name)?.value)],
        };
        members.into_iter().find(|it| it.sleeps_with_project())
    }

    /// Whether a project that sleeps, or one of its components, has a release in progress other
    /// than a removal.
    pub fn is_releasing(&self, name: &ProjectName) -> bool {
        self.projects.open().any(|(owner, row)| {
            let target = self
                .releases
                .get(&owner, row.release.id, ReleaseSide::Target);
            let sleeper = self.first_sleeper(&owner);
            sleeper.is_some_and(|it| it.sleeps_with() == Some(name))
                && !target.is_some_and(|target| target.is_removal())
        })
    }

    /// Returns the project, or an error if it does not exist.
    pub fn require_project(&self, name: &ProjectName) -> Result<&Arc<Project>, EditError> {
        let names = self.projects.keys().map(ProjectName::as_str);
        self.projects
            .get(name)
            .ok_or_else(|| not_found("project", name.as_str(), names))
    }

    /// The releases of a project or component. The creation of a component writes no row, because most
    /// never change, and so is implied.
    pub fn history(&self, owner: &ReleaseOwner) -> Option<Arc<Project>> {
        let (None, ReleaseOwner::Component(name)) = (self.projects.of(owner), owner) else {
            return self.projects.of(owner).cloned();
        };

        let created = self.revisions(name)?.iter().next()?.at();
        let release = Release {
            stage: Stage::Done,
            put: [name.clone()].into(),
            ..Release::new(None, 0, created, NodeId(0))
        };
        let project = Project::begin(None, release, ProjectResources::default());
        Some(Arc::new(project))
    }

    /// Fails unless this version can read the latest release, and all definitions that it may write.
    pub fn require_readable_release(
        &self,
        owner: &ReleaseOwner,
        project: &Project,
    ) -> Result<(), EditError> {
        for source in &project.members.sources {
            self.unknown.require_row::<SourceRows>(source)?;
        }

        for side in [ReleaseSide::Target, ReleaseSide::Before] {
            let row = side.row_name(owner, project.release.id);
            self.unknown.require_row::<ReleaseRows>(&row)?;

            let content = self.releases.get(owner, project.release.id, side);
            for (name, wanted) in content.into_iter().flat_map(|content| &content.components) {
                self.parse(name, &wanted.doc)
                    .map_err(|_| EditError::Unreadable(name.clone()))?;
            }
        }
        self.require_readable(&project.members.components)
    }

    /// Returns the target state of the release that is in place.
    pub fn current_content(&self, name: &ProjectName) -> Option<&Arc<ProjectState>> {
        let id = self.projects.get(name)?.in_place()?.id;
        self.releases.get(name, id, ReleaseSide::Target)
    }

    /// Whether a service of a release in progress depends on this one being healthy.
    pub fn is_health_awaited(&self, name: &ComponentName) -> bool {
        let services = self.rolling().flat_map(|target| target.components.values());
        let mut entries = services.filter_map(|service| service.depends_on.get(name));
        entries.any(|entry| entry.condition == Condition::Ready)
    }

    /// Iterates over the target states of in-progress releases.
    fn rolling(&self) -> impl Iterator<Item = &Arc<ProjectState>> {
        let all = self
            .projects
            .iter()
            .filter(|(_, project)| project.release.stage == Stage::Rolling);
        all.filter_map(|(name, project)| {
            self.releases
                .get(name, project.release.id, ReleaseSide::Target)
        })
    }

    /// Returns the seed of `volume` in the in-progress release, or else in the last successful one. The
    /// definition of a starting instance does not decide, because an outdated one would revert the files.
    pub fn seed(&self, volume: &str) -> Option<DesiredSeed> {
        self.projects.iter().find_map(|(name, project)| {
            let release = &project.release;
            let current = self.current_content(name);
            let rolling = (release.stage == Stage::Rolling)
                .then(|| self.releases.get(name, release.id, ReleaseSide::Target));
            let content = rolling.flatten().or(current)?;
            let seed = *content.seeds.get(volume)?;
            let old = current.and_then(|state| state.seeds.get(volume));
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
                .flat_map(|state| state.seeds.keys());
            volumes.map(move |volume| (volume, project.release.id))
        })
    }

    /// Returns a component's definition, or the one that an in-progress release is about to give it.
    pub fn current_or_planned(&self, name: &ComponentName) -> Option<Arc<Component>> {
        if let Some(entry) = self.component(name) {
            return Some(Arc::clone(&entry.value));
        }
        let wanted = self
            .rolling()
            .find_map(|state| state.components.get(name))?;
        self.parse(name, &wanted.doc).ok()
    }

    /// Returns the binding that an in-progress release has planned for a component.
    pub fn planned_binding(&self, name: &ComponentName) -> Option<component::NodeBinding> {
        self.rolling()
            .find_map(|content| self.binding_in(content, name))
    }

    /// Returns the binding that the plan of `target` chose for a component. If a move or a restore has
    /// taken the project elsewhere since, the binding follows it, unless it has data that stayed behind.
    pub fn binding_in(
        &self,
        target: &ProjectState,
        name: &ComponentName,
    ) -> Option<component::NodeBinding> {
        let mut binding = target.bindings.get(name)?.clone();
        let is_left_behind = |volume: &String| {
            let mut rows = self.node_bindings.having(volume);
            rows.any(|(_, row)| row.node == binding.node)
        };
        if target.project_node() == Some(binding.node)
            && binding.paths.is_empty()
            && !binding.volumes.iter().any(is_left_behind)
            && let Some(moved) = self.node_moved_to(name)
        {
            (binding.node, binding.name) = moved;
        }
        Some(binding)
    }

    /// The node of a component's project, if it is not the one on which its open release began.
    fn node_moved_to(&self, name: &ComponentName) -> Option<(NodeId, String)> {
        let (project, row) = self.projects.containing(name)?;
        let before = self
            .releases
            .get(project, row.release.id, ReleaseSide::Before)?;
        let current = self.project_nodes.named_node(project)?;
        (row.release.is_open() && before.project_node() != Some(current.0)).then_some(current)
    }

    /// Returns the artifacts needed to apply or roll back releases.
    pub fn project_artifacts(&self) -> BTreeSet<Artifact> {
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
    pub target: ProjectState,
    /// The project state that the plan was computed from.
    pub base: (Option<Arc<Project>>, ProjectState),
}

impl From<BeginRelease> for Edit {
    fn from(begin: BeginRelease) -> Self {
        Self::new(move |definitions, _| {
            let (project, before) = &begin.base;
            let members = begin.members();
            definitions.require_readable(&members.components)?;
            if definitions.history(&begin.name) != *project
                || definitions.project_state(&members, &[before]) != *before
            {
                return Err(EditError::Conflict);
            }

            let release = &begin.release;
            let what = match release.undo_to {
                Some(_) => " (rollback)",
                None if begin.target.is_removal() => " (removal)",
                None => "",
            };
            let text = format!("release {}{what} started", release.number);
            let owner = begin.name.clone();
            Ok(logged(
                begin.writes(definitions)?,
                EventKind::Rollout,
                &owner,
                text,
            ))
        })
    }
}

impl BeginRelease {
    /// Applies `put`, which is the release's only step, and records the release as done in the same
    /// edit. It follows whatever release is the latest by then.
    pub fn with_only_step(mut self, put: Edit) -> Edit {
        Edit::new(move |definitions, now| {
            let mut outcome = put.check(definitions, now)?;
            let members = self.members();
            self.base = (
                definitions.history(&self.name),
                definitions.project_state(&members, &[]),
            );

            let Release {
                id, began, driver, ..
            } = self.release;
            self.release = Release {
                stage: Stage::Done,
                put: members.components,
                undo_to: self.release.undo_to,
                author: self.release.author,
                ..Release::new(self.base.0.as_deref(), id, began, driver)
            };

            // The last write gives the edit its version.
            outcome.writes.splice(..0, self.writes(definitions)?);
            Ok(outcome)
        })
    }

    /// The resources that the release may change.
    fn members(&self) -> ProjectResources {
        let mut members = self.target.members();
        if let (ReleaseOwner::Project(_), Some(project)) = (&self.name, &self.base.0) {
            members.extend(project.members.clone());
        }
        members
    }

    fn writes(self, definitions: &Definitions) -> Result<Vec<Write>, EditError> {
        let mut members = self.members();
        let Self {
            name,
            release,
            target,
            base: (previous, mut before),
        } = self;
        if name.scope() == Scope::Component {
            // Lock the jobs too, so that components sharing a migration job do not run it
            // concurrently.
            members.components.extend(target.plan.jobs().cloned());
        }
        if definitions
            .projects
            .lock_holder(&members.components)
            .is_some()
        {
            return Err(EditError::Conflict);
        }

        let project = Project::begin(previous.as_deref(), release, members);
        let mut writes = remove_obsolete_contents(definitions, &name, &project)?;

        if let Some(preview) = &target.preview {
            writes.push(preview.write(definitions)?);
        }
        let id = project.release.id;
        let kept = project.succeeded().chain(project.in_place());
        let kept: Vec<_> = kept.map(|it| it.id).collect();
        if let ReleaseOwner::Project(project) = &name {
            writes.extend(definitions.checkouts.remove(project, &kept)?);
            if let Some(row) = target.checkout.clone() {
                let name = checkouts::row_name(project, id);
                writes.push(CheckoutRows::write(&name, Some(row))?);
            }

            before.direct_node = definitions.project_nodes.named_node(project);
            if let (None, Some((node, node_name))) = (&before.direct_node, &target.direct_node) {
                writes.push(project_nodes::write(project, *node, node_name)?);
            }
            // What a lost node has kept running is outdated from here on.
            let row = definitions.project_nodes.get(project);
            if let Some(row) = row.filter(|row| row.is_provisional()) {
                writes.push(project_nodes::write(project, row.node, &row.name)?);
            }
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

        writes.push(write_content(&name, id, ReleaseSide::Target, &target)?);
        writes.push(write_content(&name, id, ReleaseSide::Before, &before)?);
        // The first release of a component is only implied by its creation, and so has no row yet.
        if let Some(implied) = previous
            && definitions.projects.of(&name).is_none()
        {
            writes.push(write_content(
                &name,
                implied.release.id,
                ReleaseSide::Target,
                &before,
            )?);
        }

        writes.push(ProjectRows::write(&name, Some(json_row(&project)))?);
        Ok(writes)
    }
}

/// Deletes the contents of all releases except those that succeeded, the one in place, and those that
/// this version cannot read.
fn remove_obsolete_contents(
    definitions: &Definitions,
    name: &ReleaseOwner,
    project: &Project,
) -> Result<Vec<Write>, EditError> {
    let unknown = definitions.unknown.entries::<ProjectRows>(name);
    let kept: BTreeSet<_> = project
        .succeeded()
        .chain(project.in_place())
        .map(|release| release.id)
        .chain(unknown.filter_map(|release| release["id"].as_u64()))
        .flat_map(|id| {
            [ReleaseSide::Target, ReleaseSide::Before].map(|side| side.row_name(name, id))
        })
        .collect();

    definitions
        .releases
        .of(name)
        .filter(|row| !kept.contains(*row))
        .map(|row| ReleaseRows::write(row, None))
        .collect()
}

fn write_content(
    name: &ReleaseOwner,
    release: u64,
    side: ReleaseSide,
    content: &ProjectState,
) -> Result<Write, EditError> {
    let row = json_row(content);
    if row.bytes.len() > ROW_MAX {
        return Err(EditError::Rejected(format!(
            "project {name} is too large: definitions and secrets total {} bytes, and \
             the limit is {ROW_MAX} bytes; split the project",
            row.bytes.len()
        )));
    }
    ReleaseRows::write(&side.row_name(name, release), Some(row))
}

/// The write that marks a component's own releases after `since` as failed, when its rollout is rolled
/// back to that time.
pub(super) fn failed_since(
    definitions: &Definitions,
    name: &ComponentName,
    since: Wall,
    problem: &Reason,
) -> Result<Option<Write>, EditError> {
    let owner = ReleaseOwner::Component(name.clone());
    let Some(mut row) = definitions
        .projects
        .of(&owner)
        .map(|row| Project::clone(row))
    else {
        return Ok(None);
    };

    for release in std::iter::once(&mut row.release).chain(&mut row.history) {
        if release.stage == Stage::Done && release.began > since {
            release.stage = Stage::Failed(ReleaseFailure::of(name, problem.clone()));
        }
    }
    ProjectRows::write(&owner, Some(json_row(&row))).map(Some)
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

            let mut edit_outcome = edit
                .map(|edit| edit.check(definitions, now))
                .transpose()?
                .unwrap_or_default();
            if matches!(project.release.stage, Stage::GoingBack(_)) {
                edit_outcome.principal = Principal::Rollback;
            }

            change(definitions, &mut project);
            project.release.generation += u64::from(!edit_outcome.writes.is_empty());
            edit_outcome
                .writes
                .push(ProjectRows::write(&name, Some(json_row(&project)))?);
            Ok(edit_outcome)
        })
    }

    /// Rolls the release back, or makes it halt if it has made an irreversible change.
    pub fn abort(&self, failure: ReleaseFailure) -> Edit {
        let observed = self.clone();
        Edit::new(move |definitions, now| {
            let owner = &observed.name;
            let release = &definitions
                .projects
                .of(owner)
                .ok_or(EditError::Conflict)?
                .release;
            let target = definitions
                .releases
                .get(owner, release.id, ReleaseSide::Target);
            let edit = if target.is_some_and(|it| release.irreversible(&it.plan).next().is_some()) {
                observed.with(None, |_, project| project.release.aborted = Some(failure))
            } else {
                observed.enter(Stage::GoingBack(failure))
            };
            edit.check(definitions, now)
        })
    }

    /// Stops a component until a later step writes or removes it.
    pub fn stop(&self, name: ComponentName) -> Edit {
        let stop = overrides::stop(name.clone(), true);
        self.with(Some(stop), |_, project| {
            _ = project.release.stopped.insert(name)
        })
    }

    /// Removes a component.
    pub fn remove(&self, name: ComponentName) -> Edit {
        self.written(
            name.clone(),
            components::remove(name, WritePrecondition::Any),
        )
    }

    fn written(&self, name: ComponentName, edit: Edit) -> Edit {
        self.with(Some(edit), |_, project| {
            project.release.stopped.remove(&name);
            project.release.put.insert(name);
        })
    }

    /// Writes a component and the project's settings for it in one step, and stops or starts it if
    /// `is_stopped` is given. `put` writes the definition.
    pub fn put(
        &self,
        component: ComponentName,
        wanted: DesiredComponent,
        put: Edit,
        is_stopped: Option<bool>,
    ) -> Edit {
        let name = component.clone();
        let members = self.project.members.clone();
        let both = Edit::new(move |definitions, now| {
            let mut edit_outcome = put.check(definitions, now)?;
            if let Some(is_stopped) = is_stopped {
                let mut overrides = definitions.overrides.of(&name).stop(is_stopped);
                overrides.restarted = wanted.restarted;
                let write = overrides::write(&name, overrides)?;
                edit_outcome.writes.retain(|other| other.key != write.key);
                edit_outcome.writes.push(write);
            }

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
                edit_outcome
                    .writes
                    .push(SettingRows::write(&format!("{name}/{setting}"), row)?);
            }
            Ok(edit_outcome)
        });
        self.written(component, both)
    }

    /// Transitions to `stage`. Terminal stages prune members that no longer exist.
    pub fn enter(&self, stage: Stage) -> Edit {
        let number = self.project.release.number;
        let (what, text) = match &stage {
            Stage::Rolling => (EventKind::Rollout, format!("release {number} in progress")),
            Stage::Done => (EventKind::RolledOut, format!("release {number} succeeded")),
            Stage::GoingBack(problem) | Stage::Halted(problem) => (
                EventKind::RolloutFailed,
                format!("release {number} failed: {problem}"),
            ),
            Stage::Failed(problem) => (
                EventKind::RolledBack,
                format!("release {number} was rolled back: {problem}"),
            ),
        };

        let reason = Reason::new(text, stage.output());
        let mut edit_outcome = logged(Vec::new(), what, &self.name, reason);
        // Alerts report failed rollouts by component.
        if let (Stage::Failed(problem), [entry]) = (&stage, &mut edit_outcome.audit[..]) {
            entry.component.clone_from(&problem.component);
        }

        let scope = self.name.scope();
        let done =
            (stage == Stage::Done && scope == Scope::Project).then(|| Arc::clone(&self.project));
        let note = Edit::new(move |definitions, _| {
            // Conclude the rollouts that no instance has tried, so that none rolls back afterwards, and
            // those that the release has watched, because a project may sleep before they are judged.
            let Some(release) = done.as_ref().map(|project| &project.release) else {
                return Ok(edit_outcome);
            };
            for name in release
                .put
                .iter()
                .filter(|it| !release.tolerated.contains_key(*it))
            {
                let is_open = |it: &Revision| {
                    it.is_pending() || (it.outcome.is_none() && release.started.contains(name))
                };
                let revision = revisions::current_revision(definitions, name);
                if let Some(Revision { number, .. }) = revision.filter(is_open) {
                    let marked = revisions::marked(definitions, name, number, Outcome::Healthy)?;
                    edit_outcome.writes.extend(marked);
                }
            }
            Ok(edit_outcome)
        });

        self.with(Some(note), move |definitions, project| {
            let release = &mut project.release;
            if stage == Stage::Done {
                // The release of a single component ends before its instances start.
                release.started.extend(release.put.iter().cloned());
            } else if !matches!(stage, Stage::Halted(_)) {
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

/// Removes a project's rows but not its members.
pub fn remove(name: ProjectName) -> Edit {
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
    let contents = definitions.releases.of(owner);
    let mut writes = contents
        .map(|row| ReleaseRows::write(row, None))
        .collect::<Result<Vec<_>, _>>()?;
    writes.push(ProjectRows::write(owner, None)?);
    if let ReleaseOwner::Project(project) = owner {
        writes.push(ProjectNodeRows::write(project, None)?);
        writes.extend(definitions.checkouts.remove(project, &[])?);
        if definitions.updates.0.contains_key(project) {
            writes.push(UpdateRows::write(project, None)?);
        }
    }
    Ok(writes)
}

/// Builds the edit outcome, with an audit entry for project releases only. A single-component
/// release is already logged as a component change.
fn logged(
    writes: Vec<Write>,
    what: EventKind,
    owner: &ReleaseOwner,
    text: impl Into<Reason>,
) -> EditOutcome {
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
        let edit = observed.put(name.clone(), wanted, unchanged, None);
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
