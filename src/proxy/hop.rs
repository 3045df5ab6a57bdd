//! A hop: one request forwarded over one stream between two nodes.
//!
//! `call` is the client side, `serve` the server side and `wire` the format. A request makes at
//! most one hop, since the server uses only local instances. The permit is held until the last
//! response byte is written.
//!
//! Each side closes its sending half in the same packet as its last frame. Dropping the reading
//! half notifies the other side, so a client disconnect cancels the request.
//!
//! The transport is abstract: [`PeerStreamOpener`] opens streams, and the caller passes in accepted ones.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;

use futures_util::future::BoxFuture;
use maelstrom_base::id::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};

use super::tcp::TunnelId;

pub(crate) mod body;
pub(crate) mod call;
pub(crate) mod serve;
pub(crate) mod wire;

/// The initial buffer for a head: more than most need, and below the largest size that the
/// allocator serves from its thread cache (1,032 bytes in glibc). It grows if necessary.
pub(crate) const HEAD_BUFFER_CAPACITY: usize = 1000;

/// Both halves of a stream to a peer. Dropping a half ends it: the peer then reads the end of the
/// stream, or can write no more.
pub struct PeerStream {
    pub send: Box<dyn AsyncWrite + Send + Unpin>,
    pub receive: Box<dyn AsyncRead + Send + Unpin>,
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").finish_non_exhaustive()
    }
}

/// An incoming streaming RPC from a peer, as opposed to a forwarded request.
pub struct IncomingRpc<A> {
    /// The encoded RPC request.
    pub bytes: bytes::Bytes,
    /// The stream, for the reply and any further input.
    pub stream: PeerStream,
    /// Completes when the peer cancels.
    pub abandoned: A,
}

impl<A> fmt::Debug for IncomingRpc<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingRpc")
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

/// Watch channel that is true while a peer is not acknowledging packets.
pub type PeerStallWatch = tokio::sync::watch::Receiver<bool>;

/// The future of a stream being opened.
pub type OpenStreamFuture<'a> =
    Pin<Box<dyn Future<Output = io::Result<(PeerStream, PeerStallWatch)>> + Send + 'a>>;

/// Opens streams to peers.
pub trait PeerStreamOpener: fmt::Debug + Send + Sync + 'static {
    fn open(&self, node: NodeId) -> OpenStreamFuture<'_>;

    /// Opens a stream to the peer's `TcpConnections::resume`. `ConnectionRefused` means that the
    /// peer's daemon has exited; other errors are transient.
    fn resume(&self, _node: NodeId, _id: TunnelId) -> BoxFuture<'_, io::Result<PeerStream>> {
        Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
    }
}
