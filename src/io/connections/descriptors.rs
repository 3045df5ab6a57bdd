//! Reserves file descriptors for the admin socket, logs, the cluster state and instances.
//!
//! The kernel always allocates the lowest free descriptor. Closing every descriptor that is opened
//! for a client and falls into the top of the range therefore keeps that range available, without a
//! counter shared by all listeners, upstream connections and buffers.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;

use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};

/// A quarter of the descriptors is reserved, up to this number.
const RESERVED_MAX: usize = 1024;

/// The hard `RLIMIT_NOFILE`. The daemon's soft limit equals it, except while spawning a process.
static LIMIT: LazyLock<usize> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile).maximum;
    limit
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX)
});

/// Determines how much of the reserve a file descriptor may use.
#[derive(Debug, Clone, Copy)]
pub enum DescriptorClass {
    /// Client connections, and the upstream connections and files that serve them: none of it.
    Client,
    /// TCP connections to the admin API, which anyone may be able to open: half of it.
    Admin,
}

impl DescriptorClass {
    /// Checks a newly opened descriptor.
    ///
    /// # Errors
    /// The descriptor is reserved. It has been closed.
    pub fn admit<T: AsRawFd>(self, opened: T) -> io::Result<T> {
        let end = match self {
            Self::Client => *LIMIT - reserved(),
            Self::Admin => *LIMIT - reserved() / 2,
        };
        if usize::try_from(opened.as_raw_fd()).is_ok_and(|number| number < end) {
            return Ok(opened);
        }
        Err(io::Error::other(format!(
            "too many open files: raise the daemon's limit of {} open files (`LimitNOFILE` in the systemd unit, or `ulimit -n`)",
            *LIMIT
        )))
    }

    /// Accepts a connection and checks it with [`Self::admit`]. Cancel safe.
    pub async fn accept(self, listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, peer) = listener.accept().await?;
        Ok((self.admit(stream)?, peer))
    }
}

/// The number of client connections that fit with one upstream connection each. Assumes that the
/// daemon's own open files take as many descriptors as the reserve.
pub fn proxied_connections_max() -> usize {
    *LIMIT / 2 - reserved()
}

fn reserved() -> usize {
    RESERVED_MAX.min(*LIMIT / 4)
}
