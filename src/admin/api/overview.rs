//! Cluster-wide summary types for the dashboard, `maelctl status` and alerts.
//!
//! Unlike elsewhere in the API, timestamps are Unix milliseconds, for use in charts.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_cron::history::RunState;
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::component::Kind;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::reason::ProgramOutput;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::api::{NodeState, Open, ProjectStatus, Role, ServicePhase};

/// A snapshot of the cluster. All collections are maps, so updates are small JSON merge patches
/// (RFC 7396).
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    /// The current time on the responding node.
    pub at: u64,
    /// The name of the responding node.
    pub node: String,
    /// The role of the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Open<Role>>,
    /// Whether the caller's token is limited to some projects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scoped: bool,
    pub health: HealthView,
    /// Whether a rotation of the cluster key is in progress.
    #[serde(default)]
    pub rotating: bool,
    /// Node summaries, keyed by node name.
    pub nodes: BTreeMap<String, NodeSummary>,
    /// Project summaries, keyed by project name.
    #[serde(default)]
    pub projects: BTreeMap<String, ProjectSummary>,
    /// Component summaries, keyed by component name.
    pub components: BTreeMap<String, ComponentSummary>,
    /// Instance summaries, keyed by instance id.
    pub instances: BTreeMap<String, InstanceSummary>,
    /// Request metrics, keyed by component name. Omits components without recent requests.
    pub rates: BTreeMap<String, RequestRates>,
    /// Schedule summaries, keyed by event source name.
    pub schedules: BTreeMap<String, ScheduleSummary>,
    /// Queue summaries, keyed by queue name.
    pub queues: BTreeMap<String, QueueSummary>,
    /// For each volume that gets snapshots, whether one is reachable on another node or off-site.
    #[serde(default)]
    pub volumes: BTreeMap<String, bool>,
    /// Open problems, keyed by `key`, and resolved problems of the last month, keyed by
    /// `key@since`.
    pub problems: BTreeMap<String, ProblemView>,
    /// The latest entries of the event log. Keys sort by time.
    pub events: BTreeMap<String, EventSummary>,
}

/// Whether the cluster works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = HealthVerdict)]
pub enum Verdict {
    Healthy,
    /// At least one problem is open.
    Problems,
    /// No problem is open, but information is missing, or requests have just begun to fail.
    #[default]
    Unknown,
}

/// The health verdict that the dashboard and `maelctl status` show.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct HealthView {
    pub verdict: Open<Verdict>,
    /// The verdict in one sentence.
    pub summary: String,
}

impl HealthView {
    /// Derives the verdict from the number of open problems, and from the reason why that number
    /// may be incomplete.
    pub fn new(problems: usize, unknown: Option<String>) -> Self {
        let (verdict, summary) = match (problems, unknown) {
            (0, None) => (Verdict::Healthy, "Healthy.".to_owned()),
            (0, Some(reason)) => (Verdict::Unknown, format!("Health unknown: {reason}.")),
            (1, _) => (Verdict::Problems, "1 problem.".to_owned()),
            (count, _) => (Verdict::Problems, format!("{count} problems.")),
        };
        Self {
            verdict: verdict.into(),
            summary,
        }
    }
}

/// A node in the overview. Metrics are absent if it did not respond.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeSummary {
    pub state: Open<NodeState>,
    pub mode: Open<NodeMode>,
    /// Time of the last state change.
    pub since: u64,
    /// Whether the node responded to the overview query, so that its requests are included in
    /// `rates`.
    pub answered: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The 1-minute load average.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteUsage>,
    /// Disk usage of the file system holding the data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<ByteUsage>,
    /// Disk usage of Docker's data root, if that is on a separate local file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_disk: Option<ByteUsage>,
    /// Round-trip time from the responding node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Clock offset from the responding node; positive if ahead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_ms: Option<i64>,
}

/// Memory or disk usage, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ByteUsage {
    pub used: u64,
    pub total: u64,
}

impl ByteUsage {
    pub fn free(self) -> u64 {
        self.total.saturating_sub(self.used)
    }
}

/// A project in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectSummary {
    #[serde(default)]
    pub status: Open<ProjectStatus>,
    /// The latest release, regardless of its outcome.
    pub latest: ProjectRelease,
    /// The latest successful release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<ProjectRelease>,
    /// Omitted unless failover is turned on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<super::FailoverView>,
    /// Omitted unless the images update themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updates: Option<super::UpdatesView>,
}

