//! Verifies the owner of a local listening port. Any local user can bind a free port and would
//! otherwise receive secrets meant for the node.

use std::io;
use std::net::SocketAddr;

use maelstrom_sys::tcp_table;

/// Rejects a loopback address whose listener belongs to neither root nor the current user. Skipped
/// on systems without `/proc/net/tcp`.
pub(super) fn check(address: SocketAddr) -> io::Result<()> {
    if !address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    let Ok(listeners) = tcp_table::listeners("self") else {
        return Ok(());
    };

    let owners: Vec<_> = listeners
        .iter()
        .filter(|socket| {
            let ip = socket.local_address.ip().to_canonical();
            socket.local_address.port() == address.port()
                && (ip.is_unspecified() || ip == address.ip().to_canonical())
        })
        .map(|socket| socket.uid)
        .collect();

    let me = rustix::process::geteuid().as_raw();
    let text = match owners.iter().find(|user| ![0, me].contains(user)) {
        Some(user) => format!(
            "refusing to connect: the process on this port runs as untrusted user {user} (neither \
             root nor you) and could capture secrets; if it is your node, connect to its Unix \
             socket with `--node unix:PATH`"
        ),
        // Reject the connection if the listener closed after accepting it, since its owner cannot
        // be verified.
        None if owners.is_empty() => "no local process is listening on this port".to_owned(),
        None => return Ok(()),
    };
    Err(io::Error::other(text))
}
