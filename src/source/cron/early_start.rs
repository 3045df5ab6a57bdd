//! When to start an instance ahead of a run, so that the run does not wait for a cold start.

use std::time::Duration;

use super::runs::earlier;
use crate::base::time::{Mono, Wall};

/// How long before a run its component is started, as long as no start was measured.
const LEAD: Duration = Duration::from_secs(5);
/// The least: covers the round trip.
const LEAD_MIN: Duration = Duration::from_millis(500);
/// The most: an instance would be idle for the rest.
const LEAD_MAX: Duration = Duration::from_secs(60);

/// If it took no longer, an instance was running or frozen, and this was no cold start.
const START_MIN: Duration = Duration::from_millis(20);

/// A component that ran this recently needs no early start.
const WARM: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct EarlyStart {
    /// How long before the run.
    lead: Duration,
    /// The last run for which the component was started, and when that began.
    last: Option<(Wall, Mono)>,
    /// When the last run was sent.
    pub(super) sent: Wall,
}

impl EarlyStart {
    pub(super) fn new() -> Self {
        Self {
            lead: LEAD,
            last: None,
            sent: Wall(0),
        }
    }

    /// When to start the component for the run at `next`; `None` if that is not necessary.
    pub(super) fn at(&self, next: Wall) -> Option<Wall> {
        let is_done = self.last.is_some_and(|(run, _)| run == next);
        let is_warm = self.sent.after(WARM) > next;
        (!is_done && !is_warm).then(|| earlier(next, self.lead))
    }

    pub(super) fn begin(&mut self, next: Wall, now: Mono) {
        self.last = Some((next, now));
    }

    /// The instance is ready.
    pub(super) fn end(&mut self, now: Mono) {
        let took = self
            .last
            .map_or(Duration::ZERO, |(_, begun)| now.since(begun));
        if took > START_MIN {
            self.lead = (took * 2 + LEAD_MIN).min(LEAD_MAX);
        }
    }
}
