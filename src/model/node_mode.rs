//! Operator-set node modes: active, cordoned or draining.

use serde::{Deserialize, Serialize};

/// A node's operator-set mode. Persists across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum NodeMode {
    /// Accepts all work.
    #[default]
    Active,
    /// The node keeps its running instances, but no new instances are placed on it.
    Cordoned,
    /// Accepts no new work and migrates existing work to other nodes.
    Draining,
}
