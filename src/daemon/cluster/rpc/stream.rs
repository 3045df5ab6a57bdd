//! Request types and connection setup for streaming RPCs between nodes. Unlike an
//! [`Rpc`](super::Rpc), a stream may be of any length.
//!
//! This module covers only the initial request. `daemon/lifecycle/streams.rs` serves the streams.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::wire;
use crate::daemon::monitor::logs::LogRequest;
use crate::daemon::volumes::snapshots::session::SessionRequest;
use crate::gossip::Peer;
use crate::model::blob::{Artifact, Digest};
use crate::model::session::Exec;
use crate::proxy::tcp::TunnelId;
use crate::proxy::{PeerStream, RPC_REQUEST_MAX, put_rpc_request};
use crate::transport::Transport;

/// Timeout for opening a stream, including connection setup: a few round trips.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The first frame of a stream. Append new variants at the end, because the variant index is part
/// of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StreamRequest {
    Logs(LogRequest),
    /// Opens an exec session, whose frames follow.
    Exec(ExecRequest),
    Volumes(VolumeOffer),
    /// Downloads a blob.
    Blob(Digest),
    /// Requests that the node fetch and retain an artifact's blobs.
    KeepBlobs(Artifact),
    /// Opens a session with a snapshot repository.
    Repository(SessionRequest),
    /// Resumes a TCP connection.
    Resume(TunnelId),
}

/// A request to run a command in an instance on the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    pub(crate) component: ComponentName,
    /// The target instance. If `None`, the node starts an instance as it would for an event.
    pub(crate) instance: Option<InstanceId>,
    pub(crate) exec: Exec,
}

/// A request to receive volumes from another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeOffer {
    pub(crate) from: NodeId,
    /// Volume names with their move sequence numbers.
    pub(crate) volumes: BTreeMap<String, u64>,
}

impl StreamRequest {
    /// Returns `None` if the request is malformed or from a newer version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        wire::decode::<Self, RPC_REQUEST_MAX>(bytes).ok()
    }

    /// Opens a stream to a node and sends this request.
    pub(crate) async fn send(&self, transport: &Transport, to: Peer) -> io::Result<PeerStream> {
        let opened = transport.open_data(to.node, to.address, OPEN_TIMEOUT).await;
        let (receive, send) = opened.map_err(io::Error::other)?.into_halves();
        self.send_on(PeerStream { send, receive }).await
    }

    pub(crate) async fn send_on(&self, mut stream: PeerStream) -> io::Result<PeerStream> {
        let request = wire::encode(self).map_err(io::Error::other)?;
        let mut frame = BytesMut::new();
        put_rpc_request(&mut frame, &request);
        stream.send.write_all(&frame).await?;
        Ok(stream)
    }
}
