//! The admin API: HTTP/JSON for `maelctl` and scripts, over a Unix socket, loopback TCP or TLS.
//!
//! [`api`] defines the request and response types, [`server`] serves the daemon's handlers, and
//! [`client`] calls them. None depends on daemon internals.

use std::path::PathBuf;

pub mod api;
pub mod client;
#[cfg(feature = "daemon")]
pub mod dashboard;
#[cfg(feature = "daemon")]
pub mod server;

pub use api::{ApiError, ErrorCode};

/// The default data directory, which is also the default location of the admin socket.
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
