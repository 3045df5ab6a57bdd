//! The handlers of the admin API, and the state that they share.
//!
//! A new endpoint is a type in `admin::api`, a handler in a module below, a line in [`routes()`], its role
//! in `access/endpoints.rs` and a method of `admin::client::Client`.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse;
use axum::{Router, middleware};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Uri};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
#[cfg(test)]
use utoipa_axum::routes;

use crate::admin::api::{API_VERSION, ApiError, ErrorCode, List, VersionView};
use crate::admin::server::{Json, Query, deadline};
use crate::base::id::{ComponentName, NodeId, NodeName};
use crate::base::time::millis;
use crate::daemon::agent::Services;
use crate::daemon::agent::task::ComponentStatus;
use crate::daemon::config::Config;
use crate::daemon::monitor::Monitor;
use crate::gossip::State as MemberState;
use crate::model::suggest::nearest;
use crate::source::sqs::inspect::SqsClientCache;

mod access;
mod alerts;
mod backup;
mod blobs;
mod calls;
mod certificates;
mod change;
mod components;
mod doctor;
mod drain;
mod event_queue;
mod events;
mod exec;
mod history;
mod instances;
mod invoke;
mod logs;
mod nodes;
mod offsite;
mod overview;
mod paths;
mod placement;
mod pollers;
mod port_forward;
mod ports;
mod projects;
mod queue_service;
mod queues;
mod restore;
mod rollouts;
mod rotation;
mod schedules;
mod settings;
mod snapshots;
mod sources;
mod tokens;
mod volume_moves;
mod volumes;

/// Shared handler state. Dereferences to [`Services`].
#[derive(Debug)]
struct ApiContext {
    services: Arc<Services>,
    node: NodeId,
    name: NodeName,
    /// The node's data directory. Mounting this path, `socket` or `engine` (the container engine's
    /// socket) into a container would compromise the cluster.
    data_dir: PathBuf,
    socket: PathBuf,
    engine: Option<PathBuf>,
    https_port: Option<u16>,
    /// The port on which clients are expected to send plain HTTP requests.
    plain_http_port: u16,
    /// Staging file for backups. The lock allows one backup at a time.
    backup_file: tokio::sync::Mutex<PathBuf>,
    queues: SqsClientCache,
    monitor: Arc<Monitor>,
}

impl Deref for ApiContext {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

/// The admin API router and its TLS configuration.
pub(crate) struct Routers {
    pub(crate) admin: Router,
    /// TLS configuration of the admin API's TCP port; `None` on loopback.
    pub(crate) admin_tls: Option<Arc<rustls::ServerConfig>>,
}

pub(crate) fn routers(
    config: &Config,
    services: &Arc<Services>,
    monitor: &Arc<Monitor>,
) -> Routers {
    let remote_api = config.api.filter(|api| !api.ip().is_loopback());
    let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
    let context = Arc::new(ApiContext {
        services: Arc::clone(services),
        node: services.me.node,
        name: config.name.clone(),
        data_dir: absolute(config.data_dir.clone()),
        socket: absolute(config.socket()),
        engine: config
            .docker_host
            .as_ref()
            .map(|host| host.trim_start_matches("unix://").into()),
        https_port: config.https.map(|address| address.port()),
        plain_http_port: config.redirect().unwrap_or(config.http).port(),
        backup_file: tokio::sync::Mutex::new(config.data_dir.join("backup.tmp")),
        queues: SqsClientCache::new(services.event_sender.clone()),
        monitor: Arc::clone(monitor),
    });
    Routers {
        admin_tls: remote_api.map(|_| access::server_config(Arc::clone(&context.catalog))),
        admin: router(context),
    }
}

/// The shared state extractor that handlers take as their first argument.
type Context = State<Arc<ApiContext>>;

/// The result type of most handlers.
type ApiResult<T> = Result<Json<T>, ApiError>;

/// Number of log lines or events buffered for a slow client: at most 16 MiB of log text.
const STREAM_QUEUE_CAPACITY: usize = 16;

/// The base OpenAPI document. Paths are added when handlers are registered.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Maelstrom admin API",
        version = "v1",
        description = "Durations are integers in milliseconds, timestamps use RFC 3339 in UTC, and \
                       memory sizes are in bytes. Names match `[a-z0-9][a-z0-9_-]*` and are at most \
                       60 bytes long. New versions may add fields but never remove them. Remote \
                       requests require TLS and an `Authorization: Bearer TOKEN` header. Local \
                       requests are rejected if the Host header contains a hostname other than \
                       localhost. Cross-site browser requests are always rejected. The response to a \
                       write has a `Maelstrom-Unreplicated` header if the node could reach none of \
                       its peers.",
        license(name = "Apache-2.0")
    ),
    servers((url = "http://127.0.0.1:8374")),
    components(schemas(ApiError))
)]
struct OpenApiDocument;

