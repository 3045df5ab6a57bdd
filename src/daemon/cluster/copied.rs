//! Remembers that the data directory of a node is a copy: that another process with its
//! node ID was alive. Whoever has an ID and answers keeps it.
//!
//! A copy that was refused has a note of it in its data directory, and does not start any more: it would
//! take the place of the original while that one reboots. Knows nothing of what a node does.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::join_token;
use crate::daemon::DaemonError;
use crate::registry::store::Store;

/// The file in the data directory of a copy that was refused.
const NOTE: &str = "copied";

/// Refuses to start in the data directory of a copy that was refused before. With `takes_new_id` it
/// becomes that of a new node instead. Returns whether it did.
pub(crate) fn check_note(data_dir: &Path, takes_new_id: bool) -> Result<bool, DaemonError> {
    let path = data_dir.join(NOTE);
    let by = match std::fs::read_to_string(&path) {
        Ok(by) => by.trim().to_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        Err(source) => {
            let doing = format!("read {}", path.display());
            return Err(DaemonError::Io { doing, source });
        }
    };
    if !Store::exists(data_dir) {
        // The ID is gone, and with it the conflict.
        let _ = remove_note(data_dir);
        return Ok(false);
    }
    if takes_new_id {
        return Ok(true);
    }
    Err(DaemonError::Copied { by, note: path })
}

/// Removes the note, once the data directory is that of a new node.
pub(crate) fn remove_note(data_dir: &Path) -> std::io::Result<()> {
    std::fs::remove_file(data_dir.join(NOTE))
}

/// Records that this node was refused. `peers` are the nodes through which it can join as a new one.
pub(crate) fn note(data_dir: &Path, by: SocketAddr, peers: &[SocketAddr]) -> DaemonError {
    let path: PathBuf = data_dir.join(NOTE);
    let mut peers = peers.to_vec();
    if !peers.contains(&by) {
        peers.push(by);
    }
    let written = join_token::write_peers(data_dir, &peers);
    let written = written.and_then(|()| std::fs::write(&path, format!("{by}\n")));
    if let Err(error) = written {
        tracing::warn!(%error, path = %path.display(), "cannot note that this data directory is a copy");
    }
    DaemonError::Copied {
        by: by.to_string(),
        note: path,
    }
}
