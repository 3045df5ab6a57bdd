//! Binds a TCP, UDP or unix socket to its address, with the options that a daemon needs.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::UnixStream;

use crate::error::DaemonError;

pub(super) fn bind_tcp(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let is_wildcard = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match net::socket_with(family, SocketType::STREAM, flags, None) {
        // Fall back to IPv4 on systems without IPv6.
        Err(_) if is_wildcard => return bind_tcp((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        socket => socket?,
    };

    if is_wildcard {
        // Dual-stack, regardless of `net.ipv6.bindv6only`.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}

pub(super) fn bind_udp(address: SocketAddr) -> io::Result<OwnedFd> {
    let is_taken = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::AddrInUse | ErrorKind::PermissionDenied
        )
    };
    let socket = match UdpSocket::bind(address) {
        // Fall back to IPv4 on systems without IPv6.
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && !is_taken(&error) => {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        bound => bound,
    };
    socket.map(OwnedFd::from)
}

/// Listens on an owner-only Unix socket, replacing a stale one left by a killed daemon.
pub(super) async fn bind_unix(path: &Path) -> io::Result<OwnedFd> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(io::Error::other("the path exists and is not a socket"));
        }
        Ok(_) => {
            if UnixStream::connect(path).await.is_ok() {
                let text = "another maelstromd is listening on this socket";
                return Err(io::Error::new(ErrorKind::AddrInUse, text));
            }
            fs::remove_file(path)?;
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }

    // Bind under a temporary name and rename after `chmod`, so that no client can connect in
    // between.
    let mut hidden = path.as_os_str().to_owned();
    hidden.push(".new");
    let hidden = PathBuf::from(hidden);
    let _ = fs::remove_file(&hidden);
    let listener = std::os::unix::net::UnixListener::bind(&hidden)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(&hidden, Permissions::from_mode(0o600))?;
    fs::rename(&hidden, path)?;
    Ok(listener.into())
}

/// Grants access to a Unix socket to its owner and, optionally, a group.
pub(super) fn allow(path: &Path, group: Option<u32>) -> Result<(), DaemonError> {
    let changed = match group {
        Some(_) => std::os::unix::fs::chown(path, None, group)
            .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o660))),
        None => fs::set_permissions(path, Permissions::from_mode(0o600)),
    };
    changed.map_err(|source| DaemonError::Io {
        doing: match group {
            Some(group) => format!(
                "change the group of {} to {group} (requires root or membership in the group)",
                path.display()
            ),
            None => format!("change the permissions of {}", path.display()),
        },
        source,
    })
}
