//! Data plane request counters for one revision on one node. The success path is lock-free.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;

use super::histogram::{BUCKETS, bucket};
use super::{Histogram, Sums};
use crate::model::trial::{CLIENTS, LAST_ANSWERS, Tally, Usual};

/// The status class of a completed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// 2xx, or a protocol upgrade.
    Success,
    Redirect,
    ClientError,
    ServerError,
    /// No instance responded.
    Unanswered,
}

impl Class {
    /// The names of all classes, in their order.
    pub const NAMES: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", "none"];

    pub fn of(status: u16) -> Self {
        match status {
            ..300 => Self::Success,
            300..400 => Self::Redirect,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }
}

/// The hashed origin of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// The address of a client, or the name of a caller.
    Client(u64),
    /// A run or message, counted once regardless of retries.
    Event(u64),
}

/// The counters of one revision on one node.
#[derive(Debug)]
pub struct Meter {
    /// The revision's fingerprint; empty for requests that no instance handled.
    pub fingerprint: String,
    classes: [AtomicU32; 5],
    buckets: [AtomicU32; BUCKETS],
    micros: AtomicU64,
    /// Success count of the [`Tally`].
    good: AtomicU64,
    has_visitors: AtomicBool,
    rare: Mutex<Rare>,
}

/// Slow-path counters, which are not updated on every request.
#[derive(Debug, Default)]
struct Rare {
    sums: Sums,
    /// Response counts, excluding successes.
    tally: Tally,
    /// Recent failures, each with its origin and the response count at the time.
    last: VecDeque<(Sender, u64)>,
}

/// Guard for a request retried on the standby. Dropping it before completion discards the attempt.
#[derive(Debug)]
pub struct Question<'a> {
    meter: &'a Meter,
    is_answered: Option<bool>,
}

impl Question<'_> {
    /// Records the result. `is_answered` means a status below 500.
    pub fn end(mut self, is_answered: bool) {
        self.is_answered = Some(is_answered);
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        let tally = &mut self.meter.rare.lock().tally;
        // Saturate, because the counts may have been reset meanwhile.
        tally.asked = tally
            .asked
            .saturating_sub(u64::from(self.is_answered.is_none()));
        tally.failed_too = tally
            .failed_too
            .saturating_sub(u64::from(self.is_answered != Some(false)));
    }
}

impl Default for Meter {
    fn default() -> Self {
        Self::new(String::new())
    }
}

impl Meter {
    pub fn new(fingerprint: String) -> Self {
        Self {
            fingerprint,
            classes: Default::default(),
            buckets: std::array::from_fn(|_| AtomicU32::new(0)),
            micros: AtomicU64::new(0),
            good: AtomicU64::new(0),
            has_visitors: AtomicBool::new(false),
            rare: Mutex::default(),
        }
    }

    /// Records a completed request and its latency.
    pub fn count(&self, class: Class, time: Duration) {
        let micros = micros(time);
        self.classes[class as usize].fetch_add(1, Relaxed);
        self.buckets[bucket(micros)].fetch_add(1, Relaxed);
        self.micros.fetch_add(micros, Relaxed);
    }

    /// Records a cold start with its pull, start and readiness durations.
    pub fn count_cold_start(&self, phases: [Duration; 3]) {
        self.rare.lock().sums.add(&Sums {
            cold_starts: 1,
            cold_micros: phases.map(micros),
            ..Sums::default()
        });
    }

    pub fn count_processor(&self, time: Duration) {
        let sum = &mut self.rare.lock().sums.processor_micros;
        *sum = sum.saturating_add(micros(time));
    }

    /// Drains the counters. The [`Tally`] is not reset.
    pub fn take(&self) -> Sums {
        // Most counters are zero, and a load is cheaper than a swap.
        let take = |counter: &AtomicU32| match counter.load(Relaxed) {
            0 => 0,
            _ => u64::from(counter.swap(0, Relaxed)),
        };
        let buckets = (0..).zip(self.buckets.iter().map(take));
        Sums {
            classes: self.classes.each_ref().map(take),
            times: Histogram(buckets.filter(|(_, count)| *count > 0).collect()),
            micros: self.micros.swap(0, Relaxed),
            ..std::mem::take(&mut self.rare.lock().sums)
        }
    }

