//! In-memory component metrics: recent sliding windows, totals since startup, and the current
//! minute awaiting persistence.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Mono, Now, Wall};
use serde::{Deserialize, Serialize};

use super::blocks::{ComponentRecord, MINUTE_MS, MetricsBlock};
use super::{Gauges, MetricCounters};

/// A sliding window of recent metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricsWindow {
    TenSeconds,
    FiveMinutes,
}

impl MetricsWindow {
    pub fn length(self) -> Duration {
        match self {
            Self::TenSeconds => Duration::from_secs(10),
            Self::FiveMinutes => Duration::from_secs(300),
        }
    }

    /// Returns the slot length. A window has ten slots, which expire one at a time.
    fn slot(self) -> Duration {
        self.length() / 10
    }
}

const WINDOWS: [MetricsWindow; 2] = [MetricsWindow::TenSeconds, MetricsWindow::FiveMinutes];

/// The metrics of one component.
#[derive(Debug, Default)]
struct Series {
    /// The slots of each window, with their start times.
    slots: [VecDeque<(Mono, MetricCounters)>; 2],
    total: MetricCounters,
    gauges: Gauges,
}

/// The metrics of all components on one node.
#[derive(Debug, Default)]
pub struct Recorder {
    components: BTreeMap<ComponentName, Series>,
    /// Start of the minute currently being accumulated.
    minute: Wall,
    open: BTreeMap<ComponentName, MetricCounters>,
}

impl Recorder {
    /// Records each component's counter deltas and current gauges. Returns the previous minute's
    /// block when the minute rolls over.
    pub fn record(
        &mut self,
        mut samples: BTreeMap<ComponentName, MetricCounters>,
        now: Now,
    ) -> Option<MetricsBlock> {
        let minute = Wall(now.wall.0 - now.wall.0 % MINUTE_MS);
        let ended = (minute != self.minute).then(|| self.take_minute());
        self.minute = minute;

        for (name, mut sums) in samples.clone() {
            self.components.entry(name.clone()).or_default();
            sums.peak.in_flight += std::mem::take(&mut sums.peak.connections);
            self.open.entry(name).or_default().append(&sums);
        }
        for (name, series) in &mut self.components {
            series.record(&samples.remove(name).unwrap_or_default(), now);
        }

        ended.filter(|block| !block.records.is_empty())
    }

    /// Returns the current, incomplete minute.
    pub fn minute(&self) -> MetricsBlock {
        let record = |(component, sums): (&ComponentName, &MetricCounters)| ComponentRecord {
            component: component.to_string(),
            sums: sums.clone(),
        };
        MetricsBlock {
            at: self.minute,
            records: self.open.iter().map(record).collect(),
        }
    }

    /// Returns the current minute and resets it.
    pub fn take_minute(&mut self) -> MetricsBlock {
        let block = self.minute();
        self.open.clear();
        block
    }

    /// Retains only the components that pass `is_kept`.
    pub fn retain(&mut self, is_kept: impl Fn(&ComponentName) -> bool) {
        self.components.retain(|name, _| is_kept(name));
    }

    /// Returns metrics of the components with requests in `span` or in progress. Gauges are current
    /// values.
    pub fn recent(&self, span: MetricsWindow) -> Vec<(ComponentName, MetricCounters)> {
        let mut recent = Vec::new();
        for (name, series) in &self.components {
            let mut sums = MetricCounters::default();
            for (_, slot) in &series.slots[span as usize] {
                sums.append(slot);
            }
            sums.peak = series.gauges;
            if sums.requests() + sums.peak.in_flight + sums.peak.waiting > 0 {
                recent.push((name.clone(), sums));
            }
        }
        recent
    }

    /// Returns each component's counters since startup and its current gauges.
    pub fn totals(&self) -> impl Iterator<Item = (&ComponentName, &MetricCounters, Gauges)> {
        let components = self.components.iter();
        components.map(|(name, series)| (name, &series.total, series.gauges))
    }
}

impl Series {
    fn record(&mut self, sums: &MetricCounters, now: Now) {
        self.gauges = sums.peak;
        self.total.append(sums);
        for (span, slots) in WINDOWS.into_iter().zip(&mut self.slots) {
            slots.retain(|(from, _)| now.mono.since(*from) < span.length());
            match slots.back_mut() {
                _ if sums.requests() + sums.cold_starts == 0 => {}
                Some((from, slot)) if now.mono.since(*from) < span.slot() => slot.append(sums),
                Some(_) | None => slots.push_back((now.mono, sums.clone())),
            }
            if slots.is_empty() {
                slots.shrink_to_fit();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;

    fn record(
        recorder: &mut Recorder,
        second: u64,
        wall: u64,
        requests: u64,
    ) -> Option<MetricsBlock> {
        let now = Now {
            mono: Mono(0).after(Duration::from_secs(second)),
            wall: Wall(wall * 1000),
        };
        let key = "shop".parse().expect("a name");
        recorder.record([(key, sums(requests, 5, 0))].into(), now)
    }

    #[test]
    fn a_span_has_its_own_requests_and_the_totals_have_all() {
        let mut recorder = Recorder::default();
        for second in 0..600 {
            record(&mut recorder, second, second, 1);
        }
        let requests = |span| recorder.recent(span)[0].1.requests();
        assert_eq!(WINDOWS.map(requests), [10, 300]);
        assert_eq!(recorder.totals().next().expect("one").1.requests(), 600);
        record(&mut recorder, 611, 611, 0);
        assert_eq!(recorder.recent(MetricsWindow::TenSeconds), []);
    }

    #[test]
    fn every_request_is_in_one_minute_also_if_the_clock_jumps() {
        let mut recorder = Recorder::default();
        let walls = [600, 601, 660, 60, 61, 9_000_000, 661];
        let blocks = (0..)
            .zip(walls)
            .filter_map(|(second, wall)| record(&mut recorder, second, wall, 1));
        let minutes =
            blocks.map(|block| (block.at.0 / MINUTE_MS, block.records[0].sums.requests()));
        assert_eq!(
            minutes.collect::<Vec<_>>(),
            [(10, 2), (11, 1), (1, 2), (150_000, 1)]
        );
        assert_eq!(recorder.take_minute().records[0].sums.requests(), 1);
    }
}
