//! Errors of volume moves.

use std::io;

use crate::base::id::ComponentName;
use crate::daemon::agent::volume_guard::MountError;
use crate::daemon::deadline::StepTimeout;
use crate::daemon::volumes::snapshots::SnapshotError;
use crate::registry::edit::EditError;
use crate::runtime::RuntimeError;
use crate::runtime::docker::CopyError;

/// An error from moving or seeding a volume. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MoveError {
    #[error("another volume move is in progress; try again when it finishes")]
    Busy,
    #[error("the process runtime does not support volumes")]
    Unsupported,
    #[error(
        "cannot save the stale copy of volume {name} as a snapshot before replacing it: {cause}. If the copy is not needed, remove it with `maelctl volume rm {name} --on {node}`"
    )]
    StaleCopy {
        name: String,
        node: String,
        cause: Box<SnapshotError>,
    },
    #[error(
        "volume {0} already exists on the target node and will not be overwritten: either an unrelated volume has the same name, or both nodes share one Docker engine"
    )]
    Exists(String),
    #[error("cannot run {0}: {1}")]
    Image(ComponentName, CopyError),
    #[error("the source node is unavailable")]
    SourceGone,
    #[error("node {0} is unavailable")]
    TargetGone(String),
    #[error("the source node is stopping")]
    SourceStopping,
    #[error("the target node is stopping")]
    TargetStopping,
    #[error("the peer node aborted the transfer")]
    Abandoned,
    #[error("operation canceled: the volume was restored on another node")]
    Superseded,
    #[error("the volume move failed; see the maelstromd log")]
    Panicked,
    #[error("the connection was lost ({0})")]
    Disconnected(io::Error),
    #[error("protocol error: frame too large ({0} bytes)")]
    FrameTooLarge(usize),
    #[error("protocol error: unexpected response before the volume transfer finished")]
    EarlyResponse,
    /// An error message from the target node.
    #[error("{0}")]
    Remote(String),
    #[error("node {0}: {1}")]
    OnNode(String, Box<Self>),
    #[error(transparent)]
    Timeout(#[from] StepTimeout),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
