//! API representations of definitions, nodes and instances. Fields are only ever added.

use std::collections::BTreeMap;

use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::reason::ProgramOutput;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::overview::ByteUsage;
use super::schedule::RunView;
use super::snapshot::{NodeOutage, ProtectionView};
use super::volume_move::ProposedMove;
use crate::api::{ComponentDefinition, NodeState, Open, ServicePhase, SourceDefinition};

/// The version of these types; it changes only if a field is removed or changes its meaning.
pub const API_VERSION: &str = "v1";

/// The envelope of list responses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    pub api_version: String,
    /// The items, in a stable order.
    pub items: Vec<T>,
    /// Time for which the responding node has been missing updates from its peers; 0 if up to date.
    pub view_age_ms: u64,
    /// The nodes that are down or did not respond, so that their part of the list is missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

impl<T> List<T> {
    /// Creates a list response that reports no staleness and no missing nodes.
    pub fn new(items: Vec<T>) -> Self {
        Self {
            api_version: API_VERSION.to_owned(),
            items,
            view_age_ms: 0,
            missing_nodes: Vec::new(),
        }
    }
}

/// The effect of a write on a definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PutOutcome {
    Created,
    Updated,
    Unchanged,
}

/// The result of writing a definition or setting. The change is durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PutResponse {
    pub name: String,
    /// The current version.
    pub version: String,
    pub changed: Open<PutOutcome>,
    /// Warnings about valid but probably unintended values.
    pub warnings: Vec<String>,
    /// Informational messages about the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Whether a dry run found the component's image in no registry, so that it should be uploaded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unresolved: bool,
}

/// The result of a deletion. The change is durable; instances stop asynchronously.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeleteResponse {
    /// The name of the component.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// The names of the deleted event sources.
    pub sources: Vec<String>,
    /// The names of the deleted settings. Deleting a component also deletes its settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
    /// The number of queued events and dead letters that were deleted with a component of a preview.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_events: Option<usize>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A setting. The value and the size of a secret are never shown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SettingView {
    pub name: String,
    /// The component that the setting is scoped to; absent if global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    pub secret: bool,
    /// The setting's value. Absent if it is secret or binary. List responses omit values above 1
    /// KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The size of the value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The names of the components that use the setting.
    pub users: Vec<String>,
    /// The names of the event sources that take their credentials from the setting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<String>,
    /// The setting's version, which changes on every write.
    pub version: String,
    pub updated_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
}

/// A component and its state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ComponentView {
    pub name: String,
    /// The project to which the component belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The version of the definition.
    pub version: String,
    /// The whole definition, without secrets.
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
    #[serde(default)]
    pub phase: Open<ServicePhase>,
    /// Cluster-wide instance counts by state.
    pub instances: BTreeMap<Open<InstanceState>, u32>,
    /// Number of events queued for an instance.
    pub waiting: u64,
    /// The limit that keeps the component from scaling for its queued events, and how to raise it.
    /// Omitted in list responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<String>,
    /// The names of the component's event sources.
    pub sources: Vec<String>,
    /// Whether the component was stopped or has completed. No instances run until it is started again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Whether the component's project is asleep or going to sleep.
    #[serde(default)]
    pub asleep: bool,
    /// The number of replicas of the current definition that have completed.
    #[serde(default)]
    pub completed: u32,
    /// The exit code, if one of those replicas has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_with: Option<i32>,
    /// The node that the component is bound to by its volumes or a constraint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodeBindingView>,
    /// Names of the nodes where the process listens on all interfaces, so other machines can bypass
    /// the proxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_on: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
    pub updated_at: String,
    /// The last start failure. Cleared once an instance is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<StartFailureView>,
    /// Recent related events, oldest first. Omitted in list responses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventView>,
}

/// A volume on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    pub name: String,
    /// The name of the node that holds the volume.
    pub node: String,
    pub node_id: String,
    /// Names of the components that own the volume, including removed ones.
    pub components: Vec<String>,
    /// Whether a container mounts the volume.
    pub in_use: bool,
    /// Whether this copy was left behind by a move or is still being written. No instance mounts
    /// it.
    #[serde(default)]
    pub stale: bool,
    /// Whether this stale copy may have writes that the current one lacks, after a restore or failover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub diverged: bool,
    /// Whether a move of the volume is under way.
    #[serde(default)]
    pub moving: bool,
    /// Whether the volume held data and was removed from its node.
    #[serde(default)]
    pub missing: bool,
    /// Whether the missing volume has been replaced by a new volume of the same name.
    #[serde(default)]
    pub recreated: bool,
    /// Present if the node did not respond, so that this entry comes from the cluster state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_outage: Option<Open<NodeOutage>>,
    /// Allocated size at the last snapshot attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The snapshot status. Present in listings, except for stale copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<ProtectionView>,
}

