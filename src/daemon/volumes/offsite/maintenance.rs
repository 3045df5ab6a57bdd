//! Garbage collection and integrity checks of the off-site repository.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_model::snapshot::Location;
use maelstrom_registry::rows::offsite::{Lineage, mark_lost, update_status};

use super::{
    DAY, MANIFEST_FILE, Manifest, Offsite, OffsiteError, ResticSnapshot, list, recorded_replicas,
    retry_locked,
};

/// The retention of state backups, with the meaning of restic's `--keep-last` and `--keep-daily`.
const KEEP_LAST: usize = 3;
const KEEP_DAILY: usize = 7;

/// Protects uploads whose record has not reached this node yet.
const GRACE_PERIOD: Duration = DAY;

/// A check downloads one of this many parts of the data, to limit egress fees.
const CHECK_PARTS: u64 = 20;

/// Maximum number of snapshots deleted at once, which keeps the command line below `ARG_MAX`.
const FORGET_MAX: usize = 10_000;

impl Offsite<'_> {
    /// Deletes what neither the cluster state nor a retained backup needs, and records the outcome.
    pub(crate) async fn prune(&self) -> Result<(), OffsiteError> {
        let result = self.collect_garbage().await;
        let error = result.as_ref().err().map(ToString::to_string);
        let edit = update_status(&self.config, |status, now| status.prune.record(error, now));
        self.manager.context.registry_writer.edit(edit).await?;
        result
    }

    /// Verifies the repository's structure and a part of its data, and records the outcome.
    pub(crate) async fn check(&self) -> Result<(), OffsiteError> {
        // The part depends on the last success, so that a retry finds the same damage again.
        let last = self.status().check.succeeded;
        let part = last.map_or(0, day) / 7 % CHECK_PARTS + 1;
        let subset = format!("--read-data-subset={part}/{CHECK_PARTS}");

        // The lock would be exclusive. Concurrent uploads only add files, which a check tolerates.
        let result = self
            .restic
            .run(&self.repository, &["check", "--no-lock", &subset])
            .await;

        let error = result.as_ref().err().map(ToString::to_string);
        let edit = update_status(&self.config, |status, now| status.check.record(error, now));
        self.manager.context.registry_writer.edit(edit).await?;
        Ok(result.map(drop)?)
    }

    async fn collect_garbage(&self) -> Result<(), OffsiteError> {
        let restic = &self.restic;
        let repository = &self.repository;
        let mut needed = self.in_use();
        let all = list(restic, repository).await?;

        let is_missing = |id: &&String| !all.iter().any(|snapshot| snapshot.id.starts_with(*id));
        let missing: BTreeSet<_> = needed.iter().filter(is_missing).cloned().collect();
        self.invalidate(missing).await?;

        let path = format!("/{MANIFEST_FILE}");
        for state in retained_states(&all) {
            let json = restic
                .run(repository, &["dump", "--no-lock", &state.id, &path])
                .await?;
            let manifest: Manifest = serde_json::from_str(&json)?;
            needed.extend(manifest.volumes.into_iter().chain(manifest.blobs));
            needed.insert(state.id.clone());
        }
        needed.extend(self.in_use());
        self.manager.context.catalog.read().require_collectable()?;

        let garbage = garbage(&all, &needed, self.config.lineage, Clock::wall());
        if !garbage.is_empty() {
            let args = [&["forget", "--prune", "--quiet"], garbage.as_slice()].concat();
            retry_locked(restic, repository, || restic.run(repository, &args)).await?;
            tracing::info!(
                snapshots = garbage.len(),
                "pruned the off-site backup repository"
            );
        }
        Ok(())
    }

    /// The restic snapshots that the current cluster state refers to.
    fn in_use(&self) -> BTreeSet<String> {
        let mut ids = recorded_replicas(&self.manager.context.catalog);
        ids.extend(self.status().saved.and_then(|saved| saved.blobs_id));
        ids
    }

    /// Causes snapshots that were deleted from the repository externally to be uploaded again.
    async fn invalidate(&self, missing: BTreeSet<String>) -> Result<(), OffsiteError> {
        if missing.is_empty() {
            return Ok(());
        }
        tracing::warn!(
            ?missing,
            "snapshots are missing from the off-site backup repository"
        );

        let writer = &self.manager.context.registry_writer;
        writer
            .edit(update_status(&self.config, |status, _| status.saved = None))
            .await?;
        let edit = mark_lost(move |replica| {
            replica.location == Location::Offsite && missing.contains(&replica.restic_id)
        });
        writer.edit(edit).await?;
        Ok(())
    }
}

/// Applies the retention policy to the state backups of each lineage. `all` is sorted newest first.
pub(super) fn retained_states(all: &[ResticSnapshot]) -> Vec<&ResticSnapshot> {
    let mut lineages = BTreeMap::<Option<u64>, (usize, BTreeSet<u64>)>::new();
    let mut states: Vec<_> = all.iter().filter(|snapshot| snapshot.is_state()).collect();
    states.retain(|state| {
        let (count, days) = lineages.entry(state.lineage()).or_default();
        *count += 1;
        let is_daily = days.len() < KEEP_DAILY && days.insert(day(state.time()));
        is_daily || *count <= KEEP_LAST
    });
    states
}

/// The IDs of the snapshots that the cluster with lineage `own` deletes. `needed` holds ID prefixes.
fn garbage<'a>(
    all: &'a [ResticSnapshot],
    needed: &BTreeSet<String>,
    own: Lineage,
    now: Wall,
) -> Vec<&'a str> {
    all.iter()
        .filter(|snapshot| snapshot.lineage() == Some(own.0))
        .filter(|snapshot| snapshot.is_state() || now.since(snapshot.time()) >= GRACE_PERIOD)
        .filter(|snapshot| !needed.iter().any(|id| snapshot.id.starts_with(id)))
        .map(|snapshot| snapshot.id.as_str())
        .take(FORGET_MAX)
        .collect()
}

fn day(time: Wall) -> u64 {
    time.0 / 1000 / DAY.as_secs()
}

#[cfg(test)]
mod tests {
    use super::super::{STATE_TAG, lineage_tag};
    use super::*;

    #[test]
    fn each_lineage_retains_its_last_and_daily_states() {
        let state = |lineage, hour: u64| ResticSnapshot {
            id: hour.to_string(),
            time: Wall(hour * 3_600_000).to_string(),
            tags: vec![STATE_TAG.to_owned(), lineage_tag(Lineage(lineage))],
        };
        let mut all: Vec<_> = (1..240).rev().map(|hour| state(1, hour)).collect();
        all.push(state(2, 0));
        let retained: Vec<_> = retained_states(&all)
            .iter()
            .map(|snapshot| snapshot.id.as_str())
            .collect();
        assert_eq!(retained.join(" "), "239 238 237 215 191 167 143 119 95 0");
    }
}
