//! Handlers to list, show, release, undo and remove projects. A handler only starts a release; the
//! release controller executes it even if the client disconnects.

mod standalone;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, ComponentSpec, ErrorCode, List, ProjectPlan, ProjectSpec, ProjectView, ReleaseQuery,
    ReleaseState, ReleaseView, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_deploy::release::{Project, Release, ReleaseFailure, SnapshotState, Stage};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, RestartPolicy};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rollout_view;
use maelstrom_registry::rows::previews;
use maelstrom_registry::rows::projects::{self, BeginRelease, ObservedRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::{ProjectSnapshot, SnapshotKind};

use super::{ApiContext, ApiResult, ApiState};
use crate::context::event_log::AUTHOR;
use crate::releases::locks::check_unlocked;
use crate::releases::planner::{ReleasePlanner, is_affected, listens_to};
use crate::releases::previews::plan_preview;
use crate::releases::target::{check_spec, keep_current_secrets, undo_target};
use crate::releases::volume_checks::{
    check_planned_nodes, find_takeovers, locate_data, plan_conflicts, takeover_conflicts,
};
use crate::releases::{seeds, waiting};
use crate::volumes::snapshots::rpc::GetOperation;

/// Maximum length of a release's git commit; fits a SHA-256 commit ID with a suffix.
const COMMIT_MAX: usize = 80;

/// Lists projects.
#[utoipa::path(get, path = "/v1/projects", responses((status = 200, body = List<ProjectView>)))]
pub(super) async fn list_projects(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<ProjectView>> {
    let all = (*context.catalog.read().projects).clone();
    let views = all
        .iter()
        .map(|(name, project)| context.project_view(name, project));
    Ok(context.list(views.collect()))
}

/// Returns a project and the progress of its latest release. A component outside any project counts
/// as a project of its own.
#[utoipa::path(get, path = "/v1/projects/{name}", responses((status = 200, body = ProjectView)))]
pub(super) async fn get_project(
    State(context): ApiState,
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
    State(context): ApiState,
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
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectSpec> {
    let project = context.project(&name)?;
    let now = {
        let definitions = context.catalog.read();
        let known: Vec<_> = definitions
            .current_content(&name)
            .map(|content| &**content)
            .into_iter()
            .collect();
        definitions.snapshot(&project.members, &known)
    };
    let components = now.components.into_iter().map(|(name, mut wanted)| {
        if let Some(password) = wanted.doc.pointer_mut("/credentials/password") {
            *password = "***".into();
        }
        let spec = ComponentSpec {
            service: Some(wanted.service)
                .filter(|service| !service.is_empty())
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
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    Query(query): Query<ReleaseQuery>,
    document: JsonBody,
) -> ApiResult<ProjectPlan> {
    let spec: ProjectSpec = document.read()?;
    let ttl = spec.preview_ttl_seconds;
    let mut warnings = Vec::new();
    let may_run = |name: &ComponentName| context.may_run(name);
    let complete = |new: &mut Component| context.complete(new);
    let (mut target, unresolved) =
        check_spec(&context, &name, spec, &mut warnings, &may_run, &complete).await?;
    let mut limits = plan_preview(&context, &name, &mut target, ttl).await?;
    ReleasePlanner::of(&context).assign_addresses(&name, &mut target)?;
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
    State(context): ApiState,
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
        if !query.dry_run && project.release.stage == Stage::Rolling {
            let observed = ObservedRelease {
                name: ReleaseOwner::Project(name),
                project,
            };
            let stage = Stage::GoingBack(ReleaseFailure {
                component: None,
                text: "aborted by a manual rollback".to_owned(),
            });
            context.edit(observed.enter(stage)).await?;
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
            kept.into_iter().collect::<Vec<_>>().join(", ")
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
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectView> {
    let project = context.project(&name)?;
    let view = context.project_view(&name, &project);
    let preview = context.catalog.read().previews.0.get(&name).cloned();
    let mut edits: Vec<_> = preview.map(previews::terminate).into_iter().collect();
    edits.extend(projects::removal(&context.catalog.read(), &name, &project));
    for edit in edits {
        match context.try_edit(edit).await {
            Ok(_) | Err(EditError::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Json(view))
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

impl ApiContext {
    fn project(&self, name: &ProjectName) -> Result<Arc<Project>, ApiError> {
        let definitions = self.catalog.read();
        definitions.require_project(name).cloned().map_err(|error| {
            let error = ApiError::from(error);
            let component = name.as_str().parse::<ComponentName>().ok();
            let Some(component) = component.filter(|component| definitions.component(component).is_some())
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

    /// Makes the plan, and begins the release unless this is a dry run or nothing changes.
    async fn release(
        &self,
        name: ProjectName,
        mut target: ProjectSnapshot,
        undo_to: Option<u32>,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ApiError> {
        let project = self.catalog.read().projects.get(&name).cloned();
        let planner = ReleasePlanner::of(self);
        let is_undo = undo_to.is_some();
        let (mut plan, before) = planner.plan(
            &name,
            project.as_deref(),
            &mut target,
            is_undo,
            self.https_port,
            &|component: &ComponentName| self.events_of(component),
        )?;
        let owner = ReleaseOwner::Project(name.clone());
        self.may_release(&owner, &target)?;
        check_unlocked(&self.catalog.read(), &target.members().components)?;
        let takeovers = find_takeovers(self, name.as_str(), &target).await;
        let origin = takeovers.first().map(|takeover| takeover.node);
        if let Some(node) = origin {
            plan.warnings.push(format!("after the release, run `docker compose down` on node {} so that a reboot cannot restart the old containers; do not add `-v`, which deletes the volumes", self.cluster.name(node)));
        }
        let components = planner.target_components(&target);
        let search = locate_data(self, components, &target.external_volumes).await;
        let confirmed = query.base.as_deref();
        planner.place_project(&name, &mut plan, &mut target, &search, confirmed, origin)?;
        self.may_mount_all(&target).await?;
        planner.plan_ports(&mut plan, &target)?;
        planner.plan_seeds(&mut plan, &target);
        planner.plan_policies(&mut plan, &mut target, |volume, old, new| {
            self.may_set_policy(volume, old, new)
        })?;
        let snapshots = planner.plan_snapshots(&owner, &mut plan, &mut target, query.no_snapshot);
        check_planned_nodes(self, &mut plan, &snapshots)?;
        if confirmed.is_some_and(|base| base != plan.base) {
            return Err(EditError::Conflict.into());
        }
        let mut conflicts =
            takeover_conflicts(self, &takeovers, &target, query.directory.as_deref()).await;
        if conflicts.is_empty() {
            conflicts = plan_conflicts(self, &plan, &target).await;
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
        self.secure_artifacts(&mut plan, &target, is_undo).await?;
        seeds::resolve_seeds(self, &mut plan, &mut target, query.on_conflict, is_undo).await?;
        let restored = project
            .iter()
            .flat_map(|project| project.releases())
            .find(|release| Some(release.number) == undo_to);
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
                self.agent.admission.random(),
                Clock::wall(),
                self.me.node,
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

    /// Authorizes and replicates the uploads that `target` uses.
    async fn secure_artifacts(
        &self,
        plan: &mut ProjectPlan,
        target: &ProjectSnapshot,
        is_undo: bool,
    ) -> Result<(), ApiError> {
        let artifacts: BTreeSet<_> = target.artifacts().collect();
        if !is_undo {
            self.check_uploads(artifacts.clone()).await?;
        }
        for artifact in artifacts {
            let warning = self.agent.blobs.secure(artifact).await.map_err(|reason| {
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
        Ok(())
    }

    /// Applies [`Self::may_mount`] to a target that has been placed.
    async fn may_mount_all(&self, target: &ProjectSnapshot) -> Result<(), ApiError> {
        for (name, wanted) in &target.components {
            let new = self.catalog.read().wanted(name, wanted);
            let new =
                new.map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;
            // Any other binding does not keep the component on its node.
            let binding = target.bindings.get(name).or(new.home.as_deref());
            let pinned =
                binding.filter(|binding| !binding.volumes.is_empty() || binding.named.is_some());
            let home = pinned.map(|binding| binding.node);
            self.may_mount(&new, home).await?;
        }
        Ok(())
    }

    fn project_view(&self, name: &ProjectName, project: &Project) -> ProjectView {
        let release = &project.release;
        let (state, problem) = outcome(release);
        let components = project.members.components.iter();
        let components = components.map(|member| {
            (
                member.to_string(),
                self.component_state(name, project, member),
            )
        });
        let components = components.collect();
        let waiting = waiting::reasons(&self.catalog, &self.view, name, project);
        let definitions = self.catalog.read();
        let sources = project.members.sources.iter().filter_map(|name| {
            Some((
                name.to_string(),
                listens_to(
                    &definitions.sources.get(name)?.value,
                    &definitions,
                    self.https_port,
                ),
            ))
        });
        let content = definitions.current_content(name);
        ProjectView {
            name: name.to_string(),
            state,
            number: release.number,
            release: format!("{:016x}", release.id),
            undo: release.undo_to.is_some(),
            began_at: rfc3339(release.began),
            problem: problem.map(|problem| problem.text.clone()),
            failed: problem.and_then(|problem| Some(problem.component.as_ref()?.to_string())),
            host: content.and_then(|content| content.host.clone()),
            inputs: content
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
                .map(|preview| rfc3339(preview.expires)),
            restore_commands: definitions.restore_commands(project.reverted()),
            components,
            sources: sources.collect(),
        }
    }

    /// A short status string for a project's component.
    fn component_state(&self, of: &ProjectName, project: &Project, name: &ComponentName) -> String {
        let release = &project.release;
        let definitions = self.catalog.read();
        let target = definitions
            .releases
            .get(of, release.id, SnapshotKind::Target);
        let target = target.filter(|_| release.stage == Stage::Rolling);
        let wanted = target.and_then(|target| target.components.get(name));
        if wanted.is_some_and(|wanted| definitions.differs(name, wanted, &project.members)) {
            return "waiting".to_owned();
        }
        let is_due = target.is_some_and(|target| target.jobs.contains(name));
        let component = definitions
            .component(name)
            .map(|entry| Arc::clone(&entry.value));
        drop(definitions);
        // Pass empty counters, because only instance counts are shown.
        let view = rollout_view::status(&self.catalog, &self.view, name, &Default::default());
        let Some((component, view)) = component.zip(view) else {
            return "removed".to_owned();
        };
        let ready = view.ready;
        let starting = view.coming;
        let old = view.old;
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
                let counts: Vec<_> = counts
                    .map(|(count, what)| format!("{count} {what}"))
                    .collect();
                if counts.is_empty() {
                    "no instance".to_owned()
                } else {
                    counts.join(", ")
                }
            }
        }
    }
}
