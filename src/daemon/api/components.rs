//! Handlers for components.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::IntoResponse;
use http::HeaderMap;
use maelstrom_admin::api::{
    ApiError, ComponentDefinition, ComponentView, ConflictView, DeleteResponse, ErrorCode, List,
    NodeBindingView, PlannedVolume, PutQuery, PutResponse, ReleaseQuery, RestartQuery,
    StartFailureView, VersionPrecondition, restore_advice, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query, etag};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_catalog::image_digest::pin;
use maelstrom_crdt::Sibling;
use maelstrom_deploy::release::{Presence, Release};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Phase;
use maelstrom_model::overrides::later;
use maelstrom_node::status::StatusView;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectState};
use maelstrom_registry::rows::{Definitions, Entry, overrides};
use maelstrom_registry::workers;
use serde_json::{Value, json};

use super::projects::snapshot_outcomes;
use super::releases::{busy, lost_race};
use super::{ApiContext, ApiResult, ApiState, calls, change};
use crate::agent::task::ComponentStatus;
use crate::releases::controller::health::presence;
use crate::releases::planner::gather::{PlannedRelease, plan_release};
use crate::releases::planner::{ReleasePlanner, describe_ports};
use crate::releases::status::Service;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a removal waits for an exit beyond the stop grace period, which covers draining.
const EXIT_MARGIN: Duration = Duration::from_secs(30);

/// Lists components.
#[utoipa::path(get, path = "/v1/components", responses((status = 200, body = List<ComponentView>)))]
pub(super) async fn list_components(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<ComponentView>> {
    let all_statuses = context.statuses(None).await?;
    let statuses: BTreeMap<_, _> = all_statuses
        .iter()
        .map(|status| (&status.component, status))
        .collect();
    let definitions = context.catalog.read();
    let views = definitions.components().map(|entry| {
        let status = statuses.get(&entry.value.name).copied();
        context.component_view(&definitions, entry, status)
    });
    Ok(context.list(views.collect()))
}

/// Returns a component.
#[utoipa::path(get, path = "/v1/components/{name}", responses((status = 200, body = ComponentView)))]
pub(super) async fn get_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> Result<impl IntoResponse, ApiError> {
    let status = context.statuses(Some(name.clone())).await?.pop();
    let found_view = {
        let definitions = context.catalog.read();
        let entry = definitions.component(&name);
        entry.map(|entry| context.component_view(&definitions, entry, status.as_ref()))
    };

    let mut view = found_view.ok_or_else(|| context.unknown_component(&name))?;
    view.events = context.events_of(&name);
    view.limit = context.monitor.reached_limit(&name);
    Ok((etag(&view.version), Json(view)))
}

/// Creates or replaces a component.
#[utoipa::path(
    put,
    path = "/v1/components/{name}",
    params(
        PutQuery,
        VersionPrecondition,
        ("maelstrom-call" = Option<String>, Header, description = "A client-generated ID for use with `/v1/calls/{name}`")
    ),
    request_body(content = ComponentDefinition, description = "The definition"),
    responses((status = 200, body = PutResponse), (status = 201, body = PutResponse))
)]
pub(super) async fn put_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    Query(query): Query<PutQuery>,
    precondition: VersionPrecondition,
    headers: HeaderMap,
    JsonBody(doc): JsonBody,
) -> Result<PutResponse, ApiError> {
    let change = ComponentUpdate::Replace(doc);
    put(&context, name, change, precondition, query, &headers).await
}

/// Updates a component with a JSON merge patch (RFC 7396).
#[utoipa::path(
    patch,
    path = "/v1/components/{name}",
    params(
        PutQuery,
        VersionPrecondition,
        ("maelstrom-call" = Option<String>, Header, description = "A client-generated ID for use with `/v1/calls/{name}`")
    ),
    request_body(content = ComponentDefinition, description = "The fields to change; a null value resets a field"),
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn patch_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    Query(query): Query<PutQuery>,
    precondition: VersionPrecondition,
    headers: HeaderMap,
    JsonBody(changes): JsonBody,
) -> Result<PutResponse, ApiError> {
    let change = ComponentUpdate::Patch(changes);
    put(&context, name, change, precondition, query, &headers).await
}

/// Stops a component: terminates its instances and suspends its schedules and queues until it is
/// resumed.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/stop",
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn stop_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    let edit = overrides::stop(name.clone(), true);
    context.put(name.as_str(), edit).await
}

/// Resumes a stopped component.
#[utoipa::path(
    delete,
    path = "/v1/components/{name}/stop",
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn unstop_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    let edit = overrides::stop(name.clone(), false);
    context.put(name.as_str(), edit).await
}

