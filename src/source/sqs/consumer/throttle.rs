//! AIMD concurrency limit for deliveries: grows on success, halves on overload or timeout, and
//! pauses on request.
//!
//! All queues of a source share one throttle.

use std::time::Duration;

use super::Outcome;
use super::backoff::call_delay;
use crate::base::rng::Rng;
use crate::base::time::Mono;

/// Initial concurrency (ten receives), if the source allows it. Slow start doubles it each round,
/// so it matters only for slow requests.
const INITIAL_LIMIT: u32 = 100;

/// The maximum backoff that a response can request, equal to the maximum SQS message delay.
const PAUSE_MAX: Duration = Duration::from_secs(15 * 60);

/// Fixed-point scale of the limit; precise enough for additive increase at maximum concurrency.
const SCALE: u64 = 1_000_000;

/// The adaptive concurrency of one poller.
#[derive(Debug)]
pub(super) struct Throttle {
    max: u32,
    /// Current concurrency limit, in units of 1 / [`SCALE`] messages.
    allowed: u64,
    /// Whether in slow start, doubling each round until the first overload.
    in_slow_start: bool,
    /// Time of the last multiplicative decrease. Earlier deliveries do not trigger another.
    cut: Option<Mono>,
    paused: Option<Mono>,
    /// Number of consecutive delivery rounds in which the component was overloaded or unavailable.
    rejected_rounds: u32,
    rng: Rng,
}

impl Throttle {
    /// Creates a throttle that allows at most `max` concurrent messages.
    pub(super) fn new(max: u32, rng: Rng) -> Self {
        let allowed = u64::from(INITIAL_LIMIT.min(max).max(1)) * SCALE;
        Self {
            max,
            allowed,
            in_slow_start: true,
            cut: None,
            paused: None,
            rejected_rounds: 0,
            rng,
        }
    }

    /// Sets the upper bound of the concurrency limit.
    pub(super) fn set_max(&mut self, max: u32) {
        self.max = max;
    }

    /// How many messages the component may handle at once; at least 1, unless the maximum is 0.
    pub(super) fn allowed(&self) -> u32 {
        u32::try_from(self.allowed / SCALE)
            .unwrap_or(u32::MAX)
            .max(1)
            .min(self.max)
    }

    /// Returns the time until which deliveries are paused, if any.
    pub(super) fn paused(&self) -> Option<Mono> {
        self.paused
    }

    /// Records the outcome of a delivery of `count` messages that began at `started_at`. `pause` is
    /// the backoff requested by the component, or the retry delay for [`Outcome::Unserved`].
    pub(super) fn handle(
        &mut self,
        now: Mono,
        started_at: Mono,
        count: u32,
        outcome: &Outcome,
        pause: Option<Duration>,
    ) {
        let pause = pause.map(|pause| pause.min(PAUSE_MAX));
        let is_new = self.cut.is_none_or(|cut| started_at >= cut);
        match outcome {
            Outcome::Done(_) | Outcome::Rejected | Outcome::Failed => {
                self.rejected_rounds = 0;
                self.grow(count);
                if let Some(pause) = pause {
                    self.pause(now, pause);
                }
            }
            Outcome::TimedOut => self.cut(now, is_new),
            Outcome::Busy(_) | Outcome::Unserved => {
                // Back off only once for a group of concurrent deliveries, although each is
                // rejected individually.
                if is_new {
                    let wait = call_delay(self.rejected_rounds, &mut self.rng);
                    self.rejected_rounds = self.rejected_rounds.saturating_add(1);
                    self.pause(now, wait);
                }
                self.cut(now, is_new);
                if let Some(pause) = pause {
                    self.pause(now, pause);
                }
            }
        }
    }

    fn grow(&mut self, count: u32) {
        let limit = u64::from(self.max) * SCALE;
        let more = if self.in_slow_start {
            SCALE
        } else {
            SCALE * SCALE / self.allowed.max(SCALE)
        };
        self.allowed = (self.allowed + more * u64::from(count)).min(limit.max(SCALE));
    }

    fn cut(&mut self, now: Mono, is_new: bool) {
        if is_new {
            self.allowed = (self.allowed.min(u64::from(self.max) * SCALE) / 2).max(SCALE);
            self.cut = Some(now);
            self.in_slow_start = false;
        }
    }

    fn pause(&mut self, now: Mono, pause: Duration) {
        self.paused = self.paused.max(Some(now.after(pause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::sqs::consumer::BatchReport;

    const SECOND: u64 = 1_000_000_000;

    fn throttle(max: u32) -> Throttle {
        Throttle::new(max, Rng::from_seed(3))
    }

    #[test]
    fn slow_start_then_additive_increase() {
        let mut throttle = throttle(1000);
        let good = Outcome::Done(BatchReport::Good);
        assert_eq!(throttle.allowed(), 100);
        throttle.handle(Mono(1), Mono(0), 100, &good, None);
        assert_eq!(throttle.allowed(), 200);
        throttle.handle(Mono(2), Mono(1), 1, &Outcome::TimedOut, None);
        assert_eq!(throttle.allowed(), 100);
        for _ in 0..101 {
            throttle.handle(Mono(3), Mono(2), 1, &good, None);
        }
        assert_eq!(throttle.allowed(), 101);
    }

    #[test]
    fn decreases_once_per_round_and_never_below_one() {
        let mut throttle = throttle(16);
        for _ in 0..10 {
            throttle.handle(Mono(5), Mono(1), 1, &Outcome::TimedOut, None);
        }
        assert_eq!(
            throttle.allowed(),
            8,
            "ten answers to what began before the cut"
        );
        for at in 6..20 {
            throttle.handle(Mono(at), Mono(at), 1, &Outcome::TimedOut, None);
        }
        assert_eq!(throttle.allowed(), 1);
    }

    #[test]
    fn longest_requested_pause_wins_and_is_capped() {
        let mut throttle = throttle(4);
        let mut busy = |seconds| {
            let pause = Some(Duration::from_secs(seconds));
            throttle.handle(Mono(0), Mono(0), 1, &Outcome::Busy(pause), pause);
            throttle.paused()
        };
        busy(30);
        assert_eq!(busy(5), Some(Mono(30 * SECOND)));
        busy(100_000);
        assert_eq!(throttle.paused(), Some(Mono(900 * SECOND)));
    }

    #[test]
    fn successful_response_can_request_pause() {
        let mut throttle = throttle(4);
        throttle.handle(
            Mono(0),
            Mono(0),
            1,
            &Outcome::Done(BatchReport::Good),
            Some(Duration::from_secs(3)),
        );
        assert_eq!(
            (throttle.allowed(), throttle.paused()),
            (4, Some(Mono(3 * SECOND)))
        );
    }
}
