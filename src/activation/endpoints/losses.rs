//! Tells lasting overload from a spike: only under the former are requests lost.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use maelstrom_base::time::Mono;
use parking_lot::Mutex;

/// The number of requests that are remembered, and how many of them must be lost. Fewer would let
/// an occasional impatient client reorder a spike.
const WINDOW: u32 = 20;
const OVERLOAD_LOSSES: u32 = 5;

/// Which of a component's last client requests on this node were lost, because the client left or
/// the request timed out.
#[derive(Debug, Default)]
pub struct RecentLosses {
    /// One bit per request, the newest lowest.
    lost: AtomicU32,
    /// How long each of the last clients that left had waited.
    departures: Mutex<VecDeque<Duration>>,
}

impl RecentLosses {
    /// Adds a request. Writes nothing while none is lost, so that the warm path does not contend.
    pub fn record(&self, is_lost: bool) {
        let shift = |bits: u32| {
            let next = (bits << 1 | u32::from(is_lost)) % (1 << WINDOW);
            (next != bits).then_some(next)
        };
        _ = self
            .lost
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, shift);
    }

    /// Adds a client that has left, or whose request has timed out, after it had waited for so long.
    pub fn record_departure(&self, waited: Duration) {
        let mut departures = self.departures.lock();
        departures.push_front(waited);
        departures.truncate(WINDOW as usize);
    }

    /// A client that arrived before this time has waited 1.5 times as long as any that left, and so
    /// will probably wait for its response too.
    pub(crate) fn patient_before(&self, now: Mono) -> Mono {
        let longest = self.departures.lock().iter().copied().max();
        let wait = longest.unwrap_or_default() * 3 / 2;
        Mono(0).after(now.since(Mono(0)).saturating_sub(wait))
    }

    pub(crate) fn is_overload(&self) -> bool {
        self.lost.load(Ordering::Relaxed).count_ones() >= OVERLOAD_LOSSES
    }
}
