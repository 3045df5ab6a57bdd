//! The handlers of the admin API, and the state that they share.
//!
//! A new endpoint is a type in `admin::api`, a handler in a module below, a line with its role in
//! [`routes()`] and a method of `admin::client::Client`.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter};
use axum::{Router, middleware};
use http::Uri;
use http::header::CONTENT_TYPE;
use maelstrom_admin::api::{API_VERSION, ApiError, ErrorCode, List, Role, VersionView};
use maelstrom_admin::server::{Json, Query, deadline};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::millis;
use maelstrom_gossip::State as MemberState;
use maelstrom_model::suggest::nearest;
use maelstrom_source::sqs::inspect::SqsClientCache;
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;
use utoipa_axum::PathItemExt;

use crate::agent::Agent;
use crate::agent::sessions::ExecSessions;
use crate::agent::task::ComponentStatus;
use crate::config::Config;
use crate::context::Context;
use crate::monitor::Monitor;
use crate::network::tcp::BindErrors;
use crate::sources::Sources;
use crate::volumes::VolumeManager;

mod access;
mod alerts;
mod backup;
mod blobs;
mod calls;
mod certificates;
mod change;
mod components;
mod encryption;
mod events;
mod exec;
mod history;
mod instances;
mod invoke;
mod logs;
mod nodes;
mod offsite;
mod overview;
mod projects;
mod queues;
mod releases;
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

/// The parts of the daemon that the handlers use.
#[derive(Clone)]
pub(crate) struct Features {
    pub(crate) agent: Arc<Agent>,
    pub(crate) sessions: Arc<ExecSessions>,
    pub(crate) volumes: Arc<VolumeManager>,
    pub(crate) sources: Arc<Sources>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) tcp_problems: Arc<BindErrors>,
    /// Lock held in shared mode by deploys that run a job, and exclusively by a daemon upgrade.
    pub(crate) deploys: Arc<RwLock<()>>,
    /// Cancelled when shutdown or an upgrade begins.
    pub(crate) stopping: CancellationToken,
}

impl Deref for Features {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.agent.context
    }
}

/// Shared handler state: the [`Features`], to which it dereferences, and the API's own.
struct ApiContext {
    features: Features,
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
}

impl Deref for ApiContext {
    type Target = Features;

    fn deref(&self) -> &Features {
        &self.features
    }
}

/// The admin API router and its TLS configuration.
pub(crate) struct Routers {
    pub(crate) admin: Router,
    /// TLS configuration of the admin API's TCP port; `None` on loopback.
    pub(crate) admin_tls: Option<Arc<rustls::ServerConfig>>,
}

pub(crate) fn routers(config: &Config, features: Features) -> Routers {
    let remote_api = config.api.filter(|api| !api.ip().is_loopback());
    let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
    let context = Arc::new(ApiContext {
        data_dir: absolute(config.data_dir.clone()),
        socket: absolute(config.socket()),
        engine: config
            .docker_host
            .as_ref()
            .map(|host| host.trim_start_matches("unix://").into()),
        https_port: config.https.map(|address| address.port()),
        plain_http_port: config.redirect().unwrap_or(config.http).port(),
        backup_file: tokio::sync::Mutex::new(config.data_dir.join("backup.tmp")),
        queues: SqsClientCache::new(features.agent.event_sender.clone()),
        features,
    });

    Routers {
        admin_tls: remote_api.map(|_| access::server_config(Arc::clone(&context.catalog))),
        admin: router(context),
    }
}

/// The shared state extractor that handlers take as their first argument.
type ApiState = State<Arc<ApiContext>>;

/// The result type of most handlers.
type ApiResult<T> = Result<Json<T>, ApiError>;

/// Number of log lines or events buffered for a slow client: at most 16 MiB of log text.
const STREAM_QUEUE_CAPACITY: usize = 16;

/// The kind of resource that a request targets, used to enforce a token's name scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResourceScope {
    /// An unscoped resource, or a list that `access::filter` restricts.
    Cluster,
    Component,
    Instance,
    /// The target is a component name or, failing that, an instance ID.
    Session,
    Source,
    /// The target is a setting: scoped to the `component` query parameter if present, otherwise
    /// shared.
    Setting,
    /// The target is the logs of the components in the `components` query parameter.
    Logs,
    /// The target is the `component` query parameter if present, otherwise cluster-wide totals.
    Metrics,
    Project,
}

