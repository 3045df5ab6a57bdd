//! The other nodes, as the rest of the daemon sees and reaches them. The node task updates what is
//! known of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use crate::base::id::{NodeId, NodeName};
use crate::base::time::Mono;
use crate::daemon::rpc::server::RequestQueue;
use crate::gossip::{Member, Peer};
use crate::node::KnownNodes;
use crate::transport::{PeerInfo, Transport};

pub(crate) mod copied;
mod discovery;
pub(crate) mod homes;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod join_token;
pub(crate) mod replica;
pub(crate) mod saved_state;
mod seed_probe;
mod start;

pub(crate) use discovery::Discovery;
pub(crate) use start::{Joining, start};

/// The note in the store with the addresses of peers to look for after a restart.
pub(crate) const PEERS: &str = "peers";

/// The note in the store with the address of this node.
pub(crate) const ADDRESS: &str = "address";

/// The note in the store with the nodes that belong to the cluster.
pub(crate) const KNOWN: &str = "known";

/// The note in the store with [`Members::names`].
pub(crate) const NAMES: &str = "names";

/// The reason with which the daemon ends if an operator removed this node, whether it learns that
/// from its own registry or from another node.
pub(crate) const REMOVED: &str = "this node was removed from the cluster with `maelctl node rm`; to use the \
                       machine again, start with an empty data directory";

/// How many addresses of peers are saved at most.
const PEERS_MAX: usize = 4096;

/// The members of the cluster as this node sees them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Members {
    pub(crate) all: Vec<Member>,
    /// What each node reported about itself when it connected.
    pub(crate) peers: BTreeMap<NodeId, PeerInfo>,
    /// Since when so many nodes are lost at once that this may be the smaller side of a network
    /// partition.
    pub(crate) frozen: Option<Mono>,
    /// Since when no peer is alive, although there were some.
    pub(crate) alone: Option<Mono>,
    /// The nodes of the cluster: every node that was ever seen, also before the last restart, and
    /// has neither left nor been removed.
    pub(crate) known: KnownNodes,
    /// The names of these nodes.
    pub(crate) names: BTreeMap<NodeId, String>,
}

/// Access to the other nodes, for the rest of the daemon.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) me: NodeId,
    own_name: NodeName,
    pub(crate) rpc_queue: RequestQueue,
    pub(crate) transport: Transport,
    pub(crate) members: Arc<ArcSwap<Members>>,
}

impl Cluster {
    /// Where a member can be reached.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        let members = self.members.load();
        let mut all = members.all.iter();
        let member = all.find(|member| member.peer.node == node);
        member.map(|member| member.peer.address)
    }

    /// The name of a node, or its id if this node never met it.
    pub(crate) fn name(&self, node: NodeId) -> String {
        if node == self.me {
            return self.own_name.to_string();
        }
        let members = self.members.load();
        let name = members.names.get(&node).cloned();
        name.unwrap_or_else(|| node.to_string())
    }

    /// The sorted names of these nodes.
    pub(crate) fn names(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let mut names = Vec::from_iter(nodes.iter().map(|node| self.name(*node)));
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

    pub(crate) fn live_peer(&self, node: NodeId) -> Option<Peer> {
        let members = self.members.load();
        let member = members.all.iter().find(|member| member.peer.node == node)?;
        member.state.is_live().then_some(member.peer)
    }

    /// The members that can be asked.
    pub(crate) fn live_peers(&self) -> Vec<Peer> {
        let members = self.members.load();
        let live = members.all.iter().filter(|member| member.state.is_live());
        live.map(|member| member.peer).collect()
    }

    /// Sends a frame of the registry. Returns false if that is not possible now.
    pub(crate) fn push(&self, to: NodeId, frame: Bytes) -> bool {
        let address = self.address(to);
        address.is_some_and(|address| self.transport.push(to, address, frame).is_ok())
    }
}
