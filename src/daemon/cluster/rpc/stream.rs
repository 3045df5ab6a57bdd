//! Request types and connection setup for streaming RPCs between nodes. Unlike an
//! [`Rpc`](super::Rpc), a stream may be of any length.
//!
//! This module covers only the initial request. `daemon/lifecycle/streams.rs` serves the streams.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_gossip::Peer;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_proxy::tcp::TunnelId;
use maelstrom_proxy::{OpenStreamFuture, PeerStream, PeerStreamOpener, put_rpc_request};
use maelstrom_runtime::logs::LogFilter;
use maelstrom_session::Exec;
use maelstrom_transport::Transport;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use crate::cluster::Cluster;

/// Timeout for opening a stream, including connection setup: a few round trips.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for opening a stream for the proxy before trying another node. Covers a two-round-trip
/// handshake and one lost packet.
const PROXY_OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The first frame of a stream. It is JSON, so that later versions can add fields.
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

/// Selects log lines of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogRequest {
    pub(crate) selection: LogFilter,
    /// Whether to continue with new lines as they are written.
    pub(crate) follow: bool,
}

/// A request to run a command in an instance on the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    pub(crate) component: ComponentName,
    /// The target instance. If `None`, the node starts an instance as it would for an event.
    pub(crate) instance: Option<InstanceId>,
    /// Flattened, so that a peer may send the unknown fields that the API refuses.
    #[serde(flatten)]
    pub(crate) exec: Exec,
}

/// A request to receive volumes from another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeOffer {
    pub(crate) from: NodeId,
    /// Volume names with their move sequence numbers.
    pub(crate) volumes: BTreeMap<String, u64>,
    /// The number of rounds before the writers stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rounds_ahead: Option<u8>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SessionRequest {
    pub(crate) volume: String,
    pub(crate) key: String,
    pub(crate) mode: Mode,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// Appends to the repository. The restore epoch acts as a fencing token.
    Backup { epoch: u64 },
    /// Reads the repository that has this snapshot, even a quarantined one.
    Restore { restic_id: String },
}

impl StreamRequest {
    /// Returns `None` if the request is malformed, or of a kind that only a newer version has.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// Opens a stream to a node and sends this request.
    pub(crate) async fn send(&self, transport: &Transport, to: Peer) -> io::Result<PeerStream> {
        let opened = transport.open_bulk(to.node, to.address, OPEN_TIMEOUT).await;
        let (receive, send) = opened.map_err(io::Error::other)?.into_halves();
        self.send_on(PeerStream { send, receive }).await
    }

    async fn send_on(&self, mut stream: PeerStream) -> io::Result<PeerStream> {
        let request = serde_json::to_vec(self)?;
        let mut frame = BytesMut::new();
        put_rpc_request(&mut frame, &request);
        stream.send.write_all(&frame).await?;
        Ok(stream)
    }
}

impl PeerStreamOpener for Cluster {
    fn open(&self, node: NodeId) -> OpenStreamFuture<'_> {
        Box::pin(async move {
            let address = self.address(node);
            let unknown = || {
                io::Error::new(
                    ErrorKind::NotFound,
                    format!("node {node} is not a known cluster member"),
                )
            };
            let address = address.ok_or_else(unknown)?;

            let opened = self
                .transport
                .open_data(node, address, PROXY_OPEN_TIMEOUT)
                .await;
            let stream = opened.map_err(|error| {
                let text = format!("node {} is unreachable: {error}", self.name(node));
                io::Error::new(ErrorKind::HostUnreachable, text)
            })?;

            let silence = stream.silence();
            let (receive, send) = stream.into_halves();
            Ok((PeerStream { send, receive }, silence))
        })
    }

    fn resume(&self, node: NodeId, id: TunnelId) -> BoxFuture<'_, io::Result<PeerStream>> {
        Box::pin(async move {
            match self.open(node).await {
                Ok((stream, _)) => StreamRequest::Resume(id).send_on(stream).await,
                // The port stays bound during an upgrade.
                Err(_) if self.transport.is_port_closed(node) => {
                    Err(ErrorKind::ConnectionRefused.into())
                }
                Err(error) => Err(error),
            }
        })
    }
}