/// The method and path pattern of a route, with the access that it requires.
struct Endpoint {
    method: MethodFilter,
    path: String,
    /// The minimum role.
    role: Role,
    scope: ResourceScope,
}

/// A handler with the access that it requires.
struct Route {
    endpoint: Endpoint,
    handler: MethodRouter<Arc<ApiContext>>,
    /// Operations and schemas take megabytes to build. Only the tests need them, to generate the
    /// `docs/openapi.json` that the daemon serves.
    #[cfg(test)]
    operation: utoipa_axum::router::UtoipaMethodRouter<Arc<ApiContext>>,
}

/// Builds routes from lines of `handler => minimum role, resource scope;`. The method and path come
/// from the handler's `utoipa::path` attribute.
macro_rules! routes {
    ($($($handler:ident)::+ => $role:ident, $scope:ident;)+) => {
        vec![$({
            let methods = utoipa_axum::routes!(@path [methods()] of $($handler)::+);
            let method = PathItemExt::to_method_filter(&methods[0]);
            Route {
                endpoint: Endpoint {
                    method,
                    path: utoipa_axum::routes!(@path [path()] of $($handler)::+),
                    role: Role::$role,
                    scope: ResourceScope::$scope,
                },
                handler: axum::routing::on(method, $($handler)::+),
                #[cfg(test)]
                operation: utoipa_axum::routes!($($handler)::+),
            }
        }),+]
    };
}

/// The routes that must respond before the request deadline.
fn routes() -> Vec<Route> {
    routes! {
        components::list_components => View, Cluster;
        instances::explain_component => View, Component;
        rollouts::get_rollout => View, Component;
        rollouts::start_component => Deploy, Component;
        projects::list_projects => View, Cluster;
        projects::get_spec => View, Project;
        // This has secrets, which only those may see who could extract them by a deploy.
        projects::get_checkout => Deploy, Project;
        projects::list_releases => View, Project;
        blobs::missing_blobs => Deploy, Cluster;
        sources::list_sources => View, Cluster;
        sources::get_source => View, Source;
        sources::put_source => Deploy, Source;
        sources::delete_source => Deploy, Source;
        sources::resume_source => Deploy, Source;
        sources::pause_source => Deploy, Source;
        schedules::list_runs => View, Source;
        schedules::start_run => Deploy, Source;
        settings::list_settings => View, Cluster;
        settings::get_setting => View, Setting;
        settings::put_setting => Deploy, Setting;
        settings::delete_setting => Deploy, Setting;
        alerts::list_alerts => View, Cluster;
        alerts::put_alert => Admin, Cluster;
        alerts::delete_alert => Admin, Cluster;
        alerts::test_alert => Admin, Cluster;
        certificates::list_certificates => View, Cluster;
        // The handler checks the name scope, after normalizing the hostname.
        certificates::put_certificate => Certificates, Cluster;
        certificates::delete_certificate => Admin, Cluster;
        queues::list_queues => View, Cluster;
        // These require `admin`, because queued requests can hold private data.
        queues::peek_queue => Admin, Cluster;
        queues::redrive_queue => Admin, Cluster;
        queues::purge_queue => Admin, Cluster;
        components::stop_component => Deploy, Component;
        components::unstop_component => Deploy, Component;
        volumes::list_volumes => View, Cluster;
        snapshots::list_snapshots => View, Cluster;
        snapshots::start_snapshot => Deploy, Cluster;
        snapshots::set_snapshot_policy => Deploy, Cluster;
        // Like a call ID, an operation ID is random and acts as a capability.
        snapshots::get_operation => Deploy, Cluster;
        // The handlers of restores authorize each volume.
        restore::plan_restore => Deploy, Cluster;
        restore::start_restore => Deploy, Cluster;
        volumes::remove_volume => Admin, Cluster;
        volumes::accept_volume => Admin, Cluster;
        volume_moves::get_move => View, Cluster;
        volume_moves::move_volume => Admin, Cluster;
        nodes::list_nodes => View, Cluster;
        nodes::get_node => View, Cluster;
        nodes::change_node => Admin, Cluster;
        nodes::remove_node => Admin, Cluster;
        nodes::drain_node => Admin, Cluster;
        nodes::cordon_node => Admin, Cluster;
        nodes::uncordon_node => Admin, Cluster;
        nodes::unfence_node => Admin, Cluster;
        instances::list_instances => View, Cluster;
        instances::stop_instance => Deploy, Instance;
        exec::exec => Deploy, Session;
        logs::get_logs => View, Component;
        logs::get_all_logs => View, Logs;
        events::get_events => View, Cluster;
        overview::diagnose => Admin, Cluster;
        overview::get_overview => View, Cluster;
        overview::get_rates => View, Cluster;
        overview::get_live => View, Cluster;
        history::get_history => View, Metrics;
        history::get_paths => View, Component;
        tokens::list_tokens => Admin, Cluster;
        tokens::create_token => Admin, Cluster;
        tokens::revoke_token => Admin, Cluster;
        nodes::discard => Admin, Cluster;
        rotation::get_rotation => Admin, Cluster;
        rotation::rotate => Admin, Cluster;
        backup::get_backup_file => Admin, Cluster;
        offsite::run_backup => Admin, Cluster;
        get_version => View, Cluster;
        get_openapi => View, Cluster;
    }
}

