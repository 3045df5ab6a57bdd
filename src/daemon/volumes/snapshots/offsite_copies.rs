//! Copies snapshots to the off-site repository.
//!
//! The copies are made from the replicas on nodes, and not from the staging copies. So they lock no volume,
//! and a slow repository delays no snapshot, release, restore or failover.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Backoff;
use maelstrom_io::clock::Clock;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::Location;

use super::capture::Captured;
use super::operation::Progress;
use super::{SnapshotError, owners, upload, with_project};
use crate::context::controller::{BoxError, Controller};
use crate::volumes::{VolumeManager, fencing, note, offsite};

/// A pass only reads in-memory state, unless a copy is due.
const INTERVAL: Duration = Duration::from_secs(2);

const PAUSE_MAX: Duration = Duration::from_mins(10);

/// Copies the snapshot `id` of those `volumes` that have it, unless it is off-site already.
pub(super) async fn copy(
    manager: &VolumeManager,
    volumes: &BTreeSet<String>,
    id: &str,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    progress.phase("waiting for other uploads to the backup repository", None);
    let _turn = manager.snapshots.offsite_copies.lock().await;

    let lacking = volumes.iter().filter_map(|volume| {
        let definitions = manager.context.catalog.read();
        let snapshot = definitions.snapshots.get(volume)?.find(id)?;
        let is_lacking = snapshot.replica(Location::Offsite).is_none();
        is_lacking.then(|| (volume.clone(), (snapshot.clone(), None)))
    });
    let lacking: Captured = lacking.collect();
    upload::copy(manager, lacking, Location::Offsite, progress).await
}

/// Copies the current snapshots of this node's volumes.
pub(crate) struct OffsiteCopyController(pub(crate) Arc<VolumeManager>);

impl OffsiteCopyController {
    /// The ID of the snapshot that a volume should copy now.
    fn due(&self, volume: &String, has_failed: bool) -> Option<String> {
        let definitions = self.0.context.catalog.read();
        let every = definitions.snapshot_policies.get(volume).every?;
        let history = definitions.snapshots.get(volume)?;
        let epoch = super::epoch(&definitions, volume);
        let now = Clock::wall();

        // Failover takes thousands of snapshots a day, of which the backup gets one per interval.
        let mut copied = history
            .restore_points()
            .filter(|it| it.replica(Location::Offsite).is_some());
        let has_failover = definitions.has_failover(volume);
        if has_failover && copied.any(|it| now.since(it.taken) < every) {
            return None;
        }

        // Most of those expire within minutes, which may be why the last copy has failed.
        let lasting = history
            .lasting(epoch, now)
            .filter(|it| has_failover && has_failed && it.replica(Location::Offsite).is_none());
        let due = lasting.or_else(|| history.current(epoch))?;
        due.replica(Location::Offsite)
            .is_none()
            .then(|| due.id.clone())
    }
}

impl Controller for OffsiteCopyController {
    const NAME: &str = "offsite-copies";
    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_mins(10));
    type Key = String;
    /// Whether a copy of the volume has failed.
    type State = bool;

    fn keys(&mut self) -> BTreeSet<String> {
        let context = &self.0.context;
        if context.catalog.read().offsite.writable().is_none() || fencing::is_fenced(context) {
            return BTreeSet::new();
        }
        let mut owners = owners(&context.catalog.read());
        owners.retain(|_, node| *node == context.me.node);
        owners.into_keys().collect()
    }

    async fn reconcile(&mut self, volume: &String, has_failed: &mut bool) -> Result<(), BoxError> {
        let context = &self.0.context;
        let Some(id) = self.due(volume, *has_failed) else {
            return Ok(());
        };
        if offsite::repository(context).is_none() {
            return Ok(());
        }

        let volumes = with_project(context, [volume.clone()].into());
        let began = context.clock.mono();
        let copied = copy(&self.0, &volumes, &id, &Progress::default()).await;
        if let Err(error) = &copied {
            *has_failed = true;
            let text = format!("snapshot {id} did not reach the backup repository: {error}");
            note(context, volume, EventKind::Failed, &text);
        }

        // The node that it has read from cannot prune during a copy.
        tokio::time::sleep(context.clock.mono().since(began).min(PAUSE_MAX)).await;
        Ok(copied?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
