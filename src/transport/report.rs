//! What the transport reports to the daemon: what arrived, what failed, and which connections are
//! open.
//!
//! Only values; knows nothing of how they come about.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::close::{DialError, Ending};
use super::frame::MESSAGE_MAX;
use super::hello::{self, PeerInfo};
use super::link::Reply;
use super::trust::TrustError;
use crate::base::id::NodeId;

/// What arrives. The bytes of a push or a call count towards the sender's budget until they are
/// dropped, so copy what is kept.
#[derive(Debug)]
pub enum Incoming {
    /// The first connection to this process of a peer.
    Connected {
        peer: PeerInfo,
    },
    /// The last connection to a peer has ended.
    Closed {
        node: NodeId,
        /// The address that the peer advertised.
        address: SocketAddr,
        how: Ending,
    },
    Datagram {
        from: NodeId,
        bytes: Bytes,
    },
    /// A message that needs no answer.
    Push {
        from: NodeId,
        bytes: Bytes,
    },
    /// A message that needs an answer.
    Call {
        from: NodeId,
        bytes: Bytes,
        reply: Reply,
    },
    /// A node refused this one with [`DialError::SecretEnded`].
    SecretEnded {
        /// The address of the node that refused it.
        by: SocketAddr,
    },
    /// A node refused this one, because another process with the same ID is alive.
    Copied {
        /// The address of the node that refused it.
        by: SocketAddr,
    },
    /// A message accepted by [`super::Transport::push`] did not arrive, or it is unknown whether it
    /// did.
    PushFailed {
        /// The node that should have received it.
        node: NodeId,
    },
}

/// The transport cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot use the UDP socket: {0}")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// A message was not accepted. Nothing was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    #[error("too many bytes are waiting for this peer")]
    Full,
    #[error("the message has {0} bytes; the limit is {MESSAGE_MAX}")]
    TooLong(usize),
    /// There is no connection, and none can be made now.
    #[error(transparent)]
    Dial(#[from] DialError),
}

/// A call got no answer. The peer may have acted on it, except after `TooLong` and `Dial`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("the request has {0} bytes; the limit is {MESSAGE_MAX}")]
    TooLong(usize),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("no answer before the deadline")]
    Deadline,
    /// The peer gave no answer, or the connection ended.
    #[error("there is no answer: {0}")]
    NoAnswer(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Probes, node status, registry rows and requests between daemons.
    Control,
    /// Streams of forwarded requests.
    Data,
    /// Streams and calls that one of the two nodes passes on for a third.
    Relay,
}

/// An open connection, for people to look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionView {
    pub node: NodeId,
    /// Where the peer's packets come from.
    pub address: SocketAddr,
    /// The measured round-trip time.
    pub rtt: Duration,
    /// UDP payload sent, in bytes.
    pub bytes_out: u64,
    /// UDP payload received, in bytes.
    pub bytes_in: u64,
    pub kind: Kind,
}

impl ConnectionView {
    pub(super) fn new(node: NodeId, connection: &quinn::Connection, kind: Kind) -> Self {
        let stats = connection.stats();
        let (bytes_out, bytes_in) = (stats.udp_tx.bytes, stats.udp_rx.bytes);
        Self {
            node,
            address: hello::seen(connection),
            rtt: connection.rtt(),
            bytes_out,
            bytes_in,
            kind,
        }
    }
}