/// The node to which a component is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeBindingView {
    /// The ID of the node.
    pub id: String,
    /// The node's current or last known name.
    pub node: String,
    /// The component's volumes on that node.
    pub volumes: Vec<String>,
    /// The host paths on that node that hold the component's data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// The node was removed from the cluster: the component runs nowhere until it is bound to another
    /// one.
    pub removed: bool,
}

/// Concurrent writes to one definition on different nodes. One is in effect; writing any of them
/// again resolves the conflict.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ConflictView {
    /// Describes when and on which node each of the other versions was written.
    pub others: Vec<String>,
    /// The conflicting definitions, in the order of `others`, without secrets.
    #[schema(value_type = Vec<Object>)]
    pub definitions: Vec<Value>,
}

/// A failed start of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartFailureView {
    /// The error message.
    pub message: String,
    pub phase: Open<Phase>,
    pub at: String,
    /// The last lines that the instance wrote, oldest first.
    pub log: Vec<String>,
}

/// An event source and its state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SourceView {
    pub name: String,
    /// The version of the definition.
    pub version: String,
    /// The kind of event source, such as `http`, `cron` or `sqs`.
    pub kind: String,
    /// The name of the component that receives the source's events.
    pub component: String,
    pub enabled: bool,
    /// Whether the source is suspended because its component is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The whole definition, without secrets.
    #[schema(value_type = SourceDefinition)]
    pub definition: Value,
    /// Whether the source refers to a component that does not exist.
    pub orphaned: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<ConflictView>,
    pub updated_at: String,
    /// The next scheduled time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_at: Option<String>,
    /// The current run of a schedule, or the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run: Option<RunView>,
    /// The next five scheduled times, with the time zone's offset. Omitted in list responses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<String>,
    /// The source's current error: a failed last run or an unreadable queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The nodes that poll the source's queues. Omitted in list responses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pollers: Vec<PollerView>,
    /// The nodes that are down or did not respond, so that their pollers are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

