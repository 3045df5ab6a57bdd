//! The kinds of events that the event log records.

use serde::{Deserialize, Serialize};

/// The kind of an event in the event log. The subject is stored separately, and most kinds apply to
/// several subjects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum EventKind {
    /// An instance is being started.
    Starting,
    /// An instance became ready, or an event source recovered.
    Ready,
    /// An instance that ran before the daemon started was adopted.
    Adopted,
    /// An instance stopped accepting events and is finishing in-flight ones.
    Draining,
    /// An instance stopped because it was rescheduled, or started as failover for a lost node.
    Moved,
    /// An instance without requests was kept running, because it uses CPU.
    Kept,
    /// An instance was stopped.
    Stopped,
    /// An instance exited unexpectedly.
    Crashed,
    /// An instance reached its limit of consecutive failed health checks.
    Unhealthy,
    /// A child process was OOM-killed, and its instance kept running.
    OomKilled,
    /// A start or an event source failed (a run of a schedule, reading a queue), or a node cannot
    /// find its cluster.
    Failed,
    /// A request was rejected as too large, or a client hit a limit.
    Refused,
    /// A definition or a setting was created or changed.
    Put,
    /// A definition, a setting or a node was removed.
    Removed,
    /// An event source was enabled, or a stopped component was started.
    Enabled,
    /// An event source was disabled, or a component was stopped.
    Disabled,
    /// Instances are being replaced after a change of the definition.
    Rollout,
    /// A rollout succeeded.
    RolledOut,
    /// A rollout failed.
    RolloutFailed,
    /// A rollout failed and the previous definition was restored.
    RolledBack,
    /// A component's requests keep failing.
    Errors,
    /// A node has started, or is back.
    Up,
    /// A node is dead.
    Down,
    /// A node has left.
    Left,
    /// A node was set to drain.
    Drain,
    /// A node was cordoned and gets no new instances.
    Cordon,
    /// A node was returned to normal operation.
    Uncordon,
    /// A node does not use its volumes, because they were or may have been restored elsewhere.
    Fenced,
    /// A node pruned logs early because of disk pressure.
    Pruned,
    /// A process listens on the wildcard address and is reachable from other hosts.
    Exposed,
    /// A user runs a command in an instance.
    Exec,
    /// A user action that changes no definition, such as purging a queue.
    Action,
    /// A project has gone to sleep.
    Asleep,
    /// A project has woken.
    Awake,
    /// A service got a new container, although its definition has not changed.
    Recreated,
    /// A project was restored on another node, because its own was lost.
    FailedOver,
    /// A kind introduced by a newer version.
    #[serde(other)]
    Unknown,
}
