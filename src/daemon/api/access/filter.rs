//! Removes from responses what the caller may not read.
//!
//! Runs in the middleware and denies by default: from a cluster-wide endpoint that is not listed
//! here, a scoped token gets only list items whose `component` is in its scope.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures_util::TryStreamExt as _;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use maelstrom_admin::api::{ApiError, Role};
use maelstrom_admin::server::Json;
use maelstrom_catalog::Catalog;
use maelstrom_registry::rows::Definitions;
use serde_json::Value;

use super::Caller;

const REDACTED: &str = "(redacted)";

/// How a response is restricted to a token's scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScopeFilter {
    Unfiltered,
    /// A list whose items name their component in this field.
    Items(&'static str),
    Projects,
    Volumes,
    /// A map in this field, keyed by component.
    Keys(&'static str),
    Events,
}

impl ScopeFilter {
    /// The filter of a cluster-wide endpoint.
    pub(super) fn of(pattern: &str) -> Self {
        match pattern {
            // Shared infrastructure, without definitions or program output.
            "certificates" | "nodes" | "nodes/{name}" | "version" | "volumes/{name}/move" => {
                Self::Unfiltered
            }
            // Computed for the caller's scope, from data that is not in the response.
            "live" | "overview" | "snapshots" => Self::Unfiltered,
            "components" => Self::Items("name"),
            "projects" => Self::Projects,
            "volumes" => Self::Volumes,
            "rates" => Self::Keys("rates"),
            "events" => Self::Events,
            _ => Self::Items("component"),
        }
    }

    /// Returns `None` if the document does not have the expected shape.
    fn retain(
        self,
        definitions: &Definitions,
        caller: &Caller,
        document: &mut Value,
    ) -> Option<()> {
        let sees = |name: &Value| {
            name.as_str()
                .is_some_and(|name| caller.sees(definitions, name))
        };
        let mut retain_items = |is_visible: &dyn Fn(&Value) -> bool| {
            document
                .get_mut("items")?
                .as_array_mut()?
                .retain(is_visible);
            Some(())
        };

        match self {
            Self::Unfiltered => Some(()),
            Self::Items(field) => retain_items(&|item| sees(&item[field])),
            Self::Projects => {
                retain_items(&|item| item["name"].as_str().is_some_and(|name| caller.has(name)))
            }
            Self::Volumes => retain_items(&|item| {
                let is_ours = |name| caller.sees_volume(definitions, name);
                item["name"].as_str().is_some_and(is_ours)
                    || item["components"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .any(sees)
            }),
            Self::Keys(field) => {
                let entries = document.get_mut(field)?.as_object_mut()?;
                entries.retain(|name, _| caller.sees(definitions, name));
                Some(())
            }
            Self::Events => None,
        }
    }
}

/// Filters the response of a read-only endpoint.
pub(super) async fn apply(
    catalog: &Arc<Catalog>,
    caller: &Caller,
    filter: ScopeFilter,
    response: Response,
) -> Result<Response, ApiError> {
    let filter = if caller.has_all() {
        ScopeFilter::Unfiltered
    } else {
        filter
    };
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_json = content_type.is_some_and(|value| value == "application/json");
    let redacts = is_json && caller.role() == Role::View;
    if !response.status().is_success() || (filter == ScopeFilter::Unfiltered && !redacts) {
        return Ok(response);
    }

    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    if filter == ScopeFilter::Events {
        let catalog = Arc::clone(catalog);
        let caller = caller.clone();
        // `StreamPermit::lines` sends one event per frame.
        let events = body.into_data_stream().try_filter(move |line| {
            let event = serde_json::from_slice::<Value>(line);
            std::future::ready(
                event.is_ok_and(|event| may_read_event(&catalog.read(), &caller, &event)),
            )
        });
        return Ok(Response::from_parts(head, Body::from_stream(events)));
    }

    let unfilterable = || ApiError::internal("cannot filter the API response by token scope");
    if !is_json {
        return Err(unfilterable());
    }
    // No limit is needed, because a JSON response is already in memory.
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let mut document: Value = bytes
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .ok_or_else(unfilterable)?;

    filter
        .retain(&catalog.read(), caller, &mut document)
        .ok_or_else(unfilterable)?;
    if redacts {
        redact_values(&mut document);
    }

    let body = Json(document).into_response().into_body();
    Ok(Response::from_parts(head, body))
}

fn may_read_event(definitions: &Definitions, caller: &Caller, event: &Value) -> bool {
    let [component, what, subject] =
        ["component", "what", "subject"].map(|field| event[field].as_str());
    match (component, what, subject) {
        (Some(component), ..) => caller.sees(definitions, component),
        (None, Some("project"), Some(project)) => caller.has(project),
        (None, Some("volume"), Some(volume)) => caller.sees_volume(definitions, volume),
        (None, ..) => event["kind"] == "gap",
    }
}

/// Redacts what often holds credentials, wherever a document embeds it: environment variables, driver
/// options, the values of settings, and the headers and bodies of scheduled requests.
fn redact_values(value: &mut Value) {
    let requests = ["/cron/headers", "/cron/body", "/once/headers", "/once/body"];
    let setting = value.get("secret").map(|_| "/value");
    for path in requests.into_iter().chain(setting) {
        value.pointer_mut(path).into_iter().for_each(redact);
    }

    // In a map of components or labels, `env` can be an ordinary key.
    if value
        .get("image")
        .or_else(|| value.get("command"))
        .is_some()
    {
        for path in ["/env", "/log/options", "/health/headers"] {
            value.pointer_mut(path).into_iter().for_each(redact);
        }
        let drivers = value
            .get_mut("volume_drivers")
            .and_then(Value::as_array_mut);
        drivers
            .into_iter()
            .flatten()
            .filter_map(|driver| driver.get_mut("options"))
            .for_each(redact);
    }

    for_each_child(value, redact_values);
}

fn redact(value: &mut Value) {
    if value.is_string() {
        *value = REDACTED.into();
    }
    for_each_child(value, redact);
}

fn for_each_child(value: &mut Value, visit: fn(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(visit),
        Value::Object(fields) => fields.values_mut().for_each(visit),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
