//! Inspects an instance's listening sockets and accept queues, and diagnoses port mismatches, since
//! many programs ignore `PORT`.
//!
//! Can also restrict an instance's port to loopback.

mod sock_diag;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::RawFd;

use maelstrom_base::text::Join;
use maelstrom_sys::tcp_table;
use procfs::process::{FDTarget, Process};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::CheckError;

/// Docker's DNS resolver, which listens inside containers on user-defined networks.
const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// A listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Listener {
    address: SocketAddr,
    /// Accept queue length.
    queued: u32,
    inode: u64,
    /// UID of the socket's owner.
    user: u32,
    /// Whether the socket is bound to the loopback interface. Not available from `/proc`.
    is_on_loopback: bool,
}

impl Listener {
    /// Returns the effective address: 127.0.0.1 for a wildcard socket bound to the loopback
    /// interface.
    fn reached_at(&self) -> SocketAddr {
        if self.is_on_loopback && self.address.ip().is_unspecified() {
            (Ipv4Addr::LOCALHOST, self.address.port()).into()
        } else {
            self.address
        }
    }
}

/// The addresses on which these processes listen. Processes that are gone, or that we may not
/// inspect, have none.
pub(super) fn of_processes(pids: &[Pid]) -> Vec<SocketAddr> {
    let inodes: BTreeSet<u64> = pids.iter().flat_map(sockets).collect();
    listeners(None)
        .into_iter()
        .filter(|listener| inodes.contains(&listener.inode))
        .map(|listener| listener.reached_at())
        .collect()
}

/// Binds the wildcard listeners of `pids` on `port` to the loopback interface (`SO_BINDTODEVICE`,
/// see socket(7)), blocking remote connections.
///
/// # Errors
/// The socket is inaccessible; this requires Linux 5.6 and ptrace permission.
pub(super) fn restrict_to_loopback(port: u16, pids: impl FnOnce() -> Vec<Pid>) -> io::Result<()> {
    let mut open: BTreeSet<u64> = listeners(None)
        .into_iter()
        .filter(|listener| {
            listener.address.port() == port && listener.reached_at().ip().is_unspecified()
        })
        .map(|listener| listener.inode)
        .collect();
    if open.is_empty() {
        return Ok(());
    }

    for pid in pids() {
        for (number, inode) in descriptors(pid) {
            if !open.remove(&inode) {
                continue;
            }

            let process = pidfd_open(pid, PidfdFlags::empty())?;
            let socket = pidfd_getfd(process, number, PidfdGetfdFlags::empty())?;
            // The descriptor may have been reused for another socket.
            if rustix::fs::fstat(&socket)?.st_ino == inode {
                socket2::Socket::from(socket).bind_device(Some(b"lo"))?;
            }
        }
    }
    Ok(())
}

/// Verifies that the listener at `address` belongs to the instance's `pids`, since any user could
/// hijack the port during startup. Sockets of `trusted_users` are not checked.
///
/// # Errors
/// Nothing listens there, or a foreign process does.
pub(super) fn check_owner(
    address: SocketAddr,
    trusted_users: &[u32],
    pids: impl FnOnce() -> Vec<Pid>,
) -> Result<(), CheckError> {
    let mut candidates = listeners(None);
    if candidates.is_empty() {
        // Skip the ownership check, because socket information is unavailable.
        return Ok(());
    }

    candidates.retain(|listener| {
        let ip = listener.address.ip().to_canonical();
        listener.address.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    });
    if candidates.is_empty() {
        return Err(CheckError::NotListening(address));
    }

    candidates.retain(|listener| !trusted_users.contains(&listener.user));
    if candidates.is_empty() {
        return Ok(());
    }

    let own: BTreeSet<u64> = pids().iter().flat_map(sockets).collect();
    match candidates
        .iter()
        .find(|listener| !own.contains(&listener.inode))
    {
        Some(&Listener { user, .. }) => Err(CheckError::ForeignListener { user, address }),
        None => Ok(()),
    }
}

/// Root and the daemon's user, who can do more harm than to take a port.
pub(super) fn privileged_users() -> [u32; 2] {
    [0, rustix::process::geteuid().as_raw()]
}

/// Whether the sockets of a process are hidden from the daemon, as those of a setuid program are.
pub(super) fn is_hidden(pid: &Pid) -> bool {
    let open = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid()));
    open.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Lists the listening addresses in a process's network namespace. `None` if it has exited or is in
/// another PID namespace.
pub(super) fn of_network(pid: i64) -> Option<Vec<SocketAddr>> {
    fs::metadata(format!("/proc/{pid}/net/tcp")).ok()?;
    let addresses = listeners(Some(pid))
        .into_iter()
        .map(|listener| listener.address)
        .filter(|address| address.ip() != RESOLVER);
    Some(addresses.collect())
}

