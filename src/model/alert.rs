//! Problem kinds and alert definitions.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::time::Wall;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, VariantArray};

use crate::reason::ProgramOutput;

/// A problem that only one node can detect, as reported to its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalProblem {
    pub kind: ProblemKind,
    /// The name of the component, event source or node.
    pub subject: String,
    pub since: Wall,
    /// Human-readable details, which alerts send to third parties.
    pub text: String,
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    pub output: ProgramOutput,
}

/// The category of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[derive(Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum ProblemKind {
    /// Instances of a component crash, or do not start.
    Crash,
    /// A new release failed, whether or not it was rolled back. Notified once, and never open.
    Rollback,
    /// The last run of a schedule failed.
    FailedRun,
    /// A scheduled run did not happen.
    MissingRun,
    /// A quarter or more of the requests to a component keep failing.
    Errors,
    /// A component has fewer instances than its minimum, or cannot start on any node.
    Unavailable,
    /// No live node has the code, files or image that were uploaded for a component.
    LostUpload,
    /// As `errors`, but most of the failed requests were rejected for lack of capacity.
    Overloaded,
    /// Instances of a component repeatedly fail their health checks.
    Unhealthy,
    /// An instance is ejected from load balancing, because it fails more often than its peers.
    Outlier,
    /// A queue has a growing backlog, cannot be polled, or has runs that outlived their messages.
    Queue,
    /// Messages went to a dead-letter queue.
    DeadLetter,
    /// A child process was OOM-killed, and its instance kept running.
    OomKill,
    /// A volume's snapshots fail, are overdue or are damaged, or it has a second writer.
    Snapshot,
    /// A project with failover has been unable to fail over for longer than its lease.
    Failover,
    /// A project has failed over to another node. Notified once, and never open.
    FailedOver,
    /// A node is down, or was stopped and not removed.
    Node,
    /// Docker does not respond on a node.
    Docker,
    /// A node does not use its volumes, because it has not synced with a majority since it started.
    Fenced,
    /// A node has a copy of a volume that was restored elsewhere while the node was unreachable.
    DivergedVolume,
    /// The disk of a node is nearly full.
    Disk,
    /// A node cannot read what a newer version has written.
    Upgrade,
    /// A node's clock is skewed relative to its peers.
    Clock,
    /// A certificate cannot be issued or renewed, or a user-supplied one expires soon.
    Certificate,
    /// The off-site backup is failing, overdue or paused.
    Offsite,
    /// A node cannot listen on the port of a TCP event source.
    Listener,
    /// The password file of a route has a hash that cannot be checked.
    Password,
    /// A scheduled update of a project's images has failed, or its registry keeps failing to answer.
    Update,
}

impl ProblemKind {
    /// Whether the problem is over as soon as it is known, and so has no resolution.
    pub fn is_event(self) -> bool {
        matches!(self, Self::Rollback | Self::FailedOver)
    }

    /// The command that prints this kind's section of `docs/operations/troubleshooting.md`.
    pub fn runbook_command(self) -> String {
        format!("maelctl help runbook {self}")
    }
}

/// The notification format that an alert receiver accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[derive(Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum AlertFormat {
    /// A Slack or Mattermost incoming webhook.
    Slack,
    /// An ntfy topic.
    Ntfy,
    /// The Prometheus Alertmanager API.
    Alertmanager,
    /// The JSON that Alertmanager sends to webhooks.
    Webhook,
    /// Email through the node's `sendmail`.
    Mail,
    /// A dead man's switch: sends a GET request every minute as long as no problem is open.
    Heartbeat,
}

impl AlertFormat {
    /// Infers the format from a URL.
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
    /// Window in which problems are batched into one notification.
    pub wait: Duration,
    /// Time a problem must stay absent before it is resolved.
    pub quiet: Duration,
}

impl Alert {
    /// Creates an alert with the default problem kinds and timings.
    pub fn with_defaults(format: AlertFormat) -> Self {
        let kinds = ProblemKind::VARIANTS.iter().copied();
        Self {
            format,
            on: kinds.collect(),
            wait: Duration::from_secs(10),
            quiet: Duration::from_secs(300),
        }
    }
}
