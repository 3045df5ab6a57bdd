//! What an operator wants of a node: that it works, that it keeps what it has, or that it is
//! emptied.

use serde::{Deserialize, Serialize};

/// The mode that an operator has set for a node. It stays in force after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum NodeMode {
    /// Takes all work.
    #[default]
    Active,
    /// Keeps its instances, and gets no new ones.
    Cordoned,
    /// Takes no new work, and hands over what it has.
    Draining,
}
