//! Detects closed UDP ports by sending a byte from a connected socket.
//!
//! Unlike QUIC's unconnected socket, a connected one reports ICMP port unreachable as
//! `ECONNREFUSED`. Live endpoints ignore the byte as invalid QUIC.
//!
//! Some routers reject all unsolicited packets, so their ICMP errors are ignored.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;

/// Timeout for the ICMP error, which is immediate on loopback and takes under a millisecond on a
/// LAN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum tracked addresses; exceeds any cluster size.
const FALSE_POSITIVES_MAX: usize = 10_000;

/// Probe retransmit interval. A dying process's UDP port may briefly outlive its other connections
/// and swallow a probe.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(10);

/// Closed-port detector that tracks false positives: open ports that a router reports as closed.
/// Results for those IP addresses are ignored.
#[derive(Debug, Default)]
pub(super) struct PortProber(Mutex<BTreeSet<(IpAddr, u16)>>);

impl PortProber {
    /// Probes a known-open port to detect false positives.
    pub(super) async fn learn(&self, open: SocketAddr) {
        let is_rejecting = is_closed(open).await;
        let port = (open.ip().to_canonical(), open.port());
        let mut all = self.0.lock();
        if is_rejecting && all.len() < FALSE_POSITIVES_MAX {
            all.insert(port);
        } else if !is_rejecting {
            all.remove(&port);
        }
    }

    /// True only if the port is known to be closed.
    pub(super) async fn is_closed(&self, address: SocketAddr) -> bool {
        let is_rejecting = {
            let ip = address.ip().to_canonical();
            let all = self.0.lock();
            all.range((ip, 0)..=(ip, u16::MAX)).next().is_some()
        };
        !is_rejecting && is_closed(address).await
    }

    /// Probes the port periodically, and completes only once it is known to be closed.
    pub(super) async fn until_closed(
        &self,
        address: SocketAddr,
        first: Duration,
        interval: Duration,
    ) {
        tokio::time::sleep(first).await;
        while !self.is_closed(address).await {
            tokio::time::sleep(interval).await;
        }
    }
}

/// True only if the host reports the port as closed. Silence is inconclusive: the process may be
/// alive, the host down, or a firewall dropping packets.
async fn is_closed(address: SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    let probe = async {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(address).await?;
        loop {
            socket.send(&[0]).await?;
            let mut byte = [0; 1];
            if let Ok(response) =
                tokio::time::timeout(RETRANSMIT_INTERVAL, socket.recv(&mut byte)).await
            {
                return response;
            }
        }
    };

    let response = tokio::time::timeout(PROBE_TIMEOUT, probe).await;
    matches!(response, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_closed_during_probe_is_detected() {
        let socket = UdpSocket::bind("127.0.0.1:0")
            .await
            .expect("a free loopback port");
        let address = socket.local_addr().expect("bound");
        let closing = async move {
            // Close the port only after the first probe byte has arrived.
            socket.readable().await.expect("a byte");
            drop(socket);
        };
        assert!(tokio::join!(is_closed(address), closing).0);
    }

    #[tokio::test]
    async fn rejecting_router_is_ignored_even_with_one_forwarded_port() {
        let [rejected, forwarded] = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0"));
        let forwarded = forwarded.expect("a free loopback port");
        // A live node's port that the router reports as closed.
        let rejected = rejected
            .and_then(|socket| socket.local_addr())
            .expect("bound");
        let port_prober = PortProber::default();
        port_prober.learn(rejected).await;
        port_prober
            .learn(forwarded.local_addr().expect("bound"))
            .await;
        assert!(!port_prober.is_closed(rejected).await);
    }

    #[tokio::test]
    async fn detects_closed_port_on_ipv4_and_ipv6() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let socket = UdpSocket::bind(host).await.expect("a free loopback port");
            let address = socket.local_addr().expect("bound");
            assert!(!is_closed(address).await);
            drop(socket);
            assert!(is_closed(address).await);
        }
    }
}
