//! Passive estimates of peer load and health, from outstanding forwarded requests and their
//! responses.
//!
//! The data plane updates them, and the node expires them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_observe::outliers::{PassiveHealth, SAMPLE_RETENTION};
use parking_lot::RwLock;

use crate::forwarding::PeerLoad;

/// Delay of a status report: a load poll plus propagation. A piggybacked load that is younger than
/// this overrides the report.
const REPORT_DELAY: Duration = Duration::from_millis(150);

/// Maximum lifetime of a piggybacked load, because a peer that gets no requests sends no updates.
/// By then, a peer that is still saturated has broadcast its load.
const LOAD_LIFETIME_MAX: Duration = Duration::from_secs(1);

/// The components and peers to which requests were forwarded recently.
#[derive(Debug, Default)]
pub struct PeerRoutes(RwLock<BTreeMap<ComponentName, BTreeMap<NodeId, Arc<PeerRoute>>>>);

/// What this node has observed of one component on one peer.
#[derive(Debug, Default)]
pub struct PeerRoute {
    pub health: PassiveHealth,
    /// The number of this node's outstanding requests to the peer.
    outstanding: AtomicU32,
    /// The last piggybacked load, minus this node's own requests.
    others: AtomicU32,
    /// The times until which `others` is valid, overrides status reports, and the route is kept.
    valid_until: AtomicU64,
    fresh_until: AtomicU64,
    kept_until: AtomicU64,
}

/// Counts a forwarded request as load of its peer, until dropped.
#[derive(Debug)]
pub struct OutstandingRequest {
    route: Arc<PeerRoute>,
    pub started: Mono,
    /// This node's outstanding requests to the peer at the start, including this one.
    pub concurrency: u32,
}

impl PeerRoutes {
    fn get(&self, component: &ComponentName, node: NodeId) -> Option<Arc<PeerRoute>> {
        self.0.read().get(component)?.get(&node).cloned()
    }

    /// Starts tracking a request forwarded to `node`.
    pub fn begin(&self, component: &ComponentName, node: NodeId, now: Mono) -> OutstandingRequest {
        let route = self.get(component, node).unwrap_or_else(|| {
            let mut table = self.0.write();
            let by_node = table.entry(component.clone()).or_default();
            Arc::clone(by_node.entry(node).or_default())
        });

        route.health.selected();
        route
            .kept_until
            .store(now.after(SAMPLE_RETENTION).0, Relaxed);
        OutstandingRequest {
            started: now,
            concurrency: route.outstanding.fetch_add(1, Relaxed) + 1,
            route,
        }
    }

    /// Corrects a peer's reported load with this node's own observations. An ejected peer has no
    /// permits.
    pub fn refine(&self, component: &ComponentName, mut peer: PeerLoad, now: Mono) -> PeerLoad {
        let Some(route) = self.get(component, peer.node) else {
            return peer;
        };

        let mut load = route.outstanding.load(Relaxed);
        if now.0 < route.valid_until.load(Relaxed) {
            load = load.saturating_add(route.others.load(Relaxed));
        }
        if now.0 < route.fresh_until.load(Relaxed) || load > peer.load {
            peer.load = load;
        }

        if !route.health.is_available() {
            peer.permits = 0;
        }
        peer.latency = route.health.latency(now);
        peer
    }

    /// The routes of one component.
    pub fn of(&self, component: &ComponentName) -> Vec<(NodeId, Arc<PeerRoute>)> {
        let by_node = self.0.read().get(component).cloned();
        by_node.into_iter().flatten().collect()
    }

    /// Forgets a peer's health, because its instances have changed.
    pub fn reset_health(&self, component: &ComponentName, node: NodeId) {
        if let Some(route) = self.get(component, node) {
            route.health.reset();
        }
    }

    /// Drops unused routes. Returns the components that had routes before the call.
    pub fn expire(&self, now: Mono) -> Vec<ComponentName> {
        let mut table = self.0.write();
        let components = table.keys().cloned().collect();
        table.retain(|_, by_node| {
            by_node.retain(|_, route| {
                Arc::strong_count(route) > 1 || now.0 < route.kept_until.load(Relaxed)
            });
            !by_node.is_empty()
        });
        components
    }
}

impl OutstandingRequest {
    pub fn health(&self) -> &PassiveHealth {
        &self.route.health
    }

    /// Records a response. `load` is the peer's in-flight and queued events, excluding this one.
    pub fn complete(&self, load: u32, now: Mono) {
        let route = &self.route;
        let others = load.saturating_sub(route.outstanding.load(Relaxed).saturating_sub(1));
        // The time in which the peer would finish those events one after another.
        let lifetime = now.since(self.started).saturating_mul(others);

        route.others.store(others, Relaxed);
        route
            .valid_until
            .store(now.after(lifetime.min(LOAD_LIFETIME_MAX)).0, Relaxed);
        route.fresh_until.store(now.after(REPORT_DELAY).0, Relaxed);
    }
}

impl Drop for OutstandingRequest {
    fn drop(&mut self) {
        self.route.outstanding.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_observe::outliers::LatencyEstimate;

    use super::*;
    use crate::samples::name;

    #[test]
    fn own_requests_count_once_and_a_piggybacked_load_expires() {
        let routes = PeerRoutes::default();
        let api = name(1);
        let node = NodeId(2);
        let at = |millis| Mono(0).after(Duration::from_millis(millis));
        let load = |load, millis| {
            let reported = PeerLoad {
                node,
                ready: 1,
                starting: 0,
                permits: 10,
                load,
                latency: LatencyEstimate::default(),
            };
            routes.refine(&api, reported, at(millis)).load
        };
        let [answered, cancelled, slow] = [(); 3].map(|()| routes.begin(&api, node, at(0)));
        assert_eq!([load(0, 0), load(9, 0)], [3, 9]);
        answered.complete(7, at(100));
        drop(answered);
        assert_eq!([load(0, 100), load(9, 100), load(9, 300)], [7, 7, 9]);
        drop(cancelled);
        assert_eq!([load(0, 500), load(0, 700)], [6, 1]);
        routes.expire(at(100_000));
        assert_eq!(load(0, 100_000), 1);
        drop(slow);
        routes.expire(at(100_000));
        assert!(routes.of(&api).is_empty());
    }
}
