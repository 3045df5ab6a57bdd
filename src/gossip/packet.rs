//! The wire format of membership. The transport negotiates its version by ALPN.

use bytes::{Buf, BufMut, Bytes};
use foca::Header;
use maelstrom_base::id::NodeId;
use maelstrom_base::wire::{self, WireError};
use serde::{Deserialize, Serialize};

use super::swim::MemberEntry;
use super::{PacketError, Peer};

/// The largest packet in bytes, which fits a QUIC datagram at the minimum MTU of 1,200.
pub(super) const PACKET_MAX: usize = 1161;

/// The largest foca message that fits a relayed packet.
pub(super) const MESSAGE_MAX: usize = 1128;

/// The number of worst-case entries that fit a relayed packet.
pub(super) const ENTRIES_MAX: usize = 23;

/// Decoder size limit in bytes. Exceeds the packet size, because the decoder counts variable-length
/// integers at their full width.
const DECODED_MAX: usize = 4 * PACKET_MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Packet {
    /// A foca message, and the digest of the sender's live members.
    Swim { digest: u32, message: Bytes },
    /// Part of the sender's member list.
    Sync {
        kind: SyncKind,
        sender: MemberEntry,
        entries: Vec<MemberEntry>,
    },
    /// Another packet, sent through a third member.
    Relayed {
        #[serde(with = "node_id")]
        origin: NodeId,
        #[serde(with = "node_id")]
        target: NodeId,
        packet: Bytes,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SyncKind {
    /// A one-way update. The receiver replies only to correct the entry for the sender or for
    /// itself.
    Push,
    /// Also requests the receiver's member list.
    Pull,
    /// One page of the member list, sent in response to a pull.
    Response,
}

impl Packet {
    pub(super) fn encode(&self) -> Bytes {
        // Encoding cannot fail, because a packet contains only integers, addresses and bytes.
        wire::encode_sized(self, 96).unwrap_or_default().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, PacketError> {
        if bytes.len() > PACKET_MAX {
            return Err(PacketError::TooLong(bytes.len()));
        }
        Ok(wire::decode::<_, DECODED_MAX>(bytes)?)
    }
}

/// Encodes the parts of a foca message.
pub(super) struct Codec;

impl foca::Codec<Peer> for Codec {
    type Error = WireError;

    fn encode_header(&mut self, header: &Header<Peer>, buf: impl BufMut) -> Result<(), WireError> {
        wire::put(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Peer>, WireError> {
        wire::take::<_, DECODED_MAX>(buf)
    }

    fn encode_member(&mut self, member: &MemberEntry, buf: impl BufMut) -> Result<(), WireError> {
        wire::put(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<MemberEntry, WireError> {
        wire::take::<_, DECODED_MAX>(buf)
    }
}

/// Serializes a node ID as an integer. The usual string form would take twice the bytes.
pub(super) mod node_id {
    use maelstrom_base::id::NodeId;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(crate) fn serialize<S: Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
        id.0.serialize(to)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<NodeId, D::Error> {
        u64::deserialize(from).map(NodeId)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_testing::fixtures::assert_compatible;

    use super::*;

    #[test]
    fn released_packets_are_compatible() {
        assert_compatible::<Packet>("Packet");
        assert_compatible::<Header<Peer>>("foca::Header");
        assert_compatible::<MemberEntry>("foca::Member");
    }
}
