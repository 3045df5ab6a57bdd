//! Handlers for components.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse;
use http::HeaderMap;
use serde_json::{Value, json};

use super::projects::check_not_releasing;
use super::{ApiContext, ApiResult, Context, calls, change};
use crate::admin::api::{
    ApiError, ComponentDefinition, ComponentView, ConflictView, DeleteResponse, List,
    NodeBindingView, PutQuery, PutResponse, StartFailureView, VersionPrecondition, rfc3339,
};
use crate::admin::server::{Json, JsonBody, Name, Query, etag};
use crate::base::id::ComponentName;
use crate::base::time::Wall;
use crate::crdt::Sibling;
use crate::daemon::agent::task::ComponentStatus;
use crate::deploy::ChangeReason;
use crate::model::Component;
use crate::model::alert::ProblemKind;
use crate::model::component::{Kind, NodeBinding, RESTART_LABEL, ServiceDependency};
use crate::model::failure::Phase;
use crate::model::units::format_duration;
use crate::node::status::StatusView;
use crate::placement::scheduler;
use crate::registry::image_digest::pin;
use crate::registry::rollout_view;
use crate::registry::rows::{Definitions, Entry, components, overrides};
use crate::registry::workers;

mod release;

pub(super) use release::ComponentRelease;

/// Lists components.
#[utoipa::path(get, path = "/v1/components", responses((status = 200, body = List<ComponentView>)))]
pub(super) async fn list_components(
    State(context): Context,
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
    State(context): Context,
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
    State(context): Context,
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
    State(context): Context,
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
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    context.set_stopped(name, true).await
}

/// Resumes a stopped component.
#[utoipa::path(
    delete,
    path = "/v1/components/{name}/stop",
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn unstop_component(
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    context.set_stopped(name, false).await
}

/// Removes a component, its event sources and its configuration values.
#[utoipa::path(
    delete,
    path = "/v1/components/{name}",
    params(VersionPrecondition),
    responses((status = 200, body = DeleteResponse))
)]
pub(super) async fn delete_component(
    State(context): Context,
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
    context: &Arc<ApiContext>,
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
        let (any, query, headers) = (
            VersionPrecondition::Any,
            PutQuery::default(),
            HeaderMap::new(),
        );
        let restarted = update(context, caller.clone(), restart, any, query, &headers).await;
        response.notes.push(match restarted {
            Ok(_) => format!("restarting {caller}, because {name} moves to the service mesh and gets another address"),
            Err(error) => format!("{name} gets another address, so run `maelctl restart {caller}`: {}", error.message),
        });
    }
    Ok(response)
}

