//! Decides when to relay traffic through a third node because there is no direct path.
//!
//! A sans-IO state machine per peer. `transport/relay.rs` discovers relays and forwards the bytes;
//! `simulations/chaos` does the same on its simulated network. Times are monotonic process uptime.

use std::time::Duration;

use crate::base::id::NodeId;

/// TTL of a relay search result. The relay may have lost its connection, or a closer one may exist.
const KEPT: Duration = Duration::from_secs(5);

/// Time without a search after which the next failure counts as a new outage.
const FAILURE: Duration = Duration::from_secs(60);

/// Startup period in which RPCs trigger no relay search. A search costs many handshakes, and peers
/// are not all reachable while a cluster boots.
const CALL_PATIENCE: Duration = Duration::from_secs(10);

/// The class of traffic to route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// A forwarded client request.
    Request,
    /// An internal RPC, such as a status update or a vote.
    Call,
}

/// Routing decision for a peer without a direct path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Through(NodeId),
    /// Search for a relay first, and pass the result to [`Detour::handle_search`].
    Search,
    /// No relay is available.
    None,
}

/// Relay selection state for one peer.
#[derive(Debug, Default)]
pub struct Detour {
    search: Option<Search>,
}

#[derive(Debug, Clone, Copy)]
struct Search {
    ended: Duration,
    relay: Option<NodeId>,
    /// Whether the peer was already reported as unreachable.
    is_reported: bool,
}

impl Detour {
    /// Selects a route for traffic that cannot be sent directly.
    pub fn way(&self, traffic: Traffic, now: Duration) -> Way {
        match self.current(now) {
            Some(search) => search.relay.map_or(Way::None, Way::Through),
            None if traffic == Traffic::Call && now < CALL_PATIENCE => Way::None,
            None => Way::Search,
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
        let before = self.search.filter(|before| now < before.ended + FAILURE);
        let was_reported = before.is_some_and(|before| before.is_reported);
        let is_lasting = before.is_some_and(|before| before.relay.is_none());
        let is_reported = relay.is_none() && (is_lasting || was_reported);
        self.search = Some(Search {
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

    fn current(&self, now: Duration) -> Option<Search> {
        self.search.filter(|search| now < search.ended + KEPT)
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
    fn a_request_begins_a_search_at_any_time_and_a_call_not_in_the_first_ten_seconds() {
        let ways = [Traffic::Call, Traffic::Request]
            .map(|traffic| [0, 9_999, 10_000].map(|ms| Detour::default().way(traffic, at(ms))));
        assert_eq!(ways[0], [Way::None, Way::None, Way::Search]);
        assert_eq!(ways[1], [Way::Search; 3]);
    }

    #[test]
    fn a_relay_is_used_for_five_seconds_or_until_it_is_lost() {
        let mut detour = Detour::default();
        assert!(!detour.handle_search(Some(RELAY), at(1_000)));
        for traffic in [Traffic::Call, Traffic::Request] {
            assert_eq!(detour.way(traffic, at(5_999)), Way::Through(RELAY));
        }
        assert!(detour.is_in_use(at(5_999)) && !detour.is_in_use(at(6_000)));
        assert_eq!(detour.way(Traffic::Request, at(6_000)), Way::Search);
        detour.handle_search(Some(RELAY), at(6_000));
        detour.handle_lost();
        assert_eq!(detour.way(Traffic::Request, at(6_001)), Way::Search);
    }

    #[test]
    fn the_operator_is_told_once_of_a_node_that_nobody_reaches() {
        let mut detour = Detour::default();
        let told = [1, 6, 11, 90, 95].map(|s| detour.handle_search(None, at(s * 1_000)));
        assert_eq!(told, [false, true, false, false, true]);
        assert_eq!(detour.way(Traffic::Request, at(96_000)), Way::None);
    }
}
