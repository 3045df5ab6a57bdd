//! The numbers of components: requests, their statuses and times, cold starts, and what instances use.
//!
//! The data plane counts in a [`Meter`]. The daemon empties the meters into [`Sums`] about once a second, and
//! gives those to the [`Recorder`]. Does no IO and reads no clock.

pub mod blocks;
mod histogram;
mod meter;
mod recorder;
mod spikes;

use serde::{Deserialize, Serialize};

pub use histogram::Histogram;
pub use meter::{Class, Meter, Question, Sender};
pub use recorder::{Recorder, Span};
pub use spikes::Wave;

/// What was counted in some time. Its fields are stored in this order, so a new field needs a new
/// [`blocks::FORMAT`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sums {
    /// Requests by their [`Class`].
    pub classes: [u64; 5],
    /// The times until the heads of the answers, with the wait for an instance.
    pub times: Histogram,
    /// The sum of these times in microseconds.
    pub micros: u64,
    /// Instances that became ready while requests waited.
    pub cold_starts: u64,
    /// The microseconds that these took for the image, the start and the readiness.
    pub cold_micros: [u64; 3],
    /// The processor time of the instances in microseconds.
    pub processor_micros: u64,
    /// The highest levels in this time.
    pub peak: Levels,
}

/// What a component has at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Levels {
    pub instances: u64,
    pub in_flight: u64,
    pub waiting: u64,
    /// In bytes.
    pub memory: u64,
}

impl Sums {
    /// Adds the same time of another revision, component or node.
    pub fn add(&mut self, other: &Self) {
        self.merge(other, u64::saturating_add);
    }

    /// Adds another time of the same instances.
    pub fn append(&mut self, other: &Self) {
        self.merge(other, u64::max);
    }

    fn merge(&mut self, other: &Self, level: fn(u64, u64) -> u64) {
        let add = |(sum, more): (&mut u64, &u64)| *sum = sum.saturating_add(*more);
        self.classes.iter_mut().zip(&other.classes).for_each(add);
        (self.cold_micros.iter_mut().zip(&other.cold_micros)).for_each(add);
        add((&mut self.micros, &other.micros));
        add((&mut self.cold_starts, &other.cold_starts));
        add((&mut self.processor_micros, &other.processor_micros));
        self.times.add(&other.times);
        self.peak = Levels {
            instances: level(self.peak.instances, other.peak.instances),
            in_flight: level(self.peak.in_flight, other.peak.in_flight),
            waiting: level(self.peak.waiting, other.peak.waiting),
            memory: level(self.peak.memory, other.peak.memory),
        };
    }

    pub fn requests(&self) -> u64 {
        self.classes.iter().copied().fold(0, u64::saturating_add)
    }

    /// Requests that got a 5xx or no answer.
    pub fn errors(&self) -> u64 {
        let of = |class| self.classes[class as usize];
        of(Class::ServerError).saturating_add(of(Class::Unanswered))
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// So many good answers that took so many milliseconds each, and so many errors.
    pub(crate) fn sums(good: u64, millis: u64, errors: u64) -> Sums {
        let meter = Meter::default();
        let time = Duration::from_millis(millis);
        (0..good).for_each(|_| meter.count(Class::Success, time));
        (0..errors).for_each(|_| meter.count(Class::ServerError, time));
        meter.take()
    }

    #[test]
    fn levels_add_up_over_nodes_and_not_over_time() {
        let mut one = sums(2, 5, 1);
        one.peak.instances = 3;
        let (mut nodes, mut minutes) = (one.clone(), one.clone());
        nodes.add(&one);
        minutes.append(&one);
        assert_eq!((nodes.peak.instances, minutes.peak.instances), (6, 3));
        assert_eq!((nodes.requests(), minutes.errors()), (6, 2));
    }
}
