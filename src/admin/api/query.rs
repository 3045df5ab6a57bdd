//! Query parameter types of the admin API.
//!
//! Shared by the client, the server and the OpenAPI document. Each type needs
//! `#[serde(default, deny_unknown_fields)]`, which the server's `Query` extractor relies on.

use maelstrom_base::id::{ComponentName, InstanceId, NodeName};
use maelstrom_base::time::Wall;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::IntoParams;

/// Maximum `tail` of a log query. Clients paginate with `until`.
pub const TAIL_MAX: u32 = 100_000;

/// Maximum lines of context on each side of a match, which a node buffers per log.
pub const CONTEXT_MAX: u32 = 100;

/// Maximum `tail` of an event log query. Covers everything that a 150-node cluster retains.
pub const EVENTS_MAX: u32 = 100_000;

/// Maximum number of queue messages per response.
pub const PEEK_MAX: u32 = 100;

/// Maximum `timeout_ms` of an invocation. After an hour without a response, the connection has
/// probably been lost.
pub const INVOKE_TIMEOUT_MAX: u32 = 3_600_000;

/// Query parameters for writing a definition.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PutQuery {
    /// Validate the definition and return the result without applying it.
    #[serde(deserialize_with = "flag")]
    pub dry_run: bool,
    /// Terminate the running instances. Later events start new ones. Components only.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub end_instances: bool,
    /// Refuse to add instances to the only writer of a volume. That always holds in a project.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub single_writer: bool,
    /// Skip the volume snapshots that precede a migration or an image change.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub no_snapshot: bool,
    /// Let the component start on empty or outdated volumes. By default, such a change is refused.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub allow_empty: bool,
}

/// Query parameters for restarting a component.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RestartQuery {
    /// Replace replicas although they lose the files in their image's `VOLUME`.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "flag")]
    pub allow_empty: bool,
}

/// Query parameters for opening a tunnel to a component.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PortQuery {
    /// The component's port. Defaults to the one that serves its requests.
    #[param(minimum = 1, maximum = 65535)]
    pub port: Option<u32>,
}

/// Query parameters for selecting a volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeQuery {
    /// Node name or ID. Only required if several nodes have a volume with this name.
    pub node: Option<String>,
}

/// Query parameters for selecting one component's settings or instances.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct ComponentQuery {
    /// The component name. If omitted, selects all instances or the global setting.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
}

/// Query parameters for writing a setting.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PutSettingQuery {
    /// The component that the setting is scoped to. Global if omitted.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Encrypt the value and never return it. The setting stays secret until it is removed.
    #[serde(deserialize_with = "flag")]
    pub secret: bool,
    /// Validate the setting and return the result without applying it.
    #[serde(deserialize_with = "flag")]
    pub dry_run: bool,
}

/// Query parameters for deleting a setting.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteSettingQuery {
    /// The component that the setting is scoped to. Global if omitted.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Force removal even if it prevents components from starting.
    #[serde(deserialize_with = "flag")]
    pub force: bool,
}

/// Query parameters for changing a node's mode.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct ModeQuery {
    /// Change the mode even if no other node is active. When draining, also stop instances that no
    /// other node can run.
    #[serde(deserialize_with = "flag")]
    pub force: bool,
    /// When draining, perform the proposed move of this project.
    pub move_project: Option<String>,
}

/// Query parameters for removing a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RemoveNodeQuery {
    /// Remove the node even if it has the only copy of a snapshot.
    #[serde(deserialize_with = "flag", skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Query parameters for peeking at a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PeekQuery {
    /// Peek at the queue's dead-letter queue instead.
    #[serde(deserialize_with = "flag")]
    pub dlq: bool,
    /// Number of messages to return. Defaults to 10.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<PEEK_MAX, _>")]
    pub limit: Option<u32>,
}

/// Query parameters for redriving a dead-letter queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RedriveQuery {
    /// Maximum number of messages to move. Defaults to all.
    pub max: Option<u64>,
}

/// Query parameters for purging a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PurgeQuery {
    /// Purge the queue's dead-letter queue instead.
    #[serde(deserialize_with = "flag")]
    pub dlq: bool,
}

