//! The kinds of events that the event log records.
//!
//! Knows nothing of where and when they happen.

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
    /// An instance takes events, or an event source works again.
    Ready,
    /// An instance that ran before the daemon started was adopted.
    Adopted,
    /// An instance takes no new events and finishes those it has.
    Draining,
    /// An instance stops because it now belongs on another node, or starts because another node is
    /// gone.
    Moved,
    /// An instance without requests is not stopped: it uses the processor, or is the standby of a trial.
    Kept,
    /// An instance was stopped.
    Stopped,
    /// An instance ended on its own.
    Crashed,
    /// A start or an event source failed (a run of a schedule, reading a queue), or a node cannot
    /// find its cluster.
    Failed,
    /// A request was refused, because it is larger than its component allows, or a limit has met a client.
    Refused,
    /// A definition or a setting was created or changed.
    Put,
    /// A definition, a setting or a node was removed.
    Removed,
    /// An event source was switched on, or a component started that was stopped.
    Enabled,
    /// An event source was switched off, or a component stopped until it is started again.
    Disabled,
    /// Instances are being replaced after a change of the definition.
    Rollout,
    /// A new definition works.
    RolledOut,
    /// A new definition does not work.
    RolloutFailed,
    /// A new definition failed, and the previous one is in force again.
    RolledBack,
    /// A component fails far more requests than usual.
    Errors,
    /// A component answers far more slowly than usual.
    Slow,
    /// A node has started, or is back.
    Up,
    /// A node is dead.
    Down,
    /// A node has left.
    Left,
    /// A node is to hand over all its work.
    Drain,
    /// A node is to get no new instances.
    Cordon,
    /// A node is to work normally again.
    Uncordon,
    /// A node has removed logs before their time, because its disk has no room.
    Pruned,
    /// A program listens on every address of its node, where other machines reach it.
    Exposed,
    /// A user runs a command in an instance.
    Exec,
    /// A user has done something that changes no definition, such as purging a queue.
    Action,
    /// A kind that only a later release knows.
    #[serde(other)]
    Unknown,
}
