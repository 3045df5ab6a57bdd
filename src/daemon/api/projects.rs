//! Handlers to list, show, release, undo and remove projects. A handler only starts a release; the
//! release controller executes it even if the client disconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;

use super::{ApiContext, ApiResult, Context, change};
use crate::admin::api::{
    ApiError, ComponentSpec, ErrorCode, List, ProjectPlan, ProjectSpec, ProjectView, ReleaseQuery,
    ReleaseState, ReleaseView, rfc3339,
};
use crate::admin::server::{Json, JsonBody, Name, Query};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, ProjectName};
use crate::daemon::context::event_log::AUTHOR;
use crate::daemon::volumes::snapshots::rpc::GetOperation;
use crate::deploy::release::{Project, Release, ReleaseFailure, SnapshotState, Stage};
use crate::model::Component;
use crate::model::cfg::CfgKey;
use crate::model::component::{Kind, RestartPolicy};
use crate::registry::edit::EditError;
use crate::registry::rollout_view;
use crate::registry::rows::projects::{self, BeginRelease, ObservedRelease, ReleaseOwner};
use crate::registry::rows::releases::{ProjectSnapshot, SettingRow, SnapshotKind};
use crate::registry::rows::settings::Setting;
use crate::registry::rows::{Definitions, previews};

mod networking;
mod placement;
mod plan;
mod preview;
mod protection;
mod seeds;
mod spec;
mod standalone;
mod takeover;
mod waiting;

/// Maximum length of a release's git commit; fits a SHA-256 commit ID with a suffix.
const COMMIT_MAX: usize = 80;

/// Lists projects.
#[utoipa::path(get, path = "/v1/projects", responses((status = 200, body = List<ProjectView>)))]
pub(super) async fn list_projects(
    State(context): Context,
    _: Query<()>,
) -> ApiResult<List<ProjectView>> {
    let all = (*context.catalog.read().projects).clone();
    let views = all
        .iter()
        .map(|(name, one)| context.project_view(name, one));
    Ok(context.list(views.collect()))
}

