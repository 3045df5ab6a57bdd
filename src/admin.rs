//! The admin API: HTTP/JSON for `maelctl` and for scripts, over a unix socket, loopback TCP
//! or TLS.
//!
//! [`api`] has the types of requests and answers, [`server`] serves the daemon's handlers on
//! sockets, and [`client`] calls them. None of them knows how the daemon does what it is asked.

use std::path::PathBuf;

pub mod api;
pub mod client;
#[cfg(feature = "daemon")]
pub mod page;
#[cfg(feature = "daemon")]
pub mod server;

pub use api::{ApiError, Code};

/// The data directory of a node if none is set. Its socket is there, unless that is set.
pub fn default_dir() -> PathBuf {
    if rustix::process::geteuid().is_root() {
        return PathBuf::from("/var/lib/maelstrom");
    }
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share"));
    let base = std::env::var_os("XDG_DATA_HOME")
        .map(PathBuf::from)
        .or_else(home);
    base.unwrap_or_else(|| PathBuf::from(".")).join("maelstrom")
}
