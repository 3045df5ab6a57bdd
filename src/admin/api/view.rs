//! What the admin API shows of definitions, nodes and instances. Fields are only ever added.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::overview::Usage;
use super::schedule::RunView;
use crate::admin::api::{ComponentDefinition, NodeState, SourceDefinition};
use crate::model::failure::Phase;
use crate::model::instance::InstanceState;
use crate::model::node_mode::NodeMode;

/// The version of these types; it changes only if a field is removed or changes its meaning.
pub const API_VERSION: &str = "v1";

/// A list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    pub api_version: String,
    /// The items, in a fixed order.
    pub items: Vec<T>,
    /// How long the node that answers has been missing news from other nodes; 0 if it is up to
    /// date.
    pub view_age_ms: u64,
    /// The nodes that are down or did not respond, so that their part of the list is missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

impl<T> List<T> {
    /// A list that is up to date.
    pub fn new(items: Vec<T>) -> Self {
        Self {
            api_version: API_VERSION.to_owned(),
            items,
            view_age_ms: 0,
            missing_nodes: Vec::new(),
        }
    }
}

/// What a request did to a definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "kebab-case")]
pub enum Change {
    Created,
    Updated,
    Unchanged,
}

/// A definition or setting that was changed. The change is on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PutAnswer {
    pub name: String,
    /// The current version.
    pub version: String,
    pub changed: Change,
    /// What is allowed and probably a mistake, as sentences.
    pub warnings: Vec<String>,
    /// What else is worth knowing about the change, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// What was removed. The change is on disk; instances stop after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Removed {
    /// The name of the component.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// The names of the event sources.
    pub sources: Vec<String>,
    /// The names of the settings. With a component its own settings are removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
}

/// A setting. The value and the size of a secret are never shown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CfgView {
    pub name: String,
    /// The name of the component that the setting is for; missing if it is for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    pub secret: bool,
    /// Missing if the setting is a secret or binary. A list leaves out values above 1 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The size of the value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The names of the components that use it.
    pub users: Vec<String>,
    /// Changes whenever the setting is put.
    pub version: String,
    pub updated_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
}

/// A component and its state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ComponentView {
    pub name: String,
    /// The version of the definition.
    pub version: String,
    /// The whole definition, without secrets.
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
    /// How many instances the cluster has in each state.
    pub instances: BTreeMap<InstanceState, u32>,
    /// How many events wait for an instance.
    pub waiting: u64,
    /// The names of its event sources.
    pub sources: Vec<String>,
    /// Whether an operator has stopped it. Then nothing runs until it is started again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The only node on which it runs, because its volumes are there or a constraint names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<HomeView>,
    /// The names of the nodes on which its program listens on every address, so that other machines reach
    /// it without the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_on: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
    pub updated_at: String,
    /// The last failed start, until an instance is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
    /// The last events that concern it, oldest first. Missing in a list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventView>,
}

/// A volume on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    pub name: String,
    /// The name of its node.
    pub node: String,
    pub node_id: String,
    /// The names of the components that it belongs to, also of removed ones.
    pub components: Vec<String>,
    /// Whether a container has it.
    pub in_use: bool,
    /// Whether a move has left this copy, or is still writing it. No instance mounts it.
    #[serde(default)]
    pub stale: bool,
    /// Whether a move of the volume is under way.
    #[serde(default)]
    pub moving: bool,
    /// Whether the volume held data and was removed from its node.
    #[serde(default)]
    pub missing: bool,
    /// Whether another volume has taken the name of the missing one.
    #[serde(default)]
    pub recreated: bool,
}

/// The node to which a component is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HomeView {
    /// The ID of the node.
    pub id: String,
    /// Its name, or the one that it had.
    pub node: String,
    /// The volumes that the component has there.
    pub volumes: Vec<String>,
    /// The node was removed from the cluster: the component runs nowhere until it is bound to another
    /// one.
    pub removed: bool,
}

/// Definitions of the same name that were put on several nodes at the same moment. One of them is
/// in force; the conflict ends when any of them is put again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ConflictView {
    /// When and on which node each of the others was written, as sentences.
    pub others: Vec<String>,
    /// The other definitions in the same order, without secrets.
    #[schema(value_type = Vec<Object>)]
    pub definitions: Vec<Value>,
}

/// A failed start of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// What failed, in a sentence.
    pub message: String,
    pub phase: Phase,
    pub at: String,
    /// The last lines that the instance wrote, oldest first.
    pub log: Vec<String>,
    /// How long until the next attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_in_ms: Option<u64>,
}

/// An event source and its state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SourceView {
    pub name: String,
    /// The version of the definition.
    pub version: String,
    /// `http`, `cron`, `sqs` or `once`.
    pub kind: String,
    /// The name of the component that gets its events.
    pub component: String,
    pub enabled: bool,
    /// Whether its component is stopped, so that it rests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The whole definition, without secrets.
    #[schema(value_type = SourceDefinition)]
    pub definition: Value,
    /// Whether its component does not exist.
    pub orphaned: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
    pub updated_at: String,
    /// The next planned time of a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_at: Option<String>,
    /// The current run of a schedule, or the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run: Option<RunView>,
    /// The next five planned times of a schedule, with the offset of its time zone. Missing in a
    /// list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<String>,
    /// Why the source does not work, in a sentence: its last run failed, or its queue cannot be
    /// read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The nodes that read the queues of the source. Missing in a list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pollers: Vec<PollerView>,
    /// The nodes that are down or did not respond, so that their pollers are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