/// A release of a project in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectRelease {
    pub number: u32,
    pub began: u64,
    /// Whether the release is still being deployed or rolled back.
    pub in_progress: bool,
    /// Whether the release has failed and was left in place.
    #[serde(default)]
    pub halted: bool,
    /// The reason the release failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last lines of the program that `problem` is about.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    /// The component that caused the release to fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

/// A component in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComponentSummary {
    pub kind: Open<Kind>,
    /// The project to which the component belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The image reference of the current definition; absent for a host process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Counts the definitions of the component. Outside a project, this is its release number.
    pub revision: u32,
    /// Updated and total instance counts. Present while instances of an earlier definition run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolling: Option<[u32; 2]>,
    /// The component's first event source: the kind (`http`, `tcp`, `cron`, `sqs`), then
    /// the address, schedule or queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<[String; 2]>,
    /// The URLs of the component's enabled routes that name one host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub urls: BTreeSet<String>,
    /// The names of the component's paused routes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub paused_routes: BTreeSet<String>,
    #[serde(default)]
    pub phase: Open<ServicePhase>,
    /// The maximum instance count.
    pub max: u32,
    /// Whether the component was stopped or has completed.
    pub stopped: bool,
    /// Whether the component's project is asleep or going to sleep.
    #[serde(default)]
    pub asleep: bool,
    /// Whether all replicas of the current definition have completed, or this is a job without an
    /// event source that a release has run.
    #[serde(default)]
    pub completed: bool,
    /// Whether the component has no available instance, although it needs one or no node could start one.
    #[serde(default)]
    pub unavailable: bool,
    /// The limit that keeps the component from scaling for its queued events, and how to raise it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<String>,
}

/// An instance in the overview.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct InstanceSummary {
    pub component: String,
    pub node: String,
    pub state: Open<InstanceState>,
    pub started: u64,
    /// The number of the definition that the instance runs; 0 if no longer in the history.
    pub revision: u32,
    /// Memory usage in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// Fraction of permits in use, from 0 to 1.
    pub busy: f64,
}

/// Request metrics of a component over a time window. Scheduled runs and queue messages count as
/// requests.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct RequestRates {
    /// Requests per second.
    pub requests: f64,
    /// Requests per second that got a 5xx or no response.
    pub errors: f64,
    /// Median latency to the response head; 0 without requests.
    pub p50_ms: f64,
    pub p95_ms: f64,
    /// Number of instances started while a request was waiting.
    pub cold_starts: u64,
    /// Number of requests in flight. In a time series, the peak during the step, including open TCP
    /// connections.
    pub in_flight: u64,
    /// Number of requests queued for an instance. In a time series, the peak during the step.
    pub waiting: u64,
}

/// Request metrics of all components over the last few minutes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct RecentRates {
    /// The window over which the rates are computed.
    pub span_ms: u64,
    /// Request metrics, keyed by component name. Omits components without requests.
    pub rates: BTreeMap<String, RequestRates>,
    /// Names of the nodes that did not respond, whose metrics are excluded.
    pub missing: Vec<String>,
}

/// Query parameters for historical metrics.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryQuery {
    /// The component, which may have been removed. Defaults to the aggregate of all components.
    #[param(value_type = Option<String>)]
    pub component: Option<ComponentName>,
    /// Start of the range (RFC 3339). Defaults to one hour before the end.
    pub since: Option<String>,
    /// End of the range (RFC 3339). Defaults to now.
    pub until: Option<String>,
    /// Minimum step in milliseconds. Steps are whole minutes, or whole hours for data older than
    /// two days.
    pub step: Option<u32>,
}

/// A schedule in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleSummary {
    pub component: String,
    pub schedule: String,
    pub zone: String,
    /// The next scheduled time; absent if the schedule is suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// The scheduled time of the last successful run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ok: Option<u64>,
    /// The error of the last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last runs, oldest first.
    pub runs: Vec<RunSummary>,
}

/// A run of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunSummary {
    /// The run's ID without the schedule's name and the slash.
    #[serde(default)]
    pub id: String,
    pub planned: u64,
    pub took_ms: u64,
    pub status: Open<RunState>,
}

