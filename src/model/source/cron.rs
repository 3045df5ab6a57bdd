//! The `cron` source: requests on a schedule.
//!
//! `model::schedule` parses the expressions.

use std::time::Duration;

use serde_json::Value;
use strum::{IntoStaticStr, VariantArray};

use crate::fields::{NamedEnum, ToDocValue, fields};
use crate::reader::{Errors, Object};
use crate::schedule;
use crate::source::{RequestTemplate, TriggerSection};
use crate::validation::ValueError;

/// A schedule, the request that it makes, and how its runs are handled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cron {
    /// The schedule expression, with whitespace, `@every` and `@at` normalized.
    pub expression: String,
    /// The IANA name of the time zone; UTC by default.
    pub timezone: String,
    pub request: RequestTemplate,
    pub gap: DstGapPolicy,
    pub repeat: DstOverlapPolicy,
    pub overlap: OverlapPolicy,
    pub missed: CatchUpPolicy,
    /// Maximum lateness at which a scheduled run may still start.
    pub start_deadline: Duration,
    /// Maximum start delay. The actual delay is derived from the source name.
    pub jitter: Duration,
    /// Retries per failed run; `None` uses the default for the component's kind.
    pub retries: Option<u32>,
    pub delivery: DeliveryGuarantee,
}

/// Policy for local times skipped by a forward DST transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum DstGapPolicy {
    /// Skip the run on that day.
    Skip,
    /// Fire at the moment of the transition.
    RunAtTransition,
}

/// Policy for local times repeated by a backward DST transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum DstOverlapPolicy {
    /// Fire only at the first occurrence.
    First,
    /// Fire only at the second occurrence.
    Second,
    /// Fire at both occurrences.
    Both,
}

/// Concurrency policy for a run that is due while another is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum OverlapPolicy {
    /// Run concurrently.
    Allow,
    /// Skip the new run.
    Forbid,
    /// Cancel the old run.
    Replace,
    /// Queue one run until the old one finishes, and skip further ones meanwhile.
    Queue,
}

/// Catch-up policy for scheduled times that no node could fire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CatchUpPolicy {
    /// Skip all missed runs.
    None,
    /// Fire only the latest missed run.
    Latest,
    /// Fire up to this many of the latest missed runs, in order.
    All(u32),
}

/// Delivery guarantee for each scheduled time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum DeliveryGuarantee {
    /// Never skipped, but may fire twice during a network partition.
    AtLeastOnce,
    /// Never fires twice, but is skipped without a quorum.
    AtMostOnce,
}

impl NamedEnum for DstGapPolicy {}
impl NamedEnum for DstOverlapPolicy {}
impl NamedEnum for OverlapPolicy {}
impl NamedEnum for DeliveryGuarantee {}

/// Maximum catch-up runs. Kubernetes gives up above 100; we fire the last 100.
const MISSED_MAX: u32 = 100;

/// Parses a catch-up policy: `none`, `latest`, `all` or `all:N`.
fn parse_missed(text: &str) -> Result<CatchUpPolicy, ValueError> {
    let lower = text.to_ascii_lowercase();
    match lower.as_str() {
        "none" => return Ok(CatchUpPolicy::None),
        "latest" => return Ok(CatchUpPolicy::Latest),
        "all" => return Ok(CatchUpPolicy::All(MISSED_MAX)),
        _ => {}
    }

    let count = lower
        .strip_prefix("all:")
        .and_then(|count| count.parse().ok());
    count
        .filter(|count| (1..=MISSED_MAX).contains(count))
        .map(CatchUpPolicy::All)
        .ok_or_else(|| {
            let allowed = format!("`none`, `latest`, `all` or `all:N` (N: 1 to {MISSED_MAX})");
            ValueError::new("is not a supported value", allowed)
        })
}

impl ToDocValue for CatchUpPolicy {
    fn written(&self) -> Value {
        match self {
            Self::None => "none".into(),
            Self::Latest => "latest".into(),
            Self::All(limit) => format!("all:{limit}").into(),
        }
    }
}

const HOUR: Duration = Duration::from_secs(3600);

fields! { Cron {
    expression: "schedule"
        required("a schedule such as `*/5 * * * *` or `@daily`", schedule::parse) = String::new(),
    // Defaults to UTC, which has no DST transitions and is the same on every node.
    timezone: "timezone" parsed(schedule::parse_zone) = "UTC".to_owned(),
    // By default, a job whose time is skipped when DST starts still runs, as in Vixie cron.
    gap: "dst_gap" choice() = DstGapPolicy::RunAtTransition,
    // By default, a job whose time repeats when DST ends runs only once.
    repeat: "dst_overlap" choice() = DstOverlapPolicy::First,
    // Runs may overlap by default, as in classic cron, so that a long run does not delay the next.
    overlap: "overlap" choice() = OverlapPolicy::Allow,
    // One catch-up run suffices, since most jobs process all outstanding work.
    missed: "missed" parsed(parse_missed) = CatchUpPolicy::Latest,
    // The one-hour default covers a node restart, but keeps a nightly job from running at noon.
    // Below 10 s, a dead node's runs would expire before failover. The one-week maximum bounds the
    // search for due runs.
    start_deadline: "start_deadline" duration(Duration::from_secs(10)..=HOUR * 24 * 7) = HOUR,
    jitter: "jitter" duration(Duration::ZERO..=HOUR * 24) = Duration::ZERO,
    // With exponential backoff capped at a minute, 16 retries take ten minutes.
    retries: "retries" whole(0..=16),
    // Defaults to at-least-once: a lost run is worse than a duplicate, which can be recognized by
    // its idempotency key.
    delivery: "delivery" choice() = DeliveryGuarantee::AtLeastOnce,
    ..request: RequestTemplate,
}}

impl Cron {
    /// Adds an error to the document `top` if the schedule is too long.
    pub(super) fn check_length(&self, top: &Object<'_>, e: &mut Errors) {
        if self.expression.len() > schedule::LENGTH_MAX {
            top.at("cron.schedule").reject(
                e,
                format!("is {} bytes long", self.expression.len()),
                format!("at most {} bytes", schedule::LENGTH_MAX),
            );
        }
    }
}

impl TriggerSection for Cron {
    const NAME: &'static str = "cron";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        if self.delivery == DeliveryGuarantee::AtMostOnce
            && self.retries.is_some_and(|retries| retries > 0)
        {
            object.get("retries").reject(
                e,
                "conflicts with `cron.delivery: at-most-once`, which never repeats a run",
                "0, or set `cron.delivery: at-least-once` to allow retries",
            );
        }

        let is_absolute = ["@every", "rate(", "@at"].map(|form| self.expression.starts_with(form));
        if is_absolute.contains(&true) {
            let local = [
                ("timezone", self.timezone != "UTC"),
                ("dst_gap", self.gap != DstGapPolicy::RunAtTransition),
                ("dst_overlap", self.repeat != DstOverlapPolicy::First),
            ];
            for (field, _) in local.into_iter().filter(|(_, is_set)| *is_set) {
                let problem = "has no effect on an interval or a fixed time";
                let allowed = "omit this field, or use a cron expression such as `0 3 * * *`";
                object.get(field).reject(e, problem, allowed);
            }
        }
    }
}