/// One queue and the node that reads it. The counters start when the node begins to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PollerView {
    /// The name of the node.
    pub node: String,
    /// The partition of the event source that the node works.
    pub partition: u32,
    /// The name of the queue.
    pub queue: String,
    /// Messages that the component handles or that wait for it.
    pub in_flight: u64,
    /// How many messages the component may handle at once. The limit follows its answers.
    pub allowed: u32,
    /// About how many messages can be received.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// Age of the oldest message in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ms: Option<u64>,
    pub received: u64,
    /// Messages that were sent to the component.
    pub delivered: u64,
    /// Messages that were deleted after the component handled them.
    pub deleted: u64,
    pub failed: u64,
    /// Messages that were given back to the queue.
    pub released: u64,
    /// How often the visibility timeout of a message was extended.
    pub extended: u64,
    /// Messages that were sent to the dead-letter queue.
    pub buried: u64,
    /// Messages whose visibility timeout ended while they were in flight.
    pub lease_lost: u64,
    /// Receives without a message.
    pub empty_receives: u64,
    /// Calls to the queue service, which it charges for.
    pub api_calls: u64,
    /// Why the queue cannot be read, in a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// An instance of a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceView {
    pub id: String,
    /// The name of the component.
    pub component: String,
    /// The version of the definition that it runs.
    pub version: String,
    pub state: InstanceState,
    /// The name of the node.
    pub node: String,
    /// Where it listens. Missing until it has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Its process id or container id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handle: Option<String>,
    /// `process` or `docker`.
    pub runtime: String,
    pub started_at: String,
    /// How many events it handles now.
    pub in_flight: u32,
    /// How many WebSockets and event streams are open.
    #[serde(default)]
    pub connections: u32,
    /// The memory that it uses, in bytes. Missing until its first health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// How many events it has handled.
    pub served: u64,
    /// How long ago it handled its last event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_ms_ago: Option<u64>,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// 16 hexadecimal digits.
    pub id: String,
    pub name: String,
    /// Where it takes HTTP requests.
    pub address: String,
    pub state: NodeState,
    /// The version of `maelstromd`.
    pub version: String,
    /// How long ago it started.
    pub age_ms: u64,
    /// `process` or `docker`.
    pub runtime: String,
    /// Its processor in the words of images, such as `amd64`. Empty if unknown.
    #[serde(default)]
    pub processor: String,
    /// How many instances it runs.
    pub instances: u32,
    /// How many components it knows.
    pub components: u32,
    /// The load average of the last minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<NodeMemory>,
    /// The file system of its data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Usage>,
    /// Where other nodes reach it (UDP).
    pub peer: String,
    /// Whether it is the node that answers.
    pub own: bool,
    /// How long it has been in its state.
    pub since_ms: u64,
    /// The round-trip time from the node that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// How long ago its registry was last equal to that of the node that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_lag_ms: Option<u64>,
    /// How far its clock is ahead of that of the node that answers; negative if it is behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// Whether it answered the question for this view. If not, everything but its state is old or
    /// missing.
    pub answered: bool,
    pub mode: NodeMode,
    /// While it is drained: the components that it keeps or stops last, because no other node can run
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bound: Vec<String>,
    /// While it is drained: how many of its instances have to move or end. Missing if it does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving: Option<u32>,
    /// Whether its runtime does not answer, so that it gets no new instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runtime_lost: bool,
    /// What the constraints of components can ask for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Where it serves the admin API with TLS, as `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    /// Names the newest secret of the cluster that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The last error of each controller that has failed since the node started, by controller.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub controller_errors: BTreeMap<String, ControllerErrorView>,
}

/// A failed reconciliation. A later retry may have succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerErrorView {
    /// What was being reconciled, such as a project or a component.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    pub error: String,
    /// Consecutive failures of this key, including this one.
    pub failures: u32,
    pub failed_at: String,
}

/// The memory of a node in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeMemory {
    pub total: u64,
    pub available: u64,
    /// Set aside for instances.
    pub reserved: u64,
}

/// A line of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogLine {
    pub at: String,
    /// The name of the node that has the line.
    pub node: String,
    /// The name of the component. Empty if the line is about the answer itself: it says that lines are
    /// missing, or that the range begins before the oldest line that is kept.
    #[serde(default)]
    pub component: String,
    /// The id of the instance that wrote the line, or that it is about.
    pub instance: String,
    /// `stdout`, `stderr`, `system` or `access`.
    pub stream: String,
    pub text: String,
    /// Set if the line says that lines of a node are missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
}

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventView {
    /// When it happened, by the clock of the node that reported it.
    pub at: String,
    /// The name of the node that reported it.
    pub node: String,
    /// What happened: `starting`, `ready`, `stopped`, `crashed`, `put`, `down`, ... Later versions
    /// may add kinds.
    pub kind: String,
    /// The kind of the subject: `component`, `instance`, `source`, `setting`, `project`, `node`, `token`, ...
    pub what: String,
    /// The name or id of the subject. Empty for the kind `gap`, which says that events are missing.
    pub subject: String,
    /// The name of the component that it concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// Details, and why it happened.
    pub text: String,
    /// Who has asked for it: `user ann` on the node that reported it, or `token ci from 203.0.113.7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

/// The version of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VersionView {
    pub api_version: String,
    /// The version of `maelstromd`.
    pub version: String,
    /// The name of the node.
    pub node: String,
    pub node_id: String,
}
