//! API types for alert receivers and their delivery status.

use std::fmt;

use maelstrom_model::alert::{AlertFormat, ProblemKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Open;

/// The definition of an alert.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertSpec {
    /// The receiver URL: `https://...`, `http://...` or `mailto:...`. Stored encrypted and never
    /// returned.
    pub url: String,
    /// The notification format. Inferred from the URL by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<AlertFormat>,
    /// The problem kinds to notify about. Defaults to all except `slow`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on: Vec<ProblemKind>,
    /// Window in which problems are batched into one notification. Defaults to 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// Time a problem must stay absent to count as resolved. Defaults to 5 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiet_ms: Option<u64>,
}

/// Omits the receiver URL, which is secret, from debug output.
impl fmt::Debug for AlertSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AlertSpec").finish_non_exhaustive()
    }
}

/// An alert, without its URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertView {
    pub name: String,
    pub format: Open<AlertFormat>,
    pub on: Vec<Open<ProblemKind>>,
    pub wait_ms: u64,
    pub quiet_ms: u64,
    /// Keys of unresolved problems, such as `crash/shop`.
    pub open: Vec<String>,
    /// Number of firing and resolved notifications awaiting delivery.
    pub pending: u64,
    /// Time of the last successful delivery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered_at: Option<String>,
    /// Time of the last delivery attempt, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<String>,
    /// The error of the last delivery attempt, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The name of the node currently responsible for sending notifications.
    pub node: String,
    pub version: String,
    pub updated_at: String,
}

/// Result of a successfully delivered test notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertTestResult {
    pub name: String,
    /// The name of the sending node.
    pub node: String,
}
