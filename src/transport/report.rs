//! Event, error and status types that the transport exposes to the daemon.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;

use super::close::{CloseReason, DialError};
use super::frame::MESSAGE_MAX;
use super::hello::{self, PeerInfo};
use super::link::Reply;
use super::trust::TrustError;

/// An inbound transport event. Push and call payloads count against the sender's budget until
/// dropped, so copy any bytes to be retained.
#[derive(Debug)]
pub enum TransportEvent {
    /// The first connection to this incarnation of a peer was established.
    Connected {
        peer: PeerInfo,
    },
    /// The last connection to a peer has ended.
    Closed {
        node: NodeId,
        /// The address that the peer advertised.
        address: SocketAddr,
        how: CloseReason,
    },
    Datagram {
        from: NodeId,
        bytes: Bytes,
    },
    /// A one-way message.
    Push {
        from: NodeId,
        bytes: Bytes,
    },
    /// A request that expects a response.
    Call {
        from: NodeId,
        bytes: Bytes,
        reply: Reply,
    },
    /// A peer rejected this node with [`DialError::SecretExpired`].
    SecretExpired {
        /// Address of the rejecting peer.
        by: SocketAddr,
    },
    /// A peer rejected this node because another live process has its ID.
    DuplicateNodeId {
        /// Address of the rejecting peer.
        by: SocketAddr,
    },
    /// A message accepted by [`super::Transport::push`] did not arrive, or it is unknown whether it
    /// did.
    PushFailed {
        /// The message's destination node.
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
    #[error("the send queue for this peer is full")]
    Full,
    #[error("peer message too large: {0} bytes; the limit is {MESSAGE_MAX}")]
    TooLong(usize),
    /// There is no connection, and none can be made now.
    #[error(transparent)]
    Dial(#[from] DialError),
}

/// A call received no response. The peer may have processed it, except for `TooLong` and `Dial`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("peer request too large: {0} bytes; the limit is {MESSAGE_MAX}")]
    TooLong(usize),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("timed out waiting for a response from the peer")]
    Deadline,
    /// The peer dropped the call, or the connection closed.
    #[error("no response from the peer: {0}")]
    NoResponse(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Probes, node status, registry rows and requests between daemons.
    Control,
    /// Streams of forwarded requests.
    Data,
    /// Streams of volumes, snapshots, images and `exec` sessions. To an earlier version it is a data connection.
    Bulk,
    /// Streams and calls relayed on behalf of a third node.
    Relay,
}

/// Diagnostic view of an open connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionView {
    pub node: NodeId,
    /// The peer's observed address.
    pub address: SocketAddr,
    /// The measured round-trip time.
    pub rtt: Duration,
    /// UDP payload sent, in bytes.
    pub bytes_out: u64,
    /// UDP payload received, in bytes.
    pub bytes_in: u64,
    pub kind: ConnectionKind,
}

impl ConnectionView {
    pub(super) fn new(node: NodeId, connection: &quinn::Connection, kind: ConnectionKind) -> Self {
        let stats = connection.stats();
        let bytes_out = stats.udp_tx.bytes;
        let bytes_in = stats.udp_rx.bytes;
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