async fn update(
    context: &Arc<ApiContext>,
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
    if !is_restart {
        checked.notes.extend(context.overwrite_note(&name));
    }
    let job = context.job_before(&checked)?;
    let mut release = ComponentRelease::new(&checked.new, checked.has_explicit_kind, job);
    if !no_snapshot {
        release.plan_snapshots(context, &mut checked.notes)?;
    }
    if dry_run {
        checked.notes.extend(release.describe_snapshots());
        let ValidatedComponent {
            new,
            old,
            notes,
            unresolved,
            ..
        } = checked;
        let response = change::dry_run(name.as_str(), &new, old.as_deref(), &precondition)?;
        return Ok(PutResponse {
            notes,
            unresolved,
            ..response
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
            && let Ok(Some(reason)) | Err(reason) = context.blobs.secure(artifact).await
        {
            checked.notes.push(format!(
                "uploaded image or directory {} is not replicated: {reason}",
                artifact.digest()
            ));
        }
    }
    let edited = if release.is_needed() {
        let version = checked.old.as_ref().map(|old| old.version.to_string());
        precondition.check(name.as_str(), version.as_deref())?;
        release.target.call = calls::chosen_id(headers)?;
        release.target.ends_instances = ends;
        let binding = checked.home.map(|binding| (name.clone(), binding));
        release.target.bindings.extend(binding);
        release
            .run(context, checked.old.as_deref(), &mut checked.notes)
            .await?
    } else {
        let precondition = if precondition == VersionPrecondition::Any
            && matches!(change, ComponentUpdate::Patch(_))
        {
            checked.unchanged_precondition()
        } else {
            precondition
        };
        check_not_releasing(&context.catalog.read(), &name)?;
        let put = components::PutComponent {
            component: checked.new,
            has_explicit_kind: checked.has_explicit_kind,
            expect: change::expected(precondition)?,
            ends,
            home: checked.home,
            why: ChangeReason::Put,
            serves: rollout_view::serves(&context.catalog, &context.view, &name),
        };
        context.edit(put.into()).await?
    };
    let response = change::put_response(name.as_str(), edited);
    Ok(PutResponse {
        notes: checked.notes,
        ..response
    })
}

/// Checks that the component named as a pre-deploy job (`before`) exists and is a job. `kind` is
/// `None` if it does not exist.
pub(super) fn require_job(job: &ComponentName, kind: Option<Kind>) -> Result<(), ApiError> {
    let problem = match kind {
        Some(Kind::Job) => return Ok(()),
        Some(_) => "is not a job",
        None => "does not exist",
    };
    let message = format!("invalid `before` field: component {job} {problem}");
    Err(ApiError::invalid(message).hint(format!(
        "set `before` to an existing job, or define the job with `maelctl comp put {job} --kind job ...`"
    )))
}

impl ValidatedComponent {
    /// The precondition that the definition is unchanged since validation.
    fn unchanged_precondition(&self) -> VersionPrecondition {
        match &self.old {
            Some(old) => VersionPrecondition::Version(old.version.to_string()),
            None => VersionPrecondition::Absent,
        }
    }
}

impl ApiContext {
    async fn set_stopped(
        &self,
        name: ComponentName,
        is_stopped: bool,
    ) -> Result<PutResponse, ApiError> {
        let edit = overrides::stop(name.clone(), is_stopped);
        Ok(change::put_response(name.as_str(), self.edit(edit).await?))
    }

    /// Calls
    /// [`BindingResolver::bind`](crate::daemon::cluster::binding_resolver::BindingResolver::bind)
    /// and converts its error to an API error.
    pub(super) fn bind(
        &self,
        new: Component,
        planned: Option<&NodeBinding>,
    ) -> Result<(Component, Option<NodeBinding>), ApiError> {
        self.node_bindings
            .bind(&self.catalog, new, &[], planned)
            .map_err(|error| ApiError::invalid(error.to_string()).hint(error.hint()))
    }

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
        let new = workers::checked(&self.catalog.read(), new, has_explicit_kind)
            .map_err(change::to_api_error)?;
        let planned = self.place_host_paths(&new).await?;
        let (mut new, binding) = self.bind(new, planned.as_ref())?;
        self.may_mount(&new, new.home.as_ref().map(|home| home.node))
            .await?;
        new.overrides = self.catalog.read().overrides.of(name);
        let mut notes = self.notes(&new, &doc, dry_run);
        let published = self.check_published_ports(&new, &[])?;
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

    /// The pre-deploy job to run, or `None` if the change replaces no instances. Label changes are
    /// ignored, because they are used to trigger restarts.
    fn job_before(&self, checked: &ValidatedComponent) -> Result<Option<ComponentName>, ApiError> {
        let ValidatedComponent { new, old, .. } = checked;
        let Some(job) = &new.before else {
            return Ok(None);
        };
        if old
            .as_ref()
            .is_some_and(|old| !new.is_new_version_of(&old.value))
        {
            return Ok(None);
        }
        require_job(job, self.current(job).map(|entry| entry.value.kind))?;
        Ok(Some(job.clone()))
    }

    /// Says that a direct change to a project's component does not last.
    fn overwrite_note(&self, name: &ComponentName) -> Option<String> {
        let definitions = self.catalog.read();
        let (project, _) = definitions.projects.containing(name)?;
        Some(format!(
            "the next `maelctl deploy` of project {project} overwrites this change; to keep it, make it in the Compose file"
        ))
    }

    /// Collects advisory messages about a definition.
    fn notes(&self, new: &Component, doc: &Value, is_dry_run: bool) -> Vec<String> {
        let mut notes = self.notes_on_change(new, doc, is_dry_run);
        if new.overrides.is_stopped {
            let text = format!(
                "the component remains stopped; start it with `maelctl start {}`",
                new.name
            );
            notes.push(text);
        }
        for ServiceDependency { component, .. } in
            new.uses.iter().filter(|one| one.component != new.name)
        {
            let kind = self
                .catalog
                .read()
                .component(component)
                .map(|one| (one.value.kind, one.value.accepts_connections()));
            notes.extend(match kind {
                None => Some(format!(
                    "`uses`: component {component} does not exist yet, so requests to it will fail"
                )),
                Some((Kind::Worker, false)) => Some(format!(
                    "`uses`: component {component} is a worker and does not accept requests"
                )),
                Some(_) => None,
            });
        }
        for used in self.catalog.read().settings.resolve(new) {
            if used.setting.is_none() {
                let name = used.key.name;
                notes.push(format!(
                    "setting {name} does not exist, so no instance can start; create it with \
                     `maelctl cfg put {name}=VALUE`"
                ));
            }
        }
        let (placement, needs) = (self.view.placement(), scheduler::needs(new));
        if !placement.fits_anywhere(&needs) {
            let replaced = new
                .home
                .as_ref()
                .and_then(|one| self.explain_replaced_node(one));
            let reason = replaced.unwrap_or_else(|| placement.explain_no_fit(&needs));
            notes.push(format!("no node can run the component: {reason}"));
        }
        notes
    }

    /// Explains how to continue if a new node has taken the name of the bound one. The binding does
    /// not follow the name, because a database would silently start empty.
    fn explain_replaced_node(&self, binding: &NodeBinding) -> Option<String> {
        let (live, old, name) = (self.cluster.live_nodes(), binding.node, &binding.name);
        if live.contains(&old) {
            return None;
        }
        let new = live
            .into_iter()
            .find(|node| self.node_bindings.name(*node) == *name)?;
        let advice = if !binding.volumes.is_empty() {
            let volumes = Vec::from_iter(binding.volumes.iter().map(String::as_str)).join(" ");
            format!(
                "recover the data with `maelctl volume restore {volumes}`, or start without the data with --constraint node={new}"
            )
        } else if !binding.paths.is_empty() {
            format!(
                "copy the bind-mounted data to the new host, and then use --constraint node={new}"
            )
        } else {
            format!("remove the old node with `maelctl node rm {old}`")
        };
        Some(format!(
            "the component is pinned to node {name}, which was replaced by a new node with the same name; {advice}"
        ))
    }

    fn notes_on_change(&self, new: &Component, doc: &Value, is_dry_run: bool) -> Vec<String> {
        let definitions = self.catalog.read();
        let may_be_worker =
            new.min_instances > 0 && workers::infer_worker(&definitions, new).is_some();
        let worker = may_be_worker.then(|| {
            format!(
                "if the command does not listen on a port, use --kind worker; without that flag, \
                 the component is detected as a worker only after the start timeout ({})",
                format_duration(new.start_timeout)
            )
        });
        let Some(old) = definitions
            .component(&new.name)
            .map(|entry| Arc::clone(&entry.value))
        else {
            return worker.into_iter().chain(new.notes(doc)).collect();
        };
        if *old == *new {
            return new.unchanged_warnings();
        }
        let (gone, changed) = old.differences(new);
        let mut notes = Vec::new();
        if !gone.is_empty() {
            let text = "`maelctl comp put` replaces the whole definition; `maelctl comp set` changes individual fields";
            notes.push(format!("removed fields: {} ({text})", gone.join(", ")));
        }
        if is_dry_run {
            let changed = if changed.is_empty() {
                "none".to_owned()
            } else {
                changed.join(", ")
            };
            notes.push(format!("added or changed fields: {changed}"));
            let is_replaced = definitions.fingerprint(&old) != definitions.fingerprint(new);
            let effect = if is_replaced {
                "running instances will be replaced"
            } else {
                "existing instances keep running"
            };
            notes.push(effect.to_owned());
        }
        notes.extend(worker);
        notes.extend(new.notes(doc));
        notes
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
            retry_in_ms: None,
        });
        let cluster = self.view.status();
        let loads = cluster.loads.get(name).into_iter().flatten();
        for (node, load) in loads.filter(|(node, _)| **node != self.node) {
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
                    retry_in_ms: None,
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
            node: self.node_bindings.with(|places| places.name_of(binding)),
            volumes: binding.volumes.iter().cloned().collect(),
            paths: binding.paths.iter().cloned().collect(),
            removed: self.node_bindings.removed.borrow().contains(&binding.node),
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
        .find(|one| one.kind == ProblemKind::Fenced)?;
    component.has_pinned_volume().then(|| StartFailureView {
        message: format!("node {} is fenced. {}", node.name, fenced.text),
        phase: Phase::Start,
        at: rfc3339(fenced.since),
        log: Vec::new(),
        retry_in_ms: None,
    })
}
