//! Sends and receives packets, through a third member where the direct path fails.
//!
//! SWIM's indirect probes use random members, which rarely helps when most nodes are behind NAT and
//! reach only one public node. Relays are therefore chosen among the members heard from recently.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::packet::Packet;
use super::{Membership, Output, PacketError, Peer};

/// Number of recent senders kept as relay candidates.
const RECENT_MAX: usize = 8;

/// How long a direct packet counts as proof of a direct path.
const RECENT_TTL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct RelayTable {
    /// The senders of the latest direct packets, most recent first.
    recent: VecDeque<(NodeId, Mono)>,
    /// The relay for each member that is reachable only indirectly.
    relays: BTreeMap<NodeId, NodeId>,
}

impl RelayTable {
    pub(super) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.relays.retain(|node, _| keep(node));
    }

    pub(super) fn is_relayed(&self, node: NodeId) -> bool {
        self.relays.contains_key(&node)
    }

    fn record_direct(&mut self, from: NodeId, now: Mono) {
        self.relays.remove(&from);
        self.recent
            .retain(|(node, at)| *node != from && now.since(*at) < RECENT_TTL);
        self.recent.push_front((from, now));
        self.recent.truncate(RECENT_MAX);
    }

    fn recent(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.recent.iter().map(|(node, _)| *node)
    }
}

impl Membership {
    pub(super) fn receive(&mut self, from: NodeId, bytes: &[u8]) -> Result<(), PacketError> {
        self.check_ban(from)?;
        let packet = Packet::decode(bytes)?;
        self.routes.record_direct(from, self.now);

        let Packet::Relayed {
            origin,
            target,
            packet,
        } = packet
        else {
            return self.handle_packet(from, packet);
        };

        if target == self.me().node {
            return self.receive_relayed(origin, from, &packet);
        }

        // Relay only packets received directly from their origin. This also limits each packet to
        // one relay.
        if origin != from {
            let claimed = origin;
            return Err(PacketError::Sender { claimed, from });
        }

        if let Some(member) = self.members.get(target) {
            let to = member.peer;
            let bytes = Bytes::copy_from_slice(bytes);
            self.outputs.push_back(Output::Send { to, bytes });
        }
        Ok(())
    }

    fn receive_relayed(
        &mut self,
        origin: NodeId,
        relay: NodeId,
        bytes: &[u8],
    ) -> Result<(), PacketError> {
        self.check_ban(origin)?;
        let packet = Packet::decode(bytes)?;

        self.routes.relays.insert(origin, relay);
        let result = self.handle_packet(origin, packet);

        // If the origin also reached us directly, drop its relay route now that the reply is sent.
        // Otherwise one lost packet would keep both nodes relaying forever.
        if self.routes.recent().any(|node| node == origin) {
            self.routes.relays.remove(&origin);
        }
        result
    }

    fn check_ban(&self, node: NodeId) -> Result<(), PacketError> {
        if self.is_banned(node) {
            return Err(PacketError::Banned(node));
        }
        Ok(())
    }

    /// Sends directly, and also through the member's relay if it has one.
    pub(super) fn send(&mut self, to: Peer, packet: &Packet) {
        self.send_via(to, packet, None);
    }

    /// Sends a packet like [`Self::send`], additionally trying a different relay on each attempt.
    pub(super) fn retransmit(&mut self, to: Peer, packet: &Packet, attempt: u32) {
        let candidate = self
            .routes
            .recent()
            .filter(|node| *node != to.node && self.members.live(*node).is_some())
            .cycle()
            .nth(attempt as usize);
        self.send_via(to, packet, candidate);
    }

    fn send_via(&mut self, to: Peer, packet: &Packet, candidate: Option<NodeId>) {
        let packet = packet.encode();
        let bytes = packet.clone();
        self.outputs.push_back(Output::Send { to, bytes });

        let known = self.routes.relays.get(&to.node).copied();
        let relays = [known, if candidate != known { candidate } else { None }];
        for relay in relays.into_iter().flatten() {
            if let Some(relay) = self.members.live(relay) {
                let relayed = Packet::Relayed {
                    origin: self.me().node,
                    target: to.node,
                    packet: packet.clone(),
                };
                let bytes = relayed.encode();
                self.outputs.push_back(Output::Send { to: relay, bytes });
            }
        }
    }
}
