//! TCP connections that are passed on as bytes. `forward/connect.rs` finds their instance.
//!
//! A connection has no idle timeout, because pools keep theirs for days. The system's keepalive finds
//! those whose other end is gone.

mod copy;
mod framed;
mod open;

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

pub(super) use framed::Framed;
pub use open::TcpConnections;

/// The silence before the first probe, and the time between probes. With Linux's nine probes, a dead
/// peer is found in two and a half minutes, and routers that forget a connection after some minutes keep
/// it.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(10));

/// Sends what is written at once, and probes a silent connection.
pub fn keep_alive(stream: &TcpStream) {
    // A connection works without an option that the system does not support.
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, KEEP_ALIVE.0);
    let _ = sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE.1);
}

/// Whether a connection ends with a reset when it is dropped, or when this process dies. Then its other
/// side does not take a broken stream for a complete one.
pub fn set_reset(stream: &TcpStream, resets: bool) {
    let _ = sockopt::set_socket_linger(stream, resets.then_some(Duration::ZERO));
}
