//! The daemon's listening sockets. On reload they are passed to the new process, so ports stay
//! bound throughout and connections queue instead of being refused.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, UnixListener};

use self::bind::{allow, bind_tcp, bind_udp, bind_unix};
use self::handover::take_inherited;
use crate::config::Config;
use crate::error::DaemonError;

mod bind;
pub(crate) mod handover;
#[cfg(test)]
mod tests;

/// Listen backlog, sized for bursts of a thousand clients: an overflow costs a client a one-second
/// retransmission. The kernel caps it at `net.core.somaxconn`.
pub(crate) const BACKLOG: i32 = 4096;

/// Pseudo-flag that identifies the sockets of TCP event sources.
const TCP_SOURCE_FLAG: &str = "--tcp";

/// Timeout and retry interval for binding a changed address that conflicts with a socket of the old
/// process, which closes it promptly.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A configured listen address.
#[derive(Debug)]
pub(crate) struct ListenerConfig {
    /// The flag that sets the address. Inherited sockets are matched by flag and address.
    flag: &'static str,
    /// Purpose of the listener, for error messages.
    what: &'static str,
    address: Address,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Address {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

/// The HTTP ingress listener.
pub(crate) fn http(config: &Config) -> ListenerConfig {
    ListenerConfig {
        flag: "--http",
        what: "requests",
        address: Address::Tcp(config.http),
    }
}

pub(crate) fn https(config: &Config) -> Option<ListenerConfig> {
    config.https.map(|address| ListenerConfig {
        flag: "--https",
        what: "HTTPS requests",
        address: Address::Tcp(address),
    })
}

pub(crate) fn redirect(config: &Config) -> Option<ListenerConfig> {
    let address = config
        .redirect()
        .filter(|address| address.port() != config.http.port());
    address.map(|address| ListenerConfig {
        flag: "--redirect-port",
        what: "HTTPS redirects",
        address: Address::Tcp(address),
    })
}

pub(crate) fn invoke_api(config: &Config) -> Option<ListenerConfig> {
    config.lambda_api.map(|address| ListenerConfig {
        flag: "--lambda-api",
        what: "the Lambda Invoke API",
        address: Address::Tcp(address),
    })
}

pub(crate) fn metrics(config: &Config) -> Option<ListenerConfig> {
    config.metrics.map(|address| ListenerConfig {
        flag: "--metrics",
        what: "Prometheus",
        address: Address::Tcp(address),
    })
}

pub(crate) fn admin_api(config: &Config) -> Option<ListenerConfig> {
    config.api.map(|address| ListenerConfig {
        flag: "--api",
        what: "the admin API",
        address: Address::Tcp(address),
    })
}

pub(crate) fn admin_socket(config: &Config) -> ListenerConfig {
    ListenerConfig {
        flag: "--socket",
        what: "the admin API",
        address: Address::Unix(config.socket()),
    }
}

pub(crate) fn peers(config: &Config) -> ListenerConfig {
    ListenerConfig {
        flag: "--peer",
        what: "peer traffic",
        address: Address::Udp(config.peer),
    }
}

/// The optional ports for clients: all but `--http` and the admin API.
fn for_other_clients(config: &Config) -> impl Iterator<Item = ListenerConfig> {
    let optional = [https, redirect, invoke_api, metrics];
    optional.into_iter().filter_map(|listener| listener(config))
}

fn all(config: &Config) -> Vec<ListenerConfig> {
    let always = [http(config), admin_socket(config), peers(config)];
    let optional = for_other_clients(config).chain(admin_api(config));
    always.into_iter().chain(optional).collect()
}

/// Fails if two flags name the same TCP port. The kernel notices that only when the second socket listens.
fn check_distinct(listeners: &[ListenerConfig]) -> Result<(), DaemonError> {
    for (index, listener) in listeners.iter().enumerate() {
        let overlaps = |other: &&ListenerConfig| other.address.overlaps(&listener.address);
        if let Some(other) = listeners[..index].iter().find(overlaps) {
            let text = format!("{} uses the same port", other.flag);
            return Err(listener.failed(io::Error::new(ErrorKind::AddrInUse, text)));
        }
    }
    Ok(())
}

impl ListenerConfig {
    fn failed(&self, source: io::Error) -> DaemonError {
        DaemonError::Listen {
            what: self.what,
            address: self.address.to_string(),
            flag: self.flag,
            source,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) | Self::Udp(address) => address.fmt(f),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

impl Address {
    async fn bind(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Tcp(address) => bind_tcp(*address),
            Self::Udp(address) => bind_udp(*address),
            Self::Unix(path) => bind_unix(path).await,
        }
    }

    /// Whether some TCP connection would match both addresses.
    fn overlaps(&self, other: &Self) -> bool {
        let (Self::Tcp(left), Self::Tcp(right)) = (self, other) else {
            return false;
        };
        let covers = |wide: IpAddr, ip: IpAddr| {
            wide == ip || (wide.is_unspecified() && (wide.is_ipv6() || ip.is_ipv4()))
        };
        let shares_ip = covers(left.ip(), right.ip()) || covers(right.ip(), left.ip());
        left.port() == right.port() && left.port() != 0 && shares_ip
    }

    /// Whether binding one address may prevent binding the other.
    fn may_exclude(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(left), Self::Tcp(right)) | (Self::Udp(left), Self::Udp(right)) => {
                left.port() == right.port()
            }
            _ => false,
        }
    }
}

/// An open socket.
#[derive(Debug)]
struct BoundSocket {
    flag: String,
    address: Address,
    socket: OwnedFd,
}

impl BoundSocket {
    fn is_for(&self, listener: &ListenerConfig) -> bool {
        self.flag == listener.flag && self.address == listener.address
    }

