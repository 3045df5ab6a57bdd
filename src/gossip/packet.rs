//! The packets of membership: heartbeats, pings, requests to ping another node, introductions,
//! updates, lists and farewells.
//!
//! Knows no member list. The transport agrees on a protocol version when it connects.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::times::PACKET_MAX;
use super::{BadPacket, Peer, State};
use crate::id::NodeId;
use crate::wire;

/// The most groups into which members are summed up: one packet holds this many sums.
pub(super) const GROUPS_MAX: usize = 256;

/// How many entries fit into a list: behind the 3 bytes before them, each takes up to 44, for an
/// IPv6 peer with the largest numbers and its state.
pub(super) const ENTRIES_MAX: usize = (PACKET_MAX - 3) / 44;

/// The codec counts every number with its full size, of which the packet may have less.
const DECODED_MAX: usize = 4 * PACKET_MAX;

/// The sender's view in eight bytes. Equal views have equal digests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct View {
    /// A hash of the incarnations that the sender knows of itself and of the receiver.
    pub(super) pair: u32,
    /// Covers all live members, including the sender.
    pub(super) digest: u32,
}

/// The digest of a group of members, in bytes because numbers take one more on the wire.
pub(super) type GroupDigest = [u8; 4];

/// New kinds are only added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Packet {
    /// A heartbeat. The transport reports whether it arrived, so there is no answer.
    Heartbeat(View),
    Ping(View),
    Ack(View),
    /// Asks the receiver to ping this node.
    PingRequest(#[serde(with = "node_id")] NodeId),
    /// This node answered the sender's ping.
    Reached(#[serde(with = "node_id")] NodeId),
    /// This node did not answer the sender's ping.
    Silent(#[serde(with = "node_id")] NodeId),
    /// The sender's identity, and what it believes of the receiver. `join` asks for the member
    /// list.
    Intro {
        join: bool,
        me: Peer,
        you: Option<(Peer, State)>,
    },
    /// What the sender believes of some or all members.
    List(Vec<(Peer, State)>),
    /// An update about a member, to be forwarded to all members between the receiver and `until`.
    Update {
        peer: Peer,
        state: State,
        #[serde(with = "node_id")]
        until: NodeId,
    },
    /// The receipt for a [`Packet::Update`].
    UpdateAck(u32),
    /// Digests of the sender's view by group; their number is a power of two. `answer` asks for
    /// those of the receiver.
    Sums {
        answer: bool,
        sums: Vec<GroupDigest>,
    },
    Leave(Peer),
}

impl Packet {
    pub(super) fn encode(&self) -> Bytes {
        // Numbers and addresses can always be encoded.
        wire::encode_sized(self, 64).unwrap_or_default().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, BadPacket> {
        let packet = wire::decode::<_, DECODED_MAX>(bytes)?;
        if let Self::Sums { sums, .. } = &packet
            && (!sums.len().is_power_of_two() || sums.len() > GROUPS_MAX)
        {
            return Err(BadPacket::Value("a number of sums"));
        }
        Ok(packet)
    }
}

/// Writes a node id as a number: as a text, as everywhere else, it would take twice the bytes.
pub(super) mod node_id {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use crate::id::NodeId;

    pub(in crate::gossip) fn serialize<S: Serializer>(
        id: &NodeId,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        id.0.serialize(to)
    }

    pub(in crate::gossip) fn deserialize<'a, D: Deserializer<'a>>(
        from: D,
    ) -> Result<NodeId, D::Error> {
        u64::deserialize(from).map(NodeId)
    }
}
