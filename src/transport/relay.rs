//! Relays streams through a third node when two nodes cannot connect directly.
//!
//! The initiator probes several peers and uses the first with a route. Relays use only direct
//! connections, so there is at most one relay per stream. The destination sees the relay as its
//! peer, which is irrelevant for forwarded requests.
//!
//! Calls are relayed whole with the caller's ID, since votes and status depend on it. A relay could
//! spoof that ID or read the traffic, but any member already can: all certificates derive from the
//! shared secret.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use maelstrom_base::id::NodeId;
use maelstrom_gossip::relay_policy::{RelayPolicy, RelayRoute, TrafficClass};
use maelstrom_io::telemetry;
use quinn::{RecvStream, SendStream};
use tokio::sync::OwnedMutexGuard;

use super::close::CloseCode;
use super::data::{self, DataStream};
use super::frame::{self, MESSAGE_MAX};
use super::link::Reply;
use super::{ConnectionKind, Inner, TransportEvent};

/// Number of peers probed per relay search, chosen at a random offset.
const SEARCH_FANOUT: usize = 8;

/// Relay search timeout; allows two WAN handshakes. Requests do not wait this long, but later ones
/// reuse the result.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a stream's header, which fits in one packet.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Response timeout for a relayed call. The caller has its own deadline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Stream header size: type, node ID, IPv6 address and port.
const HEADER_LEN: usize = 1 + 8 + 16 + 2;

/// Type of a stream on a relay connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RelayStreamKind {
    /// Forward the remaining bytes to the node in the stream header.
    Stream = 0,
    /// Forward this stream's RPC to the node in the stream header.
    CallTo = 1,
    /// This stream's RPC was relayed from the node in the stream header.
    CallFrom = 2,
}

fn head(purpose: RelayStreamKind, node: NodeId, address: SocketAddr) -> Vec<u8> {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut head = Vec::with_capacity(HEADER_LEN);
    head.put_u8(purpose as u8);
    head.put_u64(node.0);
    head.put_u128(ip.to_bits());
    head.put_u16(address.port());
    head
}

/// Parses a stream header. `None` for an unknown type from a newer release.
fn read_head(mut head: &[u8]) -> Option<(RelayStreamKind, NodeId, SocketAddr)> {
    let purpose = match head.get_u8() {
        0 => RelayStreamKind::Stream,
        1 => RelayStreamKind::CallTo,
        2 => RelayStreamKind::CallFrom,
        _ => return None,
    };
    let node = NodeId(head.get_u64());
    let ip = Ipv6Addr::from_bits(head.get_u128()).to_canonical();
    Some((purpose, node, SocketAddr::new(ip, head.get_u16())))
}

/// Whether requests to a node are currently relayed. Its control connection may take a minute to
/// time out.
pub(super) fn is_in_use(inner: &Inner, node: NodeId) -> bool {
    let dials = data::dials(inner, node, ConnectionKind::Data);
    let relay_policy = dials.relay_policy.try_lock();
    relay_policy.is_ok_and(|relay_policy| relay_policy.is_in_use(inner.started_at.elapsed()))
}

/// Opens a relayed stream to a node, if any peer can reach it.
pub(super) async fn open(
    inner: &Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
) -> Option<DataStream> {
    through(inner, TrafficClass::Request, node, address).await
}

/// Calls a node via a relay.
pub(super) async fn call_via_relay(
    inner: &Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
    bytes: &Bytes,
) -> Option<Bytes> {
    let stream = through(inner, TrafficClass::Call, node, address).await?;
    exchange(stream, bytes).await
}

