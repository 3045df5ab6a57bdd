//! History of a run against real daemons: faults, requests, writes, cron runs, messages and cluster
//! samples. Checks and reports use only this, so they can be rerun offline.
//!
//! All times are milliseconds since the start of the run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The complete record of one run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// Seed of the fault schedule.
    pub seed: u64,
    /// Command-line flags that reproduce the run, including the seed.
    #[serde(default)]
    pub options: String,
    /// Git commit of the code under test, or empty if unknown.
    pub commit: String,
    /// The names of the nodes, by index.
    pub nodes: Vec<String>,
    /// The length of the run, including the quiet phase at the end.
    pub length_ms: u64,
    /// End of the last fault and start of the recovery period.
    pub calm_from_ms: u64,
    /// Features unavailable on this machine, as sentences for the report.
    pub missing: Vec<String>,
    pub faults: Vec<Fault>,
    pub requests: Vec<Request>,
    pub writes: Vec<Write>,
    pub fires: Vec<CronFiring>,
    pub messages: Vec<Message>,
    pub samples: Vec<Sample>,
    /// Harness findings, e.g. an orphaned container, a node that did not restart or a logged
    /// invariant violation.
    pub found: Vec<String>,
    /// Start of the run in Unix milliseconds, used to convert cron scheduled times to offsets into
    /// the run.
    #[serde(default)]
    pub began: u64,
    /// Final registry contents of each responding node, mapping each key to the marker that
    /// identifies its value. Deleted keys are omitted.
    #[serde(default)]
    pub ends: BTreeMap<usize, BTreeMap<String, String>>,
    /// Expected range of the final cluster-wide instance count.
    #[serde(default)]
    pub wanted: Option<(u32, u32)>,
    /// Requests to the components that are broken on purpose. Only the monitoring check uses them.
    #[serde(default)]
    pub probes: Vec<Probe>,
    /// For each component, the times at which a node listed an open problem that names it.
    #[serde(default)]
    pub problems: BTreeMap<String, Vec<u64>>,
    /// Alerts about components that the webhook received, oldest first.
    #[serde(default)]
    pub alerts: Vec<Alert>,
}

/// A request of a black-box prober.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub at_ms: u64,
    pub component: String,
    pub is_success: bool,
}

/// A delivered alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    pub at_ms: u64,
    pub component: String,
    /// The kind of problem. Each kind fires and resolves separately.
    pub kind: String,
    pub is_firing: bool,
}

/// An injected fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Name of the fault kind, such as `kill -9`, `partition halves` or `delay`.
    pub kind: String,
    /// The indexes of the affected nodes, or empty for all.
    pub nodes: Vec<usize>,
    pub from_ms: u64,
    /// Time at which the fault was healed or the node was back.
    pub to_ms: u64,
}

/// Outcome of a request as observed by the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientOutcome {
    /// Status code, and the component version from the response body.
    Status(u16, String),
    /// No response, with the reason.
    Broken(String),
}

/// A request from the open-loop load generator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Unique id, logged by the component that handles it.
    pub id: u64,
    /// Scheduled send time.
    pub due_ms: u64,
    pub ended_ms: u64,
    /// The index of the ingress node.
    pub entrance: usize,
    /// HTTP method. The cluster may retry a GET, but a POST only if nothing was sent.
    pub method: String,
    pub component: String,
    pub answer: ClientOutcome,
    /// Number of times a component handled the request.
    pub handled: u32,
}

/// A change of the registry through the API of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    pub at_ms: u64,
    pub ended_ms: u64,
    pub node: usize,
    /// The key that was written, such as `component api` or `setting X`.
    pub key: String,
    /// Unique marker of the value. `None` for a delete.
    pub value: Option<String>,
    /// The node's response. A rejected write had no effect; one without a response is
    /// indeterminate.
    pub answer: ClientOutcome,
}

/// A scheduled run, as recorded by a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronFiring {
    pub source: String,
    pub at_most_once: bool,
    /// Scheduled time in Unix milliseconds.
    pub planned: u64,
    pub at_ms: u64,
    /// False for an expected run that no component handled.
    pub handled: bool,
}

/// A message that was sent to a queue, and what happened to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub id: String,
    pub queue: String,
    /// For a FIFO queue, the message group and the position in it.
    pub group: Option<(String, u64)>,
    pub sent_ms: u64,
    /// Time and success of each delivery.
    pub handled: Vec<(u64, bool)>,
    /// The queue or dead-letter queue that still had the message at the end, if any.
    pub left: Option<String>,
}

/// The state of the cluster at one moment. Taken about once a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub at_ms: u64,
    /// Number of live members reported by each responding node.
    pub alive: BTreeMap<usize, u32>,
    /// Running instances on all nodes.
    pub instances: u32,
}