/// Restarts a component, or starts it if it is stopped. A direct service keeps its container and
/// files, and any other component gets new instances. Its dependents are not restarted.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/restart",
    params(RestartQuery),
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn restart_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    Query(RestartQuery { allow_empty }): Query<RestartQuery>,
) -> Result<PutResponse, ApiError> {
    let current = context.current(&name);
    let current = current.ok_or_else(|| context.unknown_component(&name))?;
    let component = &current.value;

    if component.overrides.is_stopped {
        let edit = overrides::stop(name.clone(), false);
        return context.put(name.as_str(), edit).await;
    }
    if component.kind == Kind::Job {
        let message = format!("{name} is a job, which runs only for a release or an event");
        return Err(
            ApiError::invalid(message).hint(format!("run it now with `maelctl run {name}`"))
        );
    }
    if component.keeps_container() {
        let edit = overrides::restart(name.clone());
        return context.put(name.as_str(), edit).await;
    }

    // A rollout replaces the instances without downtime.
    let change = ComponentUpdate::Restart;
    let precondition = VersionPrecondition::Any;
    let query = PutQuery {
        allow_empty,
        ..PutQuery::default()
    };
    put(
        &context,
        name,
        change,
        precondition,
        query,
        &HeaderMap::new(),
    )
    .await
}

