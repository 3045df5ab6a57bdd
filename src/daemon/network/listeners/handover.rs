//! Passes listening sockets to the successor in a single `SCM_RIGHTS` message, over a Unix socket
//! that becomes its stdin.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};

use super::{Address, BoundSocket, Sockets};

/// Maximum descriptors per message (Linux's `SCM_MAX_FD`).
const SOCKETS_MAX: usize = 253;

/// Maximum size of the serialized address list. A Unix socket address is at most 108 bytes.
const LIST_MAX: usize = 32 * 1024;

impl Sockets {
    /// Returns both ends of a channel. The second passes duplicates of all sockets to a child
    /// process when used as its stdin.
    pub(crate) fn share(&self) -> io::Result<(OwnedFd, OwnedFd)> {
        let (other_end, input) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;

        let sources = self.sources.open.lock();
        let all = || self.open.iter().chain(&*sources).take(SOCKETS_MAX);
        let list = all().map(|open| (&open.flag, &open.address));
        let list = serde_json::to_vec(&list.collect::<Vec<_>>())?;
        let sockets: Vec<_> = all().map(|open| open.socket.as_fd()).collect();
        send_message(&other_end, &list, &sockets)?;
        Ok((other_end, input))
    }
}

/// Sends a payload with descriptors, without blocking.
pub(crate) fn send_message(
    channel: &OwnedFd,
    payload: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut rights = SendAncillaryBuffer::new(&mut space);
    if !rights.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other(
            "too many sockets to hand over to the new daemon",
        ));
    }

    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    net::sendmsg(channel, &[IoSlice::new(payload)], &mut rights, flags)?;
    Ok(())
}

/// Takes the sockets passed on stdin, and the channel to the predecessor. Later calls return none.
pub(super) fn take_inherited() -> io::Result<(Vec<BoundSocket>, Option<OwnedFd>)> {
    let mut predecessor = None;
    let input = io::stdin();
    let open = if sockopt::socket_acceptconn(&input).unwrap_or(false) {
        // Stdin is a listening socket passed by systemd (`StandardInput=socket`).
        let listener = std::net::TcpListener::from(input.as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        vec![BoundSocket {
            flag: "--http".to_owned(),
            address: Address::Tcp(listener.local_addr()?),
            socket: listener.into(),
        }]
    } else if sockopt::socket_type(&input) == Ok(SocketType::SEQPACKET) {
        receive(predecessor.insert(input.as_fd().try_clone_to_owned()?))?
    } else {
        return Ok((Vec::new(), None));
    };

    // Replace stdin so that instances do not inherit it.
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok((open, predecessor))
}

/// Receives a payload with descriptors, without blocking. Both are empty at EOF.
pub(crate) fn receive_message(input: &OwnedFd) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut list = vec![0; LIST_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let buffer = &mut [IoSliceMut::new(&mut list)];
    let length = net::recvmsg(input, buffer, &mut rights, flags)?.bytes;
    list.truncate(length);

    let mut sockets = Vec::new();
    for message in rights.drain() {
        if let RecvAncillaryMessage::ScmRights(given) = message {
            sockets.extend(given);
        }
    }
    Ok((list, sockets))
}

pub(super) fn receive(input: &OwnedFd) -> io::Result<Vec<BoundSocket>> {
    let (list, sockets) = receive_message(input)?;
    let list: Vec<(String, Address)> = serde_json::from_slice(&list)?;
    let open = |((flag, address), socket)| BoundSocket {
        flag,
        address,
        socket,
    };
    Ok(list.into_iter().zip(sockets).map(open).collect())
}
