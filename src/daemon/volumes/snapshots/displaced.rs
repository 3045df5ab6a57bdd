//! Saves the data that a restore in place has replaced, while the application already runs again.
//!
//! The old tree stays on its node until it is a snapshot, whatever fails meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::{Backoff, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::ReleaseRef;
use maelstrom_runtime::docker::{Displaced, PendingImport};
use serde::{Deserialize, Serialize};

use super::operation::Progress;
use super::{SnapshotError, VolumeLock, capture, copier};
use crate::context::controller::{BoxError, Controller, SingletonKey};
use crate::volumes::{VolumeManager, note};

/// Interval of the search for what a failed upload or another daemon has left.
const INTERVAL: Duration = Duration::from_secs(20);

/// What only the restore knows about the snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DisplacedRecord {
    pub(super) id: String,
    pub(super) taken: Wall,
    pub(super) release: Option<ReleaseRef>,
}

/// Has `import` keep the present content of `volumes`, whose writers have stopped.
pub(crate) async fn keep(
    manager: &VolumeManager,
    import: &PendingImport,
    volumes: &BTreeSet<String>,
) -> Result<(), SnapshotError> {
    let (id, taken) = (capture::new_id(), Clock::wall());
    for volume in volumes {
        let record = DisplacedRecord {
            id: id.clone(),
            taken,
            release: manager.context.catalog.read().release_of(volume),
        };
        let record = serde_json::to_vec(&record).map_err(std::io::Error::other)?;
        import.keep_replaced(volume, record).await?;
    }
    Ok(())
}

/// Uploads the displaced trees of the locked volumes, and deletes each that is stored.
///
/// # Errors
/// One is left.
pub(crate) async fn upload(
    manager: &VolumeManager,
    lock: &VolumeLock,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    let mut result = Ok(());
    for displaced in copier(manager)?.displaced().await? {
        if !lock.volumes.contains(&displaced.volume) {
            continue;
        }
        if let Err(cause) = Box::pin(store(manager, &displaced, progress)).await {
            let error = SnapshotError::Displaced {
                node: manager.context.name.to_string(),
                dir: displaced.dir,
                cause: Box::new(cause),
            };
            note(
                &manager.context,
                &displaced.volume,
                EventKind::Failed,
                &error.to_string(),
            );
            result = Err(error);
        }
    }
    result
}

async fn store(
    manager: &VolumeManager,
    displaced: &Displaced,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    let record = serde_json::from_slice(&displaced.record).map_err(std::io::Error::other)?;
    let staged = displaced.staged().await?;
    capture::store_displaced(manager, &displaced.volume, record, staged, progress).await?;
    Ok(displaced.clone().remove().await?)
}

/// Retries the uploads that have failed or were interrupted.
pub(crate) struct DisplacedDataController(pub(crate) Arc<VolumeManager>);

impl Controller for DisplacedDataController {
    const NAME: &str = "displaced-data";
    const BACKOFF: Backoff = Backoff::new(INTERVAL, Duration::from_mins(30));
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        let has_access = copier(&self.0).is_ok_and(|it| it.check_access().is_ok());
        has_access.then_some(SingletonKey).into_iter().collect()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let left = copier(&self.0)?.displaced().await?;
        if !left.is_empty() {
            let lock = self
                .0
                .snapshots
                .lock(left.into_iter().map(|it| it.volume))
                .await;
            upload(&self.0, &lock, &Progress::default()).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn released_records_of_displaced_data_are_read() {
        maelstrom_testing::fixtures::assert_compatible::<super::DisplacedRecord>("DisplacedRecord");
    }
}
