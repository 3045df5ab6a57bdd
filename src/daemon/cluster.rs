//! The daemon's view of cluster membership, and its access to peers. The node task keeps the view
//! up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use maelstrom_base::id::{NodeId, NodeName};
use maelstrom_base::time::Mono;
use maelstrom_gossip::{Member, Peer};
use maelstrom_node::KnownNodes;
use maelstrom_transport::{PeerInfo, Transport};

use self::rpc::server::RequestQueue;

pub(crate) mod clone_marker;
mod discovery;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod join_token;
pub(crate) mod replica;
pub(crate) mod restarts;
pub(crate) mod rpc;
pub(crate) mod saved_state;
mod seed_probe;
mod start;

pub(crate) use discovery::Discovery;
pub(crate) use start::{JoinContext, start};

/// Metadata key for the peer addresses to dial after a restart.
pub(crate) const PEERS_KEY: &str = "peers";

/// Metadata key for this node's address.
const ADDRESS_KEY: &str = "address";

/// Metadata key for the known cluster nodes.
pub(crate) const KNOWN_NODES_KEY: &str = "known";

/// Metadata key for [`Members::names`] and [`Members::stopped`].
pub(crate) const NODE_NAMES_KEY: &str = "names";

/// Exit reason after an operator removed this node, whether detected in the local registry or
/// reported by a peer.
pub(crate) const NODE_REMOVED_MESSAGE: &str = "this node was removed from the cluster with \
                       `maelctl node rm`; to reuse this host, start with \
                       an empty data directory";

/// Maximum number of persisted peer addresses.
const PEERS_MAX: usize = 4096;

/// The members of the cluster as this node sees them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Members {
    pub(crate) all: Vec<Member>,
    /// The information each peer sent in its handshake.
    pub(crate) peers: BTreeMap<NodeId, PeerInfo>,
    /// Start time of a mass node loss, which may mean that this node is on the minority side of a
    /// partition.
    pub(crate) frozen: Option<Mono>,
    /// Time at which the last live peer was lost.
    pub(crate) alone: Option<Mono>,
    /// Every node ever seen, across restarts, that has neither left nor been removed.
    pub(crate) known: KnownNodes,
    /// Names of the known nodes.
    pub(crate) names: BTreeMap<NodeId, String>,
    /// Names of the nodes that left gracefully and were not removed.
    pub(crate) stopped: BTreeMap<NodeId, String>,
}

impl Members {
    /// Whether this node has not joined yet, or reaches fewer than half of the nodes, itself included.
    /// Exactly half is enough, so that the survivor of two nodes keeps receiving traffic.
    pub(crate) fn is_isolated(&self) -> bool {
        let live = self.all.iter().filter(|member| member.state.is_live());
        self.known.is_joining || (live.count() + 1) * 2 < self.known.others.len() + 1
    }
}

/// The handle through which the rest of the daemon reaches peers.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) me: NodeId,
    own_name: NodeName,
    pub(crate) rpc_queue: RequestQueue,
    pub(crate) transport: Transport,
    pub(crate) members: Arc<ArcSwap<Members>>,
    pub(crate) restarts: Arc<restarts::AnnouncedRestarts>,
    /// Whether this process replaced a running member of a cluster.
    pub(crate) is_successor: bool,
}

impl Cluster {
    /// Returns a member's address.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        let members = self.members.load();
        let mut all = members.all.iter();
        let member = all.find(|member| member.peer.node == node);
        member.map(|member| member.peer.address)
    }

    /// The name of a node, or its ID if the name is unknown.
    pub(crate) fn name(&self, node: NodeId) -> String {
        if node == self.me {
            return self.own_name.to_string();
        }

        let members = self.members.load();
        let name = members
            .names
            .get(&node)
            .or_else(|| members.stopped.get(&node))
            .cloned();
        name.unwrap_or_else(|| node.to_string())
    }

    /// Whether a node is not live and a live node has its name, as after a host was reset.
    pub(crate) fn is_name_reused(&self, node: NodeId) -> bool {
        if node == self.me || self.live_peer(node).is_some() {
            return false;
        }
        let name = self.name(node);
        self.live_nodes()
            .into_iter()
            .any(|other| self.name(other) == name)
    }

    /// A node's name, or its ID if a live node has reused the name.
    pub(crate) fn name_or_id(&self, node: NodeId) -> String {
        if self.is_name_reused(node) {
            node.to_string()
        } else {
            self.name(node)
        }
    }

    /// The sorted [`Self::name_or_id`] of these nodes.
    pub(crate) fn names(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let mut names: Vec<_> = nodes.iter().map(|node| self.name_or_id(*node)).collect();
        names.sort();
        names
    }

    /// This node and its live peers.
    pub(crate) fn live_nodes(&self) -> BTreeSet<NodeId> {
        let peers = self.live_peers().into_iter().map(|peer| peer.node);
        peers.chain([self.me]).collect()
    }

    /// The known nodes that are not live, including those not seen since this node started.
    pub(crate) fn down_nodes(&self) -> BTreeSet<NodeId> {
        &self.members.load().known.others - &self.live_nodes()
    }

    /// The nodes that shut down gracefully and were not removed.
    pub(crate) fn stopped_nodes(&self) -> BTreeSet<NodeId> {
        self.members.load().stopped.keys().copied().collect()
    }

    pub(crate) fn live_peer(&self, node: NodeId) -> Option<Peer> {
        let members = self.members.load();
        let member = members.all.iter().find(|member| member.peer.node == node)?;
        member.state.is_live().then_some(member.peer)
    }

    /// Returns the members that are considered live.
    pub(crate) fn live_peers(&self) -> Vec<Peer> {
        let members = self.members.load();
        let live = members.all.iter().filter(|member| member.state.is_live());
        live.map(|member| member.peer).collect()
    }

    /// Sends a registry replication frame. Returns false if it cannot be sent right now.
    pub(crate) fn push(&self, to: NodeId, frame: Bytes) -> bool {
        let address = self.address(to);
        address.is_some_and(|address| self.transport.push(to, address, frame).is_ok())
    }
}