/// Returns a project and the progress of its latest release. A component outside any project counts
/// as a project of its own.
#[utoipa::path(get, path = "/v1/projects/{name}", responses((status = 200, body = ProjectView)))]
pub(super) async fn get_project(
    State(context): Context,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectView> {
    if let Some(component) = context.standalone(&name) {
        return context.standalone_view(&name, &component).map(Json);
    }
    let project = context.project(&name)?;
    let mut view = context.project_view(&name, &project);
    if project.release.stage == Stage::Rolling
        && let Some((_, SnapshotState::Running { node, operation })) =
            project.release.next_snapshot()
    {
        let request = GetOperation(operation.clone());
        view.operation = context.cluster.call(*node, &request).await.ok().flatten();
    }
    Ok(Json(view))
}

/// Lists the last ten releases of a project, or of a component outside any project, newest first.
#[utoipa::path(get, path = "/v1/projects/{name}/releases", responses((status = 200, body = List<ReleaseView>)))]
pub(super) async fn list_releases(
    State(context): Context,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<List<ReleaseView>> {
    let project = match context.standalone(&name) {
        Some(component) => Arc::new(context.standalone_project(&component)?.0),
        None => context.project(&name)?,
    };
    let views = project.releases().map(|release| {
        let (state, problem) = outcome(release);
        ReleaseView {
            number: release.number,
            state,
            current: project.current() == Some(release),
            began_at: rfc3339(release.began),
            author: release.author.clone(),
            commit: release.commit.clone(),
            undo_to: release.undo_to,
            problem: problem.map(ToString::to_string),
        }
    });
    Ok(context.list(views.collect()))
}

/// Returns a project's current spec, without secrets and snapshot settings.
#[utoipa::path(get, path = "/v1/projects/{name}/spec", responses((status = 200, body = ProjectSpec)))]
pub(super) async fn get_spec(
    State(context): Context,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectSpec> {
    let project = context.project(&name)?;
    let now = {
        let definitions = context.catalog.read();
        let known = Vec::from_iter(definitions.current_content(&name).map(|one| &**one));
        definitions.snapshot(&project.members, &known)
    };
    let components = now.components.into_iter().map(|(name, mut wanted)| {
        if let Some(password) = wanted.doc.pointer_mut("/credentials/password") {
            *password = "***".into();
        }
        let spec = ComponentSpec {
            service: Some(wanted.service)
                .filter(|one| !one.is_empty())
                .unwrap_or_else(|| name.to_string()),
            definition: wanted.doc,
            after: wanted.after.iter().map(ToString::to_string).collect(),
            runs: wanted.runs,
            secrets: wanted
                .settings
                .into_keys()
                .map(|name| (name, None))
                .collect(),
        };
        (name.to_string(), spec)
    });
    let sources = now.sources.into_iter();
    Ok(Json(ProjectSpec {
        components: components.collect(),
        sources: sources.map(|(name, doc)| (name.to_string(), doc)).collect(),
        host: now.host,
        notes: now.notes,
        ..ProjectSpec::default()
    }))
}

/// Deploys the project definition in the request body as a new release. If any component fails to
/// deploy, the whole release is rolled back.
#[utoipa::path(
    put,
    path = "/v1/projects/{name}",
    params(ReleaseQuery),
    request_body = ProjectSpec,
    responses((status = 200, body = ProjectPlan))
)]
pub(super) async fn put_project(
    State(context): Context,
    Name(name): Name<ProjectName>,
    Query(query): Query<ReleaseQuery>,
    document: JsonBody,
) -> ApiResult<ProjectPlan> {
    let spec: ProjectSpec = document.read()?;
    let ttl = spec.preview_ttl_seconds;
    let mut warnings = Vec::new();
    let (mut target, unresolved) = context.check_spec(&name, spec, &mut warnings).await?;
    let mut limits = context.plan_preview(&name, &mut target, ttl).await?;
    context.assign_addresses(&name, &mut target)?;
    target.prune = query.prune;
    let mut plan = context.release(name, target, None, &query).await?;
    limits.retain(|(resource, _)| is_affected(&plan, resource));
    warnings.extend(limits.into_iter().map(|(_, warning)| warning));
    plan.warnings.extend(warnings);
    Ok(Json(ProjectPlan { unresolved, ..plan }))
}

/// Rolls back a project to the release given in `to`, without running jobs. If `to` is omitted, the
/// latest or in-progress release is reverted. Secrets that still exist keep their current values.
/// A component outside any project counts as a project of its own.
#[utoipa::path(
    post,
    path = "/v1/projects/{name}/undo",
    params(ReleaseQuery),
    responses((status = 200, body = ProjectPlan))
)]
pub(super) async fn undo_project(
    State(context): Context,
    Name(name): Name<ProjectName>,
    Query(query): Query<ReleaseQuery>,
) -> ApiResult<ProjectPlan> {
    if let Some(component) = context.standalone(&name) {
        return context.undo_standalone(&component, &query).await.map(Json);
    }
    let project = context.project(&name)?;
    if project.release.is_open() && query.to.is_none() {
        let plan = ProjectPlan {
            name: name.to_string(),
            release: Some(format!("{:016x}", project.release.id)),
            ..ProjectPlan::default()
        };
        if !query.dry_run {
            context
                .abort_release(name, project, "aborted by a manual rollback")
                .await?;
        }
        return Ok(Json(plan));
    }
    let (to, mut target) = undo_target(&context.catalog.read(), &name, &project, query.to)?;
    target.preview = context.catalog.read().previews.0.get(&name).cloned();
    let kept = keep_current_secrets(&context.catalog.read(), &mut target);
    let mut plan = context.release(name, target, Some(to), &query).await?;
    if !kept.is_empty() {
        plan.warnings.push(format!(
            "these secrets have changed since release {to}, and keep their current values: {}",
            Vec::from_iter(kept).join(", ")
        ));
    }
    let number = project.release.number;
    if matches!(project.release.stage, Stage::Failed(_)) && query.to.is_none() {
        plan.warnings.push(format!(
            "release {number} failed and was already rolled back; this command goes back further and also reverts the last successful release"
        ));
    }
    Ok(Json(plan))
}

