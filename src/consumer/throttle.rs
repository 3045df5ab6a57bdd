//! AIMD concurrency limit for deliveries: grows on success, halves on overload or timeout, and
//! pauses on request or while every delivery fails.
//!
//! All queues of a source share one throttle.

use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;

use super::backoff::call_delay;
use super::{BatchReport, Outcome};

/// Initial concurrency (ten receives), if the source allows it. Slow start doubles it each round,
/// so it matters only for slow requests.
const INITIAL_LIMIT: u32 = 100;

/// The maximum backoff that a response can request, equal to the maximum SQS message delay.
const PAUSE_MAX: Duration = Duration::from_secs(15 * 60);

/// Failed deliveries of new messages in a row from which the component is blamed, not the messages.
const FAILURES_MAX: u32 = 5;

/// Fixed-point scale of the limit; precise enough for additive increase at maximum concurrency.
const SCALE: u64 = 1_000_000;

/// A delivery in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Delivery {
    pub(super) started_at: Mono,
    pub(super) messages: usize,
    /// Whether a message is on its first receive. Only then is a failure news about the component.
    pub(super) is_first: bool,
}

/// The adaptive concurrency of one poller.
#[derive(Debug)]
pub(super) struct Throttle {
    max: u32,
    /// Current concurrency limit, in units of 1 / [`SCALE`] deliveries.
    allowed: u64,
    /// Whether in slow start, doubling each round until the next overload.
    in_slow_start: bool,
    /// Time of the last multiplicative decrease. Earlier deliveries do not trigger another.
    cut: Option<Mono>,
    paused: Option<Mono>,
    /// Number of consecutive delivery rounds in which the component was overloaded or unavailable.
    rejected_rounds: u32,
    /// Failed deliveries of new messages since the last success.
    failures: u32,
    rng: Rng,
}

impl Throttle {
    /// Creates a throttle that allows at most `max` concurrent deliveries.
    pub(super) fn new(max: u32, rng: Rng) -> Self {
        let allowed = u64::from(INITIAL_LIMIT.min(max).max(1)) * SCALE;
        Self {
            max,
            allowed,
            in_slow_start: true,
            cut: None,
            paused: None,
            rejected_rounds: 0,
            failures: 0,
            rng,
        }
    }

    /// Sets the upper bound of the concurrency limit.
    pub(super) fn set_max(&mut self, max: u32) {
        self.max = max;
    }

    /// How many deliveries may run at once; at least 1, unless the maximum is 0.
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