/// Like `utoipa_axum::routes!`, but without operations and schemas, which take megabytes to
/// build. Only the tests need them, to generate the `docs/openapi.json` that the daemon serves.
#[cfg(not(test))]
macro_rules! routes {
    ($($($handler:ident)::+),+) => {{
        let mut paths = utoipa::openapi::Paths::new();
        let mut router = axum::routing::MethodRouter::new();
        $(
            let path = utoipa_axum::routes!(@path [path()] of $($handler)::+);
            paths.paths.entry(path).or_default();
            let methods = utoipa_axum::routes!(@path [methods()] of $($handler)::+);
            for method in &methods {
                let filter = utoipa_axum::PathItemExt::to_method_filter(method);
                router = router.on(filter, $($handler)::+);
            }
        )+
        (Vec::new(), paths, router)
    }};
}

/// Builds the route table.
fn routes() -> OpenApiRouter<Arc<ApiContext>> {
    OpenApiRouter::with_openapi(OpenApiDocument::openapi())
        .routes(routes!(components::list_components))
        .routes(routes!(placement::get_plan))
        .routes(routes!(rollouts::get_rollout))
        .routes(routes!(rollouts::start_component))
        .routes(routes!(projects::list_projects))
        .routes(routes!(projects::get_spec))
        .routes(routes!(projects::list_releases))
        .routes(routes!(blobs::missing_blobs))
        .routes(routes!(sources::list_sources))
        .routes(routes!(
            sources::get_source,
            sources::put_source,
            sources::delete_source
        ))
        .routes(routes!(sources::enable_source))
        .routes(routes!(sources::disable_source))
        .routes(routes!(schedules::list_runs))
        .routes(routes!(schedules::start_run))
        .routes(routes!(settings::list_settings))
        .routes(routes!(
            settings::get_setting,
            settings::put_setting,
            settings::delete_setting
        ))
        .routes(routes!(alerts::list_alerts))
        .routes(routes!(alerts::put_alert, alerts::delete_alert))
        .routes(routes!(alerts::test_alert))
        .routes(routes!(certificates::list_certificates))
        .routes(routes!(
            certificates::put_certificate,
            certificates::delete_certificate
        ))
        .routes(routes!(queues::list_queues))
        .routes(routes!(queues::peek_queue))
        .routes(routes!(queues::redrive_queue))
        .routes(routes!(queues::purge_queue))
        .routes(routes!(
            components::stop_component,
            components::unstop_component
        ))
        .routes(routes!(volumes::list_volumes))
        .routes(routes!(snapshots::list_snapshots))
        .routes(routes!(snapshots::start_snapshot))
        .routes(routes!(snapshots::set_snapshot_policy))
        .routes(routes!(snapshots::get_operation))
        .routes(routes!(restore::plan_restore))
        .routes(routes!(restore::start_restore))
        .routes(routes!(volumes::remove_volume))
        .routes(routes!(volumes::accept_volume))
        .routes(routes!(volume_moves::get_move, volume_moves::move_volume))
        .routes(routes!(nodes::list_nodes))
        .routes(routes!(
            nodes::get_node,
            nodes::change_node,
            nodes::remove_node
        ))
        .routes(routes!(nodes::drain_node))
        .routes(routes!(nodes::cordon_node))
        .routes(routes!(nodes::uncordon_node))
        .routes(routes!(nodes::unfence_node))
        .routes(routes!(instances::list_instances))
        .routes(routes!(instances::stop_instance))
        .routes(routes!(exec::exec))
        .routes(routes!(logs::get_logs))
        .routes(routes!(logs::get_all_logs))
        .routes(routes!(events::get_events))
        .routes(routes!(doctor::diagnose))
        .routes(routes!(overview::get_overview))
        .routes(routes!(overview::get_rates))
        .routes(routes!(overview::get_live))
        .routes(routes!(history::get_history))
        .routes(routes!(paths::get_paths))
        .routes(routes!(tokens::list_tokens))
        .routes(routes!(tokens::create_token, tokens::revoke_token))
        .routes(routes!(rotation::get_rotation, rotation::rotate))
        .routes(routes!(backup::get_backup))
        .routes(routes!(offsite::run_offsite))
        .routes(routes!(get_version))
        .routes(routes!(get_openapi))
        .layer(middleware::from_fn(deadline))
        // The routes below may wait indefinitely for a job or a start, so they are exempt from the
        // deadline.
        .routes(routes!(
            components::get_component,
            components::put_component,
            components::patch_component,
            components::delete_component
        ))
        .routes(routes!(
            projects::get_project,
            projects::put_project,
            projects::delete_project
        ))
        .routes(routes!(
            offsite::get_offsite,
            offsite::put_offsite,
            offsite::delete_offsite
        ))
        .routes(routes!(projects::undo_project))
        .routes(routes!(blobs::put_blob))
        .routes(routes!(calls::get_call, calls::end_call))
        .routes(routes!(invoke::invoke))
        .routes(routes!(port_forward::connect_to_component))
}