/// The routes that may wait indefinitely for a job or a start, and are exempt from the deadline.
fn waiting_routes() -> Vec<Route> {
    routes! {
        components::get_component => View, Component;
        components::put_component => Deploy, Component;
        components::patch_component => Deploy, Component;
        components::delete_component => Deploy, Component;
        components::restart_component => Deploy, Component;
        projects::get_project => View, Project;
        projects::put_project => Deploy, Project;
        projects::delete_project => Deploy, Project;
        offsite::get_backup => Admin, Cluster;
        offsite::put_backup => Admin, Cluster;
        offsite::delete_backup => Admin, Cluster;
        projects::roll_back_project => Deploy, Project;
        blobs::put_blob => Deploy, Cluster;
        // Calls need no name scope check: the call ID is known only to its client and acts as a
        // capability.
        calls::get_call => Deploy, Cluster;
        calls::end_call => Deploy, Cluster;
        invoke::invoke => Deploy, Component;
        invoke::forward_port => Deploy, Component;
    }
}

/// Builds the admin API router, including the dashboard and the authorization middleware.
fn router(context: Arc<ApiContext>) -> Router {
    let mut endpoints = Vec::new();
    let mut register = |router: Router<Arc<ApiContext>>, route: Route| {
        let router = router.route(&route.endpoint.path, route.handler);
        endpoints.push(route.endpoint);
        router
    };

    // A layer covers only the routes that precede it, so the waiting routes get no deadline.
    let router = routes()
        .into_iter()
        .fold(Router::new(), &mut register)
        .layer(middleware::from_fn(deadline));
    let router = waiting_routes().into_iter().fold(router, register);

    let distinct_paths: BTreeSet<_> = endpoints
        .iter()
        .map(|endpoint| endpoint.path.clone())
        .collect();
    let paths: Arc<[String]> = distinct_paths.into_iter().collect();
    let endpoints: Arc<[Endpoint]> = endpoints.into();

    router
        .merge(maelstrom_admin::dashboard::router())
        .fallback(move |uri: Uri| std::future::ready(unknown_path(uri.path(), &paths)))
        .layer(middleware::from_fn(change::flag_unreplicated))
        .layer(middleware::from_fn_with_state(
            (Arc::clone(&context), endpoints),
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
async fn get_version(State(context): ApiState, _: Query<()>) -> Json<VersionView> {
    Json(VersionView {
        api_version: API_VERSION.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node: context.name.to_string(),
        node_id: context.me.node.to_string(),
    })
}

/// Returns the OpenAPI document.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = Object)))]
async fn get_openapi(_: Query<()>) -> impl IntoResponse {
    let document = include_str!("../../docs/openapi.json");
    ([(CONTENT_TYPE, "application/json")], document)
}

impl ApiContext {
    /// Local instance statuses, optionally filtered by component.
    async fn statuses(
        &self,
        component: Option<ComponentName>,
    ) -> Result<Vec<ComponentStatus>, ApiError> {
        self.agent.statuses(component).await.ok_or_else(stopping)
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

    fn unknown_component(&self, name: &ComponentName) -> ApiError {
        let definitions = self.catalog.read();
        if let Err(unreadable) = definitions.require_readable([name]) {
            return unreadable.into();
        }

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
    ApiError::unavailable("this node is shutting down")
        .hint("connect to another node with --node, or try again later")
}

#[cfg(test)]
mod tests {
    use maelstrom_testing::reference;
    use serde_json::{Value, json};
    use utoipa::OpenApi;
    use utoipa_axum::router::OpenApiRouter;

    use super::*;

    /// The base OpenAPI document. The routes add the paths.
    #[derive(OpenApi)]
    #[openapi(
        info(
            title = "Maelstrom admin API",
            version = "v1",
            description = "Durations are integers in milliseconds, timestamps use RFC 3339 in UTC, and \
                           memory sizes are in bytes. Names match `[a-z0-9][a-z0-9_-]*` and are at most \
                           60 bytes long. New versions may add fields and enum values, which clients must \
                           accept. The changelog has an upgrade step for each removal. Remote \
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

    /// The document as utoipa derives it from the types.
    fn derived_document() -> Value {
        let mut router = OpenApiRouter::with_openapi(OpenApiDocument::openapi());
        for route in routes().into_iter().chain(waiting_routes()) {
            router = router.routes(route.operation);
        }
        serde_json::to_value(router.into_openapi()).expect("JSON")
    }

    /// Generates the OpenAPI document, adding what utoipa cannot infer and deduplicating schemas.
    fn document() -> Value {
        let mut document = derived_document();
        list_known_values(&mut document);
        let text = document.to_string().replace("Open_", "");
        let mut document: Value = serde_json::from_str(&text).expect("JSON");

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
        schemas["ComponentDefinition"] = maelstrom_model::Component::json_schema();
        schemas["SourceDefinition"] = maelstrom_model::Source::json_schema();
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

    /// If `schema` is that of an `Open<T>`, returns that of `T`.
    fn known_values(schema: &Value) -> Option<&Value> {
        let [known, unknown] = two(schema.get("oneOf")?)?;
        (known["enum"].is_array() && *unknown == json!({"type": "string"})).then_some(known)
    }

    /// Describes each `Open<T>` as `T`, because a node sends only the values that it knows.
    fn list_known_values(value: &mut Value) {
        if let Some(known) = known_values(value) {
            *value = known.clone();
        } else if let Value::Array(values) = value {
            values.iter_mut().for_each(list_known_values);
        } else if let Value::Object(fields) = value {
            fields.values_mut().for_each(list_known_values);
        }
    }

    /// Collects the schemas, reachable from `value`, that have an enum without `Open`.
    fn closed_enums<'a>(document: &'a Value, name: &'a str, value: &'a Value) -> BTreeSet<&'a str> {
        if known_values(value).is_some() {
            return BTreeSet::new();
        }
        if value["enum"].is_array() {
            return [name].into();
        }
        if let Some(path) = value["$ref"].as_str() {
            let schema = document.pointer(&path[1..]).expect(path);
            return closed_enums(document, path.rsplit('/').next().expect(path), schema);
        }

        let items = value.as_array().into_iter().flatten();
        let fields = value.as_object().into_iter().flat_map(|it| it.values());
        items
            .chain(fields)
            .flat_map(|value| closed_enums(document, name, value))
            .collect()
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
                let description = texts.into_iter().flatten().collect::<Vec<_>>().join(" ");
                rows.push([format!("`{} {path}`", method.to_uppercase()), description]);
            }
        }
        let endpoints = reference::table(["Endpoint", "Description"], rows);
        let conventions = document["info"]["description"].as_str().expect("text");
        let page = format!("{INTRODUCTION}\n\n{conventions}\n\n## Endpoints\n\n{endpoints}");
        reference::check_page("api", &page);
    }

    #[test]
    fn every_enum_in_a_response_accepts_unknown_values() {
        let document = derived_document();
        let error = &document["components"]["schemas"]["ApiError"];
        let mut closed = closed_enums(&document, "ApiError", error);
        for (path, item) in document["paths"].as_object().expect("paths") {
            for operation in item.as_object().expect("operations").values() {
                closed.extend(closed_enums(&document, path, &operation["responses"]));
            }
        }

        // Clients send these back in a project's spec or a restore step, so they must understand them.
        let also_in_requests = ["DependencyCondition", "VolumeContent"].into();
        assert_eq!(closed, also_in_requests, "wrap the new enum in `Open`");
    }

    #[test]
    fn unknown_path_suggests_closest_match() {
        let known = ["/v1/components".to_owned(), "/v1/nodes".to_owned()];
        let error = unknown_path("/v1/component", &known);
        assert_eq!(error.suggestion.as_deref(), Some("/v1/components"));
    }
}