/// Deletes a project and the resources it created. Its volumes are kept, unless it is a preview.
#[utoipa::path(delete, path = "/v1/projects/{name}", responses((status = 200, body = ProjectView)))]
pub(super) async fn delete_project(
    State(context): Context,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectView> {
    let project = context.project(&name)?;
    let view = context.project_view(&name, &project);
    let preview = context.catalog.read().previews.0.get(&name).cloned();
    let mut edits = Vec::new();
    if let Some(preview) = preview {
        edits.push(previews::terminate(preview));
    }
    edits.extend(projects::removal(&context.catalog.read(), &name, &project));
    for edit in edits {
        match context.try_edit(edit).await {
            Ok(_) | Err(EditError::NotFound { .. }) => {}
            Err(error) => return Err(change::to_api_error(error)),
        }
    }
    Ok(Json(view))
}

/// Replaces the secrets in the target of a rollback with their current values, because an old one
/// may have leaked or been revoked. Returns the names of those that differed.
fn keep_current_secrets(
    definitions: &Definitions,
    target: &mut ProjectSnapshot,
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for (component, wanted) in &mut target.components {
        for (name, row) in &mut wanted.settings {
            let Some(key) = CfgKey::from_row_name(&format!("{component}/{name}")) else {
                continue;
            };
            let secret = definitions.settings.get(&key).filter(|one| one.is_secret());
            let current = secret.and_then(Setting::row).map(SettingRow::from);
            if let Some(current) = current.filter(|current| current != row) {
                *row = current;
                kept.insert(name.clone());
            }
        }
    }
    kept
}

/// The number of the release that an undo restores, and its state.
fn undo_target(
    definitions: &Definitions,
    name: &ProjectName,
    project: &Project,
    to: Option<u32>,
) -> Result<(u32, ProjectSnapshot), ApiError> {
    let content = |release: &Release, side| {
        definitions
            .releases
            .get(name, release.id, side)
            .map(|content| ProjectSnapshot::clone(content))
    };
    let Some(number) = to else {
        let found = project.origin().and_then(|origin| {
            let mut before = content(origin, SnapshotKind::Before)?;
            let parent = project
                .releases()
                .find(|one| Some(one.number) == origin.parent);
            let parent = parent.and_then(|one| content(one, SnapshotKind::Target));
            before.seeds = parent.map(|one| one.seeds).unwrap_or_default();
            Some((origin.parent?, before))
        });
        return found.ok_or_else(|| {
            let message = format!("project {name} has no earlier release to roll back to");
            let hint = format!("deploy a corrected Compose file, or remove the project with `maelctl project rm {name}`");
            ApiError::new(ErrorCode::NotFound, message).hint(hint)
        });
    };
    let release = project.succeeded().find(|one| one.number == number);
    let found = release
        .and_then(|one| content(one, SnapshotKind::Target).zip(content(one, SnapshotKind::Before)));
    let (target, before) = found.ok_or_else(|| {
        let message =
            format!("release {number} of project {name} was not found or did not succeed");
        let hint = format!("`maelctl project show {name}` lists its releases");
        ApiError::new(ErrorCode::NotFound, message).hint(hint)
    })?;
    Ok((number, target.applied_to(before)))
}

/// Fails with [`ErrorCode::Busy`] while a project release manages the component, because the release
/// would overwrite a direct change.
pub(super) fn check_not_releasing(
    definitions: &Definitions,
    name: &ComponentName,
) -> Result<(), ApiError> {
    let components = [name.clone()].into();
    match definitions.projects.lock_holder(&components) {
        Some((ReleaseOwner::Project(_), _)) => check_unlocked(definitions, &components),
        // A component release detects a concurrent change and fails instead.
        Some((ReleaseOwner::Component(_), _)) | None => Ok(()),
    }
}

/// Fails with [`ErrorCode::Busy`] if a release locks any of these components.
pub(super) fn check_unlocked(
    definitions: &Definitions,
    components: &BTreeSet<ComponentName>,
) -> Result<(), ApiError> {
    let Some((
        owner,
        Project {
            release, members, ..
        },
    )) = definitions.projects.lock_holder(components)
    else {
        return Ok(());
    };
    let (number, began) = (release.number, rfc3339(release.began));
    let (message, hint) = match &owner {
        ReleaseOwner::Project(name) => (
            format!("release {number} of project {name} has been in progress since {began}"),
            format!(
                "wait for the release with `maelctl project show {name} --wait`, or abort it with `maelctl rollback {name}`"
            ),
        ),
        ReleaseOwner::Component(name) if members.components.len() == 1 => (
            format!(
                "component {name} is locked by another deploy, which has been taking a snapshot since {began}"
            ),
            "try again later".to_owned(),
        ),
        ReleaseOwner::Component(name) => {
            let job = members
                .components
                .iter()
                .find(|one| *one != name)
                .unwrap_or(name);
            (
                format!(
                    "component {name} is locked by another deploy, which has been running job {job} since {began}"
                ),
                format!("try again later; view the job output with `maelctl logs {job}`"),
            )
        }
    };
    Err(ApiError::new(ErrorCode::Busy, message).hint(hint))
}

fn outcome(release: &Release) -> (ReleaseState, Option<&ReleaseFailure>) {
    match &release.stage {
        Stage::Rolling => (ReleaseState::Rolling, None),
        Stage::GoingBack(problem) => (ReleaseState::GoingBack, Some(problem)),
        Stage::Done => (ReleaseState::Done, None),
        Stage::Failed(problem) => (ReleaseState::Failed, Some(problem)),
    }
}

/// Describes the finished snapshots of a release, by volume name.
pub(super) fn snapshot_outcomes(release: &Release) -> BTreeMap<String, String> {
    let outcomes = release.snapshots.iter().filter_map(|(volume, state)| {
        let text = match state.result()? {
            Ok(id) => format!("took pre-release snapshot {id}"),
            Err(cause) => format!("no pre-release snapshot was taken: {cause}"),
        };
        Some((volume.clone(), text))
    });
    outcomes.collect()
}

/// Whether the plan changes a resource. Only then is a warning about its definition worth repeating.
fn is_affected(plan: &ProjectPlan, resource: &str) -> bool {
    plan.changes.iter().any(|change| change.name == resource)
}

fn release_problem(text: &str) -> ReleaseFailure {
    let (component, text) = (None, text.to_owned());
    ReleaseFailure { component, text }
}

impl ApiContext {
    fn project(&self, name: &ProjectName) -> Result<Arc<Project>, ApiError> {
        let definitions = self.catalog.read();
        definitions.require_project(name).cloned().map_err(|error| {
            let error = change::to_api_error(error);
            let component = name.as_str().parse::<ComponentName>().ok();
            let Some(component) = component.filter(|one| definitions.component(one).is_some())
            else {
                return error;
            };
            error.hint(match definitions.projects.containing(&component) {
                Some((project, _)) => format!(
                    "{name} is a service of project {project}; this command applies only to whole projects"
                ),
                None => format!(
                    "{name} is a component outside any project; to remove it, run `maelctl comp rm {name}`"
                ),
            })
        })
    }

    async fn abort_release(
        &self,
        name: ProjectName,
        project: Arc<Project>,
        reason: &str,
    ) -> Result<(), ApiError> {
        if project.release.stage == Stage::Rolling {
            let observed = ObservedRelease {
                name: ReleaseOwner::Project(name),
                project,
            };
            self.edit(observed.enter(Stage::GoingBack(release_problem(reason))))
                .await?;
        }
        Ok(())
    }

    /// Makes the plan, and begins the release unless this is a dry run or nothing changes.
    async fn release(
        &self,
        name: ProjectName,
        mut target: ProjectSnapshot,
        undo_to: Option<u32>,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ApiError> {
        let project = self.catalog.read().projects.get(&name).cloned();
        if let Some(project) = &project {
            check_unlocked(&self.catalog.read(), &project.members.components)?;
        }
        self.restart_stale_callers(&mut target);
        let (mut plan, before) =
            self.plan(&name, project.as_deref(), &mut target, undo_to.is_some())?;
        let owner = ReleaseOwner::Project(name.clone());
        self.may_release(&owner, &target)?;
        check_unlocked(&self.catalog.read(), &target.members().components)?;
        let takeovers = self.find_takeovers(name.as_str(), &target).await;
        let origin = takeovers.first().map(|one| one.node);
        if let Some(node) = origin {
            plan.warnings.push(format!("after the release, run `docker compose down` on node {} so that a reboot cannot restart the old containers; do not add `-v`, which deletes the volumes", self.cluster.name(node)));
        }
        self.place_project(&name, &mut plan, &mut target, query.base.as_deref(), origin)
            .await?;
        self.may_mount_all(&target).await?;
        self.plan_ports(&mut plan, &target)?;
        self.plan_seeds(&mut plan, &target);
        self.plan_policies(&mut plan, &mut target)?;
        let snapshots = self.plan_snapshots(&owner, &mut plan, &mut target, query.no_snapshot);
        if !plan.changes.is_empty() {
            self.check_volume_nodes(snapshots.keys())?;
        }
        if query.base.as_ref().is_some_and(|base| *base != plan.base) {
            return Err(change::to_api_error(EditError::Conflict));
        }
        let mut conflicts = self
            .takeover_conflicts(&takeovers, &target, query.directory.as_deref())
            .await;
        if conflicts.is_empty() {
            conflicts = self.plan_conflicts(&plan, &target).await;
        }
        if query.dry_run || plan.changes.is_empty() {
            // Report volume conflicts only as warnings here, so that a migration can be previewed
            // while Docker Compose still runs the project.
            plan.warnings.extend(conflicts);
            if let Some(preview) = target.preview.filter(|_| !query.dry_run) {
                self.edit(previews::renew(preview)).await?;
            }
            return Ok(plan);
        }
        if let Some(conflict) = conflicts.first() {
            return Err(ApiError::new(
                ErrorCode::Conflict,
                format!("nothing was changed: {conflict}"),
            )
            .hint("`maelctl deploy --dry-run` lists all remaining conflicts"));
        }
        let artifacts = BTreeSet::from_iter(target.artifacts());
        if undo_to.is_none() {
            self.check_uploads(artifacts.clone()).await?;
        }
        for artifact in artifacts {
            let warning = self.blobs.secure(artifact).await.map_err(|reason| {
                ApiError::new(
                    ErrorCode::Unavailable,
                    format!("nothing was changed: {reason}"),
                )
            })?;
            let warning = warning.map(|reason| {
                format!(
                    "uploaded image or directory {} is stored on only one node: {reason}",
                    artifact.digest()
                )
            });
            plan.warnings.extend(warning);
        }
        self.resolve_seeds(&mut plan, &mut target, query.on_conflict, undo_to.is_some())
            .await?;
        let restored = project
            .iter()
            .flat_map(|one| one.releases())
            .find(|one| Some(one.number) == undo_to);
        let commit = restored.map_or(&query.commit, |restored| &restored.commit);
        let release = Release {
            undo_to,
            snapshots,
            author: AUTHOR.try_with(Clone::clone).ok(),
            commit: commit
                .as_ref()
                .map(|commit| commit.chars().take(COMMIT_MAX).collect()),
            ..Release::new(
                project.as_deref(),
                self.admission.random(),
                Clock::wall(),
                self.node,
            )
        };
        plan.release = Some(format!("{:016x}", release.id));
        let begin = BeginRelease {
            name: owner,
            release,
            target,
            base: (project, before),
        };
        self.edit(begin.into()).await?;
        Ok(plan)
    }

    /// Applies [`Self::may_mount`] to a target that has been placed.
    async fn may_mount_all(&self, target: &ProjectSnapshot) -> Result<(), ApiError> {
        for (name, wanted) in &target.components {
            let new = self.catalog.read().wanted(name, wanted);
            let new =
                new.map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;
            // Any other binding does not keep the component on its node.
            let binding = target.bindings.get(name).or(new.home.as_deref());
            let pinned = binding.filter(|one| !one.volumes.is_empty() || one.named.is_some());
            let home = pinned.map(|one| one.node);
            self.may_mount(&new, home).await?;
        }
        Ok(())
    }

    fn project_view(&self, name: &ProjectName, project: &Project) -> ProjectView {
        let release = &project.release;
        let (state, problem) = outcome(release);
        let components = project.members.components.iter();
        let components =
            components.map(|one| (one.to_string(), self.component_state(name, project, one)));
        let components = components.collect();
        let waiting = waiting::reasons(&self.catalog, &self.view, name, project);
        let definitions = self.catalog.read();
        let sources = project.members.sources.iter().filter_map(|name| {
            Some((
                name.to_string(),
                plan::listens_to(
                    &definitions.sources.get(name)?.value,
                    &definitions,
                    self.https_port,
                ),
            ))
        });
        ProjectView {
            name: name.to_string(),
            state,
            number: release.number,
            release: format!("{:016x}", release.id),
            undo: release.undo_to.is_some(),
            began_at: rfc3339(release.began),
            problem: problem.map(|problem| problem.text.clone()),
            failed: problem.and_then(|problem| Some(problem.component.as_ref()?.to_string())),
            host: definitions
                .current_content(name)
                .and_then(|content| content.host.clone()),
            inputs: definitions
                .current_content(name)
                .map(|content| content.inputs.clone())
                .unwrap_or_default(),
            kept: release
                .kept
                .iter()
                .map(|(name, reason)| (name.to_string(), reason.to_string()))
                .collect(),
            waiting,
            snapshots: snapshot_outcomes(release),
            operation: None,
            expires_at: definitions
                .previews
                .0
                .get(name)
                .map(|one| rfc3339(one.expires)),
            restore_commands: definitions.restore_commands(project.reverted()),
            components,
            sources: sources.collect(),
        }
    }

    /// A short status string for a project's component.
    fn component_state(&self, of: &ProjectName, project: &Project, name: &ComponentName) -> String {
        let (release, definitions) = (&project.release, self.catalog.read());
        let target = definitions
            .releases
            .get(of, release.id, SnapshotKind::Target);
        let target = target.filter(|_| release.stage == Stage::Rolling);
        let wanted = target.and_then(|target| target.components.get(name));
        if wanted.is_some_and(|wanted| definitions.differs(name, wanted, &project.members)) {
            return "waiting".to_owned();
        }
        let is_due = target.is_some_and(|target| target.jobs.contains(name));
        let component: Option<Arc<Component>> = definitions
            .component(name)
            .map(|one| Arc::clone(&one.value));
        drop(definitions);
        // Pass empty counters, because only instance counts are shown.
        let view = rollout_view::status(&self.catalog, &self.view, name, &Default::default());
        let Some((component, view)) = component.zip(view) else {
            return "removed".to_owned();
        };
        let (ready, starting, old) = (view.ready, view.coming, view.old);
        let problem = view.nodes.iter().find_map(|node| node.problem.as_ref());
        match (component.kind, problem) {
            _ if component.is_completed() && component.restart_policy == RestartPolicy::No => {
                "exited".to_owned()
            }
            _ if component.is_completed() => "completed".to_owned(),
            _ if component.overrides.is_stopped => "stopped".to_owned(),
            (Kind::Job, _) if release.ran.contains(name) => "job completed".to_owned(),
            (Kind::Job, _) if ready + starting > 0 => "job is running".to_owned(),
            (Kind::Job, _) if is_due => "waiting".to_owned(),
            (Kind::Job, _) => "job".to_owned(),
            (_, Some(problem)) if ready == 0 => {
                waiting::start_problem(&self.view.status(), name, problem)
            }
            _ if ready + starting + old == 0 && component.min_instances == 0 => {
                "scaled to zero".to_owned()
            }
            _ => {
                let counts = [(ready, "ready"), (starting, "starting"), (old, "old")].into_iter();
                let counts = counts.filter(|(count, _)| *count > 0);
                let counts = Vec::from_iter(counts.map(|(count, what)| format!("{count} {what}")));
                if counts.is_empty() {
                    "no instance".to_owned()
                } else {
                    counts.join(", ")
                }
            }
        }
    }
}
