//! The kinds of problems that the nodes find, and the alerts that tell of them.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, VariantArray};

use crate::base::time::Wall;

/// A problem that only one node can notice, as that node reports it to the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalProblem {
    pub kind: ProblemKind,
    /// The name of the component, event source or node.
    pub subject: String,
    pub since: Wall,
    /// The details at that time, as sentences.
    pub text: String,
}

/// What is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[derive(Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum ProblemKind {
    /// Instances of a component crash, or do not start.
    Crash,
    /// A new revision failed, whether or not it was taken back.
    Rollback,
    /// The last run of a schedule failed.
    FailedRun,
    /// A planned run of a schedule has not taken place.
    MissingRun,
    /// A component fails far more requests than usual.
    Errors,
    /// A component answers far more slowly than usual.
    Slow,
    /// A queue fills, or cannot be read.
    Queue,
    /// Messages went to a dead-letter queue.
    DeadLetter,
    /// A node is down.
    Node,
    /// The disk of a node is nearly full.
    Disk,
    /// The clock of a node differs from those of the others.
    Clock,
    /// A certificate cannot be ordered or renewed, or one of a user ends soon.
    Certificate,
}

/// What the receiver of an alert takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[derive(Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum AlertFormat {
    /// An incoming webhook of Slack or Mattermost.
    Slack,
    /// A topic of ntfy.
    Ntfy,
    /// The API of Prometheus Alertmanager.
    Alertmanager,
    /// The JSON that Alertmanager sends to webhooks.
    Webhook,
    /// Mail through the `sendmail` of the node.
    Mail,
    /// A GET each minute while no problem is open.
    Heartbeat,
}

impl AlertFormat {
    /// The format that a URL suggests.
    pub fn of(url: &str) -> Self {
        let authority = url.split('/').nth(2).unwrap_or_default();
        match authority.rsplit('@').next().unwrap_or_default() {
            _ if url.starts_with("mailto:") => Self::Mail,
            "hooks.slack.com" => Self::Slack,
            "hc-ping.com" => Self::Heartbeat,
            _ if url.contains("/api/push/") => Self::Heartbeat,
            _ if url.ends_with("/api/v2/alerts") => Self::Alertmanager,
            host if host.starts_with("ntfy.") => Self::Ntfy,
            _ => Self::Webhook,
        }
    }
}

/// The definition of an alert, without its URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    pub format: AlertFormat,
    pub on: BTreeSet<ProblemKind>,
    /// For how long problems are collected for one message.
    pub wait: Duration,
    /// For how long a problem must be gone until it is over.
    pub quiet: Duration,
}

impl Alert {
    /// An alert with the defaults.
    pub fn usual(format: AlertFormat) -> Self {
        let kinds = ProblemKind::VARIANTS.iter().copied();
        Self {
            format,
            on: kinds.filter(|kind| *kind != ProblemKind::Slow).collect(),
            wait: Duration::from_secs(10),
            quiet: Duration::from_secs(300),
        }
    }
}