/// Removes a component, its event sources and its configuration values. If it has volumes or
/// published ports, responds once its instances have exited. Fails with 409 while its queue has events
/// or dead letters.
#[utoipa::path(
    delete,
    path = "/v1/components/{name}",
    params(VersionPrecondition),
    responses((status = 200, body = DeleteResponse))
)]
pub(super) async fn delete_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
    precondition: VersionPrecondition,
) -> ApiResult<DeleteResponse> {
    let old = context.current(&name);
    let old = &old.ok_or_else(|| context.unknown_component(&name))?.value;

    let owner = ReleaseOwner::Component(name.clone());
    let target = ProjectState {
        prune: true,
        ..ProjectState::default()
    };
    let planned = plan_release(&*context, owner, target, None, &ReleaseQuery::default()).await?;
    let planner = ReleasePlanner::of(&context);
    let warning = planner.overwrite_warning(|members| members.components.contains(&name));
    let (_, edited) = context.submit(planned, precondition).await?;

    if old.data_sources().next().is_some() || old.workload.publishes_ports() {
        // The next command may give its volumes or ports to another component.
        let gone = async {
            while presence(&context, &name).await == Presence::Stopping {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        _ = tokio::time::timeout(old.stop_grace() + EXIT_MARGIN, gone).await;
    }

    Ok(Json(DeleteResponse {
        component: Some(name.to_string()),
        sources: edited.sources.iter().map(ToString::to_string).collect(),
        settings: edited.settings.iter().map(ToString::to_string).collect(),
        queued_events: Some(edited.queued_events).filter(|count| *count > 0),
        warnings: warning.into_iter().collect(),
    }))
}

/// A requested change to a component.
enum ComponentUpdate {
    /// A full replacement definition.
    Replace(Value),
    /// A merge patch on the current definition.
    Patch(Value),
    /// The current definition, with new instances.
    Restart,
}

/// A validated definition.
struct ValidatedComponent {
    new: Component,
    notes: Vec<String>,
    /// Whether no registry has the image.
    unresolved: bool,
    /// The current definition at validation time.
    old: Option<Arc<Entry<Component>>>,
}

/// Releases the change of one component, and waits until its definition is written.
async fn put(
    context: &ApiContext,
    name: ComponentName,
    change: ComponentUpdate,
    mut precondition: VersionPrecondition,
    query: PutQuery,
    headers: &HeaderMap,
) -> Result<PutResponse, ApiError> {
    let ValidatedComponent {
        new,
        mut notes,
        unresolved,
        old,
    } = context.check(&name, &change, query.dry_run).await?;
    if let Some(old) = &old {
        check_single_writer(
            &context.catalog.read(),
            &old.value,
            &new,
            query.single_writer,
        )?;
    }

    let mut wanted = DesiredComponent {
        doc: new.to_doc_with_kind(),
        ..DesiredComponent::default()
    };
    if let (ComponentUpdate::Restart, Some(old)) = (&change, &old) {
        wanted.restarted = later(old.value.overrides.restarted, Clock::wall());
    }
    let target = ProjectState {
        components: [(name.clone(), wanted)].into(),
        call: calls::chosen_id(headers)?,
        ends_instances: query.end_instances,
        ..ProjectState::default()
    };
    let options = ReleaseQuery {
        no_snapshot: query.no_snapshot,
        allow_empty: query.allow_empty,
        dry_run: query.dry_run,
        ..ReleaseQuery::default()
    };
    let owner = ReleaseOwner::Component(name.clone());
    let mut planned = plan_release(context, owner.clone(), target, None, &options).await?;
    notes.extend(plan_notes(context, &planned, query.dry_run));

    let restarts = planned.begin.target.plan.restarts.iter();
    let warnings = &mut planned.plan.warnings;
    warnings.extend(restarts.map(|(name, reason)| format!("restarting {name}, because {reason}")));
    if old
        .as_ref()
        .is_some_and(|old| !outlasts_deploy(&old.value, &new))
    {
        let planner = ReleasePlanner::of(context);
        warnings.extend(planner.overwrite_warning(|members| members.components.contains(&name)));
    }

    if query.dry_run {
        return Ok(PutResponse {
            notes,
            unresolved,
            warnings: planned.plan.warnings,
            ..change::dry_run(name.as_str(), &new, old.as_deref(), &precondition)?
        });
    }

    // A patch holds only for the definition that it was merged with.
    let is_patch = !matches!(change, ComponentUpdate::Replace(_));
    let merged_with = old
        .as_ref()
        .filter(|_| is_patch && precondition == VersionPrecondition::Any)
        .map(|old| old.version);
    if let Some(version) = merged_with {
        precondition = VersionPrecondition::Version(version.to_string());
    }

    let id = planned.begin.release.id;
    let waits = !planned.is_single_edit();
    let _upgrade_waits = waits
        .then(|| context.deploys.try_read())
        .transpose()
        .map_err(|_| {
            busy(
                name.as_str(),
                "cannot be changed while this node is being upgraded",
            )
        })?;

    let submitted = context.submit(planned, precondition).await;
    let current = context.current(&name).map(|entry| entry.version);
    if submitted.is_err() && merged_with.is_some() && merged_with != current {
        // The client has asked for no version, so it can send the same patch again.
        return Err(lost_race(name.as_str()));
    }

    let (plan, mut edited) = submitted?;
    if waits {
        let release = context
            .await_release(&owner, id)
            .await?
            .ok_or_else(|| lost_race(name.as_str()))?;
        context.check_outcome(&name, &release)?;
        let taken = snapshot_outcomes(&release).into_iter();
        notes.extend(taken.map(|(volume, text)| format!("volume {volume}: {text}")));
        edited.version = context.current(&name).map(|entry| entry.version);
        edited.created = old.is_none();
    }

    Ok(PutResponse {
        notes,
        warnings: plan.warnings,
        ..change::put_response(name.as_str(), edited)
    })
}

/// Whether a deploy keeps the change from `old` to `new`, as it does a registry login.
fn outlasts_deploy(old: &Component, new: &Component) -> bool {
    let (removed, changed) = old.differences(new);
    let mut fields = removed.iter().chain(&changed);
    fields.all(|field| field.starts_with("credentials."))
}

/// Refuses to multiply the only writer of a volume, because two database servers on the same files
/// lose committed data. In a project, only the file can allow that.
fn check_single_writer(
    definitions: &Definitions,
    old: &Component,
    new: &Component,
    is_requested: bool,
) -> Result<(), ApiError> {
    let is_single = |component: &Component| component.max_instances.get() == 1;
    let Some(volume) = old.written_data().pop_first() else {
        return Ok(());
    };
    let name = &new.name;

    let in_file = definitions
        .projects
        .containing(name)
        .and_then(|(project, _)| {
            let wanted = definitions.current_content(project)?.components.get(name)?;
            definitions.wanted(name, wanted).ok()
        });
    if !is_single(old) || is_single(new) || !in_file.as_ref().map_or(is_requested, is_single) {
        return Ok(());
    }

    let remedy = match in_file {
        Some(_) => "set `deploy.replicas` in the Compose file".to_owned(),
        None => format!("run `maelctl comp set {name} --min N --max N`"),
    };
    let message = format!("nothing was changed: {name} is the single writer of volume {volume}");
    Err(ApiError::conflict(message).hint(format!(
        "replicas are only for programs that can share their files, which a database cannot; if this one can, {remedy}"
    )))
}

/// What a project's plan would show, apart from the change itself.
fn plan_notes(context: &ApiContext, planned: &PlannedRelease, is_dry_run: bool) -> Vec<String> {
    let target = &planned.begin.target;
    let mut notes = planned.plan.notes.clone();
    let at_risk = context.catalog.read().volumes_at_risk(target);
    for PlannedVolume {
        name,
        snapshot,
        unprotected,
        new,
        ..
    } in &planned.plan.volumes
    {
        notes.extend(match unprotected {
            _ if *snapshot => is_dry_run.then(|| {
                format!("a snapshot of volume {name} will be taken before the change is applied")
            }),
            Some(reason) if at_risk.contains(name) && !new => {
                Some(format!("volume {name} cannot be snapshotted: {reason}"))
            }
            Some(_) | None => None,
        });
    }
    notes
}

impl ApiContext {
    fn current(&self, name: &ComponentName) -> Option<Arc<Entry<Component>>> {
        self.catalog.read().component(name).cloned()
    }

    async fn check(
        &self,
        name: &ComponentName,
        change: &ComponentUpdate,
        dry_run: bool,
    ) -> Result<ValidatedComponent, ApiError> {
        let old = self.current(name);
        let mut doc = match (change, &old) {
            (ComponentUpdate::Replace(doc), _) => doc.clone(),
            (ComponentUpdate::Patch(changes), Some(old)) => old.value.merged(changes),
            (ComponentUpdate::Restart, Some(old)) => old.value.merged(&json!({})),
            (ComponentUpdate::Patch(_) | ComponentUpdate::Restart, None) => {
                return Err(self.unknown_component(name));
            }
        };
        if let Some(before) = &old {
            before.value.unmask(&mut doc);
        }

        let (doc, note) = pin(&self.runtime, &self.catalog, name, doc, false).await;
        let declared = self.catalog.read().image_volumes.of(name).to_vec();
        let mut new = Component::parse_with(name, &doc, &declared)
            .map_err(|invalid| ApiError::fields("the definition", invalid))?;

        self.complete(&mut new)?;
        workers::check_sources(&self.catalog.read(), &new)?;
        let was_worker = old
            .as_ref()
            .is_some_and(|old| old.value.kind == Kind::Worker);
        // Its instances would keep running, and then fail a service's health checks.
        if was_worker && new.may_be_worker() && doc["kind"].is_null() {
            return Err(ApiError::invalid(format!(
                "component {name} is a worker, but the new definition has no `kind`; set it to `worker` or `service`"
            )));
        }
        let (mut new, _) = self.node_bindings().bind(new, &[], None)?;
        new.overrides = self.catalog.read().overrides.of(name);

        let planner = ReleasePlanner::of(self);
        let unresolved = note.as_ref().is_some_and(|note| !note.is_kept);
        let mut notes: Vec<_> = note.map(|reason| reason.note).into_iter().collect();
        notes.extend(planner.notes(&new, dry_run));
        notes.extend(describe_ports(&new).map(|text| format!("{name} {text}")));

        Ok(ValidatedComponent {
            new,
            notes,
            unresolved,
            old,
        })
    }

    /// Fails if the release of a component has.
    fn check_outcome(&self, name: &ComponentName, release: &Release) -> Result<(), ApiError> {
        let Some(failure) = release.stage.failure() else {
            return Ok(());
        };

        let owner = ReleaseOwner::Component(name.clone());
        let definitions = self.catalog.read();
        let history = definitions.history(&owner).into_iter();
        let commands = history.flat_map(|history| definitions.restore_commands(&owner, &history));
        let ran = release.ran.iter();
        let mut hints: Vec<_> = ran
            .map(|job| format!("job {job} has already run"))
            .collect();
        if let Some(failed) = failure
            .component
            .as_ref()
            .filter(|it| release.started.contains(*it))
        {
            hints.push(format!("view the output with `maelctl logs {failed}`"));
        }
        hints.extend(commands.map(|command| restore_advice(&command)));

        let outcome = if release.put.contains(name)
            && !release.was_applied()
            && !release.kept.contains_key(name)
        {
            "was rolled back"
        } else if release.put.contains(name) {
            "was changed, but its release failed"
        } else {
            "was not changed"
        };
        let mut error = ApiError::new(
            ErrorCode::Upstream,
            failure
                .output
                .after(&format!("component {name} {outcome}: {failure}")),
        );
        error.hint = Some(hints.join("; ")).filter(|hint| !hint.is_empty());
        Err(error)
    }

    /// Builds a component's view from the local `status` and the peers' reports.
    fn component_view(
        &self,
        definitions: &Definitions,
        entry: &Entry<Component>,
        status: Option<&ComponentStatus>,
    ) -> ComponentView {
        let name = &entry.value.name;
        let mut instances = BTreeMap::new();
        for shown in status.iter().flat_map(|status| &status.instances) {
            *instances.entry(shown.state.into()).or_default() += 1;
        }
        let mut problem = status
            .and_then(|status| status.problem.as_ref())
            .map(|problem| StartFailureView {
                message: problem.reason.text.clone(),
                phase: problem.phase.into(),
                at: rfc3339(problem.at),
                log: problem.all_output(),
            });

        let cluster = self.view.status();
        let loads = cluster.loads.get(name).into_iter().flatten();
        for (node, load) in loads.filter(|(node, _)| **node != self.me.node) {
            for instance in &load.instances {
                *instances.entry(instance.state.into()).or_default() += 1;
            }
            if let (None, Some(failure)) = (&problem, &load.failure) {
                let node = cluster
                    .nodes
                    .get(node)
                    .map_or_else(|| node.to_string(), |info| info.name.clone());
                problem = Some(StartFailureView {
                    message: format!("on node {node}: {}", failure.problem),
                    phase: failure.phase.into(),
                    at: rfc3339(Wall(failure.at)),
                    log: failure.output.lines().map(str::to_owned).collect(),
                });
            }
        }

        if instances.is_empty() {
            problem = fencing_problem(&cluster, &entry.value).or(problem);
        }

        let nodes = cluster.nodes.values();
        let exposed =
            nodes.filter(|info| entry.value.uses_host_network() && info.exposed.contains(name));
        let exposed_on = exposed.map(|info| info.name.clone()).collect();
        let asleep = cluster.is_asleep(&entry.value);
        drop(cluster);

        let sources = definitions
            .sources
            .values()
            .filter(|source| source.value.component == *name);
        let binding = entry.value.home.as_ref().map(|binding| NodeBindingView {
            id: binding.node.to_string(),
            node: self.node_bindings().with(|places| places.name_of(binding)),
            volumes: binding.volumes.iter().cloned().collect(),
            paths: binding.paths.iter().cloned().collect(),
            removed: self.catalog.removed.borrow().contains(&binding.node),
        });
        let project = definitions.projects.containing(name);
        let phase = Service::read(definitions, name).map(|it| it.status(self).phase);

        ComponentView {
            phase: phase.unwrap_or_default().into(),
            project: project.map(|(project, _)| project.to_string()),
            home: binding,
            exposed_on,
            name: name.to_string(),
            version: entry.version.to_string(),
            definition: entry.value.redacted(),
            instances,
            waiting: status.map_or(0, |status| u64::from(status.waiting)),
            sources: sources
                .map(|source| source.value.name.to_string())
                .collect(),
            asleep,
            stopped: entry.value.overrides.is_stopped,
            completed: entry.value.overrides.completed,
            failed_with: definitions.final_failure(&entry.value).map(|it| it.code),
            conflict: self.conflict(&entry.others, |doc| {
                let other = Component::parse(name, doc).ok();
                other.map(|other| other.redacted())
            }),
            updated_at: rfc3339(entry.updated),
            events: Vec::new(),
            limit: None,
            problem,
        }
    }

    /// Describes the losing siblings of a conflict. `show` redacts secrets; a definition that it
    /// cannot parse is omitted, as it cannot be redacted.
    pub(super) fn conflict(
        &self,
        others: &[Sibling],
        show: impl Fn(&Value) -> Option<Value>,
    ) -> Option<ConflictView> {
        if others.is_empty() {
            return None;
        }
        let definitions = others.iter().map(|other| {
            let doc = other
                .row
                .as_ref()
                .and_then(|row| serde_json::from_slice(&row.bytes).ok());
            doc.and_then(|doc| show(&doc)).unwrap_or(Value::Null)
        });
        Some(ConflictView {
            others: others.iter().map(|other| self.sibling(other)).collect(),
            definitions: definitions.collect(),
        })
    }

    /// Describes when and where a losing sibling was written.
    pub(super) fn sibling(&self, other: &Sibling) -> String {
        let what = match other.row {
            Some(_) => "put",
            None => "removed",
        };
        let at = rfc3339(other.dot.at.wall());
        format!("{what} {at} on {}", self.cluster.name(other.dot.by))
    }
}

/// Describes the boot fence of a component's node, if that keeps it from starting.
fn fencing_problem(status: &StatusView, component: &Component) -> Option<StartFailureView> {
    let node = status.nodes.get(&component.home.as_ref()?.node)?;
    let fenced = node
        .problems
        .iter()
        .find(|problem| problem.kind == ProblemKind::Fenced)?;
    component.has_pinned_volume().then(|| StartFailureView {
        message: format!("node {} is fenced. {}", node.name, fenced.text),
        phase: Phase::Start.into(),
        at: rfc3339(fenced.since),
        log: Vec::new(),
    })
}