/// Returns a port's accept queue length in the network namespace of `pid` (by default, the
/// daemon's). `None` if there is no listener.
pub(super) fn queued(pid: Option<i64>, port: u16) -> Option<u32> {
    let on_port = listeners(pid)
        .into_iter()
        .filter(|listener| listener.address.port() == port);
    on_port.map(|listener| listener.queued).max()
}

/// The local addresses that have a listener on this port.
pub fn on_port(port: u16) -> Vec<SocketAddr> {
    let addresses = listeners(None).into_iter().map(|listener| listener.address);
    addresses.filter(|address| address.port() == port).collect()
}

/// Lists listeners in the network namespace of `pid` (by default, the daemon's), excluding service
/// mesh sockets.
fn listeners(pid: Option<i64>) -> Vec<Listener> {
    let mut all = match pid {
        Some(pid) => table(&pid.to_string()),
        None => sock_diag::listeners().unwrap_or_else(|_| table("self")),
    };
    all.retain(|listener| !super::mesh_names::is_mesh_address(&listener.address));
    all
}

/// The inodes of the sockets that a process has open.
fn sockets(pid: &Pid) -> impl Iterator<Item = u64> + use<> {
    descriptors(*pid).map(|(_, inode)| inode)
}

/// Iterates over the descriptor and inode of each of a process's sockets.
fn descriptors(pid: Pid) -> impl Iterator<Item = (RawFd, u64)> {
    let open = Process::new(pid.as_raw_pid()).and_then(|process| process.fd());
    open.into_iter().flatten().flatten().filter_map(|info| {
        let FDTarget::Socket(inode) = info.target else {
            return None;
        };
        Some((info.fd, inode))
    })
}

/// The listening sockets according to `/proc`.
fn table(pid: &str) -> Vec<Listener> {
    let sockets = tcp_table::listeners(pid).into_iter().flatten();
    sockets
        .map(|socket| Listener {
            address: socket.local_address,
            queued: socket.rx_queue,
            inode: socket.inode,
            user: socket.uid,
            is_on_loopback: false,
        })
        .collect()
}

/// Recommended action for an instance that is not responding yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortDiagnosis {
    /// Keep waiting: the instance listens on the expected address, or is not listening yet.
    Wait,
    /// Send requests to this address instead, which has the expected port.
    Use(SocketAddr),
    /// The instance listens on a different address, possibly on purpose. Holds a hint for the user.
    Warn(String),
    /// The instance listens on the right port but an unreachable address, as some databases do
    /// during initialization. Holds a hint for the user.
    Unreachable(String),
}

/// Diagnoses a mismatch between an instance's listening addresses and `expected`, the address that
/// requests are sent to. `is_container` means that the instance has its own network namespace, so its
/// loopback is unreachable.
pub fn advise(
    expected: SocketAddr,
    listening: &[SocketAddr],
    is_container: bool,
    is_compose: bool,
) -> PortDiagnosis {
    let reaches = |ip: IpAddr| {
        let ip = ip.to_canonical();
        // An IPv6 wildcard socket also accepts IPv4, unless it is set to IPv6 only; then the
        // connection fails and is tried again.
        ip.is_unspecified() || ip == expected.ip()
    };

    if listening.is_empty()
        || listening
            .iter()
            .any(|found| found.port() == expected.port() && reaches(found.ip()))
    {
        return PortDiagnosis::Wait;
    }

    let is_outside =
        |found: &&SocketAddr| !(is_container && found.ip().to_canonical().is_loopback());
    let outside: Vec<SocketAddr> = listening.iter().filter(is_outside).copied().collect();
    // Accept the expected port on a different address: some language runtimes bind `localhost` to
    // `::1`.
    if let Some(found) = outside.iter().find(|found| found.port() == expected.port()) {
        return PortDiagnosis::Use(with_port(*found, expected));
    }

    let ports: BTreeSet<u16> = outside.iter().map(SocketAddr::port).collect();
    let first = ports.first().copied();
    let text = |port: u16| {
        format!(
            "the process is listening on 127.0.0.1:{port} and is unreachable from outside the \
             container; bind to 0.0.0.0 instead"
        )
    };
    let mut inside = listening.iter().map(SocketAddr::port);
    match first {
        None if inside.any(|port| port == expected.port()) => {
            PortDiagnosis::Unreachable(text(expected.port()))
        }
        None => PortDiagnosis::Warn(text(listening[0].port())),
        Some(first) => {
            let list = ports.iter().join(", ");
            let hint = if is_container {
                ""
            } else {
                "configure it to listen on $PORT, or "
            };
            PortDiagnosis::Warn(format!(
                "the process is listening on port {list}, not on {}; unless it is about to open that port, {hint}{}",
                expected.port(),
                port_hint(first, is_compose)
            ))
        }
    }
}

/// Tells the user how to send requests to `port`.
fn port_hint(port: u16, is_compose: bool) -> String {
    if is_compose {
        format!("use {port} as the container port in `ports`")
    } else {
        format!("set `--port {port}` on the component")
    }
}

