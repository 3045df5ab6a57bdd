//! Errors of volume moves.

use std::io;

use crate::base::id::ComponentName;
use crate::daemon::agent::volume_guard::MountError;
use crate::daemon::deadline::StepTimeout;
use crate::registry::edit::EditError;
use crate::runtime::RuntimeError;
use crate::runtime::docker::CopyError;

/// An error from moving or seeding a volume. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MoveError {
    #[error("it is busy with another move; try again after that one")]
    Busy,
    #[error(
        "less than {0} MiB arrived in a minute; copy the archive to a node and import it there"
    )]
    TooSlow(usize),
    #[error("it runs programs, which have no volumes")]
    Unsupported,
    #[error(
        "another container uses volume {name}; `docker ps -a --filter volume={name}` on node {node} shows it"
    )]
    InUse { name: String, node: String },
    #[error(
        "it has an old copy of volume {name}; `maelctl volume rm {name} --on {node}` removes that"
    )]
    StaleCopy { name: String, node: String },
    #[error(
        "it has a volume {0} already: either another one with this name, or both nodes use one Docker engine"
    )]
    Exists(String),
    #[error("it cannot run {0}: {1}")]
    Image(ComponentName, CopyError),
    #[error("the other node is gone")]
    SourceGone,
    #[error("node {0} is gone")]
    TargetGone(String),
    #[error("its node is stopping")]
    SourceStopping,
    #[error("it is stopping")]
    TargetStopping,
    #[error("the other node has given up")]
    Abandoned,
    #[error("a restore on another node has superseded this operation")]
    Superseded,
    #[error("the move failed, see the log of maelstromd")]
    Panicked,
    #[error("the connection was lost ({0})")]
    Disconnected(io::Error),
    #[error("a frame has {0} bytes")]
    FrameTooLarge(usize),
    #[error("it answered too early")]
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
