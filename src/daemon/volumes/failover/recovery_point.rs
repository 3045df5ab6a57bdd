//! Takes the recovery points that a home offers.

use std::sync::Arc;

use maelstrom_base::id::ProjectName;
use maelstrom_model::failover::{Facts, RecoveryPoint};
use maelstrom_model::snapshot::{Location, Trigger};
use maelstrom_registry::rows::Definitions;

use crate::volumes::snapshots::operation::Progress;
use crate::volumes::{VolumeManager, snapshots};

/// A volume without either was never created, as for a job that has not run yet.
fn has_data(definitions: &Definitions, volume: &str) -> bool {
    let history = definitions.snapshots.get(volume);
    !definitions.volume_claims.claimants(volume).is_empty()
        || history.is_some_and(|history| !history.snapshots.is_empty())
}

impl VolumeManager {
    /// Whether live peers store a recovery point with all of the project's data.
    pub(super) fn is_stored(&self, point: &str, facts: &Facts) -> bool {
        let definitions = self.context.catalog.read();
        let is_live = |at| matches!(at, Location::Node(node) if facts.live.contains(&node));
        let mut volumes = facts.volumes.iter().filter(|it| has_data(&definitions, it));
        volumes.all(|volume| {
            let snapshot = definitions
                .snapshots
                .get(volume)
                .and_then(|it| it.find(point));
            snapshot.is_some_and(|it| it.locations_outside(self.context.me.node).any(is_live))
        })
    }
}

/// Takes a snapshot of a project, and checks that it has reached another node.
pub(super) async fn take(
    manager: Arc<VolumeManager>,
    project: ProjectName,
) -> Result<RecoveryPoint, String> {
    let epochs = manager.facts(&project, None).epochs;
    let result = Box::pin(try_take(&manager, &project)).await;

    // The error would describe volumes or epochs that the project no longer has.
    if result.is_err() && manager.facts(&project, None).epochs != epochs {
        return Err("its volumes have just changed".to_owned());
    }
    result
}

async fn try_take(manager: &VolumeManager, project: &ProjectName) -> Result<RecoveryPoint, String> {
    let context = &manager.context;
    let volumes = manager.facts(project, None).volumes;
    let lock = manager.snapshots.lock(volumes.clone()).await;
    let turn = manager.failovers.snapshots.acquire().await;

    let taken = context.clock.mono();
    let mut facts = manager.facts(project, None);
    facts.epochs.retain(|volume, _| volumes.contains(volume));

    let mut required = volumes.clone();
    required.retain(|volume| has_data(&context.catalog.read(), volume));
    let progress = Progress::default();
    let created = snapshots::create(manager, &lock, &required, Trigger::Scheduled, &progress).await;
    created.map_err(|error| format!("its snapshots fail: {error}"))?;
    drop((turn, lock));

    let id = progress
        .snapshot()
        .ok_or("none of its volumes exists yet")?;
    if !manager.is_stored(&id, &manager.facts(project, None)) {
        return Err("its snapshots reach no other node".to_owned());
    }
    Ok(RecoveryPoint {
        id,
        taken,
        epochs: facts.epochs,
        sleep: facts.sleep,
    })
}
