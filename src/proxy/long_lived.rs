//! Tracks long-lived connections (SSE, WebSockets, other upgrades), which would keep a stopping
//! instance alive.
//!
//! They are closed after a grace period once the instance stops accepting requests; browsers
//! reconnect to its replacement. Other responses may run until the node's drain timeout.
//!
//! TCP connections are never closed, because only the program knows whether they are idle. They
//! stop counting as use of the instance, which then gets its stop signal and closes them itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use maelstrom_activation::endpoints::{Endpoint, GracePeriod};
use maelstrom_base::time::Mono;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::admission::Permit;

/// Age until which a TCP connection delays the stop signal. Even a server that shuts down
/// gracefully drops the connections whose first request it has not read yet.
const NEW_CONNECTION_GRACE: Duration = Duration::from_secs(1);

/// Tracks open long-lived connections by ID. Bounded by `concurrency.connections`.
#[derive(Debug, Default)]
pub(crate) struct LongLivedTracker {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, TrackedConnection>>,
    tcp: Mutex<BTreeMap<u64, HeldPermit>>,
}

/// The permit of a TCP connection.
#[derive(Debug)]
struct HeldPermit {
    permit: Permit,
    since: Mono,
}

/// Releases a [`HeldPermit`] on drop.
struct HoldGuard<'a>(&'a LongLivedTracker, u64);

impl Drop for HoldGuard<'_> {
    fn drop(&mut self) {
        self.0.tcp.lock().remove(&self.1);
    }
}

#[derive(Debug)]
struct TrackedConnection {
    endpoint: Arc<Endpoint>,
    /// For an event stream: how many frames it has sent.
    frames: Option<Arc<AtomicU64>>,
    grace: GracePeriod,
    end: CancellationToken,
}

/// Guard that deregisters a long-lived connection on drop.
#[derive(Debug)]
pub(crate) struct LongLivedGuard {
    all: Arc<LongLivedTracker>,
    number: u64,
    /// Canceled when the connection must be closed.
    pub(crate) end: CancellationToken,
    frames: Option<Arc<AtomicU64>>,
}

impl LongLivedGuard {
    /// Counts a frame of an event stream.
    pub(crate) fn count_frame(&self) {
        if let Some(frames) = &self.frames {
            frames.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for LongLivedGuard {
    fn drop(&mut self) {
        self.all.open.lock().remove(&self.number);
    }
}

impl LongLivedTracker {
    /// Registers an upgraded connection.
    pub(crate) fn tunnel(self: &Arc<Self>, endpoint: &Arc<Endpoint>) -> LongLivedGuard {
        self.register(endpoint, None)
    }

    /// Registers a response that is an event stream.
    pub(crate) fn events(self: &Arc<Self>, endpoint: &Arc<Endpoint>) -> LongLivedGuard {
        self.register(endpoint, Some(Arc::default()))
    }

    /// Holds a TCP connection's permit until the future is dropped or the instance drains. Never
    /// completes: the socket closes when the instance exits, or is killed after its grace period.
    pub(crate) async fn hold(self: &Arc<Self>, permit: Permit) -> Infallible {
        let guard = HoldGuard(self, self.next.fetch_add(1, Ordering::Relaxed));
        let since = permit.now();
        self.tcp
            .lock()
            .insert(guard.1, HeldPermit { permit, since });
        std::future::pending().await
    }

    fn register(
        self: &Arc<Self>,
        endpoint: &Arc<Endpoint>,
        frames: Option<Arc<AtomicU64>>,
    ) -> LongLivedGuard {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let end = CancellationToken::new();
        let open = TrackedConnection {
            endpoint: Arc::clone(endpoint),
            frames: frames.clone(),
            grace: GracePeriod::default(),
            end: end.clone(),
        };
        self.open.lock().insert(number, open);

        LongLivedGuard {
            all: Arc::clone(self),
            number,
            end,
            frames,
        }
    }

    /// Closes connections whose grace period has expired. Call about once per second.
    pub(crate) fn sweep(&self, now: Mono) {
        self.tcp.lock().retain(|_, HeldPermit { permit, since }| {
            !permit.endpoint().is_ending() || permit.now().since(*since) < NEW_CONNECTION_GRACE
        });

        for open in self.open.lock().values_mut() {
            let frames = open.frames.as_ref().map(|all| all.load(Ordering::Relaxed));
            if open.grace.is_over(&open.endpoint, frames, now) {
                open.end.cancel();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::InstanceId;

    use super::*;

    fn endpoint() -> Arc<Endpoint> {
        let id = InstanceId::new(&"api".parse().expect("a name"), 1);
        Arc::new(Endpoint::new(id, ([127, 0, 0, 1], 80).into(), 9, Mono(0)))
    }

    fn at(second: u64) -> Mono {
        Mono(second * 1_000_000_000)
    }

    #[test]
    fn connections_to_a_running_instance_stay_open() {
        let all = Arc::<LongLivedTracker>::default();
        let endpoint = endpoint();
        let socket = all.tunnel(&endpoint);
        let events = all.events(&endpoint);
        (0..1000).for_each(|second| all.sweep(at(second)));
        assert!(!socket.end.is_cancelled() && !events.end.is_cancelled());
        drop((socket, events));
        assert!(all.open.lock().is_empty());
    }

    #[test]
    fn websocket_closes_after_grace_period_and_sse_when_idle() {
        let all = Arc::<LongLivedTracker>::default();
        let endpoint = endpoint();
        let socket = all.tunnel(&endpoint);
        let events = all.events(&endpoint);
        endpoint.close();
        for second in 0..30 {
            all.sweep(at(second));
            assert_eq!(socket.end.is_cancelled(), second >= 10, "{second}");
            assert_eq!(events.end.is_cancelled(), second >= 25, "{second}");
            if second < 15 {
                events.count_frame();
            }
        }
    }

    #[test]
    fn waiting_successor_closes_websocket_immediately_and_sse_after_grace_period() {
        let all = Arc::<LongLivedTracker>::default();
        let endpoint = endpoint();
        let socket = all.tunnel(&endpoint);
        let events = all.events(&endpoint);
        endpoint.close_and_disconnect();
        for second in 0..12 {
            all.sweep(at(second));
            events.count_frame();
            assert!(socket.end.is_cancelled());
            assert_eq!(events.end.is_cancelled(), second >= 10, "{second}");
        }
    }
}
