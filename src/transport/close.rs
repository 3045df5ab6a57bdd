//! Connection close codes, close reasons and dial errors.

use std::net::SocketAddr;

use maelstrom_base::id::NodeId;
use quinn::{ConnectionError, VarInt};

/// QUIC application close code. Values are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
pub(super) enum CloseCode {
    /// The process shuts down.
    Goodbye = 1,
    /// Another connection between the two nodes is in use.
    Duplicate = 2,
    /// The node was removed from the cluster.
    Banned = 3,
    /// The node dialed itself, under another address.
    SelfConnection = 4,
    /// Another process uses the same node id.
    Copied = 5,
    /// The peer violated the protocol.
    ProtocolViolation = 6,
    /// The peer stopped reading.
    Stalled = 7,
    /// The connection is no longer needed.
    Unused = 8,
}

impl CloseCode {
    pub(super) fn number(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    fn of(number: VarInt) -> Option<Self> {
        Self::from_repr(number.into_inner().try_into().ok()?)
    }
}

/// Whether the peer closed the connection as a duplicate. Unfinished messages may then be resent on
/// the surviving connection.
pub(super) fn is_duplicate(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if CloseCode::of(close.error_code) == Some(CloseCode::Duplicate))
}

/// Reason that the last connection to a node closed.
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub enum CloseReason {
    /// The node shut down gracefully.
    #[strum(to_string = "the peer left the cluster")]
    Goodbye,
    /// Nothing was received for the idle timeout.
    #[strum(to_string = "the peer is not responding")]
    TimedOut,
    /// The peer process is gone: its port is closed, or a new process at its address sent a
    /// stateless reset. A live peer also resets a connection that it dropped while this node was
    /// paused.
    #[strum(to_string = "the peer process exited")]
    Reset,
    /// Any other reason, as a message.
    #[strum(to_string = "{0}")]
    Failed(String),
}

impl CloseReason {
    pub(super) fn of(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::ApplicationClosed(close)
                if CloseCode::of(close.error_code) == Some(CloseCode::Goodbye) =>
            {
                Self::Goodbye
            }
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::Reset => Self::Reset,
            ConnectionError::VersionMismatch
            | ConnectionError::TransportError(_)
            | ConnectionError::ConnectionClosed(_)
            | ConnectionError::ApplicationClosed(_)
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => Self::Failed(DialError::of(error).to_string()),
        }
    }
}

/// Failure to establish a connection. No payload was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// The host reports that the port is closed.
    #[error("connection refused: no process is listening on the peer port")]
    PortClosed,
    #[error("no response: the host is down, or UDP is blocked")]
    TimedOut,
    /// The peer's certificate was issued by a different CA.
    #[error(
        "the peer belongs to another cluster: one of the two nodes was started with the wrong join token"
    )]
    OtherCluster,
    /// The peer has the same cluster ID but a different secret.
    #[error(
        "cluster key mismatch: one of the two nodes missed a key rotation and must run `maelstromd join` with a new join token"
    )]
    OtherSecret,
    /// The peer proved that it once shared a cluster secret with this node, but all of this node's
    /// secrets have since been rotated out.
    #[error("the cluster key was rotated while this node was offline")]
    SecretExpired,
    /// A certificate is expired or not valid yet.
    #[error(
        "clock skew: the clocks of the two hosts differ by days; synchronize the clocks with NTP"
    )]
    ClockSkew,
    /// The peer has this node on its list of removed nodes.
    #[error(
        "this node was removed from the cluster (`maelctl node rm`), and cannot rejoin with its \
         old ID; to join as a new node, use an empty data directory and a new join token"
    )]
    BannedLocally,
    /// This node has the peer on its list of removed nodes.
    #[error("node {0} was removed from the cluster")]
    BannedByPeer(NodeId),
    #[error("the peer address is this node's own address")]
    SelfConnection,
    /// Another live process already uses this node ID, and keeps it.
    #[error(
        "duplicate node ID: a second daemon is running from a copy of the data directory; restart the copy with `--new-id`"
    )]
    DuplicateNodeId,
    #[error("found node {found} at this address instead of node {expected}")]
    OtherNode { expected: NodeId, found: NodeId },
    /// The peer's hello is malformed or contradicts its certificate.
    #[error("invalid handshake message: {0}")]
    Introduction(String),
    #[error(
        "node {0} runs an older version of Maelstrom, which cannot talk to this one; upgrade that node"
    )]
    OlderPeer(NodeId),
    #[error("incompatible protocol version: upgrade the older of the two nodes")]
    Protocol,
    /// The local socket cannot send to the address.
    #[error("cannot connect to the peer from {local}: {why}")]
    Address {
        /// The address that this node listens on.
        local: SocketAddr,
        why: String,
    },
    /// Backing off after earlier failures.
    #[error("backing off after failed connection attempts; retrying within a minute")]
    Backoff,
    /// There is a connection, but the peer acknowledges nothing.
    #[error("the peer is not responding: the host is down or overloaded, or UDP is blocked")]
    Silent,
    #[error("this node is stopping")]
    Stopping,
    #[error("{0}")]
    Failed(String),
}

