//! Sans-IO component metrics: requests, status classes, latency, cold starts and resource usage.
//!
//! The data plane counts in a [`Meter`]. About once a second, the daemon drains the meters into
//! [`MetricCounters`] and passes those to the [`Recorder`].

pub mod blocks;
mod histogram;
mod meter;
pub mod paths;
mod recorder;

use serde::{Deserialize, Serialize};

pub use histogram::Histogram;
pub use meter::{Meter, StatusClass};
pub use recorder::{MetricsWindow, Recorder};

/// Metrics accumulated over an interval. Field order is the storage format, so a new field needs a
/// new [`blocks::FORMAT`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetricCounters {
    /// Requests by their [`StatusClass`].
    pub classes: [u64; 5],
    /// Latency to the response headers, including queueing for an instance.
    pub times: Histogram,
    /// Total latency in microseconds.
    pub micros: u64,
    /// Instances that became ready while requests waited.
    pub cold_starts: u64,
    /// Total cold start time in microseconds, split into pull, start and readiness.
    pub cold_micros: [u64; 3],
    /// Instance CPU time in microseconds.
    pub processor_micros: u64,
    /// Peak gauge values in the interval.
    pub peak: Gauges,
}

/// A component's point-in-time gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Gauges {
    pub instances: u64,
    pub in_flight: u64,
    pub waiting: u64,
    /// Memory usage in bytes.
    pub memory: u64,
    /// Open TCP connections. The stored history counts them in `in_flight`.
    #[serde(skip)]
    pub connections: u64,
}

impl MetricCounters {
    /// Merges another meter, component or node for the same interval. Gauges are summed.
    pub fn add(&mut self, other: &Self) {
        self.merge(other, u64::saturating_add);
    }

    /// Merges another interval of the same instances. Gauges take the maximum.
    pub(crate) fn append(&mut self, other: &Self) {
        self.merge(other, u64::max);
    }

    fn merge(&mut self, other: &Self, level: fn(u64, u64) -> u64) {
        let add = |(sum, more): (&mut u64, &u64)| *sum = sum.saturating_add(*more);
        self.classes.iter_mut().zip(&other.classes).for_each(add);
        self.cold_micros
            .iter_mut()
            .zip(&other.cold_micros)
            .for_each(add);
        add((&mut self.micros, &other.micros));
        add((&mut self.cold_starts, &other.cold_starts));
        add((&mut self.processor_micros, &other.processor_micros));
        self.times.add(&other.times);

        self.peak = Gauges {
            instances: level(self.peak.instances, other.peak.instances),
            in_flight: level(self.peak.in_flight, other.peak.in_flight),
            waiting: level(self.peak.waiting, other.peak.waiting),
            memory: level(self.peak.memory, other.peak.memory),
            connections: level(self.peak.connections, other.peak.connections),
        };
    }

    pub fn requests(&self) -> u64 {
        self.classes.iter().copied().fold(0, u64::saturating_add)
    }

    /// Counts requests that got a 5xx or no response.
    pub fn errors(&self) -> u64 {
        let of = |class| self.classes[class as usize];
        of(StatusClass::ServerError).saturating_add(of(StatusClass::Unanswered))
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Builds metrics for `good` successes and `errors` failures of `millis` each.
    pub(crate) fn sums(good: u64, millis: u64, errors: u64) -> MetricCounters {
        let meter = Meter::default();
        let time = Duration::from_millis(millis);
        (0..good).for_each(|_| meter.count(StatusClass::Success, time));
        (0..errors).for_each(|_| meter.count(StatusClass::ServerError, time));
        meter.take()
    }

    #[test]
    fn gauges_sum_across_nodes_but_not_across_time() {
        let mut sample = sums(2, 5, 1);
        sample.peak.instances = 3;
        let mut nodes = sample.clone();
        let mut minutes = sample.clone();
        nodes.add(&sample);
        minutes.append(&sample);
        assert_eq!((nodes.peak.instances, minutes.peak.instances), (6, 3));
        assert_eq!((nodes.requests(), minutes.errors()), (6, 2));
    }
}
