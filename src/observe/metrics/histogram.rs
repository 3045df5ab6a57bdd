//! Log-scale latency histogram with ten buckets per decade, from 100 microseconds to 1,000 seconds.
//!
//! Unlike percentiles, histograms can be merged across nodes. Percentile error is at most 13 %.
//! Prometheus's usual bounds (1, 2.5, 5) coincide with bucket bounds.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) const BUCKETS: usize = 71;

/// Inclusive upper bound of each bucket in microseconds. The last bucket also holds all larger
/// values.
const BUCKET_BOUNDS: [u64; BUCKETS] = {
    const STEPS: [u64; 10] = [100, 125, 160, 200, 250, 315, 400, 500, 630, 800];
    let mut limits = [0; BUCKETS];
    let mut index = 0;
    while index < BUCKETS {
        limits[index] = STEPS[index % 10] * 10_u64.pow(index as u32 / 10);
        index += 1;
    }
    limits
};

/// Returns the bucket index for a latency in microseconds.
pub(super) fn bucket(micros: u64) -> usize {
    BUCKET_BOUNDS[..BUCKETS - 1].partition_point(|limit| *limit < micros)
}

/// A sparse histogram: sorted non-empty buckets with their counts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Histogram(pub(super) Vec<(u8, u64)>);

impl Histogram {
    pub(crate) fn add(&mut self, other: &Self) {
        for &(bucket, count) in &other.0 {
            match self.0.binary_search_by_key(&bucket, |(known, _)| *known) {
                Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
                Err(at) => self.0.insert(at, (bucket, count)),
            }
        }
    }

    pub fn count(&self) -> u64 {
        self.count_up_to(Duration::MAX)
    }

    /// Counts the samples in buckets whose upper bound is at most `limit`.
    pub fn count_up_to(&self, limit: Duration) -> u64 {
        let is_within = |bucket: u8| u128::from(limit_of(bucket)) <= limit.as_micros();
        let within = self.0.iter().filter(|(bucket, _)| is_within(*bucket));
        within.fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Estimates a quantile, such as 0.95. Returns zero if the histogram is empty.
    pub fn quantile(&self, quantile: f64) -> Duration {
        let mut left = self.count() as f64 * quantile;
        for &(bucket, count) in &self.0 {
            if left <= count as f64 {
                let from = bucket.checked_sub(1).map_or(0, limit_of);
                let within = (limit_of(bucket) - from) as f64 * left / count as f64;
                return Duration::from_micros(from + within as u64);
            }
            left -= count as f64;
        }
        Duration::ZERO
    }
}

/// Returns a bucket's upper bound. Clamps the index, which may come from a file or a peer.
fn limit_of(bucket: u8) -> u64 {
    BUCKET_BOUNDS[usize::from(bucket).min(BUCKETS - 1)]
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let found =
            [0, 100, 101, 2_500, 2_501, u64::MAX].map(|micros| BUCKET_BOUNDS[bucket(micros)]);
        assert_eq!(found, [100, 100, 125, 2_500, 3_150, 1_000_000_000]);
    }

    #[test]
    fn percentiles_of_added_histograms_are_near_the_true_ones() {
        let mut all = Histogram::default();
        (1..=1000).for_each(|millis| all.add(&sums(1, millis, 0).times));
        for (share, millis) in [(0.5, 500.0), (0.95, 950.0), (0.07, 70.0)] {
            let found = all.quantile(share).as_secs_f64() * 1e3;
            assert!((found / millis - 1.0).abs() < 0.02, "{share}: {found}");
        }
        assert_eq!(all.count_up_to(Duration::from_millis(250)), 250);
        assert_eq!(Histogram::default().quantile(0.5), Duration::ZERO);
    }
}
