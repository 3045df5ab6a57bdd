//! Brings the local files of a release to this node's volumes.

use std::sync::Arc;

use crate::daemon::blobs::ClusterBlobs;
use crate::daemon::volumes::moves::VolumeMover;
use crate::daemon::volumes::moves::error::MoveError;
use crate::model::Component;
use crate::model::blob::{Artifact, Digest};
use crate::model::failure::Phase;
use crate::model::volume_move::VolumeAccess;
use crate::runtime::{BlobFetcher as _, ProgressCallback, RuntimeError};

impl VolumeMover {
    /// Prepares the volumes of a container that is about to start.
    pub(crate) async fn sync_seeds(
        &self,
        component: &Component,
        blobs: &ClusterBlobs,
        progress: &ProgressCallback,
    ) -> Result<(), RuntimeError> {
        for name in component.named_volumes().map(|volume| &volume.source) {
            let failed = |cause| {
                RuntimeError::new(
                    Phase::Pull,
                    format!("cannot populate volume {name}: {cause}"),
                )
            };
            self.sync_seed(name, blobs, progress)
                .await
                .map_err(failed)?;
        }
        Ok(())
    }

    /// Creates a volume from its seed, or merges a changed seed into it. Idempotent.
    pub(crate) async fn sync_seed(
        &self,
        name: &str,
        blobs: &ClusterBlobs,
        progress: &ProgressCallback,
    ) -> Result<(), MoveError> {
        let Some(desired) = self.catalog.read().seed(name) else {
            return Ok(());
        };
        let (copier, seed) = (self.copier()?, desired.seed);
        let has_access = copier.check_access().is_ok();
        // An ordinary start waits neither for blobs nor for the move of another volume.
        if matches!(copier.has_seen(name, seed.index).await, Ok(true))
            || (!has_access && !desired.is_new && copier.has(name).await?)
        {
            return Ok(());
        }
        blobs
            .fetch(Artifact::Archive(seed.archive), Arc::clone(progress))
            .await?;
        // The lock also prevents two instances from seeding a shared volume concurrently.
        let _lock = self.move_lock.lock().await;
        if !self.is_open(name) {
            return Err(MoveError::Busy);
        }
        copier.clear().await?;
        if !copier.has(name).await? {
            let archive = tokio::fs::File::open(blobs.store().path(seed.archive)).await?;
            let seeded = copier.seed(name, archive).await;
            self.clear().await;
            seeded?;
            if has_access {
                copier.set_merge_base(name, seed.index).await?;
            }
        } else if has_access && !copier.has_seen(name, seed.index).await? {
            self.fetch_indexes(name, seed.index, blobs).await?;
            copier.merge(name, blobs.store().clone(), desired).await?;
        }
        Ok(())
    }

    /// Fetches `index` and, if a node still has it, the volume's merge base.
    pub(crate) async fn fetch_indexes(
        &self,
        name: &str,
        index: Digest,
        blobs: &ClusterBlobs,
    ) -> Result<(), MoveError> {
        let fetch = |digest| blobs.fetch(Artifact::Archive(digest), Arc::new(|_| {}));
        if let Some(base) = self.copier()?.merge_base(name).await?
            && let Err(error) = fetch(base).await
        {
            tracing::info!(%error, volume = name, "cannot fetch the previous version of the uploaded directory to merge changes into the volume");
        }
        Ok(fetch(index).await?)
    }

    /// Whether this node's copy of a volume is neither stale nor being moved.
    pub(crate) fn is_open(&self, name: &str) -> bool {
        let definitions = self.catalog.read();
        let last = definitions.volume_moves.get(name);
        last.is_none_or(|last| last.access(self.view.me()) == VolumeAccess::Open)
    }
}
