//! Layer 4 TCP proxying. `forward/connect.rs` selects the instance.
//!
//! There is no idle timeout, because connection pools keep connections for days. TCP keepalive
//! detects dead peers.

mod connection;
mod copy;
mod open;
mod session;
mod tunnel;

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

pub(super) use connection::Route;
pub use connection::{Connection, Destination};
pub(super) use copy::LocalCopy;
pub(super) use open::Stage;
pub use open::TcpConnections;
pub(super) use tunnel::Tunnel;
pub use tunnel::{RESUME_TIMEOUT, TunnelId};

/// TCP keepalive idle time and probe interval. With Linux's nine probes, a dead peer is detected in
/// two minutes. The idle time is below the 60 s after which conntrack forgets a half-closed connection.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(25), Duration::from_secs(10));

/// Enables `TCP_NODELAY` and TCP keepalive.
pub fn keep_alive(stream: &TcpStream) {
    // Best effort: ignore unsupported socket options.
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, KEEP_ALIVE.0);
    let _ = sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE.1);
}

/// Sets whether the socket sends RST on drop or process exit, so that the remote end can detect
/// truncation.
pub fn set_reset(stream: &TcpStream, resets: bool) {
    let _ = sockopt::set_socket_linger(stream, resets.then_some(Duration::ZERO));
}
