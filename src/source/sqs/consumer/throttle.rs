//! Adapts how many messages the component handles at once: more while it succeeds, half as many
//! when it is busy or does not respond in time, and none while it has asked for a pause.
//!
//! All queues of a source share one throttle.

use std::time::Duration;

use super::Outcome;
use super::backoff::call_delay;
use crate::base::rng::Rng;
use crate::base::time::Mono;

/// The initial concurrency, if the source allows it: ten receives. It doubles with each round of
/// successes, so it only matters for slow requests; and a component that can handle less will say
/// so.
const FIRST: u32 = 100;

/// The longest pause that a response can ask for: the longest delay of an SQS message.
const PAUSE_MAX: Duration = Duration::from_secs(15 * 60);

/// The unit of the concurrency is a millionth of a message: fine enough to add one message per
/// round at the highest concurrency.
const PARTS: u64 = 1_000_000;

/// The adaptive concurrency of one poller.
#[derive(Debug)]
pub(super) struct Throttle {
    max: u32,
    /// In units of 1 / [`PARTS`].
    allowed: u64,
    /// Doubles with each round of successes until the first failure.
    is_fast: bool,
    /// When it was last halved. Deliveries that began earlier say nothing new.
    cut: Option<Mono>,
    paused: Option<Mono>,
    /// How many rounds in a row were rejected.
    refused: u32,
    rng: Rng,
}

impl Throttle {
    /// At most `max` messages at once.
    pub(super) fn new(max: u32, rng: Rng) -> Self {
        let allowed = u64::from(FIRST.min(max).max(1)) * PARTS;
        Self {
            max,
            allowed,
            is_fast: true,
            cut: None,
            paused: None,
            refused: 0,
            rng,
        }
    }

    /// Changes the maximum.
    pub(super) fn set_max(&mut self, max: u32) {
        self.max = max;
    }

    /// How many messages the component may handle at once; at least 1, unless the maximum is 0.
    pub(super) fn allowed(&self) -> u32 {
        u32::try_from(self.allowed / PARTS)
            .unwrap_or(u32::MAX)
            .max(1)
            .min(self.max)
    }

    /// Nothing may be delivered before this time.
    pub(super) fn paused(&self) -> Option<Mono> {
        self.paused
    }

    /// The outcome of a delivery of `count` messages that began at `begun`. `pause` is what the
    /// component asked for; for [`Outcome::Unserved`] it is when to try again.
    pub(super) fn handle(
        &mut self,
        now: Mono,
        begun: Mono,
        count: u32,
        outcome: &Outcome,
        pause: Option<Duration>,
    ) {
        let pause = pause.map(|pause| pause.min(PAUSE_MAX));
        let is_new = self.cut.is_none_or(|cut| begun >= cut);
        match outcome {
            Outcome::Done(_) | Outcome::Refused | Outcome::Failed => {
                self.refused = 0;
                self.grow(count);
                if let Some(pause) = pause {
                    self.pause(now, pause);
                }
            }
            Outcome::TimedOut => self.cut(now, is_new),
            Outcome::Busy(_) | Outcome::Unserved => {
                // All messages of a round are rejected one by one: pause once for all of them.
                if is_new {
                    let wait = call_delay(self.refused, &mut self.rng);
                    self.refused = self.refused.saturating_add(1);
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
        let limit = u64::from(self.max) * PARTS;
        let more = if self.is_fast {
            PARTS
        } else {
            PARTS * PARTS / self.allowed.max(PARTS)
        };
        self.allowed = (self.allowed + more * u64::from(count)).min(limit.max(PARTS));
    }

    fn cut(&mut self, now: Mono, is_new: bool) {
        if is_new {
            self.allowed = (self.allowed.min(u64::from(self.max) * PARTS) / 2).max(PARTS);
            self.cut = Some(now);
            self.is_fast = false;
        }
    }

    fn pause(&mut self, now: Mono, pause: Duration) {
        self.paused = self.paused.max(Some(now.after(pause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::sqs::consumer::Report;

    const SECOND: u64 = 1_000_000_000;

    fn throttle(max: u32) -> Throttle {
        Throttle::new(max, Rng::from_seed(3))
    }

    #[test]
    fn it_doubles_until_the_first_bad_answer_and_then_grows_by_one_a_round() {
        let mut throttle = throttle(1000);
        let good = Outcome::Done(Report::Good);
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
    fn one_round_cuts_once_and_never_below_one() {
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
    fn the_longest_pause_that_was_asked_for_holds_and_has_a_bound() {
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
    fn a_good_answer_may_ask_for_a_pause_too() {
        let mut throttle = throttle(4);
        throttle.handle(
            Mono(0),
            Mono(0),
            1,
            &Outcome::Done(Report::Good),
            Some(Duration::from_secs(3)),
        );
        assert_eq!(
            (throttle.allowed(), throttle.paused()),
            (4, Some(Mono(3 * SECOND)))
        );
    }
}
