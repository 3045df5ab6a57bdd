//! QUIC windows, timeouts and limits, which determine idle connection cost and failure detection
//! time.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Wall;
use parking_lot::Mutex;
use quinn::congestion::CubicConfig;
use quinn::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    TransportConfig, VarInt,
};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::report::ConnectionKind;
use super::trust::{ALPN_CONTROL, ALPN_DATA, ALPN_RELAY, TlsClock, TlsIdentity, TrustError};

/// Maximum concurrent streams of each kind per peer. Each costs a task and at most one message.
const STREAMS_MAX: u32 = 64;

/// Initial limit on a peer's concurrent streams (requests or WebSockets) per data connection: twice
/// the peak measured between two nodes. quinn allocates about 50 bytes per permitted stream.
pub(super) const DATA_STREAMS_OPEN: u32 = 4096;

/// Maximum concurrent streams that this node relays for one peer. Each counts against this node's
/// stream limit to the destination, so most of that limit is left for its own requests.
pub(super) const RELAYED_OPEN: u32 = DATA_STREAMS_OPEN / 4;

/// Maximum growth factor of `DATA_STREAMS_OPEN` and `RELAYED_OPEN`, needed for long-lived TCP
/// connections between components.
pub(super) const STREAMS_GROWTH: u32 = 8;

/// Flow control window of a stream in bytes: 256 KiB at a round trip of 1 ms allow 250 MB/s. Data
/// that a client is slow to read is buffered here, for each of its requests.
const STREAM_WINDOW: u32 = 256 << 10;

/// The stream window of a bulk connection, which allows 400 MB/s at a round trip of 20 ms. quinn has one
/// size per connection, and requests cannot afford this one.
const BULK_STREAM_WINDOW: u32 = 8 << 20;

/// Flow control window of all streams of a connection, in each direction.
const WINDOW: u32 = 4 << 20;

/// Receive window of a data connection, sized so that 1,000 stalled clients cannot block the rest.
pub(super) const DATA_WINDOW: u32 = STREAM_WINDOW * 1024;

/// Upper bound of path MTU discovery on data connections. Most of the cost of a large body is per
/// packet, and many data centers have jumbo frames. Ten packets still fit one GSO batch.
pub(super) const DATA_MTU_MAX: u16 = 6500;

/// Initial congestion window of a data connection. quinn's default holds only one jumbo packet,
/// whose ACK the peer would delay.
const DATA_INITIAL_WINDOW: u64 = 4 * DATA_MTU_MAX as u64;

/// Datagram buffer size per connection and direction, enough for about 200 maximum-size datagrams.
const DATAGRAM_BUFFER_BYTES: usize = 256 << 10;

/// The initial RTT estimate. quinn's default of 333 ms targets the internet; with 100 ms, a lost
/// first packet is retransmitted after 0.3 s.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// The minimum interval between two stateless resets. With quinn's 20 ms, twenty peers of a
/// restarted node would wait up to 0.4 s.
const RESET_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// How long a data connection without streams stays open.
pub(super) const DATA_IDLE: Duration = Duration::from_secs(30);

/// QUIC idle timeout for data connections; tolerates four consecutive lost packets. Without it, a
/// request sent during a network failure would wait for its deadline or an exponentially backed-off
/// retransmission.
pub(super) const DATA_LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Keepalive interval for data connections, since responses can take a long time.
const DATA_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The accept backlog for incoming data streams.
pub(super) const DATA_ACCEPT_BACKLOG: usize = 64;

/// The requested size of the socket buffers; the system may grant less (`net.core.rmem_max`).
const SOCKET_BUFFER: usize = 4 << 20;

/// The length of a connection id in bytes, the same as quinn's default: the size limit of
/// gossip packets depends on it.
const ID_LENGTH: usize = 8;

/// Prefix of the initial connection ID of data and relay connections. The accepting side must choose
/// a connection's thread before it knows the protocol. It is a hint and grants nothing.
const DATA_CID_PREFIX: &[u8] = b"data";

