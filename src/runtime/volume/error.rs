//! Errors of volume copies.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::RuntimeError;

/// An error copying a volume.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot copy volume {0}: volumes with a custom driver or options are not supported")]
    CustomDriver(String),
    #[error("volume {0} does not exist on this node")]
    Missing(String),
    #[error("maelstromd must run as root to copy volumes")]
    NotRoot,
    #[error(
        "cannot copy volumes: maelstromd must run on the Docker host, with access to Docker's data root"
    )]
    RemoteEngine,
    #[error(
        "no space left to copy the volume (any remaining space is reserved for applications); free up disk \
         space"
    )]
    NoSpace,
    #[error(
        "no space left to snapshot volume {0} (any remaining space is reserved for applications); free up \
         disk space, or disable snapshots with `maelctl volume set {0} --every off`"
    )]
    NoStagingSpace(String),
    #[error(
        "cannot snapshot volume {volume} without pausing its containers for more than {budget:?}. Raise the \
         limit with `maelctl volume set {volume} --max-freeze {}s`, put Docker's data root on XFS or btrfs, or \
         turn snapshots off and let the database replicate and archive itself, as in examples/postgres-ha. \
         The schedule retries this only once a day",
        budget.as_secs().saturating_mul(2).max(10)
    )]
    FreezeBudget { volume: String, budget: Duration },
    #[error("cannot freeze the containers that write to volume {volume}: {cause}; try again")]
    Freeze { volume: String, cause: io::Error },
    #[error("volume {volume} is in use by container {container}; stop the container and try again")]
    InUse { volume: String, container: String },
    #[error(
        "the data that a restore has replaced is not saved yet; wait for that, or delete {} on the node",
        .0.display()
    )]
    Unsaved(PathBuf),
    #[error("another operation on this volume is in progress; try again")]
    Busy,
    #[error("files changed while the volume was being copied; try again")]
    Changed,
    #[error("invalid tar archive: {0}")]
    Archive(String),
    #[error("cannot copy {}: {}", quote(.0), .1)]
    File(PathBuf, io::Error),
    #[error("cannot flush the volume copy to disk: {0}")]
    Flush(io::Error),
    #[error(transparent)]
    Io(io::Error),
    #[error(transparent)]
    Engine(#[from] RuntimeError),
}

impl CopyError {
    /// Adds the path, relative to the volume's root, at which an IO error occurred.
    pub(super) fn at(path: &Path, error: io::Error) -> Self {
        if is_full(&error) {
            return Self::NoSpace;
        }
        Self::File(path.to_owned(), error)
    }
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        if is_full(&error) {
            return Self::NoSpace;
        }
        Self::Io(error)
    }
}

fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Shortens and escapes an untrusted path for a message.
pub(super) fn quote(path: &Path) -> String {
    let short: String = path.to_string_lossy().chars().take(200).collect();
    format!("{:?}", if short.is_empty() { "." } else { &short })
}
