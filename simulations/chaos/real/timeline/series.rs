//! Aggregates the requests of a run into time buckets, which `rows.rs` draws.

use super::super::check::is_good;
use super::super::history::History;

/// Maximum number of time buckets, which keeps each at the minimum visible width of two points.
const BUCKETS_MAX: u64 = 560;

/// The requests that were due in one interval.
#[derive(Debug, Clone, Default)]
pub struct Bucket {
    pub from_ms: u64,
    pub to_ms: u64,
    pub good: usize,
    pub failed: usize,
    /// The p99 latency of successful requests, or `None` if there were none.
    pub p99_ms: Option<u64>,
}

impl Bucket {
    /// Converts a count in this interval to a rate per second.
    pub fn per_second(&self, count: usize) -> f64 {
        count as f64 * 1000.0 / (self.to_ms - self.from_ms).max(1) as f64
    }
}

/// Divides a run into intervals of a second, or longer ones for a long run.
pub fn buckets(history: &History) -> Vec<Bucket> {
    let seconds = history.length_ms.div_ceil(1000).max(1);
    let step = seconds.div_ceil(BUCKETS_MAX) * 1000;
    let count = (seconds * 1000).div_ceil(step) as usize;
    let mut latencies = vec![Vec::new(); count];
    let mut buckets = vec![Bucket::default(); count];
    for request in &history.requests {
        let at = ((request.due_ms / step) as usize).min(count - 1);
        if is_good(&request.answer) {
            latencies[at].push(request.ended_ms.saturating_sub(request.due_ms));
            buckets[at].good += 1;
        } else {
            buckets[at].failed += 1;
        }
    }
    for (at, bucket) in buckets.iter_mut().enumerate() {
        (bucket.from_ms, bucket.to_ms) = (at as u64 * step, (at as u64 + 1) * step);
        bucket.p99_ms = quantile(&mut latencies[at], 99);
    }
    buckets
}

/// Returns the given percentile. Sorts `values` in place.
pub fn quantile(values: &mut [u64], percent: usize) -> Option<u64> {
    values.sort_unstable();
    values
        .get((values.len() * percent / 100).min(values.len().saturating_sub(1)))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_one_of_the_values() {
        assert_eq!(quantile(&mut [], 99), None);
        assert_eq!(quantile(&mut [7], 99), Some(7));
        let mut values: Vec<u64> = (1..=200).rev().collect();
        assert_eq!(
            (quantile(&mut values, 50), quantile(&mut values, 99)),
            (Some(101), Some(199))
        );
    }

    #[test]
    fn buckets_cover_a_run_of_any_length() {
        for length_ms in [0, 1, 61_500, 600_000, 36_000_000] {
            let buckets = buckets(&History {
                length_ms,
                ..History::default()
            });
            assert!(buckets.len() <= BUCKETS_MAX as usize, "{}", buckets.len());
            assert!(buckets.last().is_some_and(|last| last.to_ms >= length_ms));
        }
    }
}
