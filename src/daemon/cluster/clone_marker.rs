//! Marks a data directory as a clone when another live process is found with the same node ID. The
//! process that was running first keeps the ID.
//!
//! The rejected clone gets a marker file that prevents it from starting, because it could otherwise
//! take over the ID while the original reboots.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use maelstrom_catalog::store::Store;

use super::join_token;
use crate::error::DaemonError;

/// Marker file in the data directory of a rejected clone.
const MARKER_FILE: &str = "copied";

/// Fails if the data directory is marked as a clone, unless `takes_new_id` is set. Returns whether
/// the node must take a new ID.
pub(crate) fn check_marker(data_dir: &Path, takes_new_id: bool) -> Result<bool, DaemonError> {
    let path = data_dir.join(MARKER_FILE);
    let by = match std::fs::read_to_string(&path) {
        Ok(by) => by.trim().to_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        Err(source) => {
            let doing = format!("read {}", path.display());
            return Err(DaemonError::Io { doing, source });
        }
    };

    if !Store::exists(data_dir) {
        // Discard the marker if the store is gone, since the conflicting node ID was stored there.
        let _ = remove_marker(data_dir);
        return Ok(false);
    }
    if takes_new_id {
        return Ok(true);
    }
    Err(DaemonError::ClonedDataDir { by, note: path })
}

/// Removes the marker file once the data directory belongs to a new node.
pub(crate) fn remove_marker(data_dir: &Path) -> std::io::Result<()> {
    std::fs::remove_file(data_dir.join(MARKER_FILE))
}

/// Marks this node as a rejected clone. `peers` are saved as seeds for rejoining under a new ID.
pub(crate) fn write_marker(data_dir: &Path, by: SocketAddr, peers: &[SocketAddr]) -> DaemonError {
    let path: PathBuf = data_dir.join(MARKER_FILE);
    let mut peers = peers.to_vec();
    if !peers.contains(&by) {
        peers.push(by);
    }

    let written = join_token::write_peers(data_dir, &peers)
        .and_then(|()| std::fs::write(&path, format!("{by}\n")));
    if let Err(error) = written {
        tracing::warn!(%error, path = %path.display(), "cannot write the marker file that identifies this data directory as a copy");
    }

    DaemonError::ClonedDataDir {
        by: by.to_string(),
        note: path,
    }
}
