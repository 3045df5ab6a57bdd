//! Why an event was not answered by a component, and in which phase. Each event source translates a
//! failure into its own terms (a status code, a message left on the queue); nothing here knows of
//! either.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::ComponentName;

/// An error and its causes in one line.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// How far an event got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
pub enum Phase {
    /// Waiting for a free permit of a live instance.
    Queue,
    /// The image is being fetched.
    Pull,
    /// The instance is being created and started.
    Start,
    /// The instance runs and is not ready yet.
    Ready,
    /// The event was handed to the instance.
    Handler,
}

/// Why an event was not answered. Every message tells the user what to do next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// No event source matches.
    #[error("no event source matches this host and path; `maelctl es ls` lists them")]
    NoRoute,
    /// The source names a component that does not exist.
    #[error(
        "the event source names component {0}, which does not exist; `maelctl comp put {0} ...` creates it"
    )]
    NoComponent(ComponentName),
    /// The component's queue is full.
    #[error(
        "component {component} is at its limit and its queue is full ({what}); try again in {retry_after:?}"
    )]
    QueueFull {
        component: ComponentName,
        /// Which bound was reached, with its value.
        what: String,
        /// When to try again.
        retry_after: Duration,
    },
    /// The deadline passed. State: if the phase is `Handler` the component may have acted on the
    /// event.
    #[error(
        "component {component} did not answer within {limit:?}: the deadline passed in phase {phase}"
    )]
    Deadline {
        component: ComponentName,
        /// The phase in which the time ran out.
        phase: Phase,
        /// The whole time that was allowed.
        limit: Duration,
    },
    /// No instance could be started. State: the event was not handed to an instance.
    #[error("component {component} could not be started (phase {phase}): {reason}")]
    NotStarted {
        component: ComponentName,
        /// The phase in which the start failed.
        phase: Phase,
        reason: String,
        /// The last lines that the instance wrote, oldest first.
        log: Vec<String>,
        /// When the next start will be tried.
        retry_after: Duration,
    },
    /// This node has no memory for an instance. State: the event was not handed to an instance.
    #[error(
        "not enough memory for an instance of component {component}: it needs {reserve}, and this \
         node has {left} of {capacity} left; `maelctl explain comp {component}` shows all nodes"
    )]
    NoRoom {
        component: ComponentName,
        /// What an instance reserves, formatted for people.
        reserve: String,
        /// What no instance reserves.
        left: String,
        /// What instances on this node may reserve in total.
        capacity: String,
    },
    /// No instance of the component is on this node, and it cannot run one. State: the event was
    /// not handed to an instance.
    #[error(
        "no node can run component {component}: {reason}; `maelctl explain comp {component}` shows \
         all nodes"
    )]
    Nowhere {
        component: ComponentName,
        /// What the nodes lack, in words.
        reason: String,
    },
    /// The node is stopping.
    #[error("this node is stopping; try again in a moment")]
    Draining,
    /// The instance failed while it had the event.
    #[error("instance of component {component} failed: {reason}")]
    Upstream {
        component: ComponentName,
        /// Whether any byte of the event had been sent: if not, it may be given to another
        /// instance.
        sent: bool,
        reason: String,
    },
    /// The body is larger than the component allows.
    #[error("the request body is larger than {limit} bytes, the max_body of component {component}")]
    BodyTooLarge {
        component: ComponentName,
        /// In bytes.
        limit: u64,
    },
    /// The client broke off the body, or sent an invalid one. State: the component may have
    /// received a part of it.
    #[error(
        "the request body is incomplete or invalid, so component {0} did not get the whole request"
    )]
    BrokenBody(ComponentName),
    /// The node that had the event is gone. State: the component may have acted on the event.
    #[error(
        "component {component} gave no answer: the node that had the request was lost: {reason}"
    )]
    NodeLost {
        component: ComponentName,
        reason: String,
    },
    /// The component is stopped. State: the event was not handed to an instance.
    #[error("component {0} is stopped; `maelctl start {0}` starts it")]
    Stopped(ComponentName),
    /// An operator stopped the instance that had the event. State: the component may have acted on
    /// the event, and must not get it again.
    #[error("component {0} gave no answer: an operator stopped the instance that had the event")]
    Ended(ComponentName),
}
