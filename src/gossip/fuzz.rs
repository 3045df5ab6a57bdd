//! Fuzz harness for the datagrams of hostile members.

use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;

use super::packet::Packet;
use super::{Member, Membership, Output, Peer, State};

const ME: NodeId = NodeId(0);
const BANNED: NodeId = NodeId(3);

/// The member list stays consistent, bans hold, and the node sends only valid packets. Each line is
/// a sender, a delay, and either a packet or `S` and a foca message.
pub fn datagrams(data: &[u8]) {
    let peer = |node: u8| Peer {
        node: NodeId(node.into()),
        address: ([1, 1, 1, node], 1).into(),
        start: 1,
        incarnation: 0,
    };

    let mut now = Mono(0);
    let mut node = Membership::new(peer(0), Rng::from_seed(0), now);
    let member = |node| Member {
        peer: peer(node),
        state: State::Alive,
        since: now,
    };
    node.preload(&[1, 2, 3].map(member), now);
    node.ban(BANNED, now);

    for line in data.split(|byte| *byte == b'\n').take(16) {
        let [from, delay, packet @ ..] = line else {
            continue;
        };
        let packet = match packet {
            [b'S', message @ ..] => {
                let message = Bytes::copy_from_slice(message);
                Packet::Swim { digest: 0, message }.encode()
            }
            _ => Bytes::copy_from_slice(packet),
        };

        _ = node.handle_datagram(NodeId((from % 8).into()), &packet, now);
        now = now.after(Duration::from_millis(8 * u64::from(*delay)));
        node.handle_timeout(now);

        while let Some(output) = node.poll_output() {
            if let Output::Send { bytes, .. } = output {
                Packet::decode(&bytes).expect("a valid packet");
            }
        }
        assert_eq!((node.me().node, node.me().address), (ME, peer(0).address));
        assert_eq!(node.state(ME), None);
        assert!(!node.state(BANNED).is_some_and(State::is_live));
        assert_eq!(node.alive_count(), node.live_members().count());
    }
}
