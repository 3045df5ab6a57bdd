//! Passive estimates of peer load, from outstanding forwarded requests and the load piggybacked on
//! responses.
//!
//! The data plane updates them, and the node expires them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::id::{ComponentName, NodeId};
use crate::base::time::Mono;

/// Expiry sweep interval. A piggybacked load expires after one to two intervals, because a peer
/// that gets no requests sends no updates. By then, a peer that is still saturated has broadcast
/// its load.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// The components and peers to which requests were forwarded recently.
#[derive(Debug, Default)]
pub struct PeerLoadEstimates(Mutex<EstimateTable>);

#[derive(Debug, Default)]
struct EstimateTable {
    routes: BTreeMap<ComponentName, BTreeMap<NodeId, Arc<PeerLoadEstimate>>>,
    next_expiry: Mono,
}

#[derive(Debug, Default)]
struct PeerLoadEstimate {
    /// The number of this node's outstanding requests to the peer.
    outstanding: AtomicU32,
    /// The last piggybacked load, minus this node's own requests.
    others: AtomicU32,
    /// Whether a response has arrived since the last expiry sweep.
    is_fresh: AtomicBool,
}

/// Counts a forwarded request as load of its peer, until dropped.
#[derive(Debug)]
pub struct OutstandingRequest(Arc<PeerLoadEstimate>);

impl PeerLoadEstimates {
    /// Starts tracking a request forwarded to `node`.
    pub fn begin(&self, component: &ComponentName, node: NodeId) -> OutstandingRequest {
        let mut table = self.0.lock();
        let by_node = table.routes.entry(component.clone()).or_default();
        let route = by_node.entry(node).or_default();
        route.outstanding.fetch_add(1, Relaxed);
        OutstandingRequest(Arc::clone(route))
    }

    /// Estimates the events in flight and waiting on `node`; 0 if nothing was forwarded there recently.
    pub fn load(&self, component: &ComponentName, node: NodeId) -> u32 {
        let table = self.0.lock();
        let route = table
            .routes
            .get(component)
            .and_then(|by_node| by_node.get(&node));
        route.map_or(0, |route| {
            let others = route.others.load(Relaxed);
            others.saturating_add(route.outstanding.load(Relaxed))
        })
    }

    /// Expires stale loads and unused routes. Call on every node tick.
    pub fn expire(&self, now: Mono) {
        let mut table = self.0.lock();
        if now < table.next_expiry {
            return;
        }
        table.next_expiry = now.after(EXPIRY_INTERVAL);
        table.routes.retain(|_, by_node| {
            by_node.retain(|_, route| {
                let is_fresh = route.is_fresh.swap(false, Relaxed);
                if !is_fresh {
                    route.others.store(0, Relaxed);
                }
                is_fresh || route.outstanding.load(Relaxed) > 0
            });
            !by_node.is_empty()
        });
    }
}

impl OutstandingRequest {
    /// Records a response. `load` is the peer's in-flight and queued events, excluding this one.
    pub fn complete(self, load: u32) {
        let own = self.0.outstanding.load(Relaxed).saturating_sub(1);
        self.0.others.store(load.saturating_sub(own), Relaxed);
        self.0.is_fresh.store(true, Relaxed);
    }
}

impl Drop for OutstandingRequest {
    fn drop(&mut self) {
        self.0.outstanding.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::samples::name;

    #[test]
    fn own_requests_count_once_and_a_piggybacked_load_expires() {
        let (routes, api, peer) = (PeerLoadEstimates::default(), name(1), NodeId(2));
        let [answered, cancelled, slow] = [(); 3].map(|()| routes.begin(&api, peer));
        assert_eq!(routes.load(&api, peer), 3);
        answered.complete(7);
        assert_eq!(routes.load(&api, peer), 7);
        drop(cancelled);
        let after = |intervals: u32| {
            routes.expire(Mono(0).after(EXPIRY_INTERVAL * intervals));
            routes.load(&api, peer)
        };
        assert_eq!([0, 0, 1].map(after), [6, 6, 1]);
        drop(slow);
        assert_eq!(after(2), 0);
        assert!(routes.0.lock().routes.is_empty());
    }
}
