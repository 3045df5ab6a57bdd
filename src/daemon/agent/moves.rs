//! Moves volumes between nodes. `source` is the side that has them and decides, `target` the side that
//! gets them.
//!
//! A move is one stream, which begins with a `VolumeOffer`. The target answers when it is prepared. Then the
//! source sends the archive in frames, and an empty frame at its end. The target answers again when its
//! copy is durable. An answer is a frame that is empty, or says why the move has failed.
//!
//! `model::volume_move` decides who may use which copy.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use self::error::{MoveError, StepTimeout};
use crate::base::id::NodeId;
use crate::daemon::lifecycle::shutdown::Shutdown;
use crate::node::ClusterView;
use crate::registry::catalog::Catalog;
use crate::runtime::Runtime;
use crate::runtime::docker::Copier;

pub(crate) mod error;
pub(crate) mod source;
pub(crate) mod target;

/// The largest frame in bytes. Docker sends 32 KiB at a time.
const FRAME_MAX: usize = 1 << 20;

/// How long a copy may stand still: a busy disk needs seconds.
pub(crate) const STALL: Duration = Duration::from_secs(60);

/// The longest step between the copies: a large image is pulled, instances stop, or a disk is flushed.
const STEP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How long a move waits for the end of another one, which may only be cleaning up.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a move looks at what it waits for.
const LOOK: Duration = Duration::from_millis(100);

/// What both sides need. It has no handle of the registry writer.
#[derive(Debug)]
pub(crate) struct Moves {
    catalog: Arc<Catalog>,
    view: Arc<ClusterView>,
    /// `None` if this node runs programs.
    pub(crate) copier: Option<Copier>,
    /// A node takes part in one move at a time.
    pub(crate) turn: Arc<Mutex<()>>,
    /// The volumes that this node is moving away, and how many bytes it has sent.
    sending: watch::Sender<(BTreeSet<String>, u64)>,
    stop: CancellationToken,
}

impl Moves {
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
            turn: Arc::default(),
            sending: watch::Sender::default(),
            stop: shutdown.sources.clone(),
        })
    }

    /// How many bytes were sent, if this node is moving a volume away. That lasts until the result is
    /// durable.
    pub(crate) fn sent(&self, volume: &str) -> Option<u64> {
        let (volumes, bytes) = &*self.sending.borrow();
        volumes.contains(volume).then_some(*bytes)
    }

    async fn take_turn(&self) -> Result<OwnedMutexGuard<()>, MoveError> {
        let turn = tokio::time::timeout(TURN_TIMEOUT, Arc::clone(&self.turn).lock_owned());
        turn.await.map_err(|_| MoveError::Busy)
    }

    fn copier(&self) -> Result<&Copier, MoveError> {
        self.copier.as_ref().ok_or(MoveError::Unsupported)
    }

    /// Creates a volume from an archive, unless the engine has that volume.
    pub(super) async fn fill(&self, name: &str, archive: &Path) -> Result<(), MoveError> {
        // The turn also keeps two instances that share the volume from filling it at once.
        let (_turn, copier) = (self.turn.lock().await, self.copier()?);
        copier.clear().await?;
        if copier.has(name).await? {
            return Ok(());
        }
        let file = tokio::fs::File::open(archive).await?;
        let parts = ReaderStream::with_capacity(file, FRAME_MAX);
        // An archive that ends early is damaged, and Docker says so.
        let parts = parts.scan((), |(), part| std::future::ready(part.ok()));
        let filled = async {
            copier
                .keep(copier.import(&[name.to_owned()], parts).await?)
                .await
        };
        let filled = filled.await;
        self.clear().await;
        Ok(filled?)
    }

    /// Removes what a move has left in Docker. If that fails, the next move tries again.
    async fn clear(&self) {
        if let Some(copier) = &self.copier
            && let Err(error) = copier.clear().await
        {
            tracing::info!(%error, "cannot clean up after the move of a volume");
        }
    }

    /// Returns when a node is down or has left, which its stream would show much later.
    async fn gone(&self, node: NodeId) {
        while self.view.status().nodes.contains_key(&node) {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Gives up after `limit`. `step` is the subject of the error.
pub(super) async fn within<T, E: From<StepTimeout>>(
    limit: Duration,
    step: &'static str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let late = |_| Err(StepTimeout { step, limit }.into());
    tokio::time::timeout(limit, work).await.unwrap_or_else(late)
}

async fn write_frame(send: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), MoveError> {
    let write = async {
        send.write_u32(bytes.len() as u32).await?;
        send.write_all(bytes).await
    };
    let write = async { write.await.map_err(MoveError::Disconnected) };
    within(STALL, "sending a part of the copy", write).await
}

async fn read_frame(receive: &mut (impl AsyncRead + Unpin)) -> Result<Bytes, MoveError> {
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
