//! Request metrics per path, in bounded memory.
//!
//! Paths are normalized and then tracked with weighted Space-Saving (Metwally, Agrawal and El Abbadi,
//! "Efficient Computation of Frequent and Top-k Elements in Data Streams", 2005). A request's weight
//! grows with its latency and with failure, so that a scan of many fast paths does not evict the slow
//! and failing ones. A path with more than 1/64 of the total weight is always tracked.

mod template;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_base::time::Mono;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Histogram;
use super::histogram::{BUCKETS, bucket};
use super::meter::micros;
use template::PathTemplate;

/// Length of the sliding window, which advances one slot at a time.
pub const WINDOW: Duration = Duration::from_secs(15 * 60);
const SLOT: Duration = Duration::from_secs(3 * 60);

/// Maximum paths per slot. Each takes about 400 bytes.
const CAPACITY: usize = 64;

/// Fast successes per tick that are all recorded. Beyond that, one in [`SAMPLE_RATIO`] is.
const UNSAMPLED_PER_TICK: u32 = 16;
const SAMPLE_RATIO: u32 = 16;

/// Latency from which a request is exempt from sampling.
const SLOW: Duration = Duration::from_millis(250);

/// A failure weighs as much as this many microseconds of latency.
const FAILURE_WEIGHT: u64 = 10_000_000;

/// The metrics of one path since it was last admitted to the table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathCounters {
    pub errors: u64,
    /// Latency of all requests, including failed ones.
    pub times: Histogram,
}

/// Metrics keyed by method and normalized path.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathSummary(pub BTreeMap<String, PathCounters>);

impl PathSummary {
    /// Merges another interval or node.
    pub fn add(&mut self, other: &Self) {
        for (path, counters) in &other.0 {
            let sum = self.0.entry(path.clone()).or_default();
            sum.errors = sum.errors.saturating_add(counters.errors);
            sum.times.add(&counters.times);
        }
    }
}

/// A method and a path as they appear in the metrics, such as `GET /users/:id`. `path` excludes the query.
pub fn masked(method: &str, path: &str) -> String {
    String::from_utf8_lossy(PathTemplate::new(method, path).as_bytes()).into_owned()
}

/// The path metrics of one component on one node. An idle meter holds no heap memory.
#[derive(Debug, Default)]
pub struct PathMeter {
    /// Fast successes since the last tick.
    fast: AtomicU32,
    current: Mutex<SpaceSaving>,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    current_since: Option<Mono>,
    /// Completed slots with their start times.
    slots: Vec<(Mono, PathSummary)>,
}

impl PathMeter {
    /// Records a request. `path` excludes the query string. A success never waits for a lock, and
    /// only the growth of a slot's table allocates.
    pub fn record(&self, method: &str, path: &str, time: Duration, is_error: bool) {
        let mut count = 1;
        if !is_error && time < SLOW {
            let number = self.fast.fetch_add(1, Relaxed);
            if number >= UNSAMPLED_PER_TICK {
                // Fibonacci hashing, because a fixed stride would alias with periodic traffic.
                if number.wrapping_mul(0x9e37_79b9) > u32::MAX / SAMPLE_RATIO {
                    return;
                }
                count = SAMPLE_RATIO;
            }
        }

        let template = PathTemplate::new(method, path);
        let table = if is_error {
            Some(self.current.lock())
        } else {
            self.current.try_lock()
        };
        if let Some(mut table) = table {
            table.record(&template, micros(time), count, is_error);
        }
    }

    /// Advances the window. Call about once a second.
    pub fn tick(&self, now: Mono) {
        self.fast.store(0, Relaxed);
        let mut history = self.history.lock();
        let since = *history.current_since.get_or_insert(now);
        if now.since(since) < SLOT {
            return;
        }

        history.current_since = Some(now);
        let table = std::mem::take(&mut *self.current.lock());
        history.slots.push((since, table.summary()));
        history
            .slots
            .retain(|(since, slot)| !slot.0.is_empty() && now.since(*since) < WINDOW);
        history.slots.shrink_to_fit();
    }

