//! The source `cron`: requests on a schedule.
//!
//! Knows nothing of the clock: `model::schedule` parses schedules.

use std::time::Duration;

use serde_json::Value;
use strum::{IntoStaticStr, VariantArray};

use crate::model::fields::{Choice, Written, fields};
use crate::model::invalid::Refusal;
use crate::model::reader::{Errors, Object};
use crate::model::schedule;
use crate::model::source::{Request, Section};

/// A schedule, the request that it makes, and how its runs are handled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cron {
    /// As the user wrote it, but with single spaces and with `@every` and `@at` in canonical form.
    pub expression: String,
    /// The IANA name of the time zone; UTC by default.
    pub timezone: String,
    pub request: Request,
    pub gap: Gap,
    pub repeat: Repeat,
    pub overlap: Overlap,
    pub missed: Missed,
    /// How late a planned run may still start.
    pub start_deadline: Duration,
    /// Runs start up to this much later than planned. The delay of a source is derived from its
    /// name.
    pub jitter: Duration,
    /// How often a failed run is tried again; `None` for as often as is usual for the kind of component.
    pub retries: Option<u32>,
    pub delivery: Delivery,
}

/// What happens to a fixed time that a day does not have, because clocks are put forward over it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Gap {
    /// It is skipped on that day.
    Skip,
    /// It fires at the moment when clocks are put forward.
    RunAtTransition,
}

/// What happens to a fixed time that a day has twice, because clocks are put back over it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Repeat {
    /// Only the earlier one fires.
    First,
    /// Only the later one fires.
    Second,
    /// Both fire.
    Both,
}

/// What happens when a run is due while another is still in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Overlap {
    /// Both run.
    Allow,
    /// The new one is skipped.
    Forbid,
    /// The old one is cancelled.
    Replace,
    /// One run waits until the old one is done. While it waits, further ones are skipped.
    Queue,
}

/// What happens to planned times at which no node could fire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missed {
    /// They are skipped.
    None,
    /// The latest one is fired.
    Latest,
    /// Up to this many of the latest ones are fired, in order.
    All(u32),
}

/// What is guaranteed for each planned time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Delivery {
    /// It is never left out. It may fire twice while nodes cannot reach each other.
    AtLeastOnce,
    /// It never fires twice. It is skipped if too few nodes can be reached.
    AtMostOnce,
}

impl Choice for Gap {}
impl Choice for Repeat {}
impl Choice for Overlap {}
impl Choice for Delivery {}

/// The most planned times that are made up for. Kubernetes gives up above 100; we fire the last 100.
const MISSED_MAX: u32 = 100;

/// `none`, `latest`, `all` or `all:N`.
fn parse_missed(text: &str) -> Result<Missed, Refusal> {
    let lower = text.to_ascii_lowercase();
    match lower.as_str() {
        "none" => return Ok(Missed::None),
        "latest" => return Ok(Missed::Latest),
        "all" => return Ok(Missed::All(MISSED_MAX)),
        _ => {}
    }
    let count = lower
        .strip_prefix("all:")
        .and_then(|count| count.parse().ok());
    count
        .filter(|count| (1..=MISSED_MAX).contains(count))
        .map(Missed::All)
        .ok_or_else(|| {
            let allowed = format!("none, latest, all, all:N with N from 1 to {MISSED_MAX}");
            Refusal::new("is not a choice", allowed)
        })
}

impl Written for Missed {
    fn written(&self) -> Value {
        match self {
            Self::None => "none".into(),
            Self::Latest => "latest".into(),
            Self::All(most) => format!("all:{most}").into(),
        }
    }
}

const HOUR: Duration = Duration::from_secs(3600);

fields! { Cron {
    expression: "schedule"
        required("a schedule such as */5 * * * * or @daily", schedule::parse) = String::new(),
    // The only zone without gaps and repeats, and the same on every node.
    timezone: "timezone" parsed(schedule::parse_zone) = "UTC".to_owned(),
    // A nightly job still runs on the night when clocks are put forward, as with Vixie's cron.
    gap: "dst_gap" choice() = Gap::RunAtTransition,
    // And it runs once on the night when they are put back.
    repeat: "dst_overlap" choice() = Repeat::First,
    // What cron does and most users expect: a long run delays no other.
    overlap: "overlap" choice() = Overlap::Allow,
    // One run makes up for all those that no node could fire: most jobs do whatever is left to do.
    missed: "missed" parsed(parse_missed) = Missed::Latest,
    // Long enough for a node to restart, short enough that a nightly job does not run at noon. It
    // takes some time to find out that a node died; with less than 10 s, the runs of the dead node
    // would be left out. A week bounds the search for runs that are due.
    start_deadline: "start_deadline" duration(Duration::from_secs(10)..=HOUR * 24 * 7) = HOUR,
    jitter: "jitter" duration(Duration::ZERO..=HOUR * 24) = Duration::ZERO,
    // With pauses that double up to a minute, 16 retries last ten minutes.
    retries: "retries" whole(0..=16),
    // A lost run is worse than a duplicate, which can be recognised by its idempotency key.
    delivery: "delivery" choice() = Delivery::AtLeastOnce,
    ..request: Request,
}}

impl Section for Cron {
    const NAME: &'static str = "cron";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        if self.delivery == Delivery::AtMostOnce && self.retries.is_some_and(|retries| retries > 0)
        {
            object.get("retries").refuse(
                e,
                "is not possible with cron.delivery at-most-once, which never repeats a run",
                "0, or cron.delivery at-least-once",
            );
        }
    }
}
