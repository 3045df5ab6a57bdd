//! Sends RPCs to one node or to many.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use maelstrom_base::id::NodeId;
use maelstrom_base::wire;
use maelstrom_gossip::Peer;

use super::codec::{self, Envelope, MESSAGE_MAX, Request};
use super::{Rpc, RpcError, RpcResult};
use crate::cluster::Cluster;

/// The responses to a cluster-wide query, in which some nodes may have failed to respond.
#[derive(Debug)]
pub(crate) struct PartialResult<T> {
    pub(crate) responses: BTreeMap<NodeId, T>,
    /// The nodes whose call failed, and the known nodes that are down.
    pub(crate) missing: BTreeSet<NodeId>,
}

impl<T> PartialResult<Vec<T>> {
    /// The concatenated responses, and the missing nodes.
    pub(crate) fn flatten(self) -> (Vec<T>, BTreeSet<NodeId>) {
        (
            self.responses.into_values().flatten().collect(),
            self.missing,
        )
    }
}

impl Cluster {
    /// Calls a node, which may be this one. Fails immediately if it is not a live member.
    pub(crate) async fn call<R: Rpc>(&self, node: NodeId, request: &R) -> RpcResult<R> {
        codec::decode(
            &self
                .call_encoded(node, Request::new(request)?, R::TIMEOUT)
                .await?,
        )?
    }

    /// Calls a peer that may not be in the member list yet.
    pub(crate) async fn call_peer<R: Rpc>(&self, peer: Peer, request: &R) -> RpcResult<R> {
        let envelope = Envelope::Rpc(Request::new(request)?);
        codec::decode(&self.exchange(peer, envelope, R::TIMEOUT).await?)?
    }

    /// Calls the nodes concurrently, and returns a result for each.
    pub(crate) async fn broadcast<R: Rpc>(
        &self,
        nodes: BTreeSet<NodeId>,
        request: &R,
    ) -> BTreeMap<NodeId, RpcResult<R>> {
        let request = Request::new(request);
        let mut results = BTreeMap::new();
        for (node, response) in self.broadcast_encoded(nodes, &request, R::TIMEOUT).await {
            results.insert(node, response.and_then(|bytes| codec::decode(&bytes)?));
        }
        results
    }

    /// Calls `nodes` concurrently and collects the successful responses. Nodes that are down count
    /// as missing even if they are not among `nodes`, because they may hold relevant data.
    pub(crate) async fn gather<R: Rpc>(
        &self,
        nodes: BTreeSet<NodeId>,
        request: &R,
    ) -> PartialResult<R::Response> {
        let mut missing = self.down_nodes();
        let mut responses = BTreeMap::new();
        for (node, result) in self.broadcast(nodes, request).await {
            match result {
                Ok(response) => drop(responses.insert(node, response)),
                Err(error) => {
                    tracing::debug!(%node, method = R::METHOD, %error, "RPC failed");
                    missing.insert(node);
                }
            }
        }
        PartialResult { responses, missing }
    }

    /// Calls every live node and collects the responses. See [`Self::gather`].
    pub(crate) async fn gather_all<R: Rpc>(&self, request: &R) -> PartialResult<R::Response> {
        self.gather(self.live_nodes(), request).await
    }

    /// Sends a request of the node state machine. `None` if the peer's state machine ignored it.
    pub(crate) async fn call_state_machine(
        &self,
        peer: Peer,
        request: maelstrom_node::Request,
        timeout: Duration,
    ) -> Result<Option<maelstrom_node::NodeResponse>, RpcError> {
        let response = self
            .exchange(peer, Envelope::Node(request), timeout)
            .await?;
        wire::decode::<_, MESSAGE_MAX>(&response).map_err(RpcError::codec)
    }

    // The remaining functions are not generic, so that they are not compiled again for each RPC.

    async fn broadcast_encoded(
        &self,
        nodes: BTreeSet<NodeId>,
        request: &Result<Request, RpcError>,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<Bytes, RpcError>)> {
        let call = |node| async move { self.call_encoded(node, request.clone()?, timeout).await };
        let responses = join_all(nodes.iter().copied().map(call)).await;
        nodes.into_iter().zip(responses).collect()
    }

    async fn call_encoded(
        &self,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        if node == self.me {
            return self.rpc_queue.call(request).await;
        }
        let unreachable = || RpcError::Unreachable(format!("node {node} cannot be reached"));
        let peer = self.live_peer(node).ok_or_else(unreachable)?;
        self.exchange(peer, Envelope::Rpc(request), timeout).await
    }

    async fn exchange(
        &self,
        peer: Peer,
        envelope: Envelope,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let bytes = wire::encode(&envelope).map_err(RpcError::codec)?.into();
        let response = self.transport.call(peer.node, peer.address, bytes, timeout);
        Ok(response.await?)
    }
}
