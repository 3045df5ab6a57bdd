//! Tells lasting overload from a spike: only under the former are requests lost.

use std::sync::atomic::{AtomicU32, Ordering};

/// The number of requests that are remembered, and how many of them must be lost. Fewer would let
/// an occasional impatient client reorder a spike.
const WINDOW: u32 = 20;
const OVERLOAD_LOSSES: u32 = 5;

/// Which of a component's last client requests on this node were lost, because the client left or
/// the request timed out. One bit per request, the newest lowest.
#[derive(Debug, Default)]
pub struct RecentLosses(AtomicU32);

impl RecentLosses {
    /// Adds a request. Writes nothing while none is lost, so that the warm path does not contend.
    pub fn record(&self, is_lost: bool) {
        let shift = |bits: u32| {
            let next = (bits << 1 | u32::from(is_lost)) % (1 << WINDOW);
            (next != bits).then_some(next)
        };
        _ = (self.0).fetch_update(Ordering::Relaxed, Ordering::Relaxed, shift);
    }

    pub(crate) fn is_overload(&self) -> bool {
        self.0.load(Ordering::Relaxed).count_ones() >= OVERLOAD_LOSSES
    }
}
