//! Which user of this machine has the other end of a TCP connection on loopback.
//!
//! The kernel tells that by one message of sock_diag(7). The message is written by hand, because the supervisor is a
//! small program; `/proc/net/tcp` would cost tens of milliseconds on a busy node.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// `SOCK_DIAG_BY_FAMILY`, the type of question and answer.
const BY_FAMILY: u16 = 20;

/// `TCP_LISTEN`.
const LISTEN: u8 = 10;

/// The user whose socket has the address `peer` and is connected to `local`.
///
/// # Errors
/// No process has such a socket open any more, or the kernel does not tell.
pub fn user_of(peer: SocketAddr, local: SocketAddr) -> io::Result<u32> {
    match look_up(peer, local)? {
        // A closed socket counts as one of root, and a lookup falls back to one that listens.
        (state, user, inode) if state != LISTEN && inode != 0 => Ok(user),
        _ => Err(io::ErrorKind::NotConnected.into()),
    }
}

/// Whether the kernel tells. Asks for the socket that listens at `local`.
pub(super) fn is_supported(local: SocketAddr) -> bool {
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
        // `nlmsghdr`: length, type, the flag of a request, sequence number and port.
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
    // The kernel has answered before `send` returns.
    let mut answer = [0; 88];
    let (length, _) = net::recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
    if length < answer.len() || answer[4..6] != BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }
    // `inet_diag_msg` follows the 16 bytes of the head.
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|step| answer[at + step]));
    Ok((answer[17], number(80), number(84)))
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
        // A process that another test is starting has a copy for a moment.
        assert!((0..1_000_000).any(|_| user_of(peer, local).is_err()));
        assert!(user_of(local, peer).is_ok() && user_of(local, local).is_err());
    }
}
