//! Handlers to list, show, release, undo and remove projects. A component outside any project has
//! releases too, and can be shown and rolled back by the same handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, Checkout, CheckoutQuery, ComponentSpec, List, ProjectPlan, ProjectSpec, ProjectView,
    ReleaseQuery, ReleaseState, ReleaseView, RolloutState, ServicePhase, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_deploy::plan::Plan;
use maelstrom_deploy::release::{Project, Release, ReleaseFailure, SnapshotState, Stage};
use maelstrom_model::Component;
use maelstrom_model::encrypted;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::image::ImagePin;
use maelstrom_model::reason::Reason;
use maelstrom_node::status::NodeInfo;
use maelstrom_observe::events::Subject;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::projects::{ObservedRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_registry::rows::{Definitions, checkouts, previews};

use super::{ApiContext, ApiResult, ApiState, encryption};
use crate::agent::rpc::GetLastUse;
use crate::monitor::project_status::project_status;
use crate::releases::checkouts::Checkouts;
use crate::releases::planner::held_tags;
use crate::releases::planner::target::{
    check_spec, keep_current_secrets, keep_restart_label, undo_target,
};
use crate::releases::planner::{ReleasePlanner, is_affected, listens_to, past_changes};
use crate::releases::previews::plan_preview;
use crate::releases::removal::{self, Removal};
use crate::releases::{locks, status, updates, waiting};
use crate::volumes::failover;
use crate::volumes::snapshots::rpc::GetOperation;

/// Lists projects.
#[utoipa::path(get, path = "/v1/projects", responses((status = 200, body = List<ProjectView>)))]
pub(super) async fn list_projects(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<ProjectView>> {
    let all = (*context.catalog.read().projects).clone();
    let views = all
        .iter()
        .map(|(name, project)| context.project_view(&ReleaseOwner::Project(name.clone()), project));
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
    let (owner, project) = context.history(&name)?;
    let project = context.with_rollout(&owner, &project);
    let mut view = context.project_view(&owner, &project);

    if project.release.stage == Stage::Rolling
        && let Some((_, SnapshotState::Running { node, operation })) =
            project.release.next_snapshot()
    {
        let request = GetOperation(operation.clone());
        view.operation = context.cluster.call(*node, &request).await.ok().flatten();
    }

    let sleeper = context.catalog.read().first_sleeper(&owner);
    if let Some(sleeper) = sleeper
        && let Some(home) = &sleeper.home
        && context.view.status().sleep_status(&sleeper).is_some()
        && let Ok(Some(last)) = context.cluster.call(home.node, &GetLastUse(name)).await
    {
        (view.last_used_by, view.last_used_at) = last.by.map(|(by, at)| (by, rfc3339(at))).unzip();
        view.sleeps_at = last.sleeps_at.map(rfc3339);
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
    let (owner, project) = context.history(&name)?;
    let project = context.with_rollout(&owner, &project);
    let views = project.releases().map(|release| ReleaseView {
        number: release.number,
        state: state(release).into(),
        current: project.in_place() == Some(release),
        began_at: rfc3339(release.began),
        author: release.author.clone(),
        commit: release.commit.clone(),
        undo_to: release.undo_to,
        problem: release.stage.failure().map(ToString::to_string),
        output: release.stage.output(),
        changes: past_changes(&context.catalog.read(), &owner, release),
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
    let mut now = context
        .catalog
        .read()
        .running_state(&name, &project.members);
    for (_, doc) in now.documents_mut() {
        encrypted::mask(doc);
    }

    let components = now.components.into_iter().map(|(name, mut wanted)| {
        if let Some(password) = wanted.doc.pointer_mut("/credentials/password") {
            *password = "***".into();
        }
        let spec = ComponentSpec {
            service: Some(wanted.service)
                .filter(|service| !service.is_empty())
                .unwrap_or_else(|| name.to_string()),
            definition: wanted.doc,
            depends_on: wanted
                .depends_on
                .into_iter()
                .map(|(name, entry)| (name.to_string(), entry))
                .collect(),
            runs: wanted.runs,
            pull: None,
            stand_in: false,
            udp: wanted.udp,
            secrets: wanted
                .settings
                .into_keys()
                .map(|name| (name, None))
                .collect(),
            encrypted_env: [].into(),
        };
        (name.to_string(), spec)
    });

    let sources = now.sources.into_iter();
    Ok(Json(ProjectSpec {
        components: components.collect(),
        sources: sources.map(|(name, doc)| (name.to_string(), doc)).collect(),
        host: now.host,
        hosts: now.hosts,
        unrouted_ports: now.unrouted_ports,
        idle: now.idle,
        failover: now.failover,
        failover_seconds: now.failover_lease.map(|it| it.as_secs()),
        architecture: now.architecture,
        notes: now.notes,
        update: now.update,
        ..ProjectSpec::default()
    }))
}

/// Returns the Compose files and variables that a release was made from. It is empty if the release has none.
#[utoipa::path(
    get,
    path = "/v1/projects/{name}/checkout",
    params(CheckoutQuery),
    responses((status = 200, body = Checkout))
)]
pub(super) async fn get_checkout(
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    Query(query): Query<CheckoutQuery>,
) -> ApiResult<Checkout> {
    let project = context.project(&name)?;
    let release = match query.release {
        Some(_) if query.values => return Err(ApiError::invalid("`values` excludes `release`")),
        Some(number) => project.releases().find(|it| it.number == number),
        None => project.in_place(),
    };

    let mut checkout = context.checkouts(&name).read(release)?;
    if query.values {
        let subject = Subject::Project(name.to_string());
        context.event_log.note(
            EventKind::Action,
            subject,
            None,
            "the values of its variables were read",
        );
    } else {
        // That a value is empty tells a deploy that its own may be so too.
        for variable in &mut checkout.variables {
            variable.value.take_if(|it| !it.is_empty());
        }
    }
    Ok(Json(checkout))
}

/// Deploys the project definition in the request body as a new release. If any component fails to
/// deploy, the whole release is rolled back or halts in place.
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
    let mut spec: ProjectSpec = document.read()?;
    let ttl = spec.preview_ttl_seconds;
    let checkout = spec.checkout.take().filter(|_| ttl.is_none());
    let pulls = held_tags::Pulls::of(&spec);
    let selection = encryption::selection(&spec);
    let mut warnings = Vec::new();
    let may_run = |name: &ComponentName| context.may_run(name);
    let complete = |new: &mut Component| context.complete(new);
    let (mut target, unresolved) =
        check_spec(&context, &name, spec, &mut warnings, &may_run, &complete).await?;
    check_job_overlap(context.view.status().nodes.values(), target.definitions())?;
    let encrypts = context
        .encrypt_values(&name, &selection, &mut target, query.dry_run)
        .await?;

    let held = held_tags::hold(&context.catalog.read(), &name, &mut target, &pulls);
    let mut limits = plan_preview(&context, &name, &mut target, ttl).await?;
    ReleasePlanner::of(&context).assign_addresses(&name, &mut target)?;
    target.prune = query.prune;

    let containers = target
        .components
        .iter()
        .filter(|(_, it)| it.doc.get("image").is_some());
    let images = containers.map(|(name, it)| (name.to_string(), ImagePin::of(&it.doc)));
    let images = images.collect();

    let stored = context.catalog.read().current_checkout(&name).cloned();
    let reused: Vec<_> = query.reuse.iter().flat_map(|it| it.split(',')).collect();
    let stores_checkout = context
        .checkouts(&name)
        .attach(&mut target, checkout, &reused)?;
    let row = target.checkout.clone();

    let mut plan = context
        .release(ReleaseOwner::Project(name.clone()), target, None, &query)
        .await?;
    if let Some(row) = row.filter(|_| stores_checkout && plan.changes.is_empty() && !query.dry_run)
    {
        context.edit(checkouts::replace(name, stored, row)).await?;
    }

    limits.retain(|(resource, _)| is_affected(&plan, resource));
    warnings.extend(limits.into_iter().map(|(_, warning)| warning));
    plan.warnings.extend(warnings);
    if plan.changes.is_empty() {
        // The new image is the only thing that this deploy could have been meant for.
        plan.warnings.extend(held);
    } else {
        plan.notes.extend(held);
    }
    if encrypts {
        let note = "values from env files and the shell that are stored in plain text get encrypted, which restarts nothing";
        plan.notes.push(note.to_owned());
    }
    Ok(Json(ProjectPlan {
        encrypts,
        images,
        stores_checkout,
        unresolved: unresolved.keys().cloned().collect(),
        registry_errors: unresolved
            .into_iter()
            .filter_map(|(image, error)| Some((image, error?)))
            .collect(),
        ..plan
    }))
}

/// Refuses a direct job with several runs while a node would place it as a mesh service.
fn check_job_overlap<'a>(
    mut nodes: impl Iterator<Item = &'a NodeInfo>,
    mut components: impl Iterator<Item = Component>,
) -> Result<(), ApiError> {
    let job = components.find(|it| it.locality().is_direct() && it.max_instances.get() > 1);
    let older = nodes.find(|it| !it.overlaps_direct_jobs);
    let Some((job, older)) = job.zip(older) else {
        return Ok(());
    };
    let message = format!(
        "nothing was changed: the runs of {} can overlap, which the older version on {} does not support",
        job.name, older.name
    );
    Err(ApiError::conflict(message).hint(
        "finish the upgrade with `maelctl cluster upgrade`, or give the job `deploy.replicas: 1`",
    ))
}

/// Rolls back a project to the release given in `to`, without running jobs. If `to` is omitted, the
/// latest or in-progress release is reverted, unless it has already been rolled back. Secrets that
/// still exist keep their current values. A component outside any project counts as a project of its
/// own.
#[utoipa::path(
    post,
    path = "/v1/projects/{name}/rollback",
    params(ReleaseQuery),
    responses((status = 200, body = ProjectPlan))
)]
pub(super) async fn roll_back_project(
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    Query(query): Query<ReleaseQuery>,
) -> ApiResult<ProjectPlan> {
    let (owner, project) = context.history(&name)?;
    if project.release.is_open() && query.to.is_none() {
        let plan = ProjectPlan {
            name: name.to_string(),
            release: Some(format!("{:016x}", project.release.id)),
            ..ProjectPlan::default()
        };
        if query.replace.is_some() && query.replace != locks::replaceable(&context, &owner) {
            return Err(EditError::Conflict.into());
        }
        if !query.dry_run && project.release.stage == Stage::Rolling {
            let observed = ObservedRelease {
                name: owner,
                project,
            };
            let failure =
                ReleaseFailure::new(None, "aborted by a manual rollback or a newer deploy");
            context.edit(observed.abort(failure)).await?;
        }
        return Ok(Json(plan));
    }

    let (to, mut target) = undo_target(&context.catalog.read(), &owner, &project, query.to)?;
    target.preview = context.catalog.read().previews.0.get(&name).cloned();
    context.checkouts(&name).restore(&mut target, to)?;
    let kept = keep_current_secrets(&context.catalog.read(), &mut target);
    for (name, wanted) in &mut target.components {
        if let Some(current) = context.catalog.read().component(name) {
            keep_restart_label(&current.value, &mut wanted.doc);
        }
    }

    let mut plan = context.release(owner, target, Some(to), &query).await?;
    plan.undo_to = Some(to);
    for change in plan
        .changes
        .iter_mut()
        .filter(|it| it.name == name.as_str())
    {
        change.effect = format!("rolls back to release {to}; {}", change.effect);
    }

    if !kept.is_empty() {
        plan.warnings.push(format!(
            "these secrets have changed since release {to}, and keep their current values: {}; to undo that too, set the old values with `maelctl secret put -p {name}`",
            kept.into_iter().collect::<Vec<_>>().join(", ")
        ));
    }
    Ok(Json(plan))
}