    /// Records that the revision receives client requests, not only runs and messages.
    pub fn note_visitor(&self) {
        if !self.has_visitors() {
            self.has_visitors.store(true, Relaxed);
        }
    }

    pub fn has_visitors(&self) -> bool {
        self.has_visitors.load(Relaxed)
    }

    /// Adds a success to the [`Tally`].
    pub fn tally_good(&self) {
        self.good.fetch_add(1, Relaxed);
    }

    /// Adds a failure to the [`Tally`]: a 5xx, a broken connection or a timeout.
    pub fn tally_failure(&self, sender: Sender) {
        let Rare { tally, last, .. } = &mut *self.rare.lock();
        let hash = match sender {
            Sender::Event(_) if last.iter().any(|(known, _)| *known == sender) => return,
            Sender::Event(hash) | Sender::Client(hash) => hash,
        };
        tally.failed += 1;
        if tally.clients.len() < CLIENTS {
            // 16 bits distinguish a few clients without revealing their addresses.
            tally.clients.insert(hash as u16);
        }
        if last.len() as u64 == LAST_ANSWERS {
            last.pop_front();
        }
        last.push_back((sender, self.good.load(Relaxed) + tally.failed));
    }

    /// Records in the [`Tally`] that a failed request is retried on the standby. The retry counts
    /// as failed until it completes, because in an outage both revisions may hang.
    pub fn ask_standby(&self) -> Question<'_> {
        let tally = &mut self.rare.lock().tally;
        tally.asked += 1;
        tally.failed_too += 1;
        Question {
            meter: self,
            is_answered: None,
        }
    }

    pub fn tally(&self) -> Tally {
        Tally {
            good: self.good.load(Relaxed),
            ..self.rare.lock().tally.clone()
        }
    }

    /// Resets the [`Tally`].
    pub fn reset_tally(&self) {
        self.forget_failures();
        self.good.store(0, Relaxed);
    }

    /// Clears the failures in the [`Tally`], keeping the successes.
    pub fn forget_failures(&self) {
        let mut rare = self.rare.lock();
        rare.tally = Tally::default();
        rare.last.clear();
    }

    /// Returns the [`Tally`] as a baseline for the next revision.
    pub fn usual(&self) -> Usual {
        let rare = self.rare.lock();
        let answers = self.good.load(Relaxed) + rare.tally.failed;
        let is_recent = |(_, number): &&(Sender, u64)| number + LAST_ANSWERS > answers;
        Usual {
            answers,
            failed: rare.tally.failed,
            last_failed: rare.last.iter().filter(is_recent).count() as u64,
        }
    }
}

fn micros(time: Duration) -> u64 {
    let seconds = time.as_secs().saturating_mul(1_000_000);
    seconds.saturating_add(u64::from(time.subsec_micros()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_threads_count_while_the_meter_is_emptied_is_taken_once() {
        let (meter, mut all) = (Meter::default(), Sums::default());
        std::thread::scope(|scope| {
            let count =
                || (0..20_000).for_each(|_| meter.count(Class::of(503), Duration::from_micros(7)));
            let threads = [scope.spawn(count), scope.spawn(count)];
            while !threads.iter().all(|thread| thread.is_finished()) {
                all.append(&meter.take());
            }
        });
        all.append(&meter.take());
        assert_eq!(
            (all.errors(), all.times.count(), all.micros),
            (40_000, 40_000, 280_000)
        );
    }

    #[test]
    fn the_attempts_of_one_run_are_one_failure_and_those_of_a_client_are_many() {
        let meter = Meter::default();
        for _ in 0..4 {
            meter.tally_failure(Sender::Event(1));
            meter.tally_failure(Sender::Client(2));
        }
        assert_eq!((meter.tally().failed, meter.tally().clients.len()), (5, 2));
        (0..18).for_each(|_| meter.tally_good());
        assert_eq!((meter.usual().answers, meter.usual().last_failed), (23, 2));
    }
}
