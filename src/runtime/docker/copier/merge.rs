//! Merges seeds into existing volumes, and locates the files of single-file volumes.

use std::path::PathBuf;

use maelstrom_model::blob::Digest;
use maelstrom_model::seed::DesiredSeed;
use parking_lot::Mutex;

use super::{VolumeCopier, private_dir};
use crate::blobs::BlobStore;
use crate::volume::merge::{self, BASE, Comparison, SEEN};
use crate::volume::writer::{create_private_dir, remove_tree};
use crate::volume::{CopyError, blocking};

/// Held on the blocking pool, where a merge continues after its future is dropped.
static MERGE: Mutex<()> = Mutex::new(());

/// The file in the private directory that lets a rollback revert the last merge exactly.
const JOURNAL: &str = "journal";

impl VolumeCopier {
    /// Whether this seed index was the last one to be handled for the volume.
    pub async fn has_seen(&self, name: &str, index: Digest) -> Result<bool, CopyError> {
        let dir = self.data_dir(name).await?;
        blocking(move |_| Ok(merge::recorded(&dir, SEEN) == Some(index))).await
    }

    pub async fn merge_base(&self, name: &str) -> Result<Option<Digest>, CopyError> {
        let dir = self.data_dir(name).await?;
        blocking(move |_| Ok(merge::recorded(&dir, BASE))).await
    }

    pub async fn set_merge_base(&self, name: &str, index: Digest) -> Result<(), CopyError> {
        let dir = self.data_dir(name).await?;
        blocking(move |_| Ok(merge::record(&dir, &[BASE, SEEN], index)?)).await
    }

    pub async fn compare(
        &self,
        name: &str,
        store: BlobStore,
        index: Digest,
        is_rollback: bool,
    ) -> Result<Comparison, CopyError> {
        let dir = self.data_dir(name).await?;
        let journal = is_rollback.then(|| private_dir(&dir).join(JOURNAL));
        blocking(move |cancel| Comparison::new(&dir, &store, index, journal.as_deref(), cancel))
            .await
    }

    /// Merges a seed whose blobs are in `store`. The caller holds the move lock.
    pub async fn merge(
        &self,
        name: &str,
        store: BlobStore,
        desired: DesiredSeed,
    ) -> Result<(), CopyError> {
        let dir = self.data_dir(name).await?;
        let names = [name.to_owned()];
        let no_freeze = self.0.freeze_locks.for_start(&names).await;

        let scratch = private_dir(&dir).join(format!("merge-{}", self.0.owner.node));
        blocking(move |cancel| {
            let _guards = (MERGE.lock(), no_freeze);
            create_private_dir(&private_dir(&dir))?;
            remove_tree(&scratch)?;
            let journal = private_dir(&dir).join(JOURNAL);
            let merged = merge::apply(&names[0], &dir, &scratch, &journal, &store, desired, cancel);
            remove_tree(&scratch)?;
            merged
        })
        .await
    }

    /// Returns a host path of the file in a single-file volume, which no container can redirect.
    pub(crate) async fn file_path(&self, name: &str) -> Result<PathBuf, CopyError> {
        let dir = self.data_dir(name).await?;
        blocking(move |_| {
            create_private_dir(&private_dir(&dir))?;
            let link = private_dir(&dir).join("file");
            merge::link_file(&dir, &link)?;
            Ok(link)
        })
        .await
    }
}
