//! Retry backoff for messages and SQS calls.

use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_base::time::Backoff;

/// Maximum redelivery delay; matches the SQS delay limit.
const REDELIVERY_DELAY_MAX: Duration = Duration::from_secs(15 * 60);

/// Retry backoff for failed calls. The initial delay is unnoticeable but long enough for a
/// throttled service. The cap is a third of the shortest visibility timeout, so that an extension
/// still arrives in time.
const CALL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// Returns the redelivery delay: exponential from `first` with ±25% jitter, capped at 15 minutes.
pub(crate) fn backoff(first: Duration, receives: u32, rng: &mut Rng) -> Duration {
    // Cap the exponent: 2^16 seconds already far exceeds `REDELIVERY_DELAY_MAX`.
    let doubled = first.saturating_mul(1 << receives.saturating_sub(1).min(16));
    let capped = doubled.min(REDELIVERY_DELAY_MAX);
    (capped * 3 / 4 + jitter(capped / 2, rng)).min(REDELIVERY_DELAY_MAX)
}

/// Returns the backoff for a call already retried `tries` times.
pub(super) fn call_delay(tries: u32, rng: &mut Rng) -> Duration {
    CALL_BACKOFF.pause(tries.saturating_add(1), rng.next_u64())
}

fn jitter(bound: Duration, rng: &mut Rng) -> Duration {
    Duration::from_nanos(rng.below(u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_backoff_doubles_up_to_15_minutes() {
        let mut rng = Rng::from_seed(1);
        for (receives, seconds) in [
            (0, 10),
            (1, 10),
            (2, 20),
            (3, 40),
            (7, 640),
            (8, 900),
            (9, 900),
            (u32::MAX, 900),
        ] {
            for _ in 0..100 {
                let wait = backoff(Duration::from_secs(10), receives, &mut rng).as_secs_f64();
                let low = f64::from(seconds) * 0.75;
                let high = (f64::from(seconds) * 1.25).min(900.0);
                assert!((low..=high).contains(&wait), "{receives}: {wait}");
            }
        }
    }

    #[test]
    fn the_delay_of_a_call_is_never_zero_and_at_most_a_third_of_the_shortest_visibility_timeout() {
        let mut rng = Rng::from_seed(2);
        for tries in [0, 1, 5, u32::MAX] {
            let wait = call_delay(tries, &mut rng);
            assert!(
                wait >= CALL_BACKOFF.first / 2 && wait <= CALL_BACKOFF.most,
                "{tries}: {wait:?}"
            );
        }
    }
}
