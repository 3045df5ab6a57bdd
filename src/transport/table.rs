//! Connection table: connected, dialing and banned peers. Sans-IO state behind one lock.
//!
//! With duplicate connections, both nodes select the same one: the newest dialed by the lower node
//! id, or else the newest overall. A node closes only connections it dialed, so neither closes the
//! one the other is using.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Backoff;
use maelstrom_gossip::is_different_process;
use tokio::sync::{Semaphore, watch};

use super::close::DialError;
use super::frame::{BUDGET_UNIT, MESSAGE_MAX};
use super::hello::PeerInfo;
use super::link::Link;

/// Per-peer in-flight budget of `push`, in units of `BUDGET_UNIT`: two maximum-length messages.
const IN_FLIGHT: usize = 2 * MESSAGE_MAX / BUDGET_UNIT;

/// Maximum datagrams buffered for a peer during a dial. They are probes, so older ones are useless.
const BUFFERED_DATAGRAMS_MAX: usize = 4;

/// Backoff for unreachable peers. A recovered peer is redialed within 5 s, unless it dials first.
const UNREACHABLE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Backoff after a rejection, which needs operator action to resolve.
const REJECTED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// The result of a dial; `None` while it is running.
pub(super) type DialWatch = watch::Receiver<Option<Result<(), DialError>>>;

/// Connection state of one peer.
#[derive(Debug)]
pub(super) struct Peer {
    /// Open connections, the oldest first.
    pub(super) links: Vec<Arc<Link>>,
    pub(super) dial: Option<DialWatch>,
    /// Whether the backoff after a failed dial is still running.
    pub(super) backing_off: bool,
    failures: u32,
    /// Whether the last failed dial found the port closed.
    is_port_closed: bool,
    waiting: VecDeque<Bytes>,
    /// The budget for pushed bytes in flight.
    pub(super) capacity: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct PeerTable {
    me: NodeId,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) banned: BTreeSet<NodeId>,
    /// Incarnation and address of each node that membership considers alive.
    pub(super) members: BTreeMap<NodeId, (u64, SocketAddr)>,
    pub(super) stopping: bool,
}

/// Result of adding a connection to the peer table.
#[derive(Debug)]
pub(super) struct AddLinkOutcome {
    /// Whether this is the only connection to the peer's process.
    pub(super) first: bool,
    /// Connections to an earlier process of the node, which were removed from the table.
    pub(super) stale: Vec<Arc<Link>>,
    /// Datagrams buffered while connecting.
    pub(super) waiting: VecDeque<Bytes>,
}

impl PeerTable {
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
            is_port_closed: false,
            waiting: VecDeque::new(),
            capacity: Arc::new(Semaphore::new(IN_FLIGHT)),
        })
    }

    /// Returns the preferred connection to `node`.
    pub(super) fn current(&self, node: NodeId) -> Option<&Arc<Link>> {
        let links = self.peers.get(&node)?.links.iter().rev();
        let mut open = links.filter(|link| link.is_open());
        let by_lower = open.clone().find(|link| link.dialled == (self.me < node));
        by_lower.or_else(|| open.next())
    }

    /// All nodes with an open connection.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let nodes = self.peers.keys().copied();
        nodes.filter(|node| self.current(*node).is_some()).collect()
    }

    /// Whether the node is not connected and the last attempts to dial it failed.
    pub(super) fn is_unreachable(&self, node: NodeId) -> bool {
        self.current(node).is_none() && self.peers.get(&node).is_some_and(|peer| peer.failures > 0)
    }

    pub(super) fn is_port_closed(&self, node: NodeId) -> bool {
        self.is_unreachable(node)
            && self
                .peers
                .get(&node)
                .is_some_and(|peer| peer.is_port_closed)
    }

    /// Returns the address of another process with the same node ID as `claimant`, for a liveness
    /// probe. `None` if there is no such process, or if `claimant` now uses that process's port,
    /// which proves that it has exited.
    pub(super) fn holder(&self, claimant: &PeerInfo) -> Option<SocketAddr> {
        let link = self
            .current(claimant.node)
            .map(|link| &link.peer)
            .map(|peer| (peer.start, peer.seen, peer.address));
        let member = self
            .members
            .get(&claimant.node)
            .map(|(start, address)| (*start, *address, *address));
        let (start, seen, address) = link.or(member)?;
        is_different_process((start, seen), (claimant.start, claimant.seen)).then_some(address)
    }

    pub(super) fn add(&mut self, link: &Arc<Link>) -> AddLinkOutcome {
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
        AddLinkOutcome {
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
            .all(|peer| peer.capacity.available_permits() == IN_FLIGHT && links(peer))
    }

    /// Buffers a datagram until the connection is established. Drops the oldest when full.
    pub(super) fn wait(&mut self, node: NodeId, bytes: Bytes) {
        let waiting = &mut self.peer(node).waiting;
        if waiting.len() == BUFFERED_DATAGRAMS_MAX {
            waiting.pop_front();
        }
        waiting.push_back(bytes);
    }

    /// Records the result of a dial. After a failure, returns the backoff delay, jittered by
    /// `random`.
    pub(super) fn dialled(
        &mut self,
        node: NodeId,
        failed: Option<&DialError>,
        random: u64,
    ) -> Option<Duration> {
        let peer = self.peer(node);
        peer.dial = None;

        let Some(error) = failed.filter(|_| peer.links.is_empty()) else {
            self.remove_idle(node);
            return None;
        };

        peer.waiting.clear();
        peer.backing_off = true;
        peer.is_port_closed = matches!(error, DialError::PortClosed);
        peer.failures = peer.failures.saturating_add(1);

        let backoff = if error.is_rejection() {
            REJECTED_BACKOFF
        } else {
            UNREACHABLE_BACKOFF
        };
        Some(backoff.pause(peer.failures, random))
    }

    /// Allows dialing again after a backoff.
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
    fn rejecting_peer_gets_longer_backoff_than_unreachable_peer() {
        let mut table = PeerTable::new(NodeId(1));
        for (node, error, backoff) in [
            (NodeId(2), DialError::TimedOut, UNREACHABLE_BACKOFF),
            (NodeId(3), DialError::OtherCluster, REJECTED_BACKOFF),
        ] {
            for failures in 1..100 {
                let delay = table.dialled(node, Some(&error), 7);
                assert_eq!(delay, Some(backoff.pause(failures, 7)), "{error}");
            }
        }
    }

    #[test]
    fn failed_dial_starts_backoff_and_drops_buffered_datagrams() {
        let node = NodeId(2);
        let mut table = PeerTable::new(NodeId(1));
        for byte in 0..9 {
            table.wait(node, Bytes::from(vec![byte]));
        }
        assert_eq!(table.peer(node).waiting.len(), BUFFERED_DATAGRAMS_MAX);
        assert_eq!(table.peer(node).waiting[0][0], 5);
        assert!(table.dialled(node, Some(&DialError::TimedOut), 3).is_some());
        assert!(table.peer(node).backing_off && table.peer(node).waiting.is_empty());
        table.end_backoff(node);
        assert!(!table.peer(node).backing_off);
    }
}
