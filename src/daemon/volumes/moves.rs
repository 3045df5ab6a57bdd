//! Moves volumes between nodes. The `source` node coordinates and the `target` node receives.
//!
//! A move uses one stream, which starts with a `VolumeOffer`. The target acknowledges once
//! prepared. The source then sends the archives in frames, terminated by an empty one, and the
//! target acknowledges again once its copy is durable. A response frame is empty on success and
//! otherwise holds an error message.
//!
//! `model::volume_move` defines which copy may be used at each stage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

use self::error::MoveError;
use crate::base::id::NodeId;
use crate::daemon::deadline::{STALL_TIMEOUT, within};
use crate::daemon::shutdown::Shutdown;
use crate::node::ClusterView;
use crate::registry::catalog::Catalog;
use crate::runtime::Runtime;
use crate::runtime::docker::VolumeCopier;

pub(crate) mod controller;
pub(crate) mod error;
pub(crate) mod rpc;
pub(crate) mod source;
pub(crate) mod target;

/// The largest frame in bytes.
pub(crate) const FRAME_MAX: usize = 1 << 20;

/// Timeout for acquiring the move lock, whose holder may just be cleaning up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Poll interval for conditions that a move waits on.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Volume move state shared by the sending and receiving sides on this node. Never writes to the
/// registry.
#[derive(Debug)]
pub(crate) struct VolumeMover {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) view: Arc<ClusterView>,
    /// Copies Docker volumes. `None` with the process runtime.
    pub(crate) copier: Option<VolumeCopier>,
    /// Lock that limits this node to one move at a time.
    pub(crate) move_lock: Arc<Mutex<()>>,
    /// The volumes that this node is moving away, and how many bytes it has sent.
    sending: watch::Sender<(BTreeSet<String>, u64)>,
    stop: CancellationToken,
}

impl VolumeMover {
    pub(crate) fn new(
        catalog: &Arc<Catalog>,
        view: &Arc<ClusterView>,
        runtime: &dyn Runtime,
        shutdown: &Shutdown,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            view: Arc::clone(view),
            copier: runtime.copier(),
            move_lock: Arc::default(),
            sending: watch::Sender::default(),
            stop: shutdown.sources.clone(),
        })
    }

    /// Bytes sent so far, if this node is moving `volume` away. `Some` until the result is durable.
    pub(crate) fn sent(&self, volume: &str) -> Option<u64> {
        let (volumes, bytes) = &*self.sending.borrow();
        volumes.contains(volume).then_some(*bytes)
    }

    pub(crate) async fn acquire_lock(&self) -> Result<OwnedMutexGuard<()>, MoveError> {
        let move_lock =
            tokio::time::timeout(LOCK_TIMEOUT, Arc::clone(&self.move_lock).lock_owned());
        move_lock.await.map_err(|_| MoveError::Busy)
    }

    pub(crate) fn copier(&self) -> Result<&VolumeCopier, MoveError> {
        self.copier.as_ref().ok_or(MoveError::Unsupported)
    }

    /// Removes a move's temporary Docker resources. On failure, the next move retries.
    pub(crate) async fn clear(&self) {
        if let Some(copier) = &self.copier
            && let Err(error) = copier.clear().await
        {
            tracing::info!(%error, "cannot remove temporary Docker resources after a volume move");
        }
    }

    /// Resolves when `node` is down or has left, well before its stream would fail.
    pub(crate) async fn gone(&self, node: NodeId) {
        while self.view.status().nodes.contains_key(&node) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

pub(crate) async fn write_frame(
    send: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), MoveError> {
    let write = async {
        send.write_u32(bytes.len() as u32).await?;
        send.write_all(bytes).await
    };
    let write = async { write.await.map_err(MoveError::Disconnected) };
    within(STALL_TIMEOUT, "sending volume data", write).await
}

pub(crate) async fn read_frame(receive: &mut (impl AsyncRead + Unpin)) -> Result<Bytes, MoveError> {
    let length = receive.read_u32().await.map_err(MoveError::Disconnected)? as usize;
    if length > FRAME_MAX {
        return Err(MoveError::FrameTooLarge(length));
    }
    let mut bytes = vec![0; length];
    receive
        .read_exact(&mut bytes)
        .await
        .map_err(MoveError::Disconnected)?;
    Ok(bytes.into())
}
