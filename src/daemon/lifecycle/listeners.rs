//! The sockets on which the daemon listens. A process that is replaced gives all of them to its
//! successor, so that no port is free in between: nobody else can take it, and connections wait
//! instead of being refused.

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
use self::handover::given;
use crate::daemon::DaemonError;
use crate::daemon::config::Config;

mod bind;
mod handover;
#[cfg(test)]
mod tests;

/// How many connections the kernel queues until the daemon accepts them. If a burst of a thousand
/// clients overflowed the queue, they would wait a second for a retransmission. The kernel lowers
/// the number to `net.core.somaxconn`.
pub(crate) const BACKLOG: i32 = 4096;

/// What stands in place of a flag for the socket of such a source.
const SOURCE: &str = "--tcp";

/// How long to wait until a predecessor has closed a socket that keeps a changed address from being
/// used, and how often to try. It closes them at once.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_CHECK: Duration = Duration::from_millis(5);

/// One place where the daemon is to listen.
#[derive(Debug)]
pub(crate) struct Listener {
    /// The flag that sets the address. A successor recognises the socket by both.
    flag: &'static str,
    /// What it is for, in messages.
    what: &'static str,
    address: Address,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Address {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

/// Requests to components.
pub(crate) fn http(config: &Config) -> Listener {
    Listener {
        flag: "--http",
        what: "requests",
        address: Address::Tcp(config.http),
    }
}

pub(crate) fn https(config: &Config) -> Option<Listener> {
    config.https.map(|address| Listener {
        flag: "--https",
        what: "requests with TLS",
        address: Address::Tcp(address),
    })
}

pub(crate) fn redirect(config: &Config) -> Option<Listener> {
    let address = config
        .redirect()
        .filter(|address| address.port() != config.http.port());
    address.map(|address| Listener {
        flag: "--redirect-port",
        what: "redirects to https",
        address: Address::Tcp(address),
    })
}

pub(crate) fn invoke_api(config: &Config) -> Option<Listener> {
    config.lambda_api.map(|address| Listener {
        flag: "--lambda-api",
        what: "AWS Lambda's Invoke API",
        address: Address::Tcp(address),
    })
}

pub(crate) fn metrics(config: &Config) -> Option<Listener> {
    config.metrics.map(|address| Listener {
        flag: "--metrics",
        what: "Prometheus",
        address: Address::Tcp(address),
    })
}

pub(crate) fn admin_api(config: &Config) -> Option<Listener> {
    config.api.map(|address| Listener {
        flag: "--api",
        what: "the admin API",
        address: Address::Tcp(address),
    })
}

pub(crate) fn admin_socket(config: &Config) -> Listener {
    Listener {
        flag: "--socket",
        what: "the admin API",
        address: Address::Unix(config.socket()),
    }
}

pub(crate) fn peers(config: &Config) -> Listener {
    Listener {
        flag: "--peer",
        what: "other nodes",
        address: Address::Udp(config.peer),
    }
}

/// The optional ports for clients: all but `--http` and the admin API.
fn for_other_clients(config: &Config) -> impl Iterator<Item = Listener> {
    let optional = [https, redirect, invoke_api, metrics];
    optional.into_iter().filter_map(|listener| listener(config))
}

fn all(config: &Config) -> Vec<Listener> {
    let always = [http(config), admin_socket(config), peers(config)];
    let optional = for_other_clients(config).chain(admin_api(config));
    always.into_iter().chain(optional).collect()
}

/// Fails if two flags name the same TCP port. The kernel notices that only when the second socket listens.
fn check_distinct(listeners: &[Listener]) -> Result<(), DaemonError> {
    for (index, listener) in listeners.iter().enumerate() {
        let overlaps = |other: &&Listener| other.address.overlaps(&listener.address);
        if let Some(other) = listeners[..index].iter().find(overlaps) {
            let text = format!("{} has the same port", other.flag);
            return Err(listener.failed(io::Error::new(ErrorKind::AddrInUse, text)));
        }
    }
    Ok(())
}

impl Listener {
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
        let (Self::Tcp(one), Self::Tcp(two)) = (self, other) else {
            return false;
        };
        let covers = |wide: IpAddr, ip: IpAddr| {
            wide == ip || (wide.is_unspecified() && (wide.is_ipv6() || ip.is_ipv4()))
        };
        let shares_ip = covers(one.ip(), two.ip()) || covers(two.ip(), one.ip());
        one.port() == two.port() && one.port() != 0 && shares_ip
    }

    /// Whether a socket at one of these addresses may keep the other from being bound.
    fn may_exclude(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(one), Self::Tcp(two)) | (Self::Udp(one), Self::Udp(two)) => {
                one.port() == two.port()
            }
            _ => false,
        }
    }
}