    /// Whether clients can still connect. A Unix socket's file may have been deleted.
    fn is_reachable(&self) -> bool {
        match &self.address {
            Address::Tcp(_) | Address::Udp(_) => true,
            Address::Unix(path) => path.exists(),
        }
    }
}

/// Owns the listening sockets and hands out duplicates to the servers. Removes Unix socket files on
/// drop.
#[derive(Debug)]
pub(crate) struct Sockets {
    open: Vec<BoundSocket>,
    pub(crate) sources: SourcePorts,
    has_predecessor: bool,
    /// The channel on which the previous process hands over its connections.
    pub(crate) predecessor: Option<OwnedFd>,
}

/// Sockets of TCP event sources, opened and closed at runtime. They bind to the HTTP listener's IP
/// address.
#[derive(Debug, Clone)]
pub(crate) struct SourcePorts {
    ip: IpAddr,
    open: Arc<Mutex<Vec<BoundSocket>>>,
}

impl SourcePorts {
    /// Returns a duplicate of the socket for `port`, binding it first if necessary.
    pub(crate) fn open(&self, port: u16) -> io::Result<TcpListener> {
        let address = SocketAddr::new(self.ip, port);
        let mut all = self.open.lock();
        let known = all
            .iter()
            .find(|open| open.address == Address::Tcp(address));
        if let Some(known) = known {
            return TcpListener::from_std(known.socket.try_clone()?.into());
        }

        let socket = bind_tcp(address)?;
        let listener = listen(socket.try_clone()?)?;
        all.push(BoundSocket {
            flag: TCP_SOURCE_FLAG.to_owned(),
            address: Address::Tcp(address),
            socket,
        });
        Ok(listener)
    }

    /// Closes the sockets whose port fails `is_wanted`.
    pub(crate) fn retain(&self, is_wanted: impl Fn(u16) -> bool) {
        let is_kept = |at: &SocketAddr| at.ip() == self.ip && is_wanted(at.port());
        self.open
            .lock()
            .retain(|open| matches!(&open.address, Address::Tcp(at) if is_kept(at)));
    }
}

impl Sockets {
    /// Inherits the previous process's sockets, if any, and closes those that are no longer
    /// configured.
    pub(crate) fn inherited(config: &Config) -> io::Result<Self> {
        let (mut open, predecessor) = take_inherited()?;
        let has_predecessor = !open.is_empty();
        let sources = open
            .extract_if(.., |open| open.flag == TCP_SOURCE_FLAG)
            .collect();
        let mut sockets = Self {
            sources: SourcePorts {
                ip: config.http.ip(),
                open: Arc::new(Mutex::new(sources)),
            },
            open,
            has_predecessor,
            predecessor,
        };

        let wanted = all(config);
        let is_wanted = |open: &BoundSocket| wanted.iter().any(|listener| open.is_for(listener));
        sockets.close(|open| !is_wanted(open) || !open.is_reachable());
        Ok(sockets)
    }

    /// Whether a previous process may still be draining requests.
    pub(crate) fn has_predecessor(&self) -> bool {
        self.has_predecessor
    }

    /// Binds the client-facing ports and returns the local address of `--http`. Without a
    /// predecessor, connections are refused until [`Self::tcp`], so an earlier startup failure
    /// drops no queued client. Another process can still take a port in between, which makes
    /// [`Self::tcp`] fail.
    pub(crate) async fn reserve(&mut self, config: &Config) -> Result<SocketAddr, DaemonError> {
        check_distinct(&all(config))?;
        let http = std::net::TcpListener::from(self.open(&http(config)).await?);
        for listener in for_other_clients(config) {
            self.open(&listener).await?;
        }
        Ok(http.local_addr().unwrap_or(config.http))
    }

