//! Decides when to relay traffic through a third node because there is no direct path.
//!
//! A sans-IO state machine per peer. `transport/relay.rs` discovers relays and forwards the bytes;
//! `simulations/chaos` does the same on its simulated network. Times are monotonic process uptime.

use std::time::Duration;

use maelstrom_base::id::NodeId;

/// TTL of a cached relay search result. It expires because the relay may have lost its connection,
/// or a closer relay may have appeared.
const RELAY_TTL: Duration = Duration::from_secs(5);

/// Time without a search after which the next failure counts as a new outage.
const OUTAGE_WINDOW: Duration = Duration::from_secs(60);

/// Startup period in which RPCs trigger no relay search. A search costs many handshakes, and peers
/// are not all reachable while a cluster boots.
const RPC_STARTUP_GRACE: Duration = Duration::from_secs(10);

/// The class of traffic to route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficClass {
    /// A forwarded client request.
    Request,
    /// An internal RPC, such as a status update or a vote.
    Call,
}

/// Routing decision for a peer without a direct path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayRoute {
    Through(NodeId),
    /// Search for a relay first, and pass the result to [`RelayPolicy::handle_search`].
    Search,
    /// No relay is available.
    None,
}

/// Relay selection state for one peer.
#[derive(Debug, Default)]
pub struct RelayPolicy {
    search: Option<RelaySearch>,
}

#[derive(Debug, Clone, Copy)]
struct RelaySearch {
    ended: Duration,
    relay: Option<NodeId>,
    /// Whether the peer was already reported as unreachable.
    is_reported: bool,
}

impl RelayPolicy {
    /// Selects a route for traffic that cannot be sent directly.
    pub fn select_route(&self, traffic: TrafficClass, now: Duration) -> RelayRoute {
        match self.current(now) {
            Some(search) => search.relay.map_or(RelayRoute::None, RelayRoute::Through),
            None if traffic == TrafficClass::Call && now < RPC_STARTUP_GRACE => RelayRoute::None,
            None => RelayRoute::Search,
        }
    }

    /// Whether requests are currently relayed.
    pub fn is_in_use(&self, now: Duration) -> bool {
        self.current(now)
            .is_some_and(|search| search.relay.is_some())
    }

    /// Records a search result. Returns whether to report the peer as unreachable: once per outage,
    /// and only from the second search, by which time membership has declared a dead node down.
    pub fn handle_search(&mut self, relay: Option<NodeId>, now: Duration) -> bool {
        let before = self
            .search
            .filter(|before| now < before.ended + OUTAGE_WINDOW);
        let was_reported = before.is_some_and(|before| before.is_reported);
        let is_persistent = before.is_some_and(|before| before.relay.is_none());
        let is_reported = relay.is_none() && (is_persistent || was_reported);

        self.search = Some(RelaySearch {
            ended: now,
            relay,
            is_reported,
        });
        is_reported && !was_reported
    }

    /// Invalidates the relay after it loses its path to the peer.
    pub fn handle_lost(&mut self) {
        self.search = None;
    }

    fn current(&self, now: Duration) -> Option<RelaySearch> {
        self.search.filter(|search| now < search.ended + RELAY_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: NodeId = NodeId(3);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn requests_always_search_but_rpcs_wait_ten_seconds_after_start() {
        let ways = [TrafficClass::Call, TrafficClass::Request].map(|traffic| {
            [0, 9_999, 10_000].map(|ms| RelayPolicy::default().select_route(traffic, at(ms)))
        });
        assert_eq!(
            ways[0],
            [RelayRoute::None, RelayRoute::None, RelayRoute::Search]
        );
        assert_eq!(ways[1], [RelayRoute::Search; 3]);
    }

    #[test]
    fn a_relay_is_used_for_five_seconds_or_until_it_is_lost() {
        let mut detour = RelayPolicy::default();
        assert!(!detour.handle_search(Some(RELAY), at(1_000)));
        for traffic in [TrafficClass::Call, TrafficClass::Request] {
            assert_eq!(
                detour.select_route(traffic, at(5_999)),
                RelayRoute::Through(RELAY)
            );
        }
        assert!(detour.is_in_use(at(5_999)) && !detour.is_in_use(at(6_000)));
        assert_eq!(
            detour.select_route(TrafficClass::Request, at(6_000)),
            RelayRoute::Search
        );
        detour.handle_search(Some(RELAY), at(6_000));
        detour.handle_lost();
        assert_eq!(
            detour.select_route(TrafficClass::Request, at(6_001)),
            RelayRoute::Search
        );
    }

    #[test]
    fn unreachable_node_is_reported_once() {
        let mut detour = RelayPolicy::default();
        let told = [1, 6, 11, 90, 95].map(|s| detour.handle_search(None, at(s * 1_000)));
        assert_eq!(told, [false, true, false, false, true]);
        assert_eq!(
            detour.select_route(TrafficClass::Request, at(96_000)),
            RelayRoute::None
        );
    }
}
