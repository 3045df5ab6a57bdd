//! The wall clock of a paused tokio runtime, which has only a monotonic clock of its own.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime};

/// The wall-clock time of the current runtime, or `None` if it runs in real time. The daemons of the
/// integration tests contain this code too, and must notice when the system clock is set.
#[expect(clippy::disallowed_methods, reason = "this is where the clock is read")]
pub(super) fn system_time() -> Option<SystemTime> {
    static ORIGIN: LazyLock<(Instant, SystemTime)> =
        LazyLock::new(|| (Instant::now(), SystemTime::now()));

    // tokio does not tell whether it is paused, but if not, its time lies between two real ones.
    let before = Instant::now();
    let now = tokio::time::Instant::now().into_std();
    if (before..=Instant::now()).contains(&now) {
        return None;
    }

    let (origin, wall) = *ORIGIN;
    Some(match now.checked_duration_since(origin) {
        Some(elapsed) => wall + elapsed,
        None => wall - origin.duration_since(now),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::Clock;
    use crate::disk::on_disk;

    #[tokio::test(start_paused = true)]
    async fn both_clocks_follow_a_paused_runtime_also_on_its_blocking_threads() {
        let day = Duration::from_hours(24);
        let clock = Clock::new();
        let start = clock.now();
        std::thread::sleep(Duration::from_millis(5));
        tokio::time::advance(day).await;
        for now in [clock.now(), on_disk(move || clock.now()).await.unwrap()] {
            assert_eq!(now.mono.since(start.mono), day);
            assert_eq!(now.wall.since(start.wall), day);
        }
    }

    #[tokio::test]
    async fn a_runtime_that_is_not_paused_uses_the_system_clock() {
        assert_eq!(system_time(), None);
    }
}