    pub(crate) async fn tcp(
        &mut self,
        listener: ListenerConfig,
    ) -> Result<TcpListener, DaemonError> {
        let socket = self.open(&listener).await?;
        listen(socket).map_err(|source| listener.failed(source))
    }

    /// Like `tcp`, for an optional listener.
    pub(crate) async fn tcp_if_set(
        &mut self,
        listener: Option<ListenerConfig>,
    ) -> Result<Option<TcpListener>, DaemonError> {
        match listener {
            Some(listener) => self.tcp(listener).await.map(Some),
            None => Ok(None),
        }
    }

    pub(crate) async fn udp(&mut self, listener: ListenerConfig) -> Result<UdpSocket, DaemonError> {
        self.open(&listener).await.map(UdpSocket::from)
    }

    /// Opens a Unix socket restricted to its owner and, optionally, a group.
    pub(crate) async fn unix(
        &mut self,
        listener: ListenerConfig,
        group: Option<u32>,
    ) -> Result<UnixListener, DaemonError> {
        let socket = self.open(&listener).await?;
        if let Address::Unix(path) = &listener.address {
            allow(path, group)?;
        }
        UnixListener::from_std(socket.into()).map_err(|source| listener.failed(source))
    }

    async fn open(&mut self, listener: &ListenerConfig) -> Result<OwnedFd, DaemonError> {
        let known = self.open.iter().find(|open| open.is_for(listener));
        if let Some(known) = known {
            let copy = known.socket.try_clone();
            return copy.map_err(|source| listener.failed(source));
        }

        let mut remaining = if self.has_predecessor {
            RELEASE_TIMEOUT
        } else {
            Duration::ZERO
        };
        let socket = loop {
            match listener.address.bind().await {
                Err(error) if error.kind() == ErrorKind::AddrInUse && !remaining.is_zero() => {
                    remaining = remaining.saturating_sub(RELEASE_POLL_INTERVAL);
                    tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
                }
                bound => break bound.map_err(|source| listener.failed(source))?,
            }
        };

        if self.has_predecessor && matches!(listener.address, Address::Tcp(_)) {
            // The address changed in a reload. Listen now, so that the old process's clients are
            // not refused.
            net::listen(&socket, BACKLOG).map_err(|errno| listener.failed(errno.into()))?;
        }

        let copy = socket.try_clone();
        self.open.push(BoundSocket {
            flag: listener.flag.to_owned(),
            address: listener.address.clone(),
            socket,
        });
        copy.map_err(|source| listener.failed(source))
    }

    /// Closes the retained descriptors, so that each port closes when its server does. The Unix
    /// socket stays open until drop.
    pub(crate) fn close_ports(&mut self) {
        self.sources.retain(|_| false);
        self.close(|open| !matches!(open.address, Address::Unix(_)));
    }

    fn close(&mut self, which: impl Fn(&BoundSocket) -> bool) {
        for closed in self.open.extract_if(.., |open| which(open)) {
            if let Address::Unix(path) = &closed.address
                && let Err(error) = fs::remove_file(path)
            {
                tracing::debug!(path = %path.display(), %error, "the socket file was already removed");
            }
        }
    }

    /// Closes the retained descriptors after they were passed to the successor.
    pub(crate) fn leave(mut self) {
        // Bypass `close`, which would delete the Unix socket files.
        self.open.clear();
        self.sources.retain(|_| false);
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.close(|_| true);
    }
}

/// Test-binds every configured port. A port in use is accepted if it may belong to the running
/// node, which passes its sockets on at reload.
pub(crate) async fn check(config: &Config) -> Result<(), DaemonError> {
    check_distinct(&all(config))?;
    let (given, _) = take_inherited().map_err(DaemonError::io(
        "take over the listening sockets of the running daemon",
    ))?;

    // If at most the HTTP socket was inherited, the running node's other ports are unknown.
    let has_all_sockets = given.len() > 1;
    for listener in all(config) {
        let is_given = given.iter().any(|open| open.is_for(&listener));
        if is_given || matches!(listener.address, Address::Unix(_)) {
            continue;
        }

        let is_ours = |open: &BoundSocket| open.address.may_exclude(&listener.address);
        if let Err(error) = listener.address.bind().await {
            let may_be_ours = !has_all_sockets || given.iter().any(is_ours);
            if error.kind() != ErrorKind::AddrInUse || !may_be_ours {
                return Err(listener.failed(error));
            }
        }
    }
    Ok(())
}

/// Puts a bound socket into listening mode. A socket that is already listening keeps its backlog.
fn listen(socket: OwnedFd) -> io::Result<TcpListener> {
    net::listen(&socket, BACKLOG)?;
    TcpListener::from_std(socket.into())
}