/// An open socket.
#[derive(Debug)]
struct Open {
    flag: String,
    address: Address,
    socket: OwnedFd,
}

impl Open {
    fn is_for(&self, listener: &Listener) -> bool {
        self.flag == listener.flag && self.address == listener.address
    }

    /// Whether clients still find it: somebody may have removed the file of a unix socket.
    fn is_reachable(&self) -> bool {
        match &self.address {
            Address::Tcp(_) | Address::Udp(_) => true,
            Address::Unix(path) => path.exists(),
        }
    }
}

/// The listening sockets of this process. Those who use them get copies. When this is dropped, the
/// files of unix sockets are removed.
#[derive(Debug)]
pub(crate) struct Sockets {
    open: Vec<Open>,
    pub(crate) sources: SourcePorts,
    has_predecessor: bool,
}

/// The sockets of the event sources `tcp`, which come and go while the daemon runs. They have the IP
/// address of the HTTP listener.
#[derive(Debug, Clone)]
pub(crate) struct SourcePorts {
    ip: IpAddr,
    open: Arc<Mutex<Vec<Open>>>,
}

impl SourcePorts {
    /// A copy of the socket at a port, which is opened if this process has none.
    pub(crate) fn open(&self, port: u16) -> io::Result<TcpListener> {
        let (address, mut all) = (SocketAddr::new(self.ip, port), self.open.lock());
        let known = all
            .iter()
            .find(|open| open.address == Address::Tcp(address));
        if let Some(known) = known {
            return TcpListener::from_std(known.socket.try_clone()?.into());
        }
        let socket = bind_tcp(address)?;
        let listener = listen(socket.try_clone()?)?;
        all.push(Open {
            flag: SOURCE.to_owned(),
            address: Address::Tcp(address),
            socket,
        });
        Ok(listener)
    }

    /// Closes the sockets at other ports.
    pub(crate) fn retain(&self, is_wanted: impl Fn(u16) -> bool) {
        let is_kept = |at: &SocketAddr| at.ip() == self.ip && is_wanted(at.port());
        (self.open.lock()).retain(|open| matches!(&open.address, Address::Tcp(at) if is_kept(at)));
    }
}

impl Sockets {
    /// Takes over the sockets of a predecessor, if there is one, and closes those that the settings
    /// no longer want.
    pub(crate) fn inherited(config: &Config) -> io::Result<Self> {
        let mut open = given()?;
        let has_predecessor = !open.is_empty();
        let sources = open.extract_if(.., |open| open.flag == SOURCE).collect();
        let mut sockets = Self {
            sources: SourcePorts {
                ip: config.http.ip(),
                open: Arc::new(Mutex::new(sources)),
            },
            open,
            has_predecessor,
        };
        let wanted = all(config);
        let is_wanted = |open: &Open| wanted.iter().any(|listener| open.is_for(listener));
        sockets.close(|open| !is_wanted(open) || !open.is_reachable());
        Ok(sockets)
    }

    /// Whether another process may still finish requests here.
    pub(crate) fn has_predecessor(&self) -> bool {
        self.has_predecessor
    }

    /// Binds the ports of clients, and returns the address that `--http` got. Without a predecessor the ports
    /// refuse connections until [`Self::tcp`], so a start that fails before then cuts off no waiting client. Another
    /// program can still take a port in between; then [`Self::tcp`] fails.
    pub(crate) async fn reserve(&mut self, config: &Config) -> Result<SocketAddr, DaemonError> {
        check_distinct(&all(config))?;
        let http = std::net::TcpListener::from(self.open(&http(config)).await?);
        for listener in for_other_clients(config) {
            self.open(&listener).await?;
        }
        Ok(http.local_addr().unwrap_or(config.http))
    }

    pub(crate) async fn tcp(&mut self, listener: Listener) -> Result<TcpListener, DaemonError> {
        let socket = self.open(&listener).await?;
        listen(socket).map_err(|source| listener.failed(source))
    }