/// Deletes a project and the resources it created, and waits until its instances have exited,
/// dependents first. Its volumes are kept, unless it is a preview.
#[utoipa::path(delete, path = "/v1/projects/{name}", responses((status = 200, body = ProjectView)))]
pub(super) async fn delete_project(
    State(context): ApiState,
    Name(name): Name<ProjectName>,
    _: Query<()>,
) -> ApiResult<ProjectView> {
    let project = context.project(&name)?;
    let owner = ReleaseOwner::Project(name.clone());
    let view = context.project_view(&owner, &project);

    let preview = context.catalog.read().previews.0.get(&name).cloned();
    if let Some(preview) = preview {
        context.edit(previews::terminate(preview)).await?;
    }

    loop {
        match removal::next(&context, &name)? {
            Removal::Apply(edit) => match context.try_edit(edit).await {
                Ok(_) | Err(EditError::Conflict) => {}
                Err(error) => return Err(error.into()),
            },
            Removal::Await(id) => {
                let release = context.await_release(&owner, id).await?;
                if let Some(failure) = release.as_ref().and_then(|it| it.stage.failure()) {
                    let message = format!("project {name} was not removed: {failure}");
                    return Err(EditError::Rejected(message).into());
                }
            }
            Removal::Done => return Ok(Json(view)),
        }
    }
}

