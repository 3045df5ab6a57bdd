//! Handlers for event sources.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::IntoResponse;
use maelstrom_admin::api::{
    ApiError, DeleteResponse, List, PutQuery, PutResponse, SourceDefinition, SourceView,
    VersionPrecondition, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query, etag};
use maelstrom_base::id::{NodeId, SourceName};
use maelstrom_catalog::Catalog;
use maelstrom_model::Source;
use maelstrom_model::component::Kind;
use maelstrom_model::encrypted::Holder;
use maelstrom_model::source::Trigger;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::releases::{PAUSE_FIELDS, PROTECTION_FIELDS, set_field};
use maelstrom_registry::rows::{Definitions, Entry, sources};

use super::{ApiContext, ApiResult, ApiState, change, schedules};
use crate::cluster::rpc::Rpc;
use crate::releases::login_files;
use crate::releases::planner::ReleasePlanner;
use crate::sources::held_runs;
use crate::sources::pollers::{ListPollers, ListQueueErrors};
use crate::sources::queue_advice::queue_advice;

/// Lists event sources.
#[utoipa::path(get, path = "/v1/sources", responses((status = 200, body = List<SourceView>)))]
pub(super) async fn list_sources(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<SourceView>> {
    let (errors, missing) = ask_pollers(&context, None, &ListQueueErrors).await;
    let mut unreadable: BTreeMap<_, _> = errors.into_iter().collect();
    let definitions = context.catalog.read();
    let views = definitions.sources.values().map(|entry| {
        let view = source_view(&context, &definitions, entry);
        let problem = unreadable.remove(&entry.value.name).or(view.problem);
        SourceView { problem, ..view }
    });
    Ok(context.partial_list(views.collect(), &missing))
}

/// Returns an event source.
#[utoipa::path(get, path = "/v1/sources/{name}", responses((status = 200, body = SourceView)))]
pub(super) async fn get_source(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
) -> Result<impl IntoResponse, ApiError> {
    let mut view = {
        let definitions = context.catalog.read();
        let entry = source(&definitions, &name)?;
        SourceView {
            next: schedules::next_times(&entry.value, schedules::DEFAULT_NEXT_RUNS),
            ..source_view(&context, &definitions, entry)
        }
    };

    let request = ListPollers(name.clone());
    let (mut pollers, missing) = ask_pollers(&context, Some(&name), &request).await;
    pollers.sort_by(|a, b| (a.partition, &a.queue, &a.node).cmp(&(b.partition, &b.queue, &b.node)));
    view.pollers = pollers;
    view.missing_nodes = context.cluster.names(&missing);

    let problem = view
        .pollers
        .iter()
        .find_map(|poller| poller.problem.clone());
    view.problem = problem.or(view.problem);
    Ok((etag(&view.version), Json(view)))
}

/// Creates or replaces an event source. If `enabled` or `http.hold` is omitted, it keeps its value.
/// To remove a protection such as `http.allow`, set it to null: omitting it is refused.
#[utoipa::path(
    put,
    path = "/v1/sources/{name}",
    params(PutQuery, VersionPrecondition),
    request_body(content = SourceDefinition, description = "The definition"),
    responses((status = 200, body = PutResponse), (status = 201, body = PutResponse))
)]
pub(super) async fn put_source(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    Query(PutQuery { dry_run, .. }): Query<PutQuery>,
    precondition: VersionPrecondition,
    JsonBody(mut doc): JsonBody,
) -> Result<PutResponse, ApiError> {
    let mut omitted = Vec::new();
    let seen = manual_values(&context.catalog.read(), &name);
    if let Some(old) = context.catalog.read().sources.get(&name) {
        let old = old.value.to_doc();
        let is_omitted =
            |field: &&str| old.pointer(field).is_some() && doc.pointer(field).is_none();
        omitted.extend(PROTECTION_FIELDS.into_iter().filter(is_omitted));
        for field in PAUSE_FIELDS {
            if doc.pointer(field).is_none() {
                set_field(&mut doc, field, old.pointer(field));
            }
        }
    }

    let mut new = Source::parse(&name, &doc)
        .map_err(|invalid| ApiError::fields("the definition", invalid))?;
    if let Trigger::Cron(cron) = &mut new.trigger {
        let (holder, headers) = (Holder::Source(name.clone()), &mut cron.request.headers);
        context.catalog.store_values(&holder, headers, &[].into())?;
    }
    context.preflight(|change| _ = change.sources.insert(name.clone(), Some(new.clone())))?;
    login_files::check_route(&context.catalog, &new)?;

    let old_type = context
        .catalog
        .read()
        .sources
        .get(&name)
        .map(|old| old.value.trigger.name());
    if let Some(old_type) = old_type.filter(|old| *old != new.trigger.name()) {
        let message = format!(
            "event source {name} is of type {old_type}, and cannot be changed to {}",
            new.trigger.name()
        );
        let hint = format!("use another name, or first remove it with `maelctl es rm {name}`");
        return Err(ApiError::invalid(message).hint(hint));
    }
    if !omitted.is_empty() {
        return Err(lost_protection(&name, &omitted));
    }

    let is_undone = {
        let definitions = context.catalog.read();
        let old = definitions.sources.get(&name);
        old.is_some_and(|old| without_manual_fields(&old.value) != without_manual_fields(&new))
    };

    let mut response = if dry_run {
        let definitions = context.catalog.read();
        let old = definitions.sources.get(&name);
        change::dry_run(name.as_str(), &new, old, &precondition)?
    } else {
        let edit = sources::put(new.clone(), change::expected(precondition)?);
        // The new definition repeats the pauses of the old one, and has all of its protections.
        let name = name.clone();
        let edit = edit.verified(move |definitions, _| {
            let is_same = manual_values(definitions, &name) == seen;
            let error = || EditError::Concurrent(format!("event source {name}"));
            is_same.then_some(()).ok_or_else(error)
        });
        context.put(new.name.as_str(), edit).await?
    };

    if is_undone {
        let planner = ReleasePlanner::of(&context);
        let warning = planner.overwrite_warning(|members| members.sources.contains(&name));
        response.warnings.extend(warning);
    }

    response.notes = schedules::notes(&new);
    let (warnings, notes) = queue_advice(&context.queues, &new).await;
    response.warnings.extend(warnings);

    response.warnings.extend(path_lost(&context.catalog, &new));
    if let Trigger::Tcp(tcp) = &new.trigger
        && let Some(entry) = context.catalog.read().component(&new.component)
    {
        response
            .warnings
            .extend(tcp.warning(&entry.value).map(str::to_owned));
    }

    response.notes.extend(notes);
    Ok(response)
}

