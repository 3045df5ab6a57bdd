//! Who listens on a port of this machine. Every local user may open a free port, and would be sent the
//! secrets that are meant for a node.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// Refuses a loopback address at which another user than root or this one listens. A system without
/// `/proc/net/tcp` cannot tell, and is believed.
pub(super) fn check(address: SocketAddr) -> io::Result<()> {
    if !address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    let files = ["/proc/net/tcp", "/proc/net/tcp6"].map(File::open);
    if files[0].is_err() {
        return Ok(());
    }
    // Listening sockets come first, after a line of titles. The rest may be long.
    let listeners = files.into_iter().flatten().flat_map(|file| {
        let lines = BufReader::new(file).lines().map_while(Result::ok);
        lines.skip(1).map_while(|line| listener(&line))
    });
    let owners = listeners.filter(|(at, _)| {
        at.port() == address.port()
            && (at.ip().is_unspecified() || at.ip() == address.ip().to_canonical())
    });
    let owners = Vec::from_iter(owners.map(|(_, user)| user));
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

/// The address and the user in a line of `/proc/net/tcp`, if it is that of a listening socket.
fn listener(line: &str) -> Option<(SocketAddr, u32)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, local, _, "0A", _, _, _, user, ..] = fields[..] else {
        return None;
    };
    let (ip, port) = local.split_once(':')?;
    // The address consists of 32-bit words in native byte order.
    let word = |at: usize| {
        Some(
            u32::from_str_radix(ip.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    let bytes = Vec::from_iter([0, 8, 16, 24].into_iter().map_while(word).flatten());
    let ip = match <[u8; 16]>::try_from(&bytes[..]) {
        Ok(v6) => IpAddr::from(v6).to_canonical(),
        Err(_) => IpAddr::from(<[u8; 4]>::try_from(&bytes[..]).ok()?),
    };
    Some((
        (ip, u16::from_str_radix(port, 16).ok()?).into(),
        user.parse().ok()?,
    ))
}
