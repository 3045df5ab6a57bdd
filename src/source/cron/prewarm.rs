//! Pre-warms an instance ahead of a scheduled run to avoid a cold start.

use std::time::Duration;

use super::runs::earlier;
use crate::base::time::{Mono, Wall};

/// How long before a run to start an instance, until a cold start has been measured.
const DEFAULT_LEAD_TIME: Duration = Duration::from_secs(5);
/// Minimum lead time; covers the round trip.
const LEAD_MIN: Duration = Duration::from_millis(500);
/// Maximum lead time; bounds idle time before the run.
const LEAD_MAX: Duration = Duration::from_secs(60);

/// Instance starts no longer than this are considered warm starts and do not affect the pre-warm
/// lead time.
const COLD_START_MIN: Duration = Duration::from_millis(20);

/// A component that ran within this time needs no pre-warming.
const WARM_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Prewarmer {
    /// How long before a scheduled run the instance is started.
    lead: Duration,
    /// The last run for which the component was pre-warmed, and when pre-warming began.
    last: Option<(Wall, Mono)>,
    /// When the last run was sent.
    pub(super) sent: Wall,
}

impl Prewarmer {
    pub(super) fn new() -> Self {
        Self {
            lead: DEFAULT_LEAD_TIME,
            last: None,
            sent: Wall(0),
        }
    }

    /// When to start the component for the run at `next`; `None` if that is not necessary.
    pub(super) fn at(&self, next: Wall) -> Option<Wall> {
        let is_done = self.last.is_some_and(|(run, _)| run == next);
        let is_warm = self.sent.after(WARM_PERIOD) > next;
        (!is_done && !is_warm).then(|| earlier(next, self.lead))
    }

    pub(super) fn begin(&mut self, next: Wall, now: Mono) {
        self.last = Some((next, now));
    }

    /// Records that the instance is ready and adapts the lead time.
    pub(super) fn end(&mut self, now: Mono) {
        let took = self
            .last
            .map_or(Duration::ZERO, |(_, started_at)| now.since(started_at));
        if took > COLD_START_MIN {
            self.lead = (took * 2 + LEAD_MIN).min(LEAD_MAX);
        }
    }
}
