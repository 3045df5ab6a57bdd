//! Tracks long-lived connections (SSE, WebSockets, other upgrades), which would keep a stopping
//! instance alive.
//!
//! They are closed after a grace period once the instance stops accepting requests; browsers
//! reconnect to its replacement. Other responses may run until the node's drain timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::activation::endpoints::{Endpoint, Grace};
use crate::base::time::Mono;

/// The open connections by number. Bounded by `concurrency.connections`.
#[derive(Debug, Default)]
pub(crate) struct LongLived {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, Open>>,
}

#[derive(Debug)]
struct Open {
    endpoint: Arc<Endpoint>,
    /// For an event stream: how many frames it has sent.
    frames: Option<Arc<AtomicU64>>,
    grace: Grace,
    end: CancellationToken,
}

/// Guard that deregisters a long-lived connection on drop.
#[derive(Debug)]
pub(crate) struct Registered {
    all: Arc<LongLived>,
    number: u64,
    /// Cancelled when the connection must be closed.
    pub(crate) end: CancellationToken,
    frames: Option<Arc<AtomicU64>>,
}

impl Registered {
    /// Counts a frame of an event stream.
    pub(crate) fn note(&self) {
        if let Some(frames) = &self.frames {
            frames.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.all.open.lock().remove(&self.number);
    }
}

impl LongLived {
    /// Registers an upgraded connection.
    pub(crate) fn tunnel(self: &Arc<Self>, endpoint: &Arc<Endpoint>) -> Registered {
        self.register(endpoint, None)
    }

    /// Registers a response that is an event stream.
    pub(crate) fn events(self: &Arc<Self>, endpoint: &Arc<Endpoint>) -> Registered {
        self.register(endpoint, Some(Arc::default()))
    }

    fn register(
        self: &Arc<Self>,
        endpoint: &Arc<Endpoint>,
        frames: Option<Arc<AtomicU64>>,
    ) -> Registered {
        let (number, end) = (
            self.next.fetch_add(1, Ordering::Relaxed),
            CancellationToken::new(),
        );
        let open = Open {
            endpoint: Arc::clone(endpoint),
            frames: frames.clone(),
            grace: Grace::default(),
            end: end.clone(),
        };
        self.open.lock().insert(number, open);
        Registered {
            all: Arc::clone(self),
            number,
            end,
            frames,
        }
    }

    /// Closes connections whose grace period has expired. Call about once per second.
    pub(crate) fn sweep(&self, now: Mono) {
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
    use super::*;
    use crate::base::id::InstanceId;

    fn endpoint() -> Arc<Endpoint> {
        let id = InstanceId::new(&"api".parse().expect("a name"), 1);
        Arc::new(Endpoint::new(id, ([127, 0, 0, 1], 80).into(), 9, Mono(0)))
    }

    fn at(second: u64) -> Mono {
        Mono(second * 1_000_000_000)
    }

    #[test]
    fn connections_to_a_running_instance_stay_open() {
        let (all, endpoint) = (Arc::<LongLived>::default(), endpoint());
        let (socket, events) = (all.tunnel(&endpoint), all.events(&endpoint));
        (0..1000).for_each(|second| all.sweep(at(second)));
        assert!(!socket.end.is_cancelled() && !events.end.is_cancelled());
        drop((socket, events));
        assert!(all.open.lock().is_empty());
    }

    #[test]
    fn a_websocket_ends_ten_seconds_after_its_instance_stops_and_an_event_stream_once_it_is_silent()
    {
        let (all, endpoint) = (Arc::<LongLived>::default(), endpoint());
        let (socket, events) = (all.tunnel(&endpoint), all.events(&endpoint));
        endpoint.close();
        for second in 0..30 {
            all.sweep(at(second));
            assert_eq!(socket.end.is_cancelled(), second >= 10, "{second}");
            assert_eq!(events.end.is_cancelled(), second >= 25, "{second}");
            if second < 15 {
                events.note();
            }
        }
    }

    #[test]
    fn where_the_successor_waits_a_websocket_ends_at_once_and_an_event_stream_in_ten_seconds() {
        let (all, endpoint) = (Arc::<LongLived>::default(), endpoint());
        let (socket, events) = (all.tunnel(&endpoint), all.events(&endpoint));
        endpoint.close_and_disconnect();
        for second in 0..12 {
            all.sweep(at(second));
            events.note();
            assert!(socket.end.is_cancelled());
            assert_eq!(events.end.is_cancelled(), second >= 10, "{second}");
        }
    }
}