/// Status of one node's poller for one queue. Counters start when polling begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PollerView {
    /// The name of the node.
    pub node: String,
    /// The event source partition that the node owns.
    pub partition: u32,
    /// The name of the queue.
    pub queue: String,
    /// Messages being handled by the component or queued for it.
    pub in_flight: u64,
    /// The current concurrency limit, which adapts to the component's responses.
    pub allowed: u32,
    /// Approximate number of visible messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// Age of the oldest message in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ms: Option<u64>,
    /// Age of the oldest running delivery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_run_ms: Option<u64>,
    pub received: u64,
    /// Messages that were sent to the component.
    pub delivered: u64,
    /// Messages that were deleted after the component handled them.
    pub deleted: u64,
    pub failed: u64,
    /// Messages released back to the queue.
    pub released: u64,
    /// Number of visibility timeout extensions.
    pub extended: u64,
    /// Messages that were sent to the dead-letter queue.
    pub buried: u64,
    /// Messages whose visibility timeout expired in flight.
    pub lease_lost: u64,
    /// Receive calls that returned no messages.
    pub empty_receives: u64,
    /// Billable calls to the queue service.
    pub api_calls: u64,
    /// The error that prevents reading the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// An instance of a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceView {
    pub id: String,
    /// The name of the component.
    pub component: String,
    /// The version of the definition that the instance runs.
    pub version: String,
    pub state: Open<InstanceState>,
    /// Whether the instance is failing its health checks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unhealthy: bool,
    /// The name of the node.
    pub node: String,
    /// The listen address. Absent until the instance has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The instance's process id or container id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handle: Option<String>,
    /// The instance's runtime: `process` or `docker`.
    pub runtime: String,
    pub started_at: String,
    /// Number of events in flight.
    pub in_flight: u32,
    /// Number of open WebSockets and event streams.
    #[serde(default)]
    pub connections: u32,
    /// Memory usage in bytes. Absent until the instance is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// Number of completed events.
    pub served: u64,
    /// Time since the last event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_ms_ago: Option<u64>,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// The node ID, as 16 hexadecimal digits.
    pub id: String,
    pub name: String,
    /// The HTTP listen address.
    pub address: String,
    pub state: Open<NodeState>,
    /// The version of `maelstromd`.
    pub version: String,
    /// The node's uptime.
    pub age_ms: u64,
    /// The instance's runtime: `process` or `docker`.
    pub runtime: String,
    /// CPU architecture (OCI name), such as `amd64`. Empty if unknown.
    #[serde(default)]
    pub processor: String,
    /// Number of instances on the node.
    pub instances: u32,
    /// Number of components in the node's registry.
    pub components: u32,
    /// The 1-minute load average.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<NodeMemory>,
    /// Disk usage of the file system holding the data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<ByteUsage>,
    /// Disk usage of Docker's data root, if that is on a separate local file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_disk: Option<ByteUsage>,
    /// The UDP address for peer traffic.
    pub peer: String,
    /// Whether this is the responding node.
    pub own: bool,
    /// Time since the last state change.
    pub since_ms: u64,
    /// Round-trip time from the responding node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Time since the node's registry was last in sync with that of the responding node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_lag_ms: Option<u64>,
    /// Clock offset from the responding node; negative if behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// Whether the node responded to this query. If not, all fields except `state` are stale or
    /// absent.
    pub answered: bool,
    pub mode: Open<NodeMode>,
    /// During a drain, the components that are kept or stopped last because no other node can run
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bound: Vec<String>,
    /// During a drain, the number of instances left to move or stop. Absent if not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving: Option<u32>,
    /// During a drain, the number of uploaded archives and images that no remaining node has yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uploads: Option<usize>,
    /// During a drain, the number of its snapshots that no remaining node has yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<usize>,
    /// In the response to a drain request, the moves that would take the volumes off the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proposed_moves: Vec<ProposedMove>,
    /// Whether the runtime is unresponsive, in which case the node gets no new instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runtime_lost: bool,
    /// Whether the node is draining automatically because its data directory is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_pressure: bool,
    /// Labels that placement constraints can match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The TLS address of the admin API, as `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    /// Identifier of the newest cluster secret that the node holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The last error of each controller that has failed since the node started, by controller.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub controller_errors: BTreeMap<String, ControllerErrorView>,
}

/// A failed reconciliation. A later retry may have succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerErrorView {
    /// The key being reconciled, such as a project or component name.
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
    /// Bytes reserved for instances.
    pub reserved: u64,
}

/// A line of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogLine {
    pub at: String,
    /// The name of the node that stores the log line.
    pub node: String,
    /// The component name. Empty for notices about the response itself: missing lines, or a range
    /// that starts before the oldest retained line.
    #[serde(default)]
    pub component: String,
    /// The id of the instance that wrote the line, or that it is about.
    pub instance: String,
    /// The log stream: `stdout`, `stderr`, `system` or `access`; for a request, `slow` or `failed`.
    pub stream: String,
    pub text: String,
    /// Whether this entry is a notice that a node's log lines are missing from the response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
}

impl LogLine {
    /// Maximum length of the JSON encoding in bytes: 1 MiB of text, expanded up to sevenfold by
    /// escaping control characters, plus the other fields.
    pub const ENCODED_MAX: usize = 8 << 20;
}

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventView {
    /// Event timestamp, from the reporting node's clock.
    pub at: String,
    /// The name of the node that reported the event.
    pub node: String,
    /// The event kind: `starting`, `ready`, `stopped`, `crashed`, `put`, `down`, ... Later versions
    /// may add kinds.
    pub kind: String,
    /// The kind of the subject: `component`, `instance`, `source`, `setting`, `project`, `node`, `token`, ...
    pub what: String,
    /// The name or id of the subject. Empty for the kind `gap`, which says that events are missing.
    pub subject: String,
    /// The name of the affected component.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// Details and cause of the event.
    pub text: String,
    /// The last lines that the program or its health check has printed. They may contain passwords.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    /// The initiator: `user ann` on the reporting node, or `token ci from 203.0.113.7`.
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
