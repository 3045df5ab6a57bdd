//! Syncs the seeds of volumes when no instance starts, as after a failed release whose old instances
//! kept running.

pub(crate) mod rpc;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::agent::Services;
use crate::daemon::context::controller::{BoxError, Controller};
use crate::runtime::ProgressCallback;

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct SeedController(pub(crate) Arc<Services>);

impl Controller for SeedController {
    const NAME: &str = "seeds";
    /// A volume and the ID of its project's latest release, so that each release is followed by a sync.
    type Key = String;
    /// Whether the volume is in sync.
    type State = bool;

    fn keys(&mut self) -> BTreeSet<String> {
        let definitions = self.0.catalog.read();
        let mut keys = BTreeSet::new();
        for (volume, release) in definitions.settled_seeds() {
            if definitions.volume_claims.is_bound(self.0.me.node, volume) {
                keys.insert(format!("{volume}/{release:016x}"));
            }
        }
        keys
    }

    async fn reconcile(&mut self, key: &String, is_synced: &mut bool) -> Result<(), BoxError> {
        let (volume, moves) = (key.split('/').next().unwrap_or(key), &self.0.moves);
        if *is_synced || !moves.is_open(volume) {
            return Ok(());
        }
        // A lost volume must not be replaced silently.
        self.0.volume_guard.check_not_missing(volume).await?;
        if moves.copier()?.has(volume).await? {
            let progress: ProgressCallback = Arc::new(|_| {});
            moves.sync_seed(volume, &self.0.blobs, &progress).await?;
        }
        *is_synced = true;
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