impl DialError {
    /// Whether the peer is reachable but the failure will persist until an operator intervenes.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            Self::OtherCluster
            | Self::OtherSecret
            | Self::SecretExpired
            | Self::ClockSkew
            | Self::BannedLocally
            | Self::BannedByPeer(_)
            | Self::DuplicateNodeId
            | Self::OtherNode { .. }
            | Self::Introduction(_)
            | Self::OlderPeer(_)
            | Self::Protocol => true,
            Self::PortClosed
            | Self::TimedOut
            | Self::SelfConnection
            | Self::Address { .. }
            | Self::Backoff
            | Self::Silent
            | Self::Stopping
            | Self::Failed(_) => false,
        }
    }

    /// Whether the failure is specific to the network path, so a relay may succeed.
    pub(super) fn is_path_failure(&self) -> bool {
        match self {
            Self::PortClosed
            | Self::TimedOut
            | Self::OtherNode { .. }
            | Self::Address { .. }
            | Self::Backoff
            | Self::Silent => true,
            Self::OtherCluster
            | Self::OtherSecret
            | Self::SecretExpired
            | Self::ClockSkew
            | Self::BannedLocally
            | Self::BannedByPeer(_)
            | Self::DuplicateNodeId
            | Self::Introduction(_)
            | Self::OlderPeer(_)
            | Self::Protocol
            | Self::SelfConnection
            | Self::Stopping
            | Self::Failed(_) => false,
        }
    }

    /// Converts a QUIC error. TLS alerts are recognized by their codes, which both sides see.
    pub(super) fn of(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::TransportError(error) => {
                Self::of_alert(error.code.into()).unwrap_or_else(|| Self::Failed(error.to_string()))
            }
            ConnectionError::ConnectionClosed(close) => Self::of_alert(close.error_code.into())
                .unwrap_or_else(|| Self::Failed(printable(error.to_string().as_bytes()))),
            ConnectionError::ApplicationClosed(close) => match CloseCode::of(close.error_code) {
                Some(CloseCode::Banned) => Self::BannedLocally,
                Some(CloseCode::SelfConnection) => Self::SelfConnection,
                Some(CloseCode::Copied) => Self::DuplicateNodeId,
                Some(CloseCode::Goodbye) => Self::Failed("the peer is stopping".to_owned()),
                Some(
                    CloseCode::Duplicate
                    | CloseCode::ProtocolViolation
                    | CloseCode::Stalled
                    | CloseCode::Unused,
                )
                | None => Self::Failed(format!(
                    "the peer closed the connection: {}",
                    printable(&close.reason)
                )),
            },
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::Reset => Self::Failed("the peer restarted".to_owned()),
            ConnectionError::LocallyClosed => {
                Self::Failed("this node closed the connection".to_owned())
            }
            ConnectionError::VersionMismatch => Self::Protocol,
            ConnectionError::CidsExhausted => Self::Failed(error.to_string()),
        }
    }

    /// Maps a QUIC error code that carries a TLS alert to a dial error. The code is 0x100
    /// (RFC 9001) plus the alert number (RFC 8446).
    fn of_alert(code: u64) -> Option<Self> {
        match code {
            0x130 => Some(Self::OtherCluster), // unknown_ca
            0x133 => Some(Self::OtherSecret), // decrypt_error: a signature by another key of the same name
            0x12d => Some(Self::ClockSkew),   // certificate_expired, also sent for "not valid yet"
            0x178 => Some(Self::Protocol),    // no_application_protocol
            0x12a | 0x12b | 0x12e | 0x174 => Some(Self::Failed(
                "the peer did not present a valid node certificate".to_owned(),
            )),
            _ => None,
        }
    }
}

/// Text from the peer, shortened and without control characters, so that it cannot forge log lines.
fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.chars()
        .filter(|sign| !sign.is_control())
        .take(200)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_text_cannot_inject_log_lines() {
        let reason = bytes::Bytes::from(format!(
            "bye\n2026 ERROR forged \u{1b}[31m{}",
            "x".repeat(5000)
        ));
        let by_quic = ConnectionError::ConnectionClosed(quinn::ConnectionClose {
            error_code: quinn::TransportErrorCode::PROTOCOL_VIOLATION,
            frame_type: None,
            reason: reason.clone(),
        });
        let by_peer = quinn::ApplicationClose {
            error_code: VarInt::from_u32(999),
            reason,
        };
        for error in [by_quic, ConnectionError::ApplicationClosed(by_peer)] {
            let text = DialError::of(&error).to_string();
            assert!(text.contains("forged") && text.len() < 400, "{text:?}");
            assert!(!text.chars().any(char::is_control), "{text:?}");
        }
    }
}
