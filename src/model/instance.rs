//! The states of an instance.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Resource usage of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceUsage {
    /// Cumulative CPU time, including exited child processes.
    pub processor: Duration,
    /// Memory in bytes, excluding immediately reclaimable pages.
    pub memory: u64,
}

/// The state of an instance in its life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum InstanceState {
    /// The image is being pulled.
    Pulling,
    /// Being created, or running but not ready yet.
    Starting,
    /// Accepting events.
    Ready,
    /// Paused with its memory retained. The next event thaws it.
    Frozen,
    /// Finishing in-flight events and accepting no new ones.
    Draining,
    /// Shutting down.
    Stopping,
}
