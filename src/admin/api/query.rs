//! The query parameters of the admin API: each type is the query of the requests that take it.
//!
//! The client writes these types, the server reads them and the OpenAPI document lists them.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::IntoParams;

use crate::base::id::{ComponentName, InstanceId, NodeName, SourceName};
use crate::base::time::Wall;

/// The largest `tail` of a log. A client that wants more asks again with `until`.
pub const TAIL_MAX: u32 = 100_000;

/// The largest `tail` of the event log: all that a cluster of 150 nodes keeps.
pub const EVENTS_MAX: u32 = 100_000;

/// The largest number of planned times of a schedule in one answer.
pub const NEXT_MAX: u32 = 100;

/// The largest number of messages of a queue in one answer.
pub const PEEK_MAX: u32 = 100;

/// The largest `timeout_ms` of an event: after an hour a connection is more likely lost than slow.
pub const INVOKE_TIMEOUT_MAX: u32 = 3_600_000;

/// Of a request that changes a definition.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct PutQuery {
    /// Check the definition and answer as if it was changed, but change nothing.
    pub dry_run: bool,
    /// End the instances that run now. Later events start new ones. Only for components.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub end_instances: bool,
}

/// Of a request that puts an earlier definition again.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct UndoQuery {
    /// The number of the revision; without it the revision before the current one.
    pub to: Option<u32>,
}

/// Of a request for a connection to a component.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct PortQuery {
    /// The port of the component; without it the one that gets its requests.
    #[param(minimum = 1, maximum = 65535)]
    pub port: Option<u32>,
}

/// Of a request that removes a volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct VolumeQuery {
    /// The name or ID of its node; only needed if several have a volume of this name.
    pub node: Option<String>,
}

/// Of a request for the planned times of a schedule.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct NextQuery {
    /// How many times to list, 5 by default.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<NEXT_MAX, _>")]
    pub count: Option<u32>,
}

/// Of a request for the settings or instances of one component.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct ComponentQuery {
    /// The name of the component. Without it: all instances, or the setting for all components.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
}

/// Of a request that changes a setting.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct PutSettingQuery {
    /// The component that the setting is for; without it all components.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Encrypt the value and never show it. A secret stays one until it is removed.
    pub secret: bool,
    /// Check the setting and answer as if it was changed, but change nothing.
    pub dry_run: bool,
}

/// Of a request that removes a setting.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct DeleteSettingQuery {
    /// The component that the setting is for; without it all components.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Remove it even if components cannot start without it.
    pub force: bool,
}

/// Of a request that changes the mode of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct ModeQuery {
    /// Change the mode even if no other node is active, and empty a drained node of what no other node
    /// can run.
    pub force: bool,
}

/// Of a request for the messages of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct PeekQuery {
    /// The event source that reads the queue, if several regions have a queue of this name.
    #[param(value_type = Option<String>)]
    pub source: Option<SourceName>,
    /// Show the messages of its dead-letter queue instead.
    pub dlq: bool,
    /// How many messages to show, 10 by default.
    #[param(maximum = 100)]
    #[serde(deserialize_with = "at_most::<PEEK_MAX, _>")]
    pub limit: Option<u32>,
}

/// Of a request that moves dead letters back to their queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct RedriveQuery {
    /// The event source that reads the queue, if several regions have a queue of this name.
    #[param(value_type = Option<String>)]
    pub source: Option<SourceName>,
    /// How many messages to move at most, one by one; without it all.
    pub max: Option<u64>,
}

/// Of a request that deletes the messages of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct PurgeQuery {
    /// The event source that reads the queue, if several regions have a queue of this name.
    #[param(value_type = Option<String>)]
    pub source: Option<SourceName>,
    /// Delete the messages of its dead-letter queue instead.
    pub dlq: bool,
}