/// Like [`DATA_CID_PREFIX`], for bulk connections, whose windows are also chosen before the handshake.
const BULK_CID_PREFIX: &[u8] = b"databulk";

/// Capacity of the cache that deduplicates log lines. The oldest entry is evicted first.
const LOG_LINES_MAX: usize = 256;

/// Suppression window for duplicate log lines, in milliseconds.
const LOG_REPEAT_MS: u64 = 60_000;

/// Idle timeout of control connections. It only reclaims memory, since failure detection finds dead
/// hosts much earlier.
const CONTROL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Keepalive interval for control connections; below the common 30 s NAT timeout. In clusters under
/// about 50 nodes, probes are more frequent, so it adds no traffic.
const KEEP_ALIVE: Duration = Duration::from_secs(25);

/// The QUIC configurations that use one certificate.
pub(super) struct QuicConfigs {
    pub(super) server: quinn::ServerConfig,
    pub(super) data_server: Arc<quinn::ServerConfig>,
    pub(super) bulk_server: Arc<quinn::ServerConfig>,
    control: quinn::ClientConfig,
    data: quinn::ClientConfig,
    bulk: quinn::ClientConfig,
    relay: quinn::ClientConfig,
}

impl QuicConfigs {
    pub(super) fn new(
        trust: &TlsIdentity,
        clock: &Arc<dyn Fn() -> Wall + Send + Sync>,
    ) -> Result<Self, TrustError> {
        let clock = Arc::new(TlsClock(Arc::clone(clock)));
        let mut server = quinn::ServerConfig::with_crypto(trust.server(Arc::clone(&clock))?);
        // Only the dialing side sends keepalives, since the accepting side learns the connection
        // kind only after the handshake.
        server.transport_config(Arc::new(transport(CONTROL_IDLE_TIMEOUT, None)));
        let mut data_server = server.clone();
        data_server.transport_config(Arc::new(data_transport(CONTROL_IDLE_TIMEOUT, None)));
        let mut bulk_server = server.clone();
        bulk_server.transport_config(Arc::new(bulk_transport(CONTROL_IDLE_TIMEOUT, None)));

        let mut control = quinn::ClientConfig::new(trust.client(ALPN_CONTROL, Arc::clone(&clock))?);
        control.transport_config(Arc::new(transport(CONTROL_IDLE_TIMEOUT, Some(KEEP_ALIVE))));

        let streams = Arc::new(data_transport(DATA_LIVENESS_TIMEOUT, Some(DATA_KEEP_ALIVE)));
        let mut data = quinn::ClientConfig::new(trust.client(ALPN_DATA, Arc::clone(&clock))?);
        data.transport_config(Arc::clone(&streams));
        let mut relay = quinn::ClientConfig::new(trust.client(ALPN_RELAY, clock)?);
        relay.transport_config(streams);
        for config in [&mut data, &mut relay] {
            config.initial_dst_cid_provider(Arc::new(|| prefixed_cid(DATA_CID_PREFIX)));
        }

        let mut bulk = data.clone();
        bulk.transport_config(Arc::new(bulk_transport(
            DATA_LIVENESS_TIMEOUT,
            Some(DATA_KEEP_ALIVE),
        )));
        bulk.initial_dst_cid_provider(Arc::new(|| prefixed_cid(BULK_CID_PREFIX)));

        Ok(Self {
            server,
            data_server: Arc::new(data_server),
            bulk_server: Arc::new(bulk_server),
            control,
            data,
            bulk,
            relay,
        })
    }

    /// Returns the QUIC client configuration for a connection kind.
    pub(super) fn client(&self, kind: ConnectionKind) -> quinn::ClientConfig {
        match kind {
            ConnectionKind::Control => self.control.clone(),
            ConnectionKind::Data => self.data.clone(),
            ConnectionKind::Bulk => self.bulk.clone(),
            ConnectionKind::Relay => self.relay.clone(),
        }
    }
}

fn prefixed_cid(prefix: &[u8]) -> ConnectionId {
    let random = RandomCidGenerator(SystemRandom::new()).generate_cid();
    ConnectionId::new(&[prefix, &random[..]].concat())
}

