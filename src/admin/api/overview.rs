//! What the page, `maelctl top` and alerts show of the whole cluster.
//!
//! Unlike elsewhere in the API, a time is a number: milliseconds since 1970. Charts calculate with it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::admin::api::NodeState;
use crate::base::id::ComponentName;
use crate::model::alert::ProblemKind;
use crate::model::component::Kind;
use crate::model::instance::InstanceState;
use crate::model::node_mode::NodeMode;
use crate::source::cron::history::RunState;

/// The state of the cluster at one moment. Everything is a map, so that a change is a small merge patch
/// (RFC 7396).
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    /// The time on the node that answers.
    pub at: u64,
    /// The name of the node that answers.
    pub node: String,
    /// By name.
    pub nodes: BTreeMap<String, NodeSummary>,
    /// By name.
    pub components: BTreeMap<String, ComponentSummary>,
    /// By id.
    pub instances: BTreeMap<String, InstanceSummary>,
    /// By the name of the component. A component without recent requests is missing.
    pub rates: BTreeMap<String, Rates>,
    /// By the name of the event source.
    pub schedules: BTreeMap<String, ScheduleSummary>,
    /// By the name of the queue.
    pub queues: BTreeMap<String, QueueSummary>,
    /// The open problems, and those of the last month that are over. The key of an open one is its
    /// `key`; one that is over has `@` and its `since` after that.
    pub problems: BTreeMap<String, ProblemView>,
    /// The latest entries of the event log. Keys sort by time.
    pub events: BTreeMap<String, EventSummary>,
}

/// A node in the overview. The numbers are missing if it does not answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeSummary {
    pub state: NodeState,
    pub mode: NodeMode,
    /// Since when it is in that state.
    pub since: u64,
    /// Whether its requests are part of `rates`.
    pub answered: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The load average of the last minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Usage>,
    /// The file system of its data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Usage>,
    /// The round-trip time from the node that answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// How far its clock is ahead of that of the node that answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_ms: Option<i64>,
}

/// How much of a memory or a disk is used, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    pub used: u64,
    pub total: u64,
}

/// A component in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComponentSummary {
    pub kind: Kind,
    /// The number of the revision that is in force.
    pub revision: u32,
    /// While instances of an earlier revision run: how many instances are new, and how many there are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolling: Option<[u32; 2]>,
    /// Its first event source: the kind (`http`, `tcp`, `cron`, `sqs`, `once`), and its address, schedule or
    /// queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<[String; 2]>,
    /// The most instances that it may have.
    pub max: u32,
    /// Whether an operator has stopped it.
    pub stopped: bool,
}

/// An instance in the overview.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct InstanceSummary {
    pub component: String,
    pub node: String,
    pub state: InstanceState,
    pub started: u64,
    /// The number of the revision that it runs; 0 if that is forgotten.
    pub revision: u32,
    /// The memory that it uses, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// The share of its permits that is in use, from 0 to 1.
    pub busy: f64,
}

/// The requests of a component over some time. Runs of schedules and messages count as requests.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct Rates {
    /// Requests per second.
    pub requests: f64,
    /// Requests per second that got a 5xx or no answer.
    pub errors: f64,
    /// The median time until the head of the answer; 0 without requests.
    pub p50_ms: f64,
    pub p95_ms: f64,
    /// How many instances started while a request waited for them.
    pub cold_starts: u64,
    /// Requests that instances handle now. In a history: the most at one time.
    pub in_flight: u64,
    /// Requests that wait for an instance now. In a history: the most at one time.
    pub waiting: u64,
}

/// The requests of all components in the last minutes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct RecentRates {
    /// The time that the rates cover.
    pub span_ms: u64,
    /// By the name of the component. A component without requests is missing.
    pub rates: BTreeMap<String, Rates>,
    /// The names of the nodes that did not answer. Their numbers are missing.
    pub missing: Vec<String>,
}

/// Of a request for the numbers of the past.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct HistoryQuery {
    /// The name of the component, which may have been removed. Without it: all components together.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// The beginning in RFC 3339; by default an hour before the end.
    pub since: Option<String>,
    /// The end in RFC 3339; by default now.
    pub until: Option<String>,
    /// The least length of a step in milliseconds. Steps are whole minutes, and whole hours before the last two days.
    pub step: Option<u32>,
}

/// A schedule in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleSummary {
    pub component: String,
    pub schedule: String,
    pub zone: String,
    /// The next planned time; missing if the schedule rests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// The planned time of the last run that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ok: Option<u64>,
    /// Why the last run failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last runs, oldest first.
    pub runs: Vec<RunSummary>,
}

/// A run of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunSummary {
    pub planned: u64,
    pub took_ms: u64,
    pub status: RunState,
}

/// A queue in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct QueueSummary {
    /// The name of the event source that reads it.
    pub source: String,
    pub component: String,
    /// About how many messages can be received.
    pub waiting: u64,
    pub in_flight: u64,
    /// The age of the oldest message in flight.
    pub oldest_ms: u64,
    /// Messages that were handled, since the nodes began to read the queue.
    pub done: u64,
    /// Messages that went to the dead-letter queue in that time.
    pub dead: u64,
    /// Why the queue cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl QueueSummary {
    /// Adds what another poller says of the same queue.
    pub fn add(&mut self, other: Self) {
        *self = Self {
            waiting: self.waiting.max(other.waiting),
            in_flight: self.in_flight + other.in_flight,
            oldest_ms: self.oldest_ms.max(other.oldest_ms),
            done: self.done + other.done,
            dead: self.dead + other.dead,
            problem: self.problem.take().or(other.problem),
            ..other
        };
    }
}

/// Something that needs a person, now or in the past. Every node finds the same problems.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemView {
    /// The kind and the name of the subject, such as `errors/shop`. It stays the same while the problem lasts.
    pub key: String,
    pub kind: ProblemKind,
    /// The kind of the subject: `component`, `source` or `node`.
    pub what: String,
    pub subject: String,
    /// The component that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// One short sentence without a full stop, such as `shop answers with errors`.
    pub title: String,
    /// The details, as sentences.
    pub text: String,
    pub since: u64,
    /// Missing while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// The last change of its component in the hour before it began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<EventSummary>,
    /// Commands that help, each with what it is for.
    pub commands: Vec<[String; 2]>,
}

/// An entry of the event log, with the fields of `EventView`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventSummary {
    pub at: u64,
    pub node: String,
    pub kind: String,
    pub what: String,
    pub subject: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    pub text: String,
}

/// The numbers of a component, or of all together, over a range of time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// The length of each step. It may be longer than the one that was asked for.
    pub step_ms: u64,
    /// Oldest first. A step in which nothing ran is missing.
    pub points: Vec<HistoryPoint>,
    /// The names of the nodes that did not answer. Their numbers are missing.
    pub missing: Vec<String>,
}

/// One step of a history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HistoryPoint {
    /// When the step begins.
    pub at: u64,
    #[serde(flatten)]
    pub rates: Rates,
    /// The revisions that answered.
    pub revisions: Vec<u32>,
    /// How many requests got a 2xx (or 101), a 3xx, a 4xx, a 5xx and no answer.
    pub statuses: [u64; 5],
    /// The mean time of a cold start for the image, the start and the readiness.
    pub cold_start_ms: [u64; 3],
    /// The most instances at one time.
    pub instances: u64,
    /// How many processors its instances kept busy.
    pub cpu: f64,
    /// The most memory that its instances used together, in bytes.
    pub memory: u64,
}
