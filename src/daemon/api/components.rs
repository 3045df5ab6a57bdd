//! Handlers for components.

mod release;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse;
use http::HeaderMap;
use maelstrom_admin::api::{
    ApiError, ComponentDefinition, ComponentView, ConflictView, DeleteResponse, List,
    NodeBindingView, PutQuery, PutResponse, StartFailureView, VersionPrecondition, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query, etag};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::Sibling;
use maelstrom_deploy::ChangeReason;
use maelstrom_model::Component;
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::component::{NodeBinding, RESTART_LABEL};
use maelstrom_model::failure::Phase;
use maelstrom_node::status::StatusView;
use maelstrom_registry::image_digest::pin;
use maelstrom_registry::rollout_view;
use maelstrom_registry::rows::{Definitions, Entry, components, overrides};
use maelstrom_registry::workers;
use serde_json::{Value, json};

use super::{ApiContext, ApiResult, ApiState, calls, change};
use crate::agent::task::ComponentStatus;
use crate::releases::locks::check_not_releasing;
use crate::releases::planner::{ComponentRelease, ReleasePlanner};
use crate::releases::volume_checks::place_host_paths;

/// Lists components.
#[utoipa::path(get, path = "/v1/components", responses((status = 200, body = List<ComponentView>)))]
pub(super) async fn list_components(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<ComponentView>> {
    let statuses = context.statuses(None).await?;
    let statuses: BTreeMap<_, _> = statuses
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
    let view = {
        let definitions = context.catalog.read();
        let entry = definitions.component(&name);
        entry.map(|entry| context.component_view(&definitions, entry, status.as_ref()))
    };
    let mut view = view.ok_or_else(|| context.unknown_component(&name))?;
    view.events = context.events_of(&name);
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

/// Removes a component, its event sources and its configuration values.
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
    check_not_releasing(&context.catalog.read(), &name)?;
    if context.current(&name).is_none() {
        return Err(context.unknown_component(&name));
    }
    let edit = components::remove(name.clone(), change::expected(precondition)?);
    let edited = context.edit(edit).await?;
    Ok(Json(DeleteResponse {
        component: Some(name.to_string()),
        sources: edited.sources.iter().map(ToString::to_string).collect(),
        settings: edited.settings.iter().map(ToString::to_string).collect(),
        queued_events: Some(edited.queued_events).filter(|count| *count > 0),
    }))
}

/// A requested change to a component.
enum ComponentUpdate {
    /// A full replacement definition.
    Replace(Value),
    /// A merge patch on the current definition.
    Patch(Value),
}

/// A validated definition.
struct ValidatedComponent {
    new: Component,
    /// Whether `kind` was set explicitly.
    has_explicit_kind: bool,
    /// The node binding, if known before the first start.
    home: Option<NodeBinding>,
    notes: Vec<String>,
    /// Whether no registry has the image.
    unresolved: bool,
    /// The current definition at validation time.
    old: Option<Arc<Entry<Component>>>,
}

/// Changes a component. If that moves it from a fixed address to the service mesh, as scaling does,
/// restarts the direct services that depend on it.
async fn put(
    context: &ApiContext,
    name: ComponentName,
    change: ComponentUpdate,
    precondition: VersionPrecondition,
    query: PutQuery,
    headers: &HeaderMap,
) -> Result<PutResponse, ApiError> {
    let old = context.current(&name);
    let mut response = update(context, name.clone(), change, precondition, query, headers).await?;
    let Some((old, new)) = old.zip(context.current(&name)) else {
        return Ok(response);
    };
    let callers = context.catalog.read().stale_callers(&old.value, &new.value);
    for caller in callers {
        let restart =
            ComponentUpdate::Patch(json!({"labels": {RESTART_LABEL: rfc3339(new.updated)}}));
        let restarted = update(
            context,
            caller.clone(),
            restart,
            VersionPrecondition::Any,
            PutQuery::default(),
            &HeaderMap::new(),
        )
        .await;
        response.notes.push(match restarted {
            Ok(_) => format!("restarting {caller}, because {name} moves to the service mesh and gets another address"),
            Err(error) => format!("{name} gets another address, so run `maelctl restart {caller}`: {}", error.message),
        });
    }
    Ok(response)
}

async fn update(
    context: &ApiContext,
    name: ComponentName,
    change: ComponentUpdate,
    precondition: VersionPrecondition,
    PutQuery {
        dry_run,
        end_instances: ends,
        no_snapshot,
    }: PutQuery,
    headers: &HeaderMap,
) -> Result<PutResponse, ApiError> {
    let mut checked = context.check(&name, &change, dry_run).await?;
    let is_restart = matches!(&change, ComponentUpdate::Patch(patch) if patch["labels"].get(RESTART_LABEL).is_some());
    let planner = ReleasePlanner::of(context);
    if !is_restart {
        checked.notes.extend(planner.overwrite_note(&name));
    }
    let job = planner.job_before(&checked.new, checked.old.as_deref())?;
    let mut release = ComponentRelease::new(&checked.new, checked.has_explicit_kind, job);
    if !no_snapshot {
        release.plan_snapshots(context, &mut checked.notes)?;
    }
    if dry_run {
        checked.notes.extend(release.describe_snapshots());
        let old = checked.old.as_deref();
        return Ok(PutResponse {
            notes: checked.notes,
            unresolved: checked.unresolved,
            ..change::dry_run(name.as_str(), &checked.new, old, &precondition)?
        });
    }
    let known = checked
        .old
        .as_ref()
        .map(|old| old.value.artifacts())
        .unwrap_or_default();
    for artifact in checked.new.artifacts() {
        // An upload must survive the loss of the node that received it.
        if !known.contains(&artifact)
            && let Ok(Some(reason)) | Err(reason) = context.agent.blobs.secure(artifact).await
        {
            checked.notes.push(format!(
                "uploaded image or directory {} is not replicated: {reason}",
                artifact.digest()
            ));
        }
    }
    let version = checked.old.as_ref().map(|old| old.version.to_string());
    let edited = if release.is_needed() {
        precondition.check(name.as_str(), version.as_deref())?;
        release.target.call = calls::chosen_id(headers)?;
        release.target.ends_instances = ends;
        let binding = checked.home.map(|binding| (name.clone(), binding));
        release.target.bindings.extend(binding);
        context
            .run_release(release, checked.old.as_deref(), &mut checked.notes)
            .await?
    } else {
        let precondition = if precondition == VersionPrecondition::Any
            && matches!(change, ComponentUpdate::Patch(_))
        {
            // A patch holds only for the definition that it was merged with.
            version.map_or(VersionPrecondition::Absent, VersionPrecondition::Version)
        } else {
            precondition
        };
        check_not_releasing(&context.catalog.read(), &name)?;
        let put = components::PutComponent {
            component: checked.new,
            has_explicit_kind: checked.has_explicit_kind,
            precondition: change::expected(precondition)?,
            ends_instances: ends,
            node_binding: checked.home,
            reason: ChangeReason::Put,
            is_serving: rollout_view::serves(&context.catalog, &context.view, &name),
        };
        context.edit(put.into()).await?
    };
    let response = change::put_response(name.as_str(), edited);
    Ok(PutResponse {
        notes: checked.notes,
        ..response
    })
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
            (ComponentUpdate::Patch(_), None) => return Err(self.unknown_component(name)),
        };
        if let Some(before) = &old {
            before.value.unmask(&mut doc);
        }
        let (doc, note) = pin(&self.runtime, &self.catalog, name, doc).await;
        let declared = self.catalog.read().image_volumes.of(name).to_vec();
        let mut new = Component::parse_with(name, &doc, &declared)
            .map_err(|invalid| ApiError::fields("the definition", invalid))?;
        self.complete(&mut new)?;
        self.may_put(&new).await?;
        let has_explicit_kind = workers::has_explicit_kind(&doc);
        let new = workers::checked(&self.catalog.read(), new, has_explicit_kind)?;
        let planned = place_host_paths(self, &new).await?;
        let (mut new, binding) = self.node_bindings().bind(new, &[], planned.as_ref())?;
        self.may_mount(&new, new.home.as_ref().map(|home| home.node))
            .await?;
        new.overrides = self.catalog.read().overrides.of(name);
        let planner = ReleasePlanner::of(self);
        let mut notes = planner.notes(&new, &doc, dry_run, &self.cluster.live_nodes());
        let published = planner.check_published_ports(&new, &[])?;
        notes.extend(published.map(|text| format!("{name} {text}")));
        Ok(ValidatedComponent {
            unresolved: note.as_ref().is_some_and(|note| !note.is_kept),
            notes: note
                .map(|reason| reason.note)
                .into_iter()
                .chain(notes)
                .collect(),
            new,
            has_explicit_kind,
            home: binding,
            old,
        })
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
            *instances.entry(shown.state).or_default() += 1;
        }
        let problem = status.and_then(|status| status.problem.as_ref());
        let mut problem = problem.map(|problem| StartFailureView {
            message: problem.reason.clone(),
            phase: problem.phase,
            at: rfc3339(problem.at),
            log: problem.log.clone(),
        });
        let cluster = self.view.status();
        let loads = cluster.loads.get(name).into_iter().flatten();
        for (node, load) in loads.filter(|(node, _)| **node != self.me.node) {
            for instance in &load.instances {
                *instances.entry(instance.state).or_default() += 1;
            }
            if let (None, Some(failure)) = (&problem, &load.failure) {
                let node = cluster
                    .nodes
                    .get(node)
                    .map_or_else(|| node.to_string(), |info| info.name.clone());
                problem = Some(StartFailureView {
                    message: format!("on node {node}: {}", failure.problem),
                    phase: failure.phase,
                    at: rfc3339(Wall(failure.at)),
                    log: Vec::new(),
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
        ComponentView {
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
            stopped: entry.value.overrides.is_stopped,
            completed: entry.value.overrides.completed,
            conflict: self.conflict(&entry.others, |doc| {
                let other = Component::parse(name, doc).ok();
                other.map(|other| other.redacted())
            }),
            updated_at: rfc3339(entry.updated),
            events: Vec::new(),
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

/// Describes the boot gate of a component's node, if that keeps it from starting.
fn fencing_problem(status: &StatusView, component: &Component) -> Option<StartFailureView> {
    let node = status.nodes.get(&component.home.as_ref()?.node)?;
    let fenced = node
        .problems
        .iter()
        .find(|problem| problem.kind == ProblemKind::Fenced)?;
    component.has_pinned_volume().then(|| StartFailureView {
        message: format!("node {} is fenced. {}", node.name, fenced.text),
        phase: Phase::Start,
        at: rfc3339(fenced.since),
        log: Vec::new(),
    })
}
