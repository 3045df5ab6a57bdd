//! Streams to other nodes that carry no event: what they can ask for, and how they are opened. Unlike an
//! [`Rpc`](super::Rpc), such a stream may be of any length.
//!
//! Knows nothing of what follows the request. `daemon/agent/streams.rs` serves them.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use super::logs::LogRequest;
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::wire;
use crate::gossip::Peer;
use crate::model::blob::{Artifact, Digest};
use crate::model::session::Exec;
use crate::proxy::{PeerStream, QUESTION_MAX, put_question};
use crate::transport::Transport;

/// The timeout for a stream to another node, including its connection: some round trips.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The first frame of a stream. New variants go at the end, because their position is on the wire.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StreamRequest {
    Logs(LogRequest),
    /// The frames of a session follow.
    Exec(ExecRequest),
    Volumes(VolumeOffer),
    /// Asks for a blob.
    Blob(Digest),
    /// Asks the node to fetch the blobs of an artifact, and to keep them.
    KeepBlobs(Artifact),
}

/// A command for an instance of the node that is asked.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    pub(crate) component: ComponentName,
    /// Without one, the node starts an instance as it would for an event.
    pub(crate) instance: Option<InstanceId>,
    pub(crate) exec: Exec,
}

/// Asks a node to take volumes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeOffer {
    pub(crate) from: NodeId,
    /// Each with the number of its move.
    pub(crate) volumes: BTreeMap<String, u64>,
}

impl StreamRequest {
    /// `None` if the bytes are damaged, or a request of a later release.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        wire::decode::<Self, QUESTION_MAX>(bytes).ok()
    }

    /// Opens a stream to a node and sends this request.
    pub(crate) async fn send(&self, transport: &Transport, to: Peer) -> io::Result<PeerStream> {
        let opened = transport.open_data(to.node, to.address, OPEN_TIMEOUT).await;
        let (receive, mut send) = opened.map_err(io::Error::other)?.into_halves();
        let request = wire::encode(self).map_err(io::Error::other)?;
        let mut frame = BytesMut::new();
        put_question(&mut frame, &request);
        send.write_all(&frame).await?;
        Ok(PeerStream { send, receive })
    }
}
