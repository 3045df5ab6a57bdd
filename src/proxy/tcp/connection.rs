//! The state of a proxied connection, in a form that another process can continue.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::wire;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use super::{LocalCopy, Tunnel, set_reset};

/// Maximum size of an encoded [`Route`], which holds a window of data per direction.
const STATE_MAX: usize = 4 << 20;

/// A proxied connection. Dropping it resets its sockets, unless another process holds them.
#[derive(Debug)]
pub struct Connection {
    /// The client's socket, or the instance's if the client is on another node.
    pub(crate) socket: TcpStream,
    pub(crate) route: Route,
}

/// Where the bytes of a socket go. Part of the handover format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Route {
    /// No instance has accepted the connection yet, and nothing was read from the client.
    Pending(Destination),
    Local {
        instance: InstanceId,
        copy: LocalCopy,
        /// `None` only during decoding.
        #[serde(skip)]
        server: Option<TcpStream>,
    },
    Remote {
        /// Set on the server's node.
        instance: Option<InstanceId>,
        tunnel: Box<Tunnel>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Destination {
    pub component: ComponentName,
    /// A specific replica.
    pub instance: Option<InstanceId>,
    /// `None` is the main port.
    pub port: Option<u16>,
    /// Sent to the instance before the client's bytes.
    pub preamble: Vec<u8>,
}

impl Route {
    /// The local instance that serves the connection.
    pub(crate) fn instance(&self) -> Option<&InstanceId> {
        match self {
            Self::Pending(_) => None,
            Self::Local { instance, .. } => Some(instance),
            Self::Remote { instance, .. } => instance.as_ref(),
        }
    }
}

impl Connection {
    pub fn new(socket: TcpStream, destination: Destination) -> Self {
        set_reset(&socket, true);
        let route = Route::Pending(destination);
        Self { socket, route }
    }

    /// The address at which this node accepted the connection, or from which it dialed the server.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn local_addr(&self) -> io::Result<std::net::SocketAddr> {
        self.socket.local_addr()
    }

    /// The component, unless the connection already leads to another node.
    pub fn component(&self) -> Option<ComponentName> {
        if let Route::Pending(destination) = &self.route {
            return Some(destination.component.clone());
        }
        self.route.instance().map(InstanceId::component)
    }

    /// Returns the state and one or two sockets, for [`Self::decode`].
    ///
    /// # Errors
    /// The state cannot be serialized.
    pub fn encode(&self) -> io::Result<(Vec<u8>, Vec<BorrowedFd<'_>>)> {
        let mut sockets = vec![self.socket.as_fd()];
        if let Route::Local {
            server: Some(server),
            ..
        } = &self.route
        {
            sockets.push(server.as_fd());
        }

        Ok((
            wire::encode(&self.route).map_err(io::Error::other)?,
            sockets,
        ))
    }

    /// Restores a connection. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The state is malformed, or a socket is missing.
    pub fn decode(state: &[u8], mut sockets: impl Iterator<Item = OwnedFd>) -> io::Result<Self> {
        let mut next = || TcpStream::from_std(sockets.next().ok_or(ErrorKind::InvalidData)?.into());
        let mut route = wire::decode::<Route, STATE_MAX>(state).map_err(io::Error::other)?;
        let socket = next()?;
        if let Route::Local { server, .. } = &mut route {
            *server = Some(next()?);
        }
        Ok(Self { socket, route })
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_testing::fixtures::assert_compatible;

    use super::*;

    #[test]
    fn released_handover_states_are_compatible() {
        assert_compatible::<Route>("Route");
    }
}
