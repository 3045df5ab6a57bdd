//! Errors of volume copies.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::runtime::RuntimeError;

/// An error copying a volume.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("volume {0} has a driver or options of its own, which a copy would lose")]
    CustomDriver(String),
    #[error("volume {0} does not exist on this node")]
    Missing(String),
    #[error("maelstromd must run as root to copy volumes")]
    NotRoot,
    #[error(
        "maelstromd must run on the Docker host, with access to its data root, to copy volumes"
    )]
    RemoteEngine,
    #[error(
        "no space left for a copy of the volume, apart from the reserve for applications; free up \
         disk space"
    )]
    NoSpace,
    #[error(
        "no space left for the staging copy of volume {0}, apart from the reserve for applications; \
         free up disk space, or run `maelctl volume set {0} --every off`"
    )]
    NoStagingSpace(String),
    #[error(
        "copying the changes to volume {volume} exceeds the freeze budget of {budget:?}; raise it \
         with `maelctl volume set {volume} --max-freeze {}s`, set a dump command with `--command`, \
         or disable snapshots with `--every off`",
        budget.as_secs().saturating_mul(2).max(10)
    )]
    FreezeBudget { volume: String, budget: Duration },
    #[error(
        "cannot freeze the writers of volume {volume}: {cause}; try again, or set a dump command \
         with `maelctl volume set {volume} --command`"
    )]
    Freeze { volume: String, cause: io::Error },
    #[error("container {container} writes to volume {volume}; stop it and try again")]
    InUse { volume: String, container: String },
    #[error("another operation is using the staging copy; try again")]
    Busy,
    #[error("the files changed while they were being copied; try again")]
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
