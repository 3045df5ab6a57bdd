//! The only place that reads clocks and system randomness. All other code gets the values as
//! arguments.
//!
//! With the feature `test-util`, both clocks follow a tokio runtime whose time is paused.

#[cfg(feature = "test-util")]
mod paused;

use std::time::{SystemTime, UNIX_EPOCH};

use maelstrom_base::time::{Mono, Now, Wall};
use tokio::time::Instant;

/// Source of monotonic and wall-clock time.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock {
    #[expect(clippy::disallowed_methods, reason = "this is where the clock is read")]
    pub fn new() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "this is where the clock is read")]
    pub fn mono(&self) -> Mono {
        let elapsed = Instant::now().saturating_duration_since(self.start);
        // Add one nanosecond, because a zero `Mono` is the sentinel for "never".
        Mono(
            u64::try_from(elapsed.as_nanos())
                .unwrap_or(u64::MAX)
                .saturating_add(1),
        )
    }

    #[expect(clippy::disallowed_methods, reason = "this is where the clock is read")]
    pub fn wall() -> Wall {
        let now = SystemTime::now();
        #[cfg(feature = "test-util")]
        let now = paused::system_time().unwrap_or(now);
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Wall(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// The time since the machine booted, including suspensions. All processes agree on it.
    pub fn uptime() -> std::time::Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        time.try_into().unwrap_or_default()
    }

    pub fn now(&self) -> Now {
        Now {
            mono: self.mono(),
            wall: Self::wall(),
        }
    }

    /// Waits until `deadline`, or forever if it is `None`.
    pub async fn sleep_until(self, deadline: Option<Mono>) {
        match deadline {
            Some(deadline) => tokio::time::sleep_until(self.instant(deadline)).await,
            None => std::future::pending().await,
        }
    }

    /// Converts `deadline` to the time that tokio's timers use.
    pub fn instant(&self, deadline: Mono) -> Instant {
        self.start + std::time::Duration::from_nanos(deadline.0)
    }
}

/// A random seed from the system.
///
/// # Errors
/// The system provides no randomness.
pub fn seed() -> std::io::Result<u64> {
    use std::io::Read as _;
    let mut bytes = [0; 8];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
