//! A hop: one request over one stream between two nodes.
//!
//! `call` is the side that forwards the request, `serve` the side whose instance handles it, `wire`
//! their format. A request makes at most one hop: the serving node only uses its own instances. The
//! permit is held until the stream has taken the last byte of the response.
//!
//! Each side closes its half of the stream together with its last frame, in the same packet. A side
//! that no longer wants the rest drops its reading half, and the other side is notified. So a
//! client that disconnects cancels its request.
//!
//! Does not know how streams are made: [`Peers`] opens them, and whoever accepts them passes them
//! in.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::base::id::NodeId;

pub(crate) mod body;
pub(crate) mod call;
pub(crate) mod serve;
pub(crate) mod wire;

/// The initial buffer for a head: more than most need, and below the largest size that the
/// allocator serves from its thread cache (1,032 bytes in glibc). It grows if necessary.
pub(crate) const ROOM: usize = 1000;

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

/// A peer's request for something other than a response of a component.
pub struct Question<A> {
    /// The encoded question.
    pub bytes: bytes::Bytes,
    /// Where the reply is written, and what follows the question.
    pub stream: PeerStream,
    /// Completes when the peer no longer wants the reply.
    pub abandoned: A,
}

impl<A> fmt::Debug for Question<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingRpc")
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

/// True while a peer does not even acknowledge packets.
pub type Silence = tokio::sync::watch::Receiver<bool>;

/// The future of a stream being opened.
pub type Opening<'a> = Pin<Box<dyn Future<Output = io::Result<(PeerStream, Silence)>> + Send + 'a>>;

/// Opens streams to peers.
pub trait Peers: fmt::Debug + Send + Sync + 'static {
    fn open(&self, node: NodeId) -> Opening<'_>;
}
