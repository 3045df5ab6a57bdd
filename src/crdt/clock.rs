//! Hybrid logical clock: combines wall time with a counter for strictly increasing timestamps.
//!
//! Wall time is passed in as an argument.

use std::fmt;

use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Wall;

/// Width of the logical counter in an [`Hlc`]. The other 48 bits hold milliseconds, up to the year
/// 10889.
const COUNTER_BITS: u32 = 16;

/// The largest representable millisecond value.
const MS_MAX: u64 = u64::MAX >> COUNTER_BITS;

/// A timestamp of a hybrid logical clock: 48 bits of milliseconds since 1970 UTC, 16 bits of
/// counter. Ordered like a number. Zero stands for "never".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(pub u64);

impl Hlc {
    /// The last valid timestamp, in the year 6429: half of the range. A clock beyond it is broken,
    /// and a row written at the very end of the range could never be overwritten.
    pub(crate) const LAST: Self = Self(u64::MAX >> 1);

    /// The first timestamp of a millisecond, capped at the end of the range.
    #[must_use]
    pub(crate) fn from_wall(wall: Wall) -> Self {
        Self(wall.0.min(MS_MAX) << COUNTER_BITS)
    }

    #[must_use]
    pub fn wall(self) -> Wall {
        Wall(self.0 >> COUNTER_BITS)
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}",
            self.wall().0,
            self.0 & ((1 << COUNTER_BITS) - 1)
        )
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// A node's hybrid logical clock. Remote timestamps advance it only when this node overwrites the
/// rows that carry them, so that one node's skewed clock does not spread to the whole cluster.
///
/// Invariant: timestamps are strictly increasing, even across restarts if the clock is restored
/// from the last persisted timestamp.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    last: Hlc,
}

impl Clock {
    /// A clock that continues after `high_water`, the greatest timestamp known to have been issued.
    #[must_use]
    pub(crate) fn new(high_water: Hlc) -> Self {
        Self { last: high_water }
    }

    /// The greatest timestamp issued so far, to be made durable.
    #[must_use]
    pub(crate) fn last(&self) -> Hlc {
        self.last
    }

    /// Issues a timestamp later than all earlier ones and than `seen`, the latest timestamp in the
    /// rows to be overwritten. More than 65,536 timestamps in one millisecond run into the next.
    /// Returns `None` beyond [`Hlc::LAST`]; the clock is unchanged then.
    pub(crate) fn tick(&mut self, now: Wall, seen: Hlc) -> Option<Hlc> {
        if mutants::is(Mutant::ClockNotRaised) {
            self.last = Hlc(self.last.0 + 1).max(Hlc::from_wall(now));
            return Some(self.last);
        }

        let next = Hlc(self.last.max(seen).0.saturating_add(1)).max(Hlc::from_wall(now));
        if next > Hlc::LAST {
            return None;
        }
        self.last = next;
        Some(next)
    }

    /// Advances the clock to a timestamp that this node issued earlier, however far ahead it is.
    pub fn restore(&mut self, known: Hlc) {
        self.last = self.last.max(known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tick(clock: &mut Clock, now: u64) -> String {
        clock
            .tick(Wall(now), Hlc::default())
            .expect("a moment")
            .to_string()
    }

    #[test]
    fn clock_is_monotonic_when_wall_clock_goes_back() {
        let mut clock = Clock::default();
        assert_eq!(
            (tick(&mut clock, 1000), tick(&mut clock, 1)),
            ("1000.0".to_owned(), "1000.1".to_owned())
        );
    }

    #[test]
    fn clock_resumes_after_high_water_mark() {
        assert_eq!(
            tick(&mut Clock::new(Hlc::from_wall(Wall(5000))), 10),
            "5000.1"
        );
    }

    #[test]
    fn a_counter_that_overflows_rolls_into_the_next_millisecond() {
        assert_eq!(tick(&mut Clock::new(Hlc((7 << 16) | 0xffff)), 7), "8.0");
    }

    #[test]
    fn a_write_is_later_than_what_it_overwrites_however_far_ahead_that_was() {
        let mut clock = Clock::default();
        let seen = Hlc::from_wall(Wall(90_000_000));
        assert!(clock.tick(Wall(1000), seen) > Some(seen));
    }

    #[test]
    fn clock_recovers_from_out_of_range_wall_time() {
        let mut clock = Clock::default();
        assert_eq!(clock.tick(Wall(u64::MAX), Hlc::default()), None);
        assert_eq!(clock.tick(Wall(1000), Hlc(u64::MAX)), None);
        assert_eq!(tick(&mut clock, 1000), "1000.0");
    }
}