/// Of a request for logs. A text or a time that is empty counts as not given.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct LogQuery {
    /// The names of components, with commas between them; without it all. Only for `/v1/logs`.
    #[serde(deserialize_with = "text")]
    pub components: Option<String>,
    /// Send only lines from this time on, in RFC 3339.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub since: Option<Wall>,
    /// Send only lines up to this time, in RFC 3339. The stream then ends, in spite of `follow`.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub until: Option<Wall>,
    /// Send only lines that match this regular expression, each with its whole stack trace.
    #[serde(deserialize_with = "text")]
    pub grep: Option<String>,
    /// Send only lines of this run, such as `nightly/2026-11-28T02:00:00Z`.
    #[serde(deserialize_with = "text")]
    pub run: Option<String>,
    /// How many of the last lines to send: 100 by default, and the maximum with `since` or `run`.
    #[param(maximum = 100_000)]
    #[serde(deserialize_with = "at_most::<TAIL_MAX, _>")]
    pub tail: Option<u32>,
    /// Keep the stream open and send new lines as they are written.
    pub follow: bool,
    /// Send only lines of this instance, which may be gone already.
    #[param(value_type = Option<String>)]
    pub instance: Option<InstanceId>,
    /// Send only lines of this stream: `stdout`, `stderr` or `system`; or `access` for the access log.
    #[serde(deserialize_with = "log_stream")]
    pub stream: Option<String>,
}

/// How the line of a log begins that has the reason for the error ID in an answer to a client.
pub fn error_line(id: &str) -> String {
    format!("error ID {id}: ")
}

/// Of a request for the event log.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct EventQuery {
    /// Send only events that concern this component.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Send only events that this node reported or that concern it, by name or id.
    #[param(value_type = Option<String>)]
    pub node: Option<NodeName>,
    /// Send only events of the last so many milliseconds, by the clock of the node that answers.
    pub since_ms: Option<u64>,
    /// Send only events from this time on, in RFC 3339.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub since: Option<Wall>,
    /// Send only events up to this time, in RFC 3339. The stream then ends, in spite of `follow`.
    #[param(value_type = Option<String>)]
    #[serde(serialize_with = "write_time", deserialize_with = "time")]
    pub until: Option<Wall>,
    /// How many of the last events to send; without it the maximum.
    #[param(maximum = 100_000)]
    #[serde(deserialize_with = "at_most::<EVENTS_MAX, _>")]
    pub tail: Option<u32>,
    /// Keep the stream open and send new events as they happen.
    pub follow: bool,
}

/// Of a request that sends an event to a component.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct InvokeQuery {
    /// The HTTP method of the event, `POST` by default.
    pub method: Option<String>,
    /// The path and query of the event, `/` by default.
    pub path: Option<String>,
    /// How long to wait for the head of the answer; by default as long as the component allows.
    #[param(maximum = 3_600_000)]
    #[serde(deserialize_with = "at_most::<INVOKE_TIMEOUT_MAX, _>")]
    pub timeout_ms: Option<u32>,
}

fn at_most<'de, const MAX: u32, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let number = u64::deserialize(from).ok();
    let number = number.and_then(|number| u32::try_from(number).ok());
    let wrong = || format!("is invalid; use a whole number from 0 to {MAX}");
    let number = number.filter(|number| *number <= MAX);
    number.map(Some).ok_or_else(|| de::Error::custom(wrong()))
}

fn text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Some(String::deserialize(from)?).filter(|text| !text.is_empty()))
}

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Wall>, D::Error> {
    let wrong = || {
        de::Error::custom("is invalid; use a time such as 2026-01-31T14:05:00Z, and %2B for a plus")
    };
    text(from)?
        .map(|text| Wall::parse(&text).ok_or_else(wrong))
        .transpose()
}

fn write_time<S: Serializer>(at: &Option<Wall>, to: S) -> Result<S::Ok, S::Error> {
    at.map(|at| at.to_string()).serialize(to)
}

fn log_stream<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    let stream = String::deserialize(from)?;
    match stream.as_str() {
        "stdout" | "stderr" | "system" | "access" => Ok(Some(stream)),
        _ => Err(de::Error::custom(
            "is invalid; use stdout, stderr, system or access",
        )),
    }
}