/// Builds the admin API router, including the dashboard and the authorization middleware.
fn router(context: Arc<ApiContext>) -> Router {
    let (router, document) = routes().split_for_parts();
    let paths: Arc<[String]> = document.paths.paths.into_keys().collect();
    router
        .merge(crate::admin::dashboard::router())
        .fallback(move |uri: Uri| std::future::ready(unknown_path(uri.path(), &paths)))
        .layer(middleware::from_fn(change::flag_unreplicated))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&context),
            access::check,
        ))
        .with_state(context)
}

fn unknown_path(path: &str, known: &[String]) -> ApiError {
    let near = nearest(path, known.iter().map(String::as_str));
    let hint = match near {
        Some(near) => format!("did you mean {near}?"),
        None => "see /v1/openapi.json for the list of API endpoints".to_owned(),
    };
    ApiError {
        suggestion: near.map(str::to_owned),
        ..ApiError::new(
            ErrorCode::NotFound,
            format!("unknown admin API path {path:?}"),
        )
        .hint(hint)
    }
}

/// Returns the version of the node.
#[utoipa::path(get, path = "/v1/version", responses((status = 200, body = VersionView)))]
async fn get_version(State(context): Context, _: Query<()>) -> Json<VersionView> {
    Json(VersionView {
        api_version: API_VERSION.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node: context.name.to_string(),
        node_id: context.node.to_string(),
    })
}

/// Returns the OpenAPI document.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = Object)))]
async fn get_openapi(_: Query<()>) -> impl IntoResponse {
    const KIND: HeaderValue = HeaderValue::from_static("application/json");
    (
        [(CONTENT_TYPE, KIND)],
        include_str!("../../docs/openapi.json"),
    )
}

impl ApiContext {
    /// Local instance statuses, optionally filtered by component.
    async fn statuses(
        &self,
        component: Option<ComponentName>,
    ) -> Result<Vec<ComponentStatus>, ApiError> {
        let statuses = ComponentStatus::query(&self.messages, component).await;
        statuses.ok_or_else(stopping)
    }

    /// Builds a list response, annotated with how long this node has been partitioned from
    /// potential writers.
    fn list<T>(&self, items: Vec<T>) -> Json<List<T>> {
        let members = self.cluster.members.load();
        let now = self.clock.mono();
        let suspects = members
            .all
            .iter()
            .filter(|member| member.state == MemberState::Suspect)
            .map(|member| member.since);
        let since = suspects.chain(members.frozen).chain(members.alone).min();
        Json(List {
            view_age_ms: since.map_or(0, |since| millis(now.since(since))),
            ..List::new(items)
        })
    }

    /// A list that was gathered from several nodes, of which `missing` did not respond.
    fn partial_list<T>(&self, items: Vec<T>, missing: &BTreeSet<NodeId>) -> Json<List<T>> {
        let mut list = self.list(items);
        list.0.missing_nodes = self.cluster.names(missing);
        list
    }

    /// Qualifies a "not found" error if some nodes could not be searched.
    fn note_missing(&self, error: ApiError, missing: &BTreeSet<NodeId>) -> ApiError {
        if missing.is_empty() {
            return error;
        }
        let names = self.cluster.names(missing).join(", ");
        error.hint(format!(
            "the resource may be on a node that did not respond: {names}"
        ))
    }

    fn unknown_component(&self, name: &ComponentName) -> ApiError {
        let definitions = self.catalog.read();
        let names = || definitions.names().map(ComponentName::as_str);
        let error = ApiError::not_found("component", name.as_str(), names());
        // The name may be a compose service such as `web`, so suggest its component, `PROJECT-web`.
        let suffix = format!("-{name}");
        let services: Vec<&str> = names()
            .filter(|known| known.ends_with(&suffix))
            .take(3)
            .collect();
        match services.first() {
            Some(first) => ApiError {
                suggestion: Some((*first).to_owned()),
                ..error.hint(format!("did you mean {}?", services.join(" or ")))
            },
            None => error,
        }
    }
}

