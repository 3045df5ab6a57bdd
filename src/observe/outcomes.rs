//! Request outcomes as clients experience them, counted once, on the node where a request enters.
//!
//! A proxy cannot tell a hung request from a long poll, or a stalled body from an idle stream. The
//! tracker therefore learns which URLs normally complete quickly: see [`Expectation`].

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::hash::hash64;

/// Number of ticks, one per second, after which a wait is overdue.
pub const OVERDUE_TICKS: u32 = 10;
/// [`OVERDUE_TICKS`] as a duration.
pub const OVERDUE: Duration = Duration::from_secs(OVERDUE_TICKS as u64);

/// Time without a failure after which a problem is resolved even without successful requests.
pub(super) const FAILURE_EXPIRY: Duration = Duration::from_secs(90);

/// Consecutive fast responses after which a slow URL counts as fast again. A long poll also
/// returns immediately whenever it has data.
const FAST_STREAK: u8 = 16;

/// The expected duration of a request, based on earlier successful requests for its URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expectation {
    /// Shorter than [`OVERDUE`], so a missing response is a failure.
    Fast,
    /// The URL has not succeeded yet.
    Unknown,
    /// A long poll, upload or job, which is never overdue.
    Slow,
}

/// A hash bucket of URLs, which bounds the memory per component.
#[derive(Debug, Clone, Copy, Default)]
pub struct UrlBucket(u8);

impl UrlBucket {
    pub fn of(path_and_query: &str) -> Self {
        Self(hash64(path_and_query.as_bytes()) as u8)
    }
}

/// Requests without a complete response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unanswered {
    /// Requests that were expected to be fast.
    pub unexpected: u64,
    /// Requests that may be long polls.
    pub ambiguous: u64,
}

/// The outcomes of one tick.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub succeeded: u64,
    /// Requests that got a 5xx, a proxy error or a truncated body.
    pub failed: u64,
    pub shed: u64,
    /// Requests whose client disconnected while waiting.
    pub abandoned: Unanswered,
    /// Gauge of the requests that have been waiting for at least [`OVERDUE`].
    pub overdue: Unanswered,
    /// The reason for one of the failures.
    pub error: Option<String>,
    /// The limit at which one of the requests was shed.
    pub limit: Option<String>,
}

/// The outcome counters of one component on one node. The success path is lock-free.
#[derive(Debug)]
pub struct OutcomeTracker {
    tick: AtomicU32,
    succeeded: AtomicU64,
    /// Per [`UrlBucket`]: 0 if unknown, else 1 plus the fast responses missing from [`FAST_STREAK`].
    urls: [AtomicU8; 256],
    fast: WaitWheel,
    unknown: WaitWheel,
    slow_path: Mutex<Outcomes>,
}

/// A wait in progress. Must be passed to [`OutcomeTracker::end_wait`].
#[derive(Debug)]
#[must_use]
pub struct Wait {
    expectation: Expectation,
    tick: u32,
}

/// Counts waits by age without a timer per request, like a timing wheel.
#[derive(Debug)]
struct WaitWheel {
    /// A tick in the high half, and the number of waits that began in it in the low half.
    slots: [AtomicU64; OVERDUE_TICKS as usize],
    /// Waits whose slot was reused. Briefly negative if one ends during [`Self::advance`].
    overdue: AtomicI64,
}

impl WaitWheel {
    fn new() -> Self {
        Self {
            slots: std::array::from_fn(|tick| AtomicU64::new((tick as u64) << 32)),
            overdue: AtomicI64::new(0),
        }
    }

    fn slot(&self, tick: u32) -> &AtomicU64 {
        &self.slots[(tick % OVERDUE_TICKS) as usize]
    }

    /// Returns the tick under which the wait was counted.
    fn insert(&self, tick: u32) -> u32 {
        (self.slot(tick).fetch_add(1, Relaxed) >> 32) as u32
    }

    fn remove(&self, tick: u32) {
        let decrement = |slot: u64| (slot >> 32 == u64::from(tick)).then(|| slot - 1);
        if self
            .slot(tick)
            .fetch_update(Relaxed, Relaxed, decrement)
            .is_err()
        {
            self.overdue.fetch_sub(1, Relaxed);
        }
    }

    /// Reuses the oldest slot for `tick`. Returns the number of overdue waits.
    fn advance(&self, tick: u32) -> u64 {
        let expired = i64::from(self.slot(tick).swap(u64::from(tick) << 32, Relaxed) as u32);
        u64::try_from(self.overdue.fetch_add(expired, Relaxed) + expired).unwrap_or(0)
    }
}