pub(super) fn is_data_cid(id: &ConnectionId) -> bool {
    id.starts_with(DATA_CID_PREFIX)
}

pub(super) fn is_bulk_cid(id: &ConnectionId) -> bool {
    id.starts_with(BULK_CID_PREFIX)
}

fn transport(idle: Duration, keep_alive: Option<Duration>) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(STREAMS_MAX))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(WINDOW))
        .send_window(u64::from(WINDOW))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(keep_alive)
        // The conversion fails only above 2^62 ms, in which case the idle timeout is disabled.
        .max_idle_timeout(IdleTimeout::try_from(idle).ok());
    config
}

fn data_transport(idle: Duration, keep_alive: Option<Duration>) -> TransportConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    let mut cubic = CubicConfig::default();
    discovery.upper_bound(DATA_MTU_MAX);
    cubic.initial_window(DATA_INITIAL_WINDOW);
    let mut config = transport(idle, keep_alive);
    config
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(Arc::new(cubic));
    config
}

fn bulk_transport(idle: Duration, keep_alive: Option<Duration>) -> TransportConfig {
    let mut config = data_transport(idle, keep_alive);
    config
        .stream_receive_window(VarInt::from_u32(BULK_STREAM_WINDOW))
        .send_window(2 * u64::from(BULK_STREAM_WINDOW));
    config
}

/// The endpoint configuration, with stateless resets that peers accept even after this node has
/// restarted.
pub(super) fn endpoint(key: &hmac::Key) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(key.clone()));
    config
        .cid_generator(|| Box::new(RandomCidGenerator(SystemRandom::new())))
        .min_reset_interval(RESET_INTERVAL_MIN);
    // Fails only for sizes that QUIC does not allow.
    let _ = config.max_udp_payload_size(DATA_MTU_MAX);
    config
}

/// Random connection ID generator. quinn's default IDs are tied to their process, so a restarted
/// node would silently drop packets for old connections. With random IDs it sends a stateless
/// reset, and peers detect the restart immediately.
#[derive(Debug)]
struct RandomCidGenerator(SystemRandom);

impl ConnectionIdGenerator for RandomCidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; ID_LENGTH];
        // Ignore RNG errors: the RNG just worked for the TLS keys, and quinn retries on an ID
        // collision.
        let _ = self.0.fill(&mut id);
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        ID_LENGTH
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Requests larger socket buffers, so that bursts of replication traffic do not cause failure
/// detector probes to be dropped.
pub(super) fn enlarge_buffers(socket: &UdpSocket) {
    // Ignore errors: with the default buffer sizes the transport is slower but still works.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(socket, SOCKET_BUFFER);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(socket, SOCKET_BUFFER);
}

/// Rate limiter for duplicate log lines.
#[derive(Debug, Default)]
pub(super) struct LogRateLimiter(Mutex<BTreeMap<String, u64>>);

impl LogRateLimiter {
    pub(super) fn allows(&self, now: Wall, line: &str) -> bool {
        let mut lines = self.0.lock();
        if lines
            .get(line)
            .is_some_and(|last| last.abs_diff(now.0) < LOG_REPEAT_MS)
        {
            return false;
        }

        if lines.len() >= LOG_LINES_MAX
            && let Some(oldest) = lines
                .iter()
                .min_by_key(|(_, last)| **last)
                .map(|(line, _)| line.clone())
        {
            lines.remove(&oldest);
        }
        lines.insert(line.to_owned(), now.0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_written_once_a_minute_and_memory_is_bounded() {
        let limiter = LogRateLimiter::default();
        assert!(limiter.allows(Wall(1_000), "a"));
        assert!(!limiter.allows(Wall(2_000), "a"));
        assert!(limiter.allows(Wall(70_000), "a"));
        for line in 0..10_000 {
            limiter.allows(Wall(line), &line.to_string());
        }
        assert!(limiter.0.lock().len() <= LOG_LINES_MAX);
    }
}
