//! Looks up the UID of a loopback TCP peer.
//!
//! Uses one sock_diag(7) message. Reading `/proc/net/tcp` takes tens of milliseconds on a busy node.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// `SOCK_DIAG_BY_FAMILY`, the request and response message type.
const BY_FAMILY: u16 = 20;

/// The kernel's `TCP_LISTEN` socket state.
const LISTEN: u8 = 10;

/// Returns the UID that owns the socket connected from `peer` to `local`.
///
/// # Errors
/// The socket is closed, or the kernel does not support the lookup.
pub fn user_of(peer: SocketAddr, local: SocketAddr) -> io::Result<u32> {
    match look_up(peer, local)? {
        // Reject closed sockets, which report UID 0, and listeners, which the kernel returns if no
        // connection matches.
        (state, user, inode) if state != LISTEN && inode != 0 => Ok(user),
        _ => Err(io::ErrorKind::NotConnected.into()),
    }
}

/// Checks for kernel support by looking up the listener at `local`.
pub fn is_supported(local: SocketAddr) -> bool {
    look_up(local, (local.ip(), 0).into()).is_ok()
}

/// The state, the user and the inode of a socket.
fn look_up(own: SocketAddr, other: SocketAddr) -> io::Result<(u8, u32, u32)> {
    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().into(),
    };
    let family = if own.ip().to_canonical().is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };

    let parts: [&[u8]; 12] = [
        // `nlmsghdr`: length, message type, `NLM_F_REQUEST`, sequence number and port ID.
        &72_u32.to_ne_bytes(),
        &BY_FAMILY.to_ne_bytes(),
        &1_u16.to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`: family, TCP, no extensions, all states; the socket, on any interface, with any cookie.
        &[family.as_raw() as u8, 6, 0, 0],
        &[0xff; 4],
        &own.port().to_be_bytes(),
        &other.port().to_be_bytes(),
        &octets(own),
        &octets(other),
        &[0; 4],
        &[0xff; 8],
    ];

    let protocol = Some(netlink::SOCK_DIAG);
    let socket = net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        protocol,
    )?;
    net::send(&socket, &parts.concat(), SendFlags::empty())?;

    // A non-blocking read suffices, because the kernel queues its response before `send` returns.
    let mut response = [0; 88];
    let (length, _) = net::recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    if length < response.len() || response[4..6] != BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }

    // Field offsets include the 16-byte `nlmsghdr` that precedes `inet_diag_msg`.
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|step| response[at + step]));
    Ok((response[17], number(80), number(84)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_open_connection_has_a_user_and_a_closed_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let local = listener.local_addr().expect("an address");
        let client = TcpStream::connect(local).expect("a connection");
        let (_server, peer) = listener.accept().expect("accepted");
        assert!(is_supported(local));
        assert_eq!(
            user_of(peer, local).ok(),
            Some(rustix::process::geteuid().as_raw())
        );
        drop(client);
        // A child forked by another test may briefly hold the descriptor.
        assert!((0..1_000_000).any(|_| user_of(peer, local).is_err()));
        assert!(user_of(local, peer).is_ok() && user_of(local, local).is_err());
    }
}