fn stopping() -> ApiError {
    ApiError::new(ErrorCode::Unavailable, "this node is shutting down")
        .hint("connect to another node with --node, or try again later")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reference;

    /// Generates the OpenAPI document, adding what utoipa cannot infer and deduplicating schemas.
    fn document() -> Value {
        let mut document = serde_json::to_value(routes().into_openapi()).expect("JSON");
        let rejection = json!({
            "description": "An error",
            "content": {"application/json": {"schema": {"$ref": "#/components/schemas/ApiError"}}}
        });
        document["components"]["responses"] = json!({"Refusal": rejection});
        for (path, item) in object(&mut document["paths"]) {
            for operation in object(item).values_mut() {
                let responses = object(&mut operation["responses"]);
                for (status, response) in responses.iter_mut() {
                    let status: http::StatusCode = status.parse().expect("a status");
                    response["description"] = json!(status.canonical_reason());
                }
                let rejection = json!({"$ref": "#/components/responses/Refusal"});
                responses.insert("default".to_owned(), rejection);
            }
            if path.contains("{name}") {
                item["parameters"] = json!([
                    {"name": "name", "in": "path", "required": true, "schema": {"type": "string"}}
                ]);
            }
        }
        for (name, schema) in object(&mut document["components"]["schemas"]) {
            if let Some(item) = name.strip_prefix("List_") {
                let item = json!({"$ref": format!("#/components/schemas/{item}")});
                schema["properties"]["items"]["items"] = item;
            }
        }
        never_null(&mut document);
        // Add the definition schemas after stripping nulls, because definitions, unlike other
        // types, may contain nulls.
        let schemas = &mut document["components"]["schemas"];
        schemas["ComponentDefinition"] = crate::model::Component::json_schema();
        schemas["SourceDefinition"] = crate::model::Source::json_schema();
        document
    }

    fn object(value: &mut Value) -> &mut serde_json::Map<String, Value> {
        value.as_object_mut().expect("an object")
    }

    /// Removes `null` from schemas, since absent fields are omitted instead.
    fn never_null(value: &mut Value) {
        match value {
            Value::Array(values) => values.iter_mut().for_each(never_null),
            Value::Object(fields) => {
                fields.values_mut().for_each(never_null);
                if let Some([kind, Value::String(null)]) = fields.get("type").and_then(two)
                    && null == "null"
                {
                    let kind = kind.clone();
                    fields.insert("type".to_owned(), kind);
                }
                if let Some([schema, null]) = fields.get("oneOf").and_then(two)
                    && null["type"] == "null"
                {
                    *value = schema.clone();
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    fn two(value: &Value) -> Option<&[Value; 2]> {
        value.as_array()?.as_slice().try_into().ok()
    }

    const INTRODUCTION: &str = "# Admin API reference

Every node serves the REST API that `maelctl` uses. The [OpenAPI document](../openapi.json) describes all parameters
and schemas.

```sh
curl --unix-socket /run/maelstrom/maelstrom.sock http://localhost/v1/components
```";

    #[test]
    fn openapi_reference_is_up_to_date() {
        let mut document = document();
        reference::check_file("openapi.json", &format!("{document:#}\n"));

        let mut rows = Vec::new();
        for (path, item) in object(&mut document["paths"]) {
            for (method, operation) in object(item).iter().filter(|(key, _)| *key != "parameters") {
                let texts = ["summary", "description"].map(|key| operation[key].as_str());
                let description = Vec::from_iter(texts.into_iter().flatten()).join(" ");
                rows.push([format!("`{} {path}`", method.to_uppercase()), description]);
            }
        }
        let endpoints = reference::table(["Endpoint", "Description"], rows);
        let conventions = document["info"]["description"].as_str().expect("text");
        let page = format!("{INTRODUCTION}\n\n{conventions}\n\n## Endpoints\n\n{endpoints}");
        reference::check_page("api", &page);
    }

    #[test]
    fn unknown_path_suggests_closest_match() {
        let known = ["/v1/components".to_owned(), "/v1/nodes".to_owned()];
        let error = unknown_path("/v1/component", &known);
        assert_eq!(error.suggestion.as_deref(), Some("/v1/components"));
    }
}