    /// Whether every delivery fails. Each attempt brings a message closer to the dead-letter queue,
    /// so the component is then probed with one at a time.
    pub(super) fn is_failing(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Records the outcome of a delivery. `pause` is the backoff requested by the component, or the
    /// retry delay for [`Outcome::Unserved`].
    pub(super) fn handle(
        &mut self,
        now: Mono,
        delivery: Delivery,
        outcome: &Outcome,
        pause: Option<Duration>,
    ) {
        if let Some(pause) = pause {
            self.pause(now, pause.min(PAUSE_MAX));
        }

        let is_success = match outcome {
            Outcome::Done(BatchReport::Good) => true,
            Outcome::Done(BatchReport::Failed(ids)) => ids.len() < delivery.messages,
            Outcome::Done(BatchReport::Malformed)
            | Outcome::Rejected
            | Outcome::Failed
            | Outcome::TimedOut
            | Outcome::Busy(_)
            | Outcome::Unserved => false,
        };
        if is_success {
            self.rejected_rounds = 0;
            self.failures = 0;
            return self.grow();
        }

        let is_busy = matches!(outcome, Outcome::Busy(_) | Outcome::Unserved);
        if delivery.is_first && !is_busy {
            self.failures = self.failures.saturating_add(1);
        }

        // React only once to a group of concurrent deliveries, although each fails individually.
        if self.cut.is_none_or(|cut| delivery.started_at >= cut) {
            if is_busy || self.is_failing() {
                let wait = call_delay(self.rejected_rounds, &mut self.rng);
                self.rejected_rounds = self.rejected_rounds.saturating_add(1);
                self.pause(now, wait);
            }
            if self.is_failing() {
                self.cut(now, 0);
            } else if is_busy || *outcome == Outcome::TimedOut {
                self.cut(now, self.allowed.min(u64::from(self.max) * SCALE) / 2);
            }
        }
    }

    fn grow(&mut self) {
        let limit = u64::from(self.max) * SCALE;
        let more = if self.in_slow_start {
            SCALE
        } else {
            SCALE * SCALE / self.allowed.max(SCALE)
        };
        self.allowed = (self.allowed + more).min(limit.max(SCALE));
    }

    /// Lowers the limit. From the minimum it restarts in slow start, as TCP does after a timeout.
    fn cut(&mut self, now: Mono, allowed: u64) {
        self.allowed = allowed.max(SCALE);
        self.cut = Some(now);
        self.in_slow_start = allowed <= SCALE;
    }

    fn pause(&mut self, now: Mono, pause: Duration) {
        self.paused = self.paused.max(Some(now.after(pause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn throttle(max: u32) -> Throttle {
        Throttle::new(max, Rng::from_seed(3))
    }

    /// A redelivery of one message.
    fn began(at: u64) -> Delivery {
        Delivery {
            started_at: Mono(at),
            messages: 1,
            is_first: false,
        }
    }

    #[test]
    fn only_failures_of_new_messages_in_a_row_slow_the_poller_down() {
        let mut throttle = throttle(10);
        let good = Outcome::Done(BatchReport::Good);
        let first = |at| Delivery {
            is_first: true,
            ..began(at)
        };
        for at in 0..100 {
            let outcome = if at % 5 == 4 { &good } else { &Outcome::Failed };
            throttle.handle(Mono(at), first(at), outcome, None);
        }
        for at in 100..200 {
            throttle.handle(Mono(at), began(at), &Outcome::Failed, None);
        }
        assert_eq!((throttle.allowed(), throttle.paused()), (10, None));
        for at in 200..205 {
            throttle.handle(Mono(at), first(at), &Outcome::Rejected, None);
        }
        assert!(throttle.allowed() == 1 && throttle.paused().is_some());
        for at in 205..214 {
            throttle.handle(Mono(at), first(at), &good, None);
        }
        assert_eq!(throttle.allowed(), 10);
    }

    #[test]
    fn slow_start_then_additive_increase() {
        let mut throttle = throttle(1000);
        let good = Outcome::Done(BatchReport::Good);
        assert_eq!(throttle.allowed(), 100);
        for _ in 0..100 {
            throttle.handle(Mono(1), began(0), &good, None);
        }
        assert_eq!(throttle.allowed(), 200);
        throttle.handle(Mono(2), began(1), &Outcome::TimedOut, None);
        assert_eq!(throttle.allowed(), 100);
        for _ in 0..101 {
            throttle.handle(Mono(3), began(2), &good, None);
        }
        assert_eq!(throttle.allowed(), 101);
    }

    #[test]
    fn decreases_once_per_round_and_never_below_one() {
        let mut throttle = throttle(16);
        for _ in 0..10 {
            throttle.handle(Mono(5), began(1), &Outcome::TimedOut, None);
        }
        assert_eq!(
            throttle.allowed(),
            8,
            "ten answers to what began before the cut"
        );
        for at in 6..20 {
            throttle.handle(Mono(at), began(at), &Outcome::TimedOut, None);
        }
        assert_eq!(throttle.allowed(), 1);
    }

    #[test]
    fn longest_requested_pause_wins_and_is_capped() {
        let mut throttle = throttle(4);
        let mut busy = |seconds| {
            let pause = Some(Duration::from_secs(seconds));
            throttle.handle(Mono(0), began(0), &Outcome::Busy(pause), pause);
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
            began(0),
            &Outcome::Done(BatchReport::Good),
            Some(Duration::from_secs(3)),
        );
        assert_eq!(
            (throttle.allowed(), throttle.paused()),
            (4, Some(Mono(3 * SECOND)))
        );
    }
}
