//! Brings the local files of a release to this node's volumes, with the copier and the lock that
//! volume moves also use.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_model::Component;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::failure::Phase;
use maelstrom_model::volume_move::VolumeAccess;
use maelstrom_runtime::docker::{CopyError, VolumeCopier};
use maelstrom_runtime::{BlobFetcher as _, ProgressCallback, RuntimeError};
use tokio::sync::OwnedMutexGuard;

use super::Agent;

/// Timeout for acquiring the move lock, whose holder may just be cleaning up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// An error from accessing the files of a volume.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("another volume move is in progress; try again when it finishes")]
    Busy,
    #[error("the process runtime does not support volumes")]
    Unsupported,
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Agent {
    pub(crate) async fn acquire_move_lock(&self) -> Result<OwnedMutexGuard<()>, VolumeError> {
        let move_lock =
            tokio::time::timeout(LOCK_TIMEOUT, Arc::clone(&self.move_lock).lock_owned());
        move_lock.await.map_err(|_| VolumeError::Busy)
    }

    pub(crate) fn copier(&self) -> Result<&VolumeCopier, VolumeError> {
        self.copier.as_ref().ok_or(VolumeError::Unsupported)
    }

    /// Removes a move's temporary Docker resources. On failure, the next move retries.
    pub(crate) async fn clear_copier(&self) {
        if let Some(copier) = &self.copier
            && let Err(error) = copier.clear().await
        {
            tracing::info!(%error, "cannot remove temporary Docker resources after a volume move");
        }
    }

    /// Prepares the volumes of a container that is about to start.
    pub(super) async fn sync_seeds(
        &self,
        component: &Component,
        progress: &ProgressCallback,
    ) -> Result<(), RuntimeError> {
        for name in component.named_volumes().map(|volume| &volume.source) {
            let failed = |cause| {
                RuntimeError::new(
                    Phase::Pull,
                    format!("cannot populate volume {name}: {cause}"),
                )
            };
            self.sync_seed(name, progress).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Creates a volume from its seed, or merges a changed seed into it. Idempotent.
    pub(crate) async fn sync_seed(
        &self,
        name: &str,
        progress: &ProgressCallback,
    ) -> Result<(), VolumeError> {
        let Some(desired) = self.context.catalog.read().seed(name) else {
            return Ok(());
        };

        let copier = self.copier()?;
        let seed = desired.seed;
        let has_access = copier.check_access().is_ok();
        // An ordinary start waits neither for blobs nor for the move of another volume.
        if matches!(copier.has_seen(name, seed.index).await, Ok(true))
            || (!has_access && !desired.is_new && copier.has(name).await?)
        {
            return Ok(());
        }

        self.blobs
            .fetch(Artifact::Archive(seed.archive), Arc::clone(progress))
            .await?;

        // The lock also prevents two instances from seeding a shared volume concurrently.
        let _lock = self.move_lock.lock().await;
        if !self.is_volume_open(name) {
            return Err(VolumeError::Busy);
        }

        copier.clear().await?;
        if !copier.has(name).await? {
            let archive = tokio::fs::File::open(self.blobs.store().path(seed.archive)).await?;
            let seeded = copier.seed(name, archive).await;
            self.clear_copier().await;
            seeded?;
            if has_access {
                copier.set_merge_base(name, seed.index).await?;
            }
        } else if has_access && !copier.has_seen(name, seed.index).await? {
            self.fetch_indexes(name, seed.index).await?;
            copier
                .merge(name, self.blobs.store().clone(), desired)
                .await?;
        }
        Ok(())
    }

    /// Fetches `index` and, if a node still has it, the volume's merge base.
    pub(crate) async fn fetch_indexes(&self, name: &str, index: Digest) -> Result<(), VolumeError> {
        let fetch = |digest| {
            self.blobs
                .fetch(Artifact::Archive(digest), Arc::new(|_| {}))
        };
        if let Some(base) = self.copier()?.merge_base(name).await?
            && let Err(error) = fetch(base).await
        {
            tracing::info!(%error, volume = name, "cannot fetch the previous version of the uploaded directory to merge changes into the volume");
        }
        Ok(fetch(index).await?)
    }

    /// Whether this node's copy of a volume is neither stale nor being moved.
    pub(crate) fn is_volume_open(&self, name: &str) -> bool {
        let definitions = self.context.catalog.read();
        let last = definitions.volume_moves.get(name);
        last.is_none_or(|last| last.access(self.context.view.me()) == VolumeAccess::Open)
    }
}
