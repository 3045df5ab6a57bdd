//! Removes from responses what the caller may not read.
//!
//! Runs in the middleware and denies by default: from a cluster-wide endpoint that is not listed
//! here, a scoped token gets only list items whose `component` is in its scope.

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures_util::TryStreamExt as _;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use serde_json::Value;

use super::Caller;
use crate::admin::api::{ApiError, ErrorCode, Role};
use crate::admin::server::Json;

const REDACTED: &str = "(redacted)";

/// How a response is restricted to a token's scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScopeFilter {
    Unfiltered,
    /// A list whose items name their owners in these fields.
    Items(&'static [&'static str]),
    /// A map in this field, keyed by owner.
    Keys(&'static str),
    Events,
}

impl ScopeFilter {
    /// The filter of a cluster-wide endpoint.
    pub(super) fn of(pattern: &str) -> Self {
        match pattern {
            // Shared infrastructure, without definitions or program output.
            "certificates"
            | "nodes"
            | "nodes/{name}"
            | "openapi.json"
            | "version"
            | "volumes/{name}/move" => Self::Unfiltered,
            // Computed for the caller's scope, from data that is not in the response.
            "live" | "overview" | "snapshots" => Self::Unfiltered,
            "components" | "projects" => Self::Items(&["name"]),
            "volumes" => Self::Items(&["name", "components"]),
            "rates" => Self::Keys("rates"),
            "events" => Self::Events,
            _ => Self::Items(&["component"]),
        }
    }

    /// Returns `None` if the document does not have the expected shape.
    fn retain(self, caller: &Caller, document: &mut Value) -> Option<()> {
        match self {
            Self::Unfiltered => {}
            Self::Items(fields) => {
                let items = document.get_mut("items")?.as_array_mut()?;
                items.retain(|item| fields.iter().any(|field| owns(caller, &item[*field])));
            }
            Self::Keys(field) => {
                let entries = document.get_mut(field)?.as_object_mut()?;
                entries.retain(|name, _| caller.has(name));
            }
            Self::Events => return None,
        }
        Some(())
    }
}

/// Filters the response of a read-only endpoint.
pub(super) async fn apply(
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
        let caller = caller.clone();
        // `StreamPermit::lines` sends one event per frame.
        let events = body.into_data_stream().try_filter(move |line| {
            let event = serde_json::from_slice::<Value>(line);
            std::future::ready(event.is_ok_and(|event| may_read_event(&caller, &event)))
        });
        return Ok(Response::from_parts(head, Body::from_stream(events)));
    }
    let unfilterable = || {
        ApiError::new(
            ErrorCode::Internal,
            "cannot filter the API response by token scope",
        )
    };
    if !is_json {
        return Err(unfilterable());
    }
    // No limit is needed, because a JSON response is already in memory.
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let document = bytes
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let mut document: Value = document.ok_or_else(unfilterable)?;
    filter
        .retain(caller, &mut document)
        .ok_or_else(unfilterable)?;
    if redacts {
        redact_requests(&mut document);
    }
    let body = Json(document).into_response().into_body();
    Ok(Response::from_parts(head, body))
}

/// Whether a name, or any name of a list, is in the caller's scope.
fn owns(caller: &Caller, owner: &Value) -> bool {
    match owner.as_array() {
        Some(owners) => owners.iter().any(|owner| owns(caller, owner)),
        None => owner.as_str().is_some_and(|name| caller.has(name)),
    }
}

fn may_read_event(caller: &Caller, event: &Value) -> bool {
    match (event["component"].as_str(), event["what"].as_str()) {
        (Some(component), _) => caller.has(component),
        (None, Some("project" | "volume")) => owns(caller, &event["subject"]),
        (None, _) => event["kind"] == "gap",
    }
}

/// Redacts the headers and bodies of scheduled requests, which often hold credentials, wherever a
/// document embeds an event source.
fn redact_requests(value: &mut Value) {
    for path in ["/cron/headers", "/cron/body", "/once/headers", "/once/body"] {
        value.pointer_mut(path).into_iter().for_each(redact);
    }
    for_each_child(value, redact_requests);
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
