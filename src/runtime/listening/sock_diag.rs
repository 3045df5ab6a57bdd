//! Lists listening sockets in our network namespace via netlink `sock_diag`. Takes about 100 µs,
//! versus milliseconds for `/proc`, which scans all connections.

use std::io;
use std::net::SocketAddr;

use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

use super::Listener;

/// The maximum size of one netlink read.
const BUFFER: usize = 32 * 1024;

/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;

/// Lists the listening sockets.
///
/// # Errors
/// The kernel does not support `sock_diag`, as in some sandboxes.
pub(super) fn listeners() -> io::Result<Vec<Listener>> {
    let mut found = query(AF_INET, SocketId::new_v4())?;
    found.extend(query(AF_INET6, SocketId::new_v6())?);
    Ok(found)
}

fn query(family: u8, socket_id: SocketId) -> io::Result<Vec<Listener>> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let request = SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::LISTEN,
        socket_id,
    });
    let mut request = NetlinkMessage::new(header, request.into());
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);

    let flags = SocketFlags::CLOEXEC;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol)?;
    send(&socket, &bytes, SendFlags::empty())?;

    let mut found = Vec::new();
    let mut buffer = vec![0; BUFFER];
    loop {
        let (length, _) = recv(&socket, &mut *buffer, RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            let message = NetlinkMessage::<SockDiagMessage>::deserialize(rest)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
            if let NetlinkPayload::Done(_) = message.payload {
                return Ok(found);
            }
            if let NetlinkPayload::Error(error) = message.payload {
                return Err(error.to_io());
            }

            if let NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(socket)) =
                message.payload
            {
                let header = socket.header;
                let id = header.socket_id;
                found.push(Listener {
                    address: SocketAddr::new(id.source_address, id.source_port),
                    queued: header.recv_queue,
                    inode: header.inode.into(),
                    user: header.uid,
                    is_on_loopback: id.interface_id == LOOPBACK,
                });
            }

            // Each message begins at a multiple of four bytes.
            let length = (message.header.length as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}
