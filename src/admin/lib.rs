//! The admin API: HTTP/JSON for `maelctl` and scripts, over a Unix socket, loopback TCP or TLS.
//!
//! [`api`] defines the request and response types, [`server`] serves the daemon's handlers, and
//! [`client`] calls them. None depends on daemon internals.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

use std::path::PathBuf;

pub mod api;
pub mod client;
#[cfg(feature = "server")]
pub mod dashboard;
pub mod origin_check;
#[cfg(feature = "server")]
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

/// Derives a node name from the host name. Characters that are not allowed become `-`.
pub fn default_node_name(host_name: &str) -> String {
    let host = host_name.trim().to_ascii_lowercase();
    let sanitized: String = host
        .chars()
        .map(|c| {
            if c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_' {
                c
            } else {
                '-'
            }
        })
        .take(maelstrom_base::id::NAME_MAX)
        .collect();

    let name = sanitized.trim_start_matches(['-', '_']).to_owned();
    if name.is_empty() {
        "node".to_owned()
    } else {
        name
    }
}
