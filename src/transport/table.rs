//! Which nodes are connected, being dialled or banned: plain state behind one lock, without IO.
//!
//! If two nodes have several connections, both choose the same one: the newest of those that the
//! node with the lower id dialled, or else the newest of all. A node closes only connections that
//! it dialled itself, so neither closes the one that the other uses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, watch};

use super::close::DialError;
use super::frame::{MESSAGE_MAX, PIECE};
use super::hello::PeerInfo;
use super::link::Link;
use crate::base::id::NodeId;
use crate::base::time::Backoff;
use crate::gossip::is_another;

/// How many bytes may be in flight to one peer by `push`: two messages of maximum length.
const IN_FLIGHT: usize = 2 * MESSAGE_MAX / PIECE;

/// How many datagrams are kept for a peer that is being dialled. They are probes, and older ones
/// are useless.
const DATAGRAMS_KEPT: usize = 4;

/// The pauses if there was no answer. A peer that was dead is dialled at most 5 s late, unless it
/// dials first.
const UNREACHABLE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The pauses after a refusal: a person must act before the answer changes.
const REFUSED: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// The result of a dial; `None` while it is running.
pub(super) type Dial = watch::Receiver<Option<Result<(), DialError>>>;

/// The state of one node.
#[derive(Debug)]
pub(super) struct Peer {
    /// Open connections, the oldest first.
    pub(super) links: Vec<Arc<Link>>,
    pub(super) dial: Option<Dial>,
    /// The pause after failed dials is not over.
    pub(super) backing_off: bool,
    failures: u32,
    waiting: VecDeque<Bytes>,
    /// The budget for pushed bytes in flight.
    pub(super) room: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Table {
    me: NodeId,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) banned: BTreeSet<NodeId>,
    /// The nodes that membership takes for alive: the start and the address of each.
    pub(super) members: BTreeMap<NodeId, (u64, SocketAddr)>,
    pub(super) stopping: bool,
}

/// The effects of a new connection.
#[derive(Debug)]
pub(super) struct Added {
    /// There was no other connection to this process.
    pub(super) first: bool,
    /// Connections to an earlier process of the node, which were removed from the table.
    pub(super) stale: Vec<Arc<Link>>,
    /// Datagrams that waited for the connection.
    pub(super) waiting: VecDeque<Bytes>,
}

