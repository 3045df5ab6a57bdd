//! Alerts: where messages about problems go, and how their delivery fares.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::alert::{AlertFormat, ProblemKind};

/// The definition of an alert.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertSpec {
    /// `https://...`, `http://...` or `mailto:...`. It is stored encrypted and never shown again.
    pub url: String,
    /// By default it follows from the URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<AlertFormat>,
    /// The kinds of problems that it tells of; by default all but `slow`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on: Vec<ProblemKind>,
    /// For how long problems are collected for one message; by default 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// For how long a problem must be gone until it is over; by default 5 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiet_ms: Option<u64>,
}

/// Leaves out the URL.
impl fmt::Debug for AlertSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AlertSpec").finish_non_exhaustive()
    }
}

/// An alert, without its URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertView {
    pub name: String,
    pub format: AlertFormat,
    pub on: Vec<ProblemKind>,
    pub wait_ms: u64,
    pub quiet_ms: u64,
    /// The keys of the problems that are not over, such as `crash/shop`.
    pub open: Vec<String>,
    /// How many beginnings and ends of problems wait for their delivery.
    pub pending: u64,
    /// When the receiver last took a message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered_at: Option<String>,
    /// When the last attempt failed. Missing if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<String>,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The name of the node that sends the messages now.
    pub node: String,
    pub version: String,
    pub updated_at: String,
}

/// A test message that the receiver has taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertTested {
    pub name: String,
    /// The name of the node that sent it.
    pub node: String,
}
