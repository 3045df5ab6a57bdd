//! Publishes whether this node can take and store snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::agent::Services;
use crate::daemon::agent::task::{Message, NodeInfoUpdate};
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::model::snapshot::SnapshotSupport;
use crate::runtime::docker::{CopyError, VolumeCopier};

/// Bounds the time until a newly installed restic is noticed.
const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct SupportController(pub(crate) Arc<Services>);

pub(super) async fn detect(services: &Services) -> SnapshotSupport {
    if services.snapshots.restic().await.is_err() {
        return SnapshotSupport::NoRestic;
    }
    match services
        .moves
        .copier
        .as_ref()
        .map(VolumeCopier::check_access)
    {
        Some(Ok(())) => SnapshotSupport::Available,
        Some(Err(CopyError::NotRoot)) => SnapshotSupport::NotRoot,
        Some(Err(_)) | None => SnapshotSupport::NoLocalEngine,
    }
}

impl Controller for SupportController {
    const NAME: &str = "snapshot-support";
    type Key = SingletonKey;
    type State = SnapshotSupport;

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(
        &mut self,
        _: &SingletonKey,
        published: &mut SnapshotSupport,
    ) -> Result<(), BoxError> {
        let support = detect(&self.0).await;
        if std::mem::replace(published, support) != support {
            let update = NodeInfoUpdate(Box::new(move |info| info.snapshots = support));
            // Ignore a send error: the node task's channel closes only on daemon shutdown.
            let _ = self.0.messages.send(Message::UpdateInfo(update)).await;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