/// A queue in the overview.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct QueueSummary {
    /// The name of the event source that consumes the queue.
    pub source: String,
    pub component: String,
    /// Approximate number of visible messages.
    pub waiting: u64,
    pub in_flight: u64,
    /// The age of the oldest message in flight.
    pub oldest_ms: u64,
    /// Deliveries that still run although their message was purged or has expired.
    pub orphans: u64,
    /// Messages processed since the nodes started consuming the queue.
    pub done: u64,
    /// Messages dead-lettered since the nodes started consuming the queue.
    pub dead: u64,
    /// The error that prevents reading the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl QueueSummary {
    /// Merges another poller's summary of the same queue.
    pub fn add(&mut self, other: Self) {
        *self = Self {
            waiting: self.waiting.max(other.waiting),
            in_flight: self.in_flight + other.in_flight,
            oldest_ms: self.oldest_ms.max(other.oldest_ms),
            orphans: self.orphans + other.orphans,
            done: self.done + other.done,
            dead: self.dead + other.dead,
            problem: self.problem.take().or(other.problem),
            ..other
        };
    }
}

/// An open or resolved condition that needs operator attention. All nodes detect the same problems.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemView {
    /// The kind and the name of the subject, such as `errors/shop`. It stays the same while the problem lasts.
    pub key: String,
    pub kind: Open<ProblemKind>,
    /// The kind of the subject: `component`, `source`, `queue`, `volume` or `node`.
    pub what: String,
    pub subject: String,
    /// The affected component.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// One short sentence without a full stop, such as `shop is failing`.
    pub title: String,
    /// A detailed description, without the output of a program.
    pub text: String,
    /// The last lines that the program or its health check has printed. They may contain passwords.
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    pub since: u64,
    /// Time of resolution; absent while the problem is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// The problem that explains this one, which is then listed only for callers who cannot see that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ProblemCause>,
    /// Whether the cause is that an operator moves or restores a volume. Alerts omit such a problem.
    #[serde(default)]
    pub planned: bool,
    /// The component's last release, if that may be the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<ReleaseSummary>,
    /// Suggested commands, each with a description.
    pub commands: Vec<[String; 2]>,
}

/// A problem that explains others: a dead node, a dead Docker, or a crash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemCause {
    pub kind: Open<ProblemKind>,
    /// The node, or the component that crashes.
    pub subject: String,
}

/// The release that a component runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseSummary {
    /// Such as `release 8 of project shop`.
    pub name: String,
    /// Time of the deployment.
    pub at: u64,
    /// The command that rolls the release back.
    pub rollback: String,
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

/// Metrics time series for one component or the aggregate of all.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MetricsHistory {
    /// Interval between data points in milliseconds, which may exceed the requested step.
    pub step_ms: u64,
    /// End of the last interval in the range.
    pub until: u64,
    /// Data points, oldest first. Intervals in which nothing ran are omitted.
    pub points: Vec<HistoryPoint>,
    /// Names of the nodes that did not respond, whose metrics are excluded.
    pub missing: Vec<String>,
}

/// One data point of a time series.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HistoryPoint {
    /// Start time of the step.
    pub at: u64,
    #[serde(flatten)]
    pub rates: RequestRates,
    /// Request counts by outcome: 2xx (or 101), 3xx, 4xx, 5xx and no response.
    pub statuses: [u64; 5],
    /// Mean duration of each cold-start phase: image pull, start and readiness.
    pub cold_start_ms: [u64; 3],
    /// Peak instance count.
    pub instances: u64,
    /// CPU usage, in cores.
    pub cpu: f64,
    /// Peak total memory usage, in bytes.
    pub memory: u64,
}

/// A component's slowest and most failing paths, merged from all nodes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct TopPaths {
    /// The maximum age of the included requests.
    pub span_ms: u64,
    /// Up to ten paths, by descending p95 latency.
    pub slowest: Vec<PathMetrics>,
    /// Up to ten paths with errors, by descending error count.
    pub failing: Vec<PathMetrics>,
    /// Names of the nodes that did not respond, whose metrics are excluded.
    pub missing: Vec<String>,
}

/// The metrics of one path. Counts are estimates if traffic is heavy or has many distinct paths.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PathMetrics {
    /// The method and the normalized path, such as `GET /users/:id`.
    pub path: String,
    pub requests: u64,
    /// Requests that got a 5xx or no response.
    pub errors: u64,
    /// Median latency to the response head.
    pub p50_ms: f64,
    pub p95_ms: f64,
}
