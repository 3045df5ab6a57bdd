//! Daemon side of the connection to an instance's socket holder (`supervisor/socket_holder.rs`).
//!
//! The holder runs inside the instance and is untrusted: its messages never determine a socket's
//! destination.

use std::fs::{self, Permissions};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use maelstrom_supervisor::socket_holder::{Message, SOCKETS_MAX, socket_path};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};

/// Listens for the socket holder in the instance directory, replacing a previous daemon's socket.
pub(super) fn listen(dir: &Path) -> io::Result<UnixListener> {
    let (path, _dir) = socket_path(dir)?;
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    // Make the socket world-writable, because a container may run as any user. Parent directory
    // permissions keep host users out.
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Connection to a socket holder; unusable after an error. Operations have no timeout: a frozen
/// instance's holder responds once thawed, and blocks only that instance.
#[derive(Debug)]
pub(super) struct SocketHolderClient(pub(super) UnixStream);

impl SocketHolderClient {
    /// Receives the sockets that the holder sends on connecting.
    pub(super) async fn held(&mut self) -> io::Result<Vec<OwnedFd>> {
        let mut all = Vec::new();
        while let Some(socket) = self.receive().await? {
            if all.len() >= SOCKETS_MAX {
                return Err(io::Error::other("maelstrom-keeper sent too many sockets"));
            }
            all.push(socket);
        }
        Ok(all)
    }

    /// Requests a new socket in the instance's network namespace. `None` if the holder is at its
    /// limit.
    pub(super) async fn new_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        self.0.write_u8(Message::New as u8).await?;
        self.receive().await
    }

    /// Signals the application to start, unless it is already running.
    pub(super) async fn go(&mut self) -> io::Result<()> {
        self.0.write_u8(Message::Go as u8).await
    }

    /// Waits until the holder disconnects or sends an unsolicited message.
    pub(super) async fn ended(&mut self) {
        let _ = self.receive().await;
    }

    /// Returns the holder's host PID.
    pub(super) fn pid(&self) -> Option<i32> {
        self.0.peer_cred().ok()?.pid()
    }

    async fn receive(&mut self) -> io::Result<Option<OwnedFd>> {
        let receive = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut rights = RecvAncillaryBuffer::new(&mut space);
            let mut message = [0];
            let buffer = &mut [IoSliceMut::new(&mut message)];
            if recvmsg(&self.0, buffer, &mut rights, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let mut socket = None;
            for given in rights.drain() {
                if let RecvAncillaryMessage::ScmRights(mut given) = given {
                    socket = given.next();
                }
            }

            match socket {
                None if message[0] == Message::Socket as u8 => {
                    Err(io::Error::other("too many open files"))
                }
                socket => Ok(socket),
            }
        };
        self.0.async_io(Interest::READABLE, receive).await
    }
}