/// Query parameters for logs. Empty strings and timestamps are treated as absent.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct LogQuery {
    /// Comma-separated component names. Defaults to all. Only for `/v1/logs`.
    #[serde(deserialize_with = "text")]
    pub components: Option<String>,
    /// Send only lines from this time on, in RFC 3339.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub since: Option<Wall>,
    /// Send only lines up to this time (RFC 3339). The stream then ends, even with `follow`.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub until: Option<Wall>,
    /// Send only lines that match this regular expression.
    #[serde(deserialize_with = "text")]
    pub grep: Option<String>,
    /// Also send this many lines before each match.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<CONTEXT_MAX, _>")]
    pub before: Option<u32>,
    /// Also send this many lines after each match.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<CONTEXT_MAX, _>")]
    pub after: Option<u32>,
    /// Send only lines of this run, such as `nightly/2026-11-28T02:00:00Z`.
    #[serde(deserialize_with = "text")]
    pub run: Option<String>,
    /// Send only lines of the instances that this release has started, such as `shop/3`.
    #[serde(deserialize_with = "text")]
    pub release: Option<String>,
    /// Send the newest lines by time, and all of the oldest one's millisecond even beyond `tail`. For the
    /// next page, set `until` to the millisecond before that.
    #[serde(deserialize_with = "flag", skip_serializing_if = "std::ops::Not::not")]
    pub page: bool,
    /// Number of trailing lines to send. Defaults to 100, or to the maximum with `since`, `run` or `release`.
    #[param(maximum = 100_000)]
    #[serde(deserialize_with = "at_most::<TAIL_MAX, _>")]
    pub tail: Option<u32>,
    /// Keep the stream open and send new lines as they are written.
    #[serde(deserialize_with = "flag")]
    pub follow: bool,
    /// Send only lines of this instance, which may be gone already.
    #[param(value_type = Option<String>)]
    pub instance: Option<InstanceId>,
    /// Send only lines of this stream: `stdout`, `stderr` or `system`. `access` selects the access log,
    /// and `requests` the slow and failed requests.
    #[serde(deserialize_with = "log_stream")]
    pub stream: Option<String>,
}

/// The prefix of the log line that explains an error ID returned to a client.
pub fn error_line(id: &str) -> String {
    format!("error ID {id}: ")
}

/// Query parameters for the event log.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct EventQuery {
    /// Send only events that concern this component.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Send only events that this node reported or that concern it, by name or id.
    #[param(value_type = Option<String>)]
    pub node: Option<NodeName>,
    /// Maximum event age in milliseconds, by the responding node's clock.
    pub since_ms: Option<u64>,
    /// Send only events from this time on, in RFC 3339.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub since: Option<Wall>,
    /// Send only events up to this time (RFC 3339). The stream then ends, even with `follow`.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub until: Option<Wall>,
    /// Number of most recent events to send. Defaults to the maximum.
    #[param(maximum = 100_000)]
    #[serde(deserialize_with = "at_most::<EVENTS_MAX, _>")]
    pub tail: Option<u32>,
    /// Keep the stream open and send new events as they happen.
    #[serde(deserialize_with = "flag")]
    pub follow: bool,
}

/// Query parameters for invoking a component.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct InvokeQuery {
    /// The HTTP method of the event, `POST` by default.
    pub method: Option<String>,
    /// The path and query of the event, `/` by default.
    pub path: Option<String>,
    /// Timeout for the response head. Defaults to the component's request timeout.
    #[param(maximum = 3_600_000)]
    #[serde(deserialize_with = "at_most::<INVOKE_TIMEOUT_MAX, _>")]
    pub timeout_ms: Option<u32>,
    /// Stores the event in the component's embedded queue instead of waiting for the response.
    #[serde(rename = "async", deserialize_with = "flag")]
    pub is_async: bool,
    /// Number of retries of an asynchronous event, 10 by default.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<100, _>")]
    pub retries: Option<u32>,
    /// Delays an asynchronous event until this time, in RFC 3339.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub at: Option<Wall>,
}

/// Reads a boolean parameter. One without a value, such as `?follow`, is true.
pub(super) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(de::Error::custom("expected `true` or `false`")),
    }
}

fn at_most<'de, const MAX: u32, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    let number = u64::deserialize(deserializer)
        .ok()
        .and_then(|number| u32::try_from(number).ok());
    let invalid = || format!("expected an integer from 0 to {MAX}");
    let number = number.filter(|number| *number <= MAX);
    number.map(Some).ok_or_else(|| de::Error::custom(invalid()))
}

fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(String::deserialize(deserializer)?).filter(|text| !text.is_empty()))
}

fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Wall>, D::Error> {
    let invalid = || {
        de::Error::custom(
            "expected an RFC 3339 timestamp such as 2026-01-31T14:05:00Z (encode + as %2B)",
        )
    };
    text(deserializer)?
        .map(|text| Wall::parse(&text).ok_or_else(invalid))
        .transpose()
}

fn write_time<S: Serializer>(at: &Option<Wall>, serializer: S) -> Result<S::Ok, S::Error> {
    at.map(|at| at.to_string()).serialize(serializer)
}

fn log_stream<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let stream = String::deserialize(deserializer)?;
    match stream.as_str() {
        "stdout" | "stderr" | "system" | "access" | "requests" => Ok(Some(stream)),
        _ => Err(de::Error::custom(
            "expected `stdout`, `stderr`, `system`, `access` or `requests`",
        )),
    }
}
