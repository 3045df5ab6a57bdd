//! Event delivery failures and the phase in which they occur. Each event source maps a failure to
//! its own protocol, e.g. a status code or leaving a message on the queue.

use std::time::Duration;

use maelstrom_base::id::ComponentName;
use serde::{Deserialize, Serialize};

/// The delivery phase that an event has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Phase {
    /// Waiting for a free permit of a live instance.
    Queue,
    /// The image is being fetched.
    Pull,
    /// The instance is being created and started.
    Start,
    /// The instance is running but not yet ready.
    Ready,
    /// The event was handed to the instance.
    Handler,
    /// The instance is running, but its health check has ruled out that it becomes ready.
    Health,
}

/// An event delivery failure. Each message suggests a next step to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// No event source matches.
    #[error("no route matches this host and path; list the routes with `maelctl es ls`")]
    NoRoute,
    /// The source names a component that does not exist.
    #[error(
        "the event source targets component {0}, which does not exist; create it with `maelctl comp put {0} ...`"
    )]
    NoComponent(ComponentName),
    /// The component's queue is full, or the request was shed because of overload.
    #[error(
        "component {component} is at capacity and its queue is full ({what}); try again in {retry_after:?}"
    )]
    QueueFull {
        component: ComponentName,
        /// The limit that was reached, with its value.
        what: String,
        /// Suggested delay before retrying.
        retry_after: Duration,
        /// Whether the request was shed. Retrying it within the cluster would add to the overload.
        is_shed: bool,
    },
    /// The deadline expired. In phase `Handler`, the component may have processed the event.
    #[error("request to component {component} timed out after {limit:?} in phase `{phase}`")]
    Deadline {
        component: ComponentName,
        /// The phase in which the timeout expired.
        phase: Phase,
        /// The total timeout.
        limit: Duration,
    },
    /// No instance could be started. The event was not delivered.
    #[error("component {component} could not be started (phase {phase}): {reason}")]
    NotStarted {
        component: ComponentName,
        /// The phase in which the start failed.
        phase: Phase,
        reason: String,
        /// The last lines that the instance wrote, oldest first.
        log: Vec<String>,
        /// Time until the next start attempt.
        retry_after: Duration,
    },
    /// This node lacks the memory for an instance. The event was not delivered.
    #[error(
        "not enough memory for an instance of component {component}: {reserve} requested, {left} \
         of {capacity} available on this node; run `maelctl explain {component}` for details"
    )]
    NoRoom {
        component: ComponentName,
        /// Memory reservation per instance, formatted for display.
        reserve: String,
        /// Unreserved memory on this node.
        left: String,
        /// Total allocatable memory of this node.
        capacity: String,
    },
    /// This node has no instance of the component and cannot run one. The event was not delivered.
    #[error(
        "no node can run component {component}: {reason}; run `maelctl explain {component}` for details"
    )]
    Nowhere {
        component: ComponentName,
        /// Description of the unmet placement requirements.
        reason: String,
    },
    /// The node is stopping.
    #[error("this node is shutting down; try again in a moment")]
    Draining,
    /// The instance failed while handling the event.
    #[error("instance of component {component} failed: {reason}")]
    Upstream {
        component: ComponentName,
        /// Whether any bytes were sent. If not, the event can be retried on another instance.
        sent: bool,
        reason: String,
    },
    /// The body is larger than the component allows.
    #[error(
        "the request body exceeds the limit of {limit} bytes (`max_body` of component {component})"
    )]
    BodyTooLarge {
        component: ComponentName,
        /// The limit in bytes.
        limit: u64,
    },
    /// The client sent a truncated or invalid body. The component may have received part of it.
    #[error(
        "the request body is incomplete or invalid, so component {0} did not receive the whole request"
    )]
    BrokenBody(ComponentName),
    /// The node handling the event was lost. The component may have processed the event.
    #[error(
        "component {component} did not respond: the node handling the request became unreachable: {reason}"
    )]
    NodeLost {
        component: ComponentName,
        reason: String,
    },
    /// The component is stopped. The event was not delivered.
    #[error("component {0} is stopped; start it with `maelctl start {0}`")]
    Stopped(ComponentName),
    /// An operator terminated the instance handling the event. The event may have been processed,
    /// and must not be retried.
    #[error(
        "component {0} did not respond: an operator stopped the instance that was handling the event"
    )]
    Ended(ComponentName),
    /// The component's project is asleep, and the event did not wake it. It was not delivered.
    #[error(
        "the project of component {component} is asleep{}",
        .wake_failure.as_ref().map(|reason| format!(", and failed to wake: {reason}")).unwrap_or_default()
    )]
    Asleep {
        component: ComponentName,
        /// Why the last wake failed.
        wake_failure: Option<String>,
    },
    /// A browser's navigation has waited too long for a wake, which goes on. It was not delivered.
    #[error("the project is starting")]
    Waking,
}

impl Failure {
    /// Whether the project is merely asleep or waking, which is no error of the component.
    pub fn is_healthy_sleep(&self) -> bool {
        matches!(
            self,
            Self::Asleep {
                wake_failure: None,
                ..
            } | Self::Waking
        )
    }
}