impl Default for OutcomeTracker {
    fn default() -> Self {
        Self {
            tick: AtomicU32::new(OVERDUE_TICKS - 1),
            succeeded: AtomicU64::new(0),
            urls: std::array::from_fn(|_| AtomicU8::new(0)),
            fast: WaitWheel::new(),
            unknown: WaitWheel::new(),
            slow_path: Mutex::default(),
        }
    }
}

impl OutcomeTracker {
    /// The current tick, which serves as a coarse clock.
    pub fn tick(&self) -> u32 {
        self.tick.load(Relaxed)
    }

    pub fn expectation(&self, url: UrlBucket) -> Expectation {
        match self.urls[usize::from(url.0)].load(Relaxed) {
            0 => Expectation::Unknown,
            1 => Expectation::Fast,
            _ => Expectation::Slow,
        }
    }

    /// Updates a URL's expectation from a complete response. Concurrent updates may be lost.
    pub fn learn(&self, url: UrlBucket, is_slow: bool) {
        let state = &self.urls[usize::from(url.0)];
        match state.load(Relaxed) {
            _ if is_slow => state.store(1 + FAST_STREAK, Relaxed),
            1 => {}
            old => state.store(old.saturating_sub(1).max(1), Relaxed),
        }
    }

    fn wheel(&self, expectation: Expectation) -> Option<&WaitWheel> {
        match expectation {
            Expectation::Fast => Some(&self.fast),
            Expectation::Unknown => Some(&self.unknown),
            Expectation::Slow => None,
        }
    }

    /// Records that a client waits for a response head or for more of the body.
    pub fn begin_wait(&self, expectation: Expectation) -> Wait {
        let tick = self.tick();
        let tick = self
            .wheel(expectation)
            .map_or(tick, |wheel| wheel.insert(tick));
        Wait { expectation, tick }
    }

    /// Ends a wait, and returns its length in ticks.
    pub fn end_wait(&self, wait: Wait) -> u32 {
        if let Some(wheel) = self.wheel(wait.expectation) {
            wheel.remove(wait.tick);
        }
        self.tick().saturating_sub(wait.tick)
    }

    pub fn record_success(&self) {
        self.succeeded.fetch_add(1, Relaxed);
    }

    /// Records a failure. `reason` is called at most once per tick.
    pub fn record_failure(&self, reason: impl FnOnce() -> String) {
        let mut outcomes = self.slow_path.lock();
        outcomes.failed += 1;
        outcomes.error.get_or_insert_with(reason);
    }

    pub fn record_shed(&self, limit: &str) {
        let mut outcomes = self.slow_path.lock();
        outcomes.shed += 1;
        outcomes.limit.get_or_insert_with(|| limit.to_owned());
    }

    pub fn record_abandoned(&self, expectation: Expectation) {
        let abandoned = &mut self.slow_path.lock().abandoned;
        match expectation {
            Expectation::Fast => abandoned.unexpected += 1,
            Expectation::Unknown | Expectation::Slow => abandoned.ambiguous += 1,
        }
    }

    /// Ends the current tick and drains its outcomes. Call once per second, from one task.
    pub fn advance(&self) -> Outcomes {
        let tick = self.tick().wrapping_add(1);
        let overdue = Unanswered {
            unexpected: self.fast.advance(tick),
            ambiguous: self.unknown.advance(tick),
        };
        self.tick.store(tick, Relaxed);
        Outcomes {
            succeeded: self.succeeded.swap(0, Relaxed),
            overdue,
            ..std::mem::take(&mut *self.slow_path.lock())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_overdue_from_its_tenth_tick_until_it_ends() {
        let tracker = OutcomeTracker::default();
        let [short, long] = [Expectation::Fast; 2].map(|fast| tracker.begin_wait(fast));
        let _long_poll = tracker.begin_wait(Expectation::Slow);
        assert_eq!(tracker.end_wait(short), 0);
        for tick in 1..=25 {
            let Unanswered {
                unexpected,
                ambiguous,
            } = tracker.advance().overdue;
            assert_eq!((unexpected, ambiguous), (u64::from(tick >= 10), 0));
        }
        assert_eq!(tracker.end_wait(long), 25);
        assert_eq!(tracker.advance(), Outcomes::default());
    }

    #[test]
    fn a_long_poll_stays_slow_despite_some_fast_responses() {
        let (tracker, url) = (OutcomeTracker::default(), UrlBucket::of("/poll"));
        assert_eq!(tracker.expectation(url), Expectation::Unknown);
        tracker.learn(url, true);
        for _ in 0..FAST_STREAK {
            assert_eq!(tracker.expectation(url), Expectation::Slow);
            tracker.learn(url, false);
        }
        assert_eq!(tracker.expectation(url), Expectation::Fast);
    }
}