impl Table {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            peers: BTreeMap::new(),
            banned: BTreeSet::new(),
            members: BTreeMap::new(),
            stopping: false,
        }
    }

    pub(super) fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_insert_with(|| Peer {
            links: Vec::new(),
            dial: None,
            backing_off: false,
            failures: 0,
            waiting: VecDeque::new(),
            room: Arc::new(Semaphore::new(IN_FLIGHT)),
        })
    }

    /// The connection to use.
    pub(super) fn current(&self, node: NodeId) -> Option<&Arc<Link>> {
        let open = || {
            self.peers
                .get(&node)?
                .links
                .iter()
                .rev()
                .find(|link| link.is_open())
        };
        let by_lower = |link: &&Arc<Link>| link.dialled == (self.me < node) && link.is_open();
        self.peers
            .get(&node)?
            .links
            .iter()
            .rev()
            .find(by_lower)
            .or_else(open)
    }

    /// All nodes with an open connection.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let nodes = self.peers.keys().copied();
        nodes.filter(|node| self.current(*node).is_some()).collect()
    }

    /// Whether the node is not connected and the last attempts to dial it failed.
    pub(super) fn is_out_of_reach(&self, node: NodeId) -> bool {
        self.current(node).is_none() && self.peers.get(&node).is_some_and(|peer| peer.failures > 0)
    }

    /// The address of the process that had this node id before `claimant`, to ask whether it is still
    /// alive. `None` if no such process is known, or if `claimant` uses its port, so that it must be gone.
    pub(super) fn holder(&self, claimant: &PeerInfo) -> Option<SocketAddr> {
        let link = self.current(claimant.node).map(|link| &link.peer);
        let link = link.map(|peer| (peer.start, peer.seen, peer.address));
        let member = self.members.get(&claimant.node);
        let member = member.map(|(start, address)| (*start, *address, *address));
        let (start, seen, address) = link.or(member)?;
        is_another((start, seen), (claimant.start, claimant.seen)).then_some(address)
    }

    pub(super) fn add(&mut self, link: &Arc<Link>) -> Added {
        let start = link.peer.start;
        let peer = self.peer(link.peer.node);
        let (same, stale) = std::mem::take(&mut peer.links)
            .into_iter()
            .partition(|old| old.peer.start == start);
        peer.links = same;
        let first = peer.links.is_empty();
        peer.links.push(Arc::clone(link));
        peer.failures = 0;
        peer.backing_off = false;
        Added {
            first,
            stale,
            waiting: std::mem::take(&mut peer.waiting),
        }
    }

    /// Removes a connection; true if it was the last one to its node.
    pub(super) fn remove(&mut self, link: &Arc<Link>) -> bool {
        let node = link.peer.node;
        let Some(peer) = self.peers.get_mut(&node) else {
            return false;
        };
        let before = peer.links.len();
        peer.links.retain(|other| !Arc::ptr_eq(other, link));
        let last = before > peer.links.len() && peer.links.is_empty();
        self.remove_idle(node);
        last
    }

    /// Whether all pushed messages and datagrams have been sent.
    pub(super) fn is_sent(&self) -> bool {
        let links = |peer: &Peer| {
            peer.links
                .iter()
                .all(|link| !link.is_open() || link.has_sent_datagrams())
        };
        self.peers
            .values()
            .all(|peer| peer.room.available_permits() == IN_FLIGHT && links(peer))
    }

    /// Keeps a datagram until the connection is made. If there are too many, the oldest is dropped.
    pub(super) fn wait(&mut self, node: NodeId, bytes: Bytes) {
        let waiting = &mut self.peer(node).waiting;
        if waiting.len() == DATAGRAMS_KEPT {
            waiting.pop_front();
        }
        waiting.push_back(bytes);
    }

    /// Records the end of a dial. Returns the pause after a failure; `random` spreads the pauses of
    /// many nodes.
    pub(super) fn dialled(
        &mut self,
        node: NodeId,
        failed: Option<&DialError>,
        random: u64,
    ) -> Option<Duration> {
        let peer = self.peer(node);
        peer.dial = None;
        let pause = failed.filter(|_| peer.links.is_empty()).map(|error| {
            peer.waiting.clear();
            peer.backing_off = true;
            peer.failures = peer.failures.saturating_add(1);
            let backoff = if error.is_refusal() {
                REFUSED
            } else {
                UNREACHABLE
            };
            backoff.pause(peer.failures, random)
        });
        if pause.is_none() {
            self.remove_idle(node);
        }
        pause
    }

    /// Ends the pause after failed dials.
    pub(super) fn end_backoff(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.backing_off = false;
        }
    }

    /// Removes a node that has no state worth keeping.
    fn remove_idle(&mut self, node: NodeId) {
        let idle = |peer: &Peer| {
            peer.links.is_empty() && peer.dial.is_none() && !peer.backing_off && peer.failures == 0
        };
        if self.peers.get(&node).is_some_and(idle) {
            self.peers.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_refuses_is_dialled_less_often_than_one_that_does_not_answer() {
        let mut table = Table::new(NodeId(1));
        for (node, error, backoff) in [
            (NodeId(2), DialError::TimedOut, UNREACHABLE),
            (NodeId(3), DialError::OtherCluster, REFUSED),
        ] {
            for failures in 1..100 {
                let pause = table.dialled(node, Some(&error), 7);
                assert_eq!(pause, Some(backoff.pause(failures, 7)), "{error}");
            }
        }
    }

    #[test]
    fn a_failed_dial_makes_the_peer_rest_and_drops_what_waited() {
        let node = NodeId(2);
        let mut table = Table::new(NodeId(1));
        for byte in 0..9 {
            table.wait(node, Bytes::from(vec![byte]));
        }
        assert_eq!(table.peer(node).waiting.len(), DATAGRAMS_KEPT);
        assert_eq!(table.peer(node).waiting[0][0], 5);
        assert!(table.dialled(node, Some(&DialError::TimedOut), 3).is_some());
        assert!(table.peer(node).backing_off && table.peer(node).waiting.is_empty());
        table.end_backoff(node);
        assert!(!table.peer(node).backing_off);
    }
}