    /// Returns the metrics of the last [`WINDOW`].
    pub fn summary(&self) -> PathSummary {
        let history = self.history.lock();
        let current = self.current.lock().clone();
        let mut summary = current.summary();
        for (_, slot) in &history.slots {
            summary.add(slot);
        }
        summary
    }
}

#[derive(Debug, Clone, Default)]
struct SpaceSaving {
    /// The hash and weight of each entry, stored apart so that scans touch few cache lines.
    index: Vec<(u64, u64)>,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone)]
struct Entry {
    template: PathTemplate,
    errors: u64,
    buckets: [u32; BUCKETS],
}

impl SpaceSaving {
    fn record(&mut self, template: &PathTemplate, micros: u64, count: u32, is_error: bool) {
        let hash = hash64(template.as_bytes());
        let known = self.index.iter().position(|(known, _)| *known == hash);
        let at = known.unwrap_or_else(|| self.admit(hash, template));

        let added = micros.saturating_add(if is_error { FAILURE_WEIGHT } else { 1 });
        let weight = &mut self.index[at].1;
        let entry = &mut self.entries[at];
        *weight = weight.saturating_add(added.saturating_mul(count.into()));
        entry.errors += u64::from(is_error);
        let requests = &mut entry.buckets[bucket(micros)];
        *requests = requests.saturating_add(count);
    }

    /// Adds a path, evicting the lightest one if necessary. The new path inherits the evicted weight
    /// but not the counters, so it never shows another path's errors.
    fn admit(&mut self, hash: u64, template: &PathTemplate) -> usize {
        let entry = Entry {
            template: template.clone(),
            errors: 0,
            buckets: [0; BUCKETS],
        };
        if self.entries.len() < CAPACITY {
            self.index.push((hash, 0));
            self.entries.push(entry);
            return self.entries.len() - 1;
        }

        let lightest = (0..CAPACITY)
            .min_by_key(|at| self.index[*at].1)
            .unwrap_or(0);
        self.index[lightest].0 = hash;
        self.entries[lightest] = entry;
        lightest
    }

    fn summary(self) -> PathSummary {
        let paths = self.entries.into_iter().map(|entry| {
            let buckets = (0..).zip(entry.buckets.map(u64::from));
            let counters = PathCounters {
                errors: entry.errors,
                times: Histogram(buckets.filter(|(_, count)| *count > 0).collect()),
            };
            (
                String::from_utf8_lossy(entry.template.as_bytes()).into_owned(),
                counters,
            )
        });
        PathSummary(paths.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(1);

    #[test]
    fn slow_and_failing_paths_survive_a_scan_of_distinct_paths() {
        let meter = PathMeter::default();
        for number in 0..20_000 {
            if number % 2000 == 1999 {
                meter.record("POST", "/pay", FAST, true);
                meter.record("GET", "/report", Duration::from_secs(2), false);
            }
            let letters = number.to_string().into_bytes().into_iter();
            let path: String = letters
                .map(|digit| char::from(digit - b'0' + b'a'))
                .collect();
            meter.record("GET", &path, FAST, false);
        }
        let paths = meter.summary().0;
        assert_eq!(paths.len(), CAPACITY);
        assert_eq!(paths["POST /pay"].errors, 10);
        assert_eq!(paths["GET /report"].times.count(), 10);
    }

    #[test]
    fn sampling_estimates_periodic_traffic() {
        let meter = PathMeter::default();
        let paths = ["/a", "/b", "/c", "/d"];
        for path in paths.iter().cycle().take(20_000) {
            meter.record("GET", path, FAST, false);
        }
        for path in paths {
            let count = meter.summary().0[&format!("GET {path}")].times.count();
            assert!(count.abs_diff(5000) < 250, "{path}: {count}");
        }
    }

    #[test]
    fn requests_expire_after_the_window() {
        let meter = PathMeter::default();
        meter.record("GET", "/", FAST, true);
        let minutes = (100..130).filter(|minute| {
            meter.tick(Mono(0).after(Duration::from_secs(minute * 60)));
            !meter.summary().0.is_empty()
        });
        assert_eq!(minutes.count(), 15);
    }
}
