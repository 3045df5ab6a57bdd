//! Member identity, and the ordering of incarnations that share a node ID.

use std::fmt;
use std::net::SocketAddr;

use maelstrom_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::packet::node_id;

/// One incarnation of a node. Two peers with the same node id are ordered: see [`Peer::wins_over`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Persistent node ID from the data directory.
    #[serde(with = "node_id")]
    pub node: NodeId,
    /// Listen address. The IPv6 scope ID and flow info are not transmitted and are 0.
    pub address: SocketAddr,
    /// Start epoch: a persisted counter that increases on every start, roughly in Unix
    /// milliseconds.
    pub start: u64,
    /// Starts at 0 with the process, and grows each time the other nodes had declared it dead.
    /// Distinct from the incarnation number inside foca, which refutes suspicions.
    pub incarnation: u32,
}

impl Peer {
    /// Whether this identity supersedes `other`, which has the same node ID. The order over (start,
    /// incarnation, address) is strict and total; otherwise two nodes with one ID would replace
    /// each other forever.
    pub(crate) fn wins_over(&self, other: &Self) -> bool {
        (self.start, self.incarnation, self.address)
            > (other.start, other.incarnation, other.address)
    }

    /// Returns an identity that supersedes every real incarnation of `node`.
    pub(super) fn tombstone(node: NodeId) -> Self {
        Self {
            node,
            address: ([u16::MAX; 8], u16::MAX).into(),
            start: u64::MAX,
            incarnation: u32::MAX,
        }
    }

    /// Strips the IPv6 scope ID and flow info, which are not transmitted.
    pub(super) fn plain(mut self) -> Self {
        self.address = SocketAddr::new(self.address.ip(), self.address.port());
        self
    }
}

impl foca::Identity for Peer {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            incarnation: self.incarnation.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.wins_over(other)
    }
}

/// Whether two claims to a node ID come from different processes: both start epoch and source
/// address differ. The known process keeps the ID as long as it responds.
pub fn is_different_process(known: (u64, SocketAddr), new: (u64, SocketAddr)) -> bool {
    known.0 != new.0 && known.1 != new.1
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} at {} (start epoch {}, incarnation {})",
            self.node, self.address, self.start, self.incarnation
        )
    }
}
