//! Port allocation without races between tests, whether they are threads or processes.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Mutex, PoisonError};

/// Ports to allocate from. They are below the ephemeral range, so the kernel never assigns one
/// while a daemon restarts.
const PORTS: Range<u16> = 10_000..32_000;

/// Ports per reservation. Each reservation costs a file descriptor.
const PORT_BLOCK_SIZE: u16 = 50;

/// A port that is free for TCP and UDP. No other test gets it until this process exits.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(port) = unused.find(|port| is_free(*port)) {
            return port;
        }
        *unused = reserve_block();
    }
}

fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::UNSPECIFIED, port);
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

/// Reserves a block of ports. The lock is an abstract Unix socket, which the kernel releases on
/// process exit and which is shared by all users and checkouts on the machine.
fn reserve_block() -> Range<u16> {
    let mut blocks: Vec<_> = PORTS.step_by(PORT_BLOCK_SIZE.into()).collect();
    // Try blocks in random order, to avoid reusing the previous test's block while its processes
    // are still exiting.
    fastrand::shuffle(&mut blocks);
    for first in blocks {
        let name = SocketAddr::from_abstract_name(format!("maelstrom-test-ports-{first}"));
        if let Ok(lock) = name.and_then(|name| UnixDatagram::bind_addr(&name)) {
            std::mem::forget(lock);
            return first..first + PORT_BLOCK_SIZE;
        }
    }
    panic!("all ports in {PORTS:?} are reserved");
}