/// Refuses a definition that omits the protections at the JSON pointers `fields`.
fn lost_protection(name: &SourceName, fields: &[&str]) -> ApiError {
    let fields: Vec<_> = fields
        .iter()
        .filter_map(|it| it.rsplit('/').next())
        .collect();
    let message = format!(
        "nothing was changed: {name} would lose the protection of {}",
        fields.join(", ")
    );
    ApiError::conflict(message).hint(format!(
        "repeat the protection, or remove it with `--unset {}`, which sets it to null",
        fields.join(",")
    ))
}

/// The values of a source's pauses and protections.
fn manual_values(definitions: &Definitions, name: &SourceName) -> Vec<Option<serde_json::Value>> {
    let doc = definitions.sources.get(name).map(|it| it.value.to_doc());
    let fields = PAUSE_FIELDS.into_iter().chain(PROTECTION_FIELDS);
    fields
        .map(|field| doc.as_ref()?.pointer(field).cloned())
        .collect()
}

/// The part of a source that a deploy resets. It keeps pauses and protections.
fn without_manual_fields(source: &Source) -> serde_json::Value {
    let mut doc = source.to_doc();
    for field in PAUSE_FIELDS.into_iter().chain(PROTECTION_FIELDS) {
        set_field(&mut doc, field, None);
    }
    doc
}

/// Removes an event source.
#[utoipa::path(
    delete,
    path = "/v1/sources/{name}",
    params(VersionPrecondition),
    responses((status = 200, body = DeleteResponse))
)]
pub(super) async fn delete_source(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
    precondition: VersionPrecondition,
) -> ApiResult<DeleteResponse> {
    let sources = vec![name.to_string()];
    let precondition = change::expected(precondition)?;
    let planner = ReleasePlanner::of(&context);
    let warning = planner.overwrite_warning(|members| members.sources.contains(&name));
    context.edit(sources::remove(name, precondition)).await?;
    Ok(Json(DeleteResponse {
        sources,
        warnings: warning.into_iter().collect(),
        ..DeleteResponse::default()
    }))
}

