//! Moves volumes between nodes. The `source` node coordinates and the `target` node receives.
//!
//! A move uses one stream, which starts with a `VolumeOffer`. The target acknowledges once
//! prepared. The source then sends rounds of archives, of which only the last needs the writers
//! stopped. A round consists of frames, terminated by an empty one, and the target acknowledges it
//! once it is durable. A response frame is empty on success and otherwise holds an error message.
//!
//! `model::volume_move` defines which copy may be used at each stage.

pub(crate) mod rpc;
pub(super) mod source;
pub(crate) mod stale_copies;
pub(crate) mod target;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::volume_moves;
use maelstrom_runtime::RuntimeError;
use maelstrom_runtime::docker::CopyError;
use tokio::io::AsyncWrite;

use super::VolumeManager;
use super::snapshots::SnapshotError;
use crate::agent::Agent;
use crate::agent::seeds::VolumeError;
use crate::agent::volume_guard::MountError;
use crate::cluster::rpc::frames::{self, FrameReader};
use crate::context::Context;
use crate::context::controller::{BoxError, Controller, SingletonKey};
use crate::deadline::{STALL_TIMEOUT, StepTimeout, within};

/// Poll interval for conditions that a move waits on.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reconciliation interval. Short, because a component stays stopped until its interrupted move is
/// aborted, and a pass only reads in-memory state.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// An error from moving a volume. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MoveError {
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
    #[error(
        "no majority of the nodes has acknowledged that the project must not fail over during the move"
    )]
    Leased,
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
    #[error("protocol error: frame too large")]
    FrameTooLarge,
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
    Diverged(#[from] super::DivergedCopy),
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl VolumeManager {
    /// Bytes sent so far, if this node is moving `volume` away. `Some` until the result is durable.
    fn sent(&self, volume: &str) -> Option<u64> {
        let (volumes, bytes) = &*self.sending.borrow();
        volumes.contains(volume).then_some(*bytes)
    }

    /// Resolves when `node` is down or has left, well before its stream would fail.
    pub(super) async fn gone(&self, node: NodeId) {
        while self.context.view.status().nodes.contains_key(&node) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn write_frame(send: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), MoveError> {
    let write = frames::write(send, bytes).map_err(MoveError::Disconnected);
    within(STALL_TIMEOUT, "sending volume data", write).await
}

async fn read_frame(receive: &mut FrameReader) -> Result<Bytes, MoveError> {
    match frames::read(receive).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(MoveError::FrameTooLarge),
        read => read.map_err(MoveError::Disconnected),
    }
}

/// Aborts the moves that this node no longer executes, and removes what a previous daemon left of them.
pub(crate) struct MoveController(pub(crate) Arc<Agent>);

impl Controller for MoveController {
    const NAME: &str = "volume-moves";
    type Key = SingletonKey;
    /// Whether the leftovers of a previous daemon have been removed.
    type State = bool;

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(
        &mut self,
        _: &SingletonKey,
        is_cleaned_up: &mut bool,
    ) -> Result<(), BoxError> {
        // Wait for any running move to finish, so that it is not aborted.
        let _lock = self.0.move_lock.lock().await;
        let problem = "the daemon on the source node was stopped or upgraded";
        let repaired = repair(&self.0.context, problem).await;

        // Clean up even if the registry edit failed, because a partial volume copy may have filled
        // the disk.
        if !*is_cleaned_up && let Some(copier) = &self.0.copier {
            copier.clear().await?;
            *is_cleaned_up = true;
        }
        Ok(repaired?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(REPAIR_INTERVAL).await;
    }
}

/// Aborts this node's unfinished moves. The caller must hold the move lock.
async fn repair(context: &Context, problem: &str) -> Result<(), EditError> {
    let me = context.me.node;
    let name = context.node_bindings().name(me);
    let edit = volume_moves::repair(&context.catalog.read(), me, &name, problem);
    if let Some(edit) = edit {
        context.registry_writer.edit(edit).await?;
        tracing::info!("repaired the records of an unfinished move or restore");
    }
    Ok(())
}