async fn through(
    inner: &Arc<Inner>,
    traffic: TrafficClass,
    node: NodeId,
    address: SocketAddr,
) -> Option<DataStream> {
    let purpose = match traffic {
        TrafficClass::Request => RelayStreamKind::Stream,
        TrafficClass::Call => RelayStreamKind::CallTo,
    };
    let relay_policy = &data::dials(inner, node, ConnectionKind::Data).relay_policy;

    // Retry once with a new relay if the current one fails.
    for _ in 0..2 {
        let relay = {
            let known = Arc::clone(relay_policy).lock_owned().await;
            match known.select_route(traffic, inner.started_at.elapsed()) {
                RelayRoute::Through(relay) => relay,
                RelayRoute::None => return None,
                RelayRoute::Search => {
                    // Spawn the search so that it survives cancellation of the caller.
                    let search = search(Arc::clone(inner), node, address, known);
                    telemetry::spawn("peer detour", search).await.ok()??
                }
            }
        };
        if let Some(stream) = to_relay(inner, relay, purpose, node, address).await {
            return Some(stream);
        }
        relay_policy.lock().await.handle_lost();
    }
    None
}

/// Queries peers for connectivity to a node, and picks the first that can reach it as the relay.
async fn search(
    inner: Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
    mut relay_policy: OwnedMutexGuard<RelayPolicy>,
) -> Option<NodeId> {
    let mut peers = inner.table.lock().connected();
    peers.retain(|peer| *peer != node);
    if peers.len() > SEARCH_FANOUT {
        let first = inner.random() as usize % peers.len();
        peers.rotate_left(first);
        peers.truncate(SEARCH_FANOUT);
    }

    let probes: FuturesUnordered<_> = peers
        .into_iter()
        .map(|peer| probe_relay(&inner, peer, node, address))
        .collect();
    let mut reached = probes.filter_map(std::future::ready);
    // Serialize searches: during a mass startup, many nodes are briefly unreachable.
    let first = async {
        let _searching = inner.searching.lock().await;
        reached.next().await
    };
    let relay = tokio::time::timeout(SEARCH_TIMEOUT, first)
        .await
        .ok()
        .flatten();

    tracing::debug!(%node, ?relay, "searched for a relay to a peer without a direct route");
    if relay_policy.handle_search(relay, inner.started_at.elapsed()) {
        tracing::warn!(
            %node, %address,
            "a peer is up, but cannot be reached directly or through another node; allow UDP traffic \
             from this node to the peer, or start the peer with a reachable address in `--advertise HOST:PORT`"
        );
    }
    relay
}

/// Probes a relay with an empty stream. A clean EOF proves that the destination was reached.
async fn probe_relay(
    inner: &Arc<Inner>,
    relay: NodeId,
    node: NodeId,
    address: SocketAddr,
) -> Option<NodeId> {
    let mut stream = to_relay(inner, relay, RelayStreamKind::Stream, node, address).await?;
    stream.send.finish().ok()?;
    let end = stream.receive.read_chunk(1, true).await;
    matches!(end, Ok(None)).then_some(relay)
}

async fn to_relay(
    inner: &Arc<Inner>,
    relay: NodeId,
    purpose: RelayStreamKind,
    node: NodeId,
    address: SocketAddr,
) -> Option<DataStream> {
    let at = inner.table.lock().current(relay)?.peer.address;
    begin(inner, (relay, at), &head(purpose, node, address)).await
}

/// Opens a stream on a relay connection.
async fn begin(
    inner: &Arc<Inner>,
    (to, at): (NodeId, SocketAddr),
    head: &[u8],
) -> Option<DataStream> {
    let opened = data::open_direct(inner, to, ConnectionKind::Relay, at).await;
    let mut stream = opened.ok()?;
    stream.send.write_all(head).await.ok()?;
    Some(stream)
}

/// Sends a request and awaits the response.
async fn exchange(mut stream: DataStream, bytes: &Bytes) -> Option<Bytes> {
    frame::write(&mut stream.send, bytes).await.ok()?;
    let response = frame::read_unshared(&mut stream.receive, MESSAGE_MAX, RESPONSE_TIMEOUT).await;
    response.ok()
}

/// Serves a stream that a peer has opened on a relay connection, in its own task.
pub(super) fn serve(inner: &Arc<Inner>, peer: NodeId, stream: DataStream) {
    let relay = relay(Arc::clone(inner), peer, stream);
    telemetry::spawn("peer relay", inner.peer_streams.track_future(relay));
}