/// Resumes a paused event source.
#[utoipa::path(
    post,
    path = "/v1/sources/{name}/resume",
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn resume_source(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    let edit = sources::enable(name.clone(), true);
    context.put(name.as_str(), edit).await
}

/// Pauses an event source and keeps its definition.
#[utoipa::path(
    post,
    path = "/v1/sources/{name}/pause",
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn pause_source(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
) -> Result<PutResponse, ApiError> {
    let edit = sources::enable(name.clone(), false);
    context.put(name.as_str(), edit).await
}

/// The definition of an event source.
pub(super) fn source<'a>(
    definitions: &'a Definitions,
    name: &SourceName,
) -> Result<&'a Entry<Source>, ApiError> {
    definitions.sources.get(name).ok_or_else(|| {
        let known = definitions.sources.keys().map(SourceName::as_str);
        ApiError::not_found("source", name.as_str(), known)
    })
}

/// Returns a warning if a source sets a path for a function, which only receives the body.
fn path_lost(catalog: &Catalog, source: &Source) -> Option<String> {
    let path = match &source.trigger {
        Trigger::Cron(cron) => &cron.request.path,
        Trigger::Http(_) | Trigger::Tcp(_) | Trigger::Sqs(_) => return None,
    };
    let definitions = catalog.read();
    let component = &definitions.component(&source.component)?.value;
    (component.kind == Kind::Function && path != "/").then(|| {
        let name = &source.component;
        format!(
            "component {name} is a function and receives only the request body, not the path {path}"
        )
    })
}

fn source_view(
    context: &ApiContext,
    definitions: &Definitions,
    entry: &Entry<Source>,
) -> SourceView {
    let source = &entry.value;
    let history = if matches!(source.trigger, Trigger::Cron(_)) {
        definitions.run_history(&source.name)
    } else {
        None
    };

    let winner = context.catalog.shadowed_by(&source.name);
    let shadowed = winner.map(|winner| {
        format!("event source {winner} has the same host, path and method, and takes precedence")
    });
    let closed = context.tcp_problems.lock().get(&source.name).cloned();
    let component = &source.component;
    let is_stopped = definitions.overrides.of(component).is_stopped;

    SourceView {
        name: source.name.to_string(),
        version: entry.version.to_string(),
        kind: source.trigger.name().to_owned(),
        component: source.component.to_string(),
        enabled: source.enabled,
        stopped: is_stopped,
        definition: source.with_defaults(),
        orphaned: definitions.component(&source.component).is_none(),
        conflict: context.conflict(&entry.others, |doc| {
            let other = Source::parse(&source.name, doc).ok();
            other.map(|other| other.with_defaults())
        }),
        updated_at: rfc3339(entry.updated),
        next_at: if is_stopped {
            None
        } else {
            schedules::next_times(source, 1).pop()
        },
        next: Vec::new(),
        problem: shadowed
            .or(closed)
            .or_else(|| held_runs::explain(context, definitions, source))
            .or_else(|| history.as_ref().and_then(schedules::problem)),
        last_run: history
            .as_ref()
            .and_then(|history| schedules::last_run(&context.view, &source.name, history)),
        pollers: Vec::new(),
        missing_nodes: Vec::new(),
    }
}

/// Sends `request` to the nodes that poll for `source`, or for any source if `None`. Also returns
/// the nodes that did not respond, which is empty if no queue source matches.
async fn ask_pollers<T, R: Rpc<Response = Vec<T>>>(
    context: &ApiContext,
    source: Option<&SourceName>,
    request: &R,
) -> (Vec<T>, BTreeSet<NodeId>) {
    let mut nodes = BTreeSet::new();
    for entry in context.catalog.read().sources.values() {
        let name = &entry.value.name;
        if matches!(entry.value.trigger, Trigger::Sqs(_))
            && source.is_none_or(|wanted| wanted == name)
        {
            nodes.insert(context.me.node);
            if let Some(claims) = context.view.status().partitions.get(name) {
                nodes.extend(claims.keys());
            }
        }
    }

    if nodes.is_empty() {
        return Default::default();
    }
    context.cluster.gather(nodes, request).await.flatten()
}
