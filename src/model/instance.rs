//! The states of an instance.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What an instance uses of its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Processor time so far, that of child processes that have ended included.
    pub processor: Duration,
    /// Bytes of memory, without what the system could take back at once.
    pub memory: u64,
}

/// The state of an instance in its life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum InstanceState {
    /// Its image is being pulled.
    Pulling,
    /// It is being created, or runs but is not ready yet.
    Starting,
    /// It takes events.
    Ready,
    /// It keeps its memory and gets no processor time; the next event thaws it.
    Frozen,
    /// It takes no new events and finishes those it has.
    Draining,
    /// It was asked to stop.
    Stopping,
}