async fn relay(inner: Arc<Inner>, peer: NodeId, mut from: DataStream) {
    let mut head = [0; HEADER_LEN];
    let read = tokio::time::timeout(HEADER_TIMEOUT, from.receive.read_exact(&mut head)).await;
    let head = if matches!(read, Ok(Ok(()))) {
        read_head(&head)
    } else {
        None
    };

    match head {
        Some((RelayStreamKind::Stream, node, address)) => {
            let opened = data::open_direct(&inner, node, ConnectionKind::Data, address);
            let Ok(Ok(to)) = tokio::time::timeout(HEADER_TIMEOUT, opened).await else {
                return reject(from);
            };
            let _usages = (from.usage, to.usage);
            tokio::join!(
                copy_stream(from.receive, to.send),
                copy_stream(to.receive, from.send)
            );
        }
        Some((RelayStreamKind::CallTo, node, address)) => {
            let stopped = from.send.stopped();
            let responded = tokio::select! {
                responded = relay_call(&inner, peer, &mut from, (node, address)) => responded,
                _ = stopped => None,
            };
            if responded.is_none() {
                reject(from);
            }
        }
        Some((RelayStreamKind::CallFrom, node, _))
            if !inner.table.lock().banned.contains(&node) =>
        {
            take_call(&inner, node, from).await
        }
        Some((RelayStreamKind::CallFrom, ..)) | None => reject(from),
    }
}

/// Resets the stream to signal that there is no route. A clean EOF would look like success.
fn reject(mut from: DataStream) {
    // Fails only if the peer has already abandoned the stream.
    let _ = from.send.reset(CloseCode::Unused.number());
}

async fn relay_call(
    inner: &Arc<Inner>,
    caller: NodeId,
    from: &mut DataStream,
    to: (NodeId, SocketAddr),
) -> Option<()> {
    let call = read_call(inner, &mut from.receive).await?;
    let stream = begin(inner, to, &head(RelayStreamKind::CallFrom, caller, to.1)).await?;
    let response = exchange(stream, &call).await?;
    frame::write(&mut from.send, &response).await.ok()
}

/// Reads a relayed call and delivers it to the daemon.
async fn take_call(inner: &Inner, caller: NodeId, mut from: DataStream) {
    let call = read_call(inner, &mut from.receive).await;
    let reply = Reply::relayed(from.send, from.usage);
    if let Some(bytes) = call {
        let call = TransportEvent::Call {
            from: caller,
            bytes,
            reply,
        };
        // Fails only if the daemon has dropped the receiver.
        let _ = inner.events.send(call).await;
    }
}

async fn read_call(inner: &Inner, from: &mut RecvStream) -> Option<Bytes> {
    let call = frame::read(from, MESSAGE_MAX, &inner.relayed, HEADER_TIMEOUT).await;
    call.ok()
}

/// Copies one direction, propagating finish, reset and stop.
async fn copy_stream(mut from: RecvStream, mut to: SendStream) {
    let stopped = to.stopped();
    tokio::pin!(stopped);
    let mut chunks = [const { Bytes::new() }; 16];

    loop {
        let read = tokio::select! {
            read = from.read_chunks(&mut chunks) => read,
            _ = &mut stopped => break,
        };

        match read {
            Ok(Some(count)) => {
                let written = to.write_all_chunks(&mut chunks[..count]).await;
                if written.is_err() {
                    break;
                }
            }
            // The source stream has finished. Dropping `to` finishes the destination stream.
            Ok(None) => return,
            Err(_) => {
                let _ = to.reset(CloseCode::Unused.number());
                return;
            }
        }
    }
    let _ = from.stop(CloseCode::Unused.number());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_header_round_trips() {
        for address in ["192.0.2.7:8374", "[2001:db8::1]:65535"] {
            let address = address.parse().expect("an address");
            for purpose in [
                RelayStreamKind::Stream,
                RelayStreamKind::CallTo,
                RelayStreamKind::CallFrom,
            ] {
                let node = NodeId(u64::MAX - 5);
                let read = read_head(&head(purpose, node, address));
                assert_eq!(read, Some((purpose, node, address)));
            }
        }
        assert_eq!(read_head(&[9; HEADER_LEN]), None);
    }
}