    /// The same for an address that may be missing in the settings.
    pub(crate) async fn tcp_if_set(
        &mut self,
        listener: Option<Listener>,
    ) -> Result<Option<TcpListener>, DaemonError> {
        match listener {
            Some(listener) => self.tcp(listener).await.map(Some),
            None => Ok(None),
        }
    }

    pub(crate) async fn udp(&mut self, listener: Listener) -> Result<UdpSocket, DaemonError> {
        self.open(&listener).await.map(UdpSocket::from)
    }

    /// A unix socket that only its owner may open, and the members of a group if one is named.
    pub(crate) async fn unix(
        &mut self,
        listener: Listener,
        group: Option<u32>,
    ) -> Result<UnixListener, DaemonError> {
        let socket = self.open(&listener).await?;
        if let Address::Unix(path) = &listener.address {
            allow(path, group)?;
        }
        UnixListener::from_std(socket.into()).map_err(|source| listener.failed(source))
    }

    async fn open(&mut self, listener: &Listener) -> Result<OwnedFd, DaemonError> {
        let known = self.open.iter().find(|open| open.is_for(listener));
        if let Some(known) = known {
            let copy = known.socket.try_clone();
            return copy.map_err(|source| listener.failed(source));
        }
        let mut patience = if self.has_predecessor {
            RELEASE_TIMEOUT
        } else {
            Duration::ZERO
        };
        let socket = loop {
            match listener.address.bind().await {
                Err(error) if error.kind() == ErrorKind::AddrInUse && !patience.is_zero() => {
                    patience = patience.saturating_sub(RELEASE_CHECK);
                    tokio::time::sleep(RELEASE_CHECK).await;
                }
                bound => break bound.map_err(|source| listener.failed(source))?,
            }
        };
        if self.has_predecessor && matches!(listener.address, Address::Tcp(_)) {
            // The address has changed at a reload, and the clients of the predecessor must not be refused.
            net::listen(&socket, BACKLOG).map_err(|errno| listener.failed(errno.into()))?;
        }
        let copy = socket.try_clone();
        self.open.push(Open {
            flag: listener.flag.to_owned(),
            address: listener.address.clone(),
            socket,
        });
        copy.map_err(|source| listener.failed(source))
    }

    /// Closes the copies of this process, so that a port is closed with its user. The unix socket
    /// stays until this is dropped.
    pub(crate) fn close_ports(&mut self) {
        self.sources.retain(|_| false);
        self.close(|open| !matches!(open.address, Address::Unix(_)));
    }

    fn close(&mut self, which: impl Fn(&Open) -> bool) {
        for closed in self.open.extract_if(.., |open| which(open)) {
            if let Address::Unix(path) = &closed.address
                && let Err(error) = fs::remove_file(path)
            {
                tracing::debug!(path = %path.display(), %error, "the socket file is gone already");
            }
        }
    }

    /// Closes the copies of this process, because its successor has them.
    pub(crate) fn leave(mut self) {
        // Not with `close`: the files of unix sockets stay.
        self.open.clear();
        self.sources.retain(|_| false);
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.close(|_| true);
    }
}

/// Tries every port that a start with these settings needs. One that is in use is not an error if it
/// can be that of the running node, which gives its sockets to the process that replaces it.
pub(crate) async fn check(config: &Config) -> Result<(), DaemonError> {
    check_distinct(&all(config))?;
    let given = given().map_err(DaemonError::io("take over the sockets of the running node"))?;
    // With no socket, or only that for requests, nothing is known about the others.
    let knows_all = given.len() > 1;
    for listener in all(config) {
        let is_given = given.iter().any(|open| open.is_for(&listener));
        if is_given || matches!(listener.address, Address::Unix(_)) {
            continue;
        }
        let is_ours = |open: &Open| open.address.may_exclude(&listener.address);
        if let Err(error) = listener.address.bind().await {
            let may_be_ours = !knows_all || given.iter().any(is_ours);
            if error.kind() != ErrorKind::AddrInUse || !may_be_ours {
                return Err(listener.failed(error));
            }
        }
    }
    Ok(())
}

/// Starts to queue connections. A socket that already listens keeps its waiting connections.
fn listen(socket: OwnedFd) -> io::Result<TcpListener> {
    net::listen(&socket, BACKLOG)?;
    TcpListener::from_std(socket.into())
}
