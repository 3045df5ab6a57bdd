//! Decides when what is sent to a node goes through a third one, because there is no direct way.
//!
//! A state machine without IO, one for each node: `transport/relay.rs` looks for the third node and
//! copies the bytes, and `simulations/chaos` does the same in its simulated network. All times are
//! the uptime of the process, from a monotonic clock.

use std::time::Duration;

use crate::base::id::NodeId;

/// After this time a relay is looked for again: it may have lost its connection, or
/// be farther away than another one.
const KEPT: Duration = Duration::from_secs(5);

/// After this time without a search, the next failure of the network is another one.
const FAILURE: Duration = Duration::from_secs(60);

/// How long after its start a process may look for a relay for a call. A search costs many handshakes,
/// and when a cluster starts, no node reaches all others at once.
const CALL_PATIENCE: Duration = Duration::from_secs(10);

/// What is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// The stream of a request, for which a client waits.
    Request,
    /// A call of this node itself: its status, or a vote.
    Call,
}

/// Where it goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Through(NodeId),
    /// First find out who reaches the node, and report it to [`Detour::handle_search`].
    Search,
    /// Nobody reaches it.
    None,
}

/// What is known of the way to one node.
#[derive(Debug, Default)]
pub struct Detour {
    search: Option<Search>,
}

#[derive(Debug, Clone, Copy)]
struct Search {
    ended: Duration,
    relay: Option<NodeId>,
    /// The operator was told that nobody reaches the node.
    is_reported: bool,
}

impl Detour {
    /// Where to send something that the node does not receive directly.
    pub fn way(&self, traffic: Traffic, now: Duration) -> Way {
        match self.current(now) {
            Some(search) => search.relay.map_or(Way::None, Way::Through),
            None if traffic == Traffic::Call && now < CALL_PATIENCE => Way::None,
            None => Way::Search,
        }
    }

    /// Whether requests go through another node now.
    pub fn is_in_use(&self, now: Duration) -> bool {
        self.current(now)
            .is_some_and(|search| search.relay.is_some())
    }

    /// Takes the result of a search. Returns whether to tell the operator that the node is out of
    /// reach: once in each failure, and not after the first search, because membership gives up a dead
    /// node before the second one.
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

    /// The relay has no way any more.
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
