//! The daemon's side of the connection with the keeper of an instance (`supervisor/socket_holder.rs`).
//!
//! The keeper runs inside the instance and is not trusted: nothing that it says decides what a socket
//! leads to.

use std::fs::{self, Permissions};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};

use crate::supervisor::socket_holder::{Message, SOCKETS_MAX, socket_path};

/// Listens for the keeper in the folder of its instance, in place of an earlier daemon.
pub(super) fn listen(folder: &Path) -> io::Result<UnixListener> {
    let (path, _folder) = socket_path(folder)?;
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    // A container may run as any user. The folders above keep the users of this machine out.
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// No operation has a deadline: the keeper of a frozen instance answers when the instance is thawed, and
/// only that instance waits for it. After an error, the connection is of no further use.
#[derive(Debug)]
pub(super) struct Keeper(pub(super) UnixStream);

impl Keeper {
    /// The sockets that the keeper has sent on connecting.
    pub(super) async fn held(&mut self) -> io::Result<Vec<OwnedFd>> {
        let mut all = Vec::new();
        while let Some(socket) = self.receive().await? {
            if all.len() >= SOCKETS_MAX {
                return Err(io::Error::other("the keeper has sent too many sockets"));
            }
            all.push(socket);
        }
        Ok(all)
    }

    /// A new socket in the network of the instance. `None` if the keeper may hold no more.
    pub(super) async fn new_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        self.0.write_u8(Message::New as u8).await?;
        self.receive().await
    }

    /// Lets the program begin, unless it runs already.
    pub(super) async fn go(&mut self) -> io::Result<()> {
        self.0.write_u8(Message::Go as u8).await
    }

    /// Waits until the keeper is gone, or sends what nobody asked for.
    pub(super) async fn ended(&mut self) {
        let _ = self.receive().await;
    }

    /// The process id of the keeper on this machine.
    pub(super) fn pid(&self) -> Option<i32> {
        self.0.peer_cred().ok()?.pid()
    }

    async fn receive(&mut self) -> io::Result<Option<OwnedFd>> {
        let receive = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let (mut rights, mut message) = (RecvAncillaryBuffer::new(&mut space), [0]);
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
                    Err(io::Error::other("this process may open no more files"))
                }
                socket => Ok(socket),
            }
        };
        self.0.async_io(Interest::READABLE, receive).await
    }
}