/// The container's lowest reachable port, unless it listens on the `expected` one.
pub fn first_port(expected: SocketAddr, listening: &[SocketAddr]) -> Option<SocketAddr> {
    let outside = listening
        .iter()
        .filter(|found| !found.ip().to_canonical().is_loopback());
    let first = outside.min_by_key(|found| (found.port() != expected.port(), found.port()))?;
    (first.port() != expected.port()).then(|| with_port(*first, expected))
}

/// The address at which to reach a listening socket. A wildcard is replaced by the expected IP
/// address.
fn with_port(found: SocketAddr, expected: SocketAddr) -> SocketAddr {
    let ip = found.ip().to_canonical();
    match ip {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) | IpAddr::V4(Ipv4Addr::UNSPECIFIED) => {
            SocketAddr::new(expected.ip(), found.port())
        }
        IpAddr::V4(_) | IpAddr::V6(_) => SocketAddr::new(ip, found.port()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_sockets_that_a_process_listens_on_are_found() {
        let four = TcpListener::bind("127.0.0.1:0")
            .expect("a port")
            .local_addr();
        let listeners = [
            TcpListener::bind("127.0.0.1:0"),
            TcpListener::bind("[::1]:0"),
        ]
        .map(|listener| listener.expect("a port"));
        let wanted = listeners
            .each_ref()
            .map(|listener| listener.local_addr().expect("an address"));
        let closed = four.expect("an address");
        let found = of_processes(&[rustix::process::getpid()]);
        assert!(wanted.iter().all(|address| found.contains(address)));
        assert!(!found.contains(&closed));
        assert_eq!(of_processes(&[]), []);
        let _waits = TcpStream::connect(wanted[1]).expect("the system opens it");
        let on = |address: SocketAddr| queued(None, address.port());
        assert_eq!(wanted.map(on), [Some(0), Some(1)]);
        let _accepted = listeners[1].accept().expect("a connection");
        assert_eq!(on(wanted[1]), Some(0));
        assert_eq!(on(closed), None);
    }

    #[test]
    fn inaccessible_namespace_is_not_reported_as_empty() {
        let _listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let ours = of_network(i64::from(std::process::id())).expect("our own network");
        assert!(!ours.is_empty());
        assert_eq!(of_network(i64::MAX), None);
    }

    #[test]
    fn netlink_and_procfs_agree() {
        let listeners =
            ["127.0.0.1:0", "[::1]:0"].map(|address| TcpListener::bind(address).expect("a port"));
        let ports =
            listeners.map(|listener| (listener.local_addr().expect("an address").port(), listener));
        let ours = |mut found: Vec<Listener>| {
            found.retain(|listener| {
                ports
                    .iter()
                    .any(|(port, _)| *port == listener.address.port())
            });
            found
        };
        let told = ours(sock_diag::listeners().expect("an answer"));
        assert_eq!(told.len(), 2);
        assert_eq!(told, ours(table("self")));
    }

    #[test]
    fn an_instance_that_listens_elsewhere_is_used_or_explained() {
        let check = |expected: &str, listening: &[&str], is_container: bool| {
            let address = |text: &&str| text.parse().expect("an address");
            let listening: Vec<SocketAddr> = listening.iter().map(address).collect();
            advise(
                expected.parse().expect("an address"),
                &listening,
                is_container,
                false,
            )
        };
        let at = |text: &str| PortDiagnosis::Use(text.parse().expect("an address"));
        let program = |listening: &[&str]| check("127.0.0.1:4000", listening, false);
        assert_eq!(program(&[]), PortDiagnosis::Wait);
        assert_eq!(
            program(&["127.0.0.1:4000", "127.0.0.1:9"]),
            PortDiagnosis::Wait
        );
        assert_eq!(program(&["[::]:4000"]), PortDiagnosis::Wait);
        assert_eq!(program(&["[::1]:4000"]), at("[::1]:4000"));
        let PortDiagnosis::Warn(text) = program(&["0.0.0.0:8000"]) else {
            panic!("no other port is used")
        };
        assert_eq!(
            text,
            "the process is listening on port 8000, not on 4000; unless it is about to open that port, \
             configure it to listen on $PORT, or set `--port 8000` on the component"
        );
        assert!(
            matches!(program(&["0.0.0.0:8000", "0.0.0.0:9000"]), PortDiagnosis::Warn(text) if text.contains("8000, 9000"))
        );
        let container = |listening: &[&str]| check("172.17.0.2:8080", listening, true);
        assert!(
            matches!(container(&["0.0.0.0:3000"]), PortDiagnosis::Warn(text) if text.contains("--port 3000"))
        );
        assert!(
            matches!(container(&["127.0.0.1:9", "127.0.0.1:8080"]), PortDiagnosis::Unreachable(text) if text.contains("0.0.0.0"))
        );
        // A lone loopback listener may be a debugger, so it only causes a warning.
        assert!(
            matches!(container(&["127.0.0.1:9229"]), PortDiagnosis::Warn(text) if text.contains(":9229"))
        );
    }
}
