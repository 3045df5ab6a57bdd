//! Who listens on a port of this machine. Every local user may open a free port, and would be sent the
//! secrets that are meant for a node.

use std::io;
use std::net::SocketAddr;

use crate::base::tcp_table;

/// Refuses a loopback address at which another user than root or this one listens. A system without
/// `/proc/net/tcp` cannot tell, and is believed.
pub(super) fn check(address: SocketAddr) -> io::Result<()> {
    if !address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    let Ok(listeners) = tcp_table::listeners("self") else {
        return Ok(());
    };
    let owners = listeners.iter().filter(|socket| {
        let ip = socket.local_address.ip().to_canonical();
        socket.local_address.port() == address.port()
            && (ip.is_unspecified() || ip == address.ip().to_canonical())
    });
    let owners = Vec::from_iter(owners.map(|socket| socket.uid));
    let me = rustix::process::geteuid().as_raw();
    let text = match owners.iter().find(|user| ![0, me].contains(user)) {
        Some(user) => format!(
            "a program of user {user} listens there, and only one of root or of your own is trusted; \
             for the node of another user, name its socket: --node unix:PATH"
        ),
        // Whoever has accepted the connection has closed the port since.
        None if owners.is_empty() => "no program of this machine listens there".to_owned(),
        None => return Ok(()),
    };
    Err(io::Error::other(text))
}