fn state(release: &Release) -> ReleaseState {
    match &release.stage {
        Stage::Rolling => ReleaseState::Rolling,
        Stage::GoingBack(_) => ReleaseState::GoingBack,
        Stage::Done => ReleaseState::Done,
        Stage::Failed(_) | Stage::Halted(_) => ReleaseState::Failed,
    }
}

/// The optional services that a release has gone on without, and what nodes have said about its images.
fn release_warnings(definitions: &Definitions, release: &Release) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, reason) in &release.tolerated {
        warnings.push(format!(
            "{name} has failed, but is only a dependency with `required: false`: {reason}"
        ));
    }

    for name in &release.put {
        let texts = definitions.observations.warnings(name);
        warnings.extend(texts.iter().map(|text| format!("{name}: {text}")));
    }
    warnings
}

/// The components that a failed release has left in place, with the reason. `plan` is that of the
/// release in place.
fn kept_components(release: &Release, plan: Option<&Plan>) -> BTreeMap<String, String> {
    let mut kept = BTreeMap::new();
    for (name, reason) in &release.kept {
        kept.insert(name.to_string(), reason.to_string());
    }
    if let (Stage::Halted(_), Some(plan)) = (&release.stage, plan) {
        for (name, reason) in release.irreversible(plan) {
            kept.insert(name.to_string(), reason.to_string());
        }
    }
    kept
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
    fn checkouts<'a>(&'a self, project: &'a ProjectName) -> Checkouts<'a> {
        let catalog = &self.catalog;
        Checkouts { catalog, project }
    }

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

    /// The releases of a project, or else of a component outside any project.
    pub(super) fn history(
        &self,
        name: &ProjectName,
    ) -> Result<(ReleaseOwner, Arc<Project>), ApiError> {
        let standalone = name.as_str().parse().ok().and_then(|component| {
            let definitions = self.catalog.read();
            let is_standalone = !definitions.projects.contains_key(name)
                && definitions.component(&component).is_some()
                && definitions.projects.containing(&component).is_none();
            let owner = is_standalone.then_some(ReleaseOwner::Component(component))?;
            let history = definitions.history(&owner)?;
            Some((owner, history))
        });
        match standalone {
            Some(found) => Ok(found),
            None => Ok((ReleaseOwner::Project(name.clone()), self.project(name)?)),
        }
    }

    /// The release of a component ends with its write, but to the user it includes the rollout.
    fn with_rollout(&self, owner: &ReleaseOwner, project: &Project) -> Project {
        let mut project = project.clone();
        let ReleaseOwner::Component(name) = owner else {
            return project;
        };

        project.members.components = [name.clone()].into();
        project.members.sources = self.catalog.read().sources.of(name).cloned().collect();

        // Pass empty counters, because the bake statistics are not shown.
        let rollout = status::rollout(self, name, &Default::default());
        if let Some(rollout) = rollout
            && project.release.stage == Stage::Done
        {
            project.release.stage = match rollout.state.known() {
                Some(RolloutState::Rolling | RolloutState::Failing) | None => Stage::Rolling,
                Some(RolloutState::Failed) => Stage::Halted(ReleaseFailure::of(
                    name,
                    Reason::new(
                        rollout.status.problem.unwrap_or_default(),
                        rollout.status.output,
                    ),
                )),
                Some(RolloutState::Done | RolloutState::RolledBack | RolloutState::Stopped) => {
                    Stage::Done
                }
            };
        }
        project
    }

    fn project_view(&self, owner: &ReleaseOwner, project: &Project) -> ProjectView {
        let release = &project.release;
        let problem = release.stage.failure();
        let components: BTreeMap<_, _> = project
            .members
            .components
            .iter()
            .map(|member| {
                (
                    member.to_string(),
                    status::in_release(self, owner, project, member),
                )
            })
            .collect();
        let status = project_status(self, project);
        let failover = match owner {
            ReleaseOwner::Project(name) => failover::status::view(self, name),
            ReleaseOwner::Component(_) => None,
        };
        let waiting = waiting::reasons(&self.catalog, &self.view, owner, project);

        let definitions = self.catalog.read();
        let (content, preview, volumes) = match owner {
            ReleaseOwner::Project(name) => (
                definitions.current_content(name),
                definitions.previews.0.get(name),
                definitions.project_volumes(name),
            ),
            ReleaseOwner::Component(_) => Default::default(),
        };

        // The retry of a first release that was rolled back must not publish the port of its route.
        let flags = content.or_else(|| {
            let releases = &definitions.releases;
            releases.get(owner, release.id, ReleaseSide::Target)
        });

        ProjectView {
            name: owner.as_str().to_owned(),
            status: status.into(),
            last_used_by: None,
            last_used_at: None,
            sleeps_at: None,
            state: state(release).into(),
            number: release.number,
            release: format!("{:016x}", release.id),
            undo: release.undo_to.is_some(),
            began_at: rfc3339(release.began),
            problem: problem.map(|problem| problem.text.clone()),
            output: release.stage.output(),
            failed: problem.and_then(|problem| Some(problem.component.as_ref()?.to_string())),
            halted: matches!(release.stage, Stage::Halted(_)),
            host: flags.and_then(|content| content.host.clone()),
            hosts: flags.map(|it| it.hosts.clone()).unwrap_or_default(),
            idle: flags.and_then(|content| content.idle.clone()),
            failover_flag: flags.and_then(|content| content.failover.clone()),
            failover,
            updates: match owner {
                ReleaseOwner::Project(name) => updates::status::view(&definitions, name),
                ReleaseOwner::Component(_) => None,
            },
            asleep: components
                .values()
                .any(|it| it.phase == ServicePhase::Asleep),
            inputs: content
                .map(|content| content.inputs.clone())
                .unwrap_or_default(),
            kept: kept_components(release, content.map(|content| &content.plan)),
            warnings: release_warnings(&definitions, release),
            answers: release
                .answers
                .iter()
                .map(|(name, status)| (name.to_string(), *status))
                .collect(),
            waiting,
            snapshots: snapshot_outcomes(release),
            operation: None,
            expires_at: preview.map(|preview| rfc3339(preview.expires)),
            pending_jobs: definitions
                .overrides
                .reruns()
                .filter(|(job, _)| project.members.components.contains(job))
                .map(|(job, rerun)| (job.to_string(), rerun.failures))
                .collect(),
            volumes,
            restore_commands: definitions.restore_commands(owner, project),
            components,
            sources: self.triggers(&definitions, project),
        }
    }

    /// What each event source of a project listens to.
    fn triggers(&self, definitions: &Definitions, project: &Project) -> BTreeMap<String, String> {
        let sources = project.members.sources.iter().filter_map(|name| {
            let source = &definitions.sources.get(name)?.value;
            Some((
                name.to_string(),
                listens_to(source, definitions, self.https_port),
            ))
        });
        sources.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_may_overlap_only_once_every_node_is_upgraded() {
        let check = |max: u32, upgraded: [bool; 2]| {
            let doc = json!({
                "kind": "job", "image": "report", "project": "shop", "direct": true, "instances": {"max": max},
            });
            let job = Component::parse(&"shop-report".parse().unwrap(), &doc).unwrap();
            let nodes = upgraded.map(|overlaps_direct_jobs| NodeInfo {
                overlaps_direct_jobs,
                ..NodeInfo::default()
            });
            check_job_overlap(nodes.iter(), [job].into_iter())
        };

        assert!(check(3, [true, true]).is_ok());
        assert!(check(1, [true, false]).is_ok());
        let refusal = check(3, [true, false]).unwrap_err().message;
        assert!(
            refusal.contains("the runs of shop-report can overlap"),
            "{refusal}"
        );
    }
}
