//! Schedules the maintenance of the snapshot repositories on this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::time::{Backoff, Mono};
use crate::daemon::agent::Services;
use crate::daemon::context::controller::{BoxError, Controller};
use crate::daemon::volumes::snapshots::session::StoreError;
use crate::daemon::volumes::snapshots::store::Requested;
use crate::daemon::volumes::snapshots::{SnapshotError, maintenance};

/// A pass only reads in-memory state, unless work is due.
const INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which unchanged repositories are listed, to notice missing ones.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct RepositoryController(pub(crate) Arc<Services>);

#[derive(Default)]
pub(crate) struct RepositoryState {
    /// The replicas that were recorded for this node at the last maintenance.
    recorded: BTreeSet<String>,
    requested: Requested,
    next_scan: Mono,
}

impl Controller for RepositoryController {
    const NAME: &str = "snapshot-repositories";
    /// A retry may read the whole repository.
    const BACKOFF: Backoff = Backoff::new(INTERVAL, Duration::from_secs(3600));
    type Key = String;
    type State = RepositoryState;

    fn keys(&mut self) -> BTreeSet<String> {
        let definitions = self.0.catalog.read();
        let histories = definitions.snapshots.iter();
        histories.map(|(volume, _)| volume.clone()).collect()
    }

    async fn reconcile(
        &mut self,
        volume: &String,
        state: &mut RepositoryState,
    ) -> Result<(), BoxError> {
        let (services, now) = (&*self.0, self.0.clock.mono());
        let store = &services.snapshots.store;
        store.take_requested(volume, &mut state.requested);
        let recorded = maintenance::recorded(services, volume);
        let is_changed = recorded != state.recorded || state.requested != Requested::default();
        if !is_changed && now < state.next_scan {
            return Ok(());
        }
        let maintain = async {
            maintenance::run(services, volume, &mut state.requested).await?;
            maintenance::make_room(services).await
        };
        match maintain.await {
            Ok(()) => (state.recorded, state.next_scan) = (recorded, now.after(SCAN_INTERVAL)),
            Err(SnapshotError::Store(StoreError::Busy)) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
