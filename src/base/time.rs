//! Time types. State machines take a [`Now`] as an argument; no clock is read here.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// A monotonic timestamp, in nanoseconds since process (or simulation) start. Meaningless outside
/// the process that created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Mono(pub u64);

impl Mono {
    /// Adds a duration, saturating at the maximum (584 years).
    #[must_use]
    pub fn after(self, after: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX)),
        )
    }

    /// Time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A wall-clock timestamp, in milliseconds since the Unix epoch. May jump in either direction.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Wall(pub u64);

impl Wall {
    /// Adds a duration, saturating on overflow.
    #[must_use]
    pub fn after(self, after: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(after.as_millis()).unwrap_or(u64::MAX)),
        )
    }

    /// Time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Parses RFC 3339 with any offset. Returns `None` if malformed or before 1970.
    pub fn parse(text: &str) -> Option<Self> {
        let at: Timestamp = text.trim().parse().ok()?;
        u64::try_from(at.as_millisecond()).ok().map(Self)
    }
}

/// RFC 3339 in UTC. `{}` writes a fraction only if there is one, `{:.3}` always milliseconds.
impl fmt::Display for Wall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Timestamp::from(*self).fmt(f)
    }
}

/// Saturates at the maximum timestamp, in the year 9999.
impl From<Wall> for Timestamp {
    fn from(at: Wall) -> Self {
        let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
        Self::from_millisecond(millis).unwrap_or(Self::MAX)
    }
}

/// Exponential backoff with equal jitter: half of each delay is random, to avoid synchronized
/// retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// Maximum delay after the first failure.
    pub first: Duration,
    /// Upper bound on all delays.
    pub most: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, most: Duration) -> Self {
        Self { first, most }
    }

    /// The delay after `failures` consecutive failures. `random` supplies the jitter.
    #[must_use]
    pub fn pause(self, failures: u32, random: u64) -> Duration {
        let factor = 1 << failures.saturating_sub(1).min(31);
        let half = self.first.saturating_mul(factor).min(self.most) / 2;
        let more = (half.as_nanos() * u128::from(random)) >> 64;
        half + Duration::from_nanos(u64::try_from(more).unwrap_or(0))
    }
}

/// Monotonic and wall-clock time, sampled together once per tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic time, for measurements and deadlines.
    pub mono: Mono,
    /// Wall-clock time, for user-facing timestamps and hybrid logical clocks.
    pub wall: Wall,
}

impl Now {
    /// Time elapsed since `earlier`, taking the larger of both clocks, because the monotonic clock
    /// stops during system suspend.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.mono
            .since(earlier.mono)
            .max(self.wall.since(earlier.wall))
    }
}

/// A duration in whole milliseconds, saturating.
#[must_use]
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_time_round_trips_through_rfc3339() {
        let at = Wall(1_700_000_000_120);
        assert_eq!(format!("{at:.3}"), "2023-11-14T22:13:20.120Z");
        assert_eq!(Wall::parse(&at.to_string()), Some(at));
        assert_eq!(Wall(0).to_string(), "1970-01-01T00:00:00Z");
        assert_eq!(format!("{:.3}", Wall(u64::MAX)), "9999-12-30T22:00:00.999Z");
        assert_eq!(Wall::parse("yesterday"), None);
        assert_eq!(Wall::parse("1969-12-31T23:59:59Z"), None);
    }

    #[test]
    fn backoff_doubles_up_to_cap_with_equal_jitter() {
        let backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        for (failures, most) in [
            (0, 100),
            (1, 100),
            (2, 200),
            (3, 400),
            (4, 500),
            (u32::MAX, 500),
        ] {
            let most = Duration::from_millis(most);
            assert_eq!(backoff.pause(failures, 0), most / 2);
            assert_eq!(backoff.pause(failures, 1 << 63), most * 3 / 4);
            assert!(backoff.pause(failures, u64::MAX) < most);
        }
    }
}
