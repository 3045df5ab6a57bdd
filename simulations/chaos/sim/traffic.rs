//! Counts the messages between nodes and their payload bytes, without QUIC, UDP and IP overhead.

use maelstrom_base::wire;
use maelstrom_node::{NodeResponse, Request as NodeRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::wire::{Message, RpcRequest, RpcResponse};

#[derive(Debug, Default, Clone, Copy)]
pub struct Counter {
    pub messages: u64,
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub struct Traffic {
    pub membership: Counter,
    pub status: Counter,
    /// Forwarded requests and their responses. HTTP heads and bodies are not simulated.
    pub forwarding: Counter,
    /// Registry replication, votes and handshakes.
    pub other: Counter,
}

impl Traffic {
    /// Counts a message unless it is local to its host.
    pub fn record(&mut self, message: &mut Message) {
        let (counter, bytes) = if let Message::Datagram(_, _, bytes) = message {
            (&mut self.membership, bytes.len())
        } else if let Message::Stream(_, message) = message {
            self.classify(message)
        } else {
            return;
        };
        counter.messages += 1;
        counter.bytes += bytes as u64;
    }

    pub fn total(&self) -> Counter {
        let all = [self.membership, self.status, self.forwarding, self.other];
        Counter {
            messages: all.iter().map(|counter| counter.messages).sum(),
            bytes: all.iter().map(|counter| counter.bytes).sum(),
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the rest has no wire encoding in the simulator"
    )]
    fn classify(&mut self, message: &mut Message) -> (&mut Counter, usize) {
        match message {
            Message::RpcRequest(_, RpcRequest::Node(request @ NodeRequest::LeaseVotes(_))) => {
                (&mut self.other, round_trip(request))
            }
            Message::RpcResponse(
                _,
                Some(RpcResponse::Node(response @ NodeResponse::Votes(..))),
            ) => (&mut self.other, round_trip(response)),
            Message::RpcRequest(_, RpcRequest::Node(request)) => {
                (&mut self.status, round_trip(request))
            }
            Message::RpcResponse(_, Some(RpcResponse::Node(response))) => {
                (&mut self.status, round_trip(response))
            }
            Message::Hop(_)
            | Message::Continue(..)
            | Message::Body(_)
            | Message::Reset(_)
            | Message::HopResult(..) => (&mut self.forwarding, 0),
            Message::Frame(bytes) => (&mut self.other, bytes.len()),
            _ => (&mut self.other, 0),
        }
    }
}

/// Returns the encoded size of a value and replaces it with the decoded copy. Receivers would
/// otherwise share the sender's buffers, and appear to need less memory than they do.
fn round_trip<T: Serialize + DeserializeOwned>(value: &mut T) -> usize {
    let bytes = wire::encode(value).expect("an encodable message");
    *value = wire::decode::<T, { 1 << 24 }>(&bytes).expect("a decodable message");
    bytes.len()
}
