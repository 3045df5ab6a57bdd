//! Takes a snapshot: updates the staging copies, uploads them, and records the results.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use maelstrom_base::time::millis;
use maelstrom_io::clock::Clock;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::Reason;
use maelstrom_model::snapshot::{FREEZE_WARNING, ReleaseRef, ScheduleStatus, Snapshot, Trigger};
use maelstrom_registry::rows::{snapshot_keys, snapshots};
use maelstrom_runtime::docker::{CopyError, StagedSet, VolumeSet};
use maelstrom_runtime::volume::Staged;
use maelstrom_transport::token::Secret;

use super::displaced::DisplacedRecord;
use super::operation::Progress;
use super::upload::{Replication, replicate};
use super::{SnapshotError, VolumeLock, replicas};
use crate::context::Context;
use crate::volumes::{self, VolumeManager, is_stale, second_writers};

/// Bytes by which holes and hard links may expand a volume beyond the size of its disk.
const EXPANSION_MAX: u64 = 1 << 40;

/// The records of volumes that share writers, and so are saved or fail together. Each comes with its
/// staging directory if it was just staged.
pub(super) type Captured = BTreeMap<String, (Snapshot, Option<PathBuf>)>;

/// What is read before a volume is staged. If a restore elsewhere wins meanwhile, the snapshot must
/// rank as stale, and if a release ends meanwhile, it may lack the release's migration.
#[derive(Clone, Default)]
struct Origin {
    epoch: u64,
    release: Option<ReleaseRef>,
    key: String,
}

/// One attempt to save the locked volumes.
struct Attempt<'a> {
    manager: &'a VolumeManager,
    required: &'a BTreeSet<String>,
    trigger: Trigger,
    progress: &'a Progress,
    origins: BTreeMap<String, Origin>,
    /// The first error of a required volume.
    error: Option<SnapshotError>,
}

/// Takes one snapshot of the locked volumes, or of those among them that do not fail. If none has
/// changed, a scheduled snapshot only confirms the previous one.
///
/// # Errors
/// No replica of a `required` volume was stored. A manual snapshot also fails if it could not leave
/// this node although the cluster has others.
pub(crate) async fn create(
    manager: &VolumeManager,
    lock: &VolumeLock,
    required: &BTreeSet<String>,
    trigger: Trigger,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    let mut attempt = Attempt::new(manager, required, trigger, progress);
    let mut sets = Box::pin(attempt.capture(lock)).await;

    if trigger == Trigger::Scheduled {
        sets = unchanged(&manager.context, &sets).unwrap_or(sets);
    }
    let result = Box::pin(attempt.store(sets)).await;

    for volume in &lock.volumes {
        if let Err(error) = super::copier(manager)?.release_clones(volume).await {
            tracing::debug!(%error, volume, "cannot delete the clones of a snapshot");
        }
    }
    result
}

/// Like a scheduled [`create`], but only replaces missing replicas if the snapshots are recent.
pub(super) async fn refresh(
    manager: &VolumeManager,
    lock: &VolumeLock,
    required: &BTreeSet<String>,
) -> Result<(), SnapshotError> {
    let context = &manager.context;
    let progress = Progress::default();
    let sets = split(context, lock).into_iter();
    let recent: Vec<_> = sets.filter_map(|set| recent(context, set)).collect();

    if !required
        .iter()
        .all(|it| recent.iter().any(|set| set.contains_key(it)))
    {
        return create(manager, lock, required, Trigger::Scheduled, &progress).await;
    }
    Box::pin(Attempt::new(manager, required, Trigger::Scheduled, &progress).store(recent)).await
}

/// Stores the tree that a restore has replaced as a snapshot of its volume.
pub(super) async fn store_displaced(
    manager: &VolumeManager,
    volume: &str,
    record: DisplacedRecord,
    staged: Staged,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    let context = &manager.context;
    let required = BTreeSet::from([volume.to_owned()]);
    let mut attempt = Attempt::new(manager, &required, Trigger::Restore, progress);
    let key = ensure_key(context).await?;
    let origin = Origin {
        // The repositories no longer accept the epoch of the data.
        epoch: super::epoch(&context.catalog.read(), volume),
        release: record.release,
        key,
    };
    attempt.origins.insert(volume.to_owned(), origin);

    let set = StagedSet {
        volumes: [(volume.to_owned(), staged)].into(),
        instant: record.taken,
    };
    let captured = attempt.describe(&record.id, set).await?;
    attempt.store(vec![captured]).await
}

pub(super) fn new_id() -> String {
    format!("{:08x}", fastrand::u32(..))
}

/// Partitions the locked volumes by the components that they share.
fn split(context: &Context, lock: &VolumeLock) -> BTreeSet<BTreeSet<String>> {
    let definitions = context.catalog.read();
    let mut remaining = lock.volumes.clone();
    let mut sets = BTreeSet::new();
    while let Some(first) = remaining.first().cloned() {
        let set = &definitions.group([first]).volumes & &remaining;
        remaining = &remaining - &set;
        sets.insert(set);
    }
    sets
}

/// The current snapshots of `volumes`, if no new ones are due and they can be copied.
fn recent(context: &Context, volumes: BTreeSet<String>) -> Option<Captured> {
    let recent = volumes.into_iter().map(|volume| {
        let snapshot = {
            let definitions = context.catalog.read();
            let every = definitions.snapshot_policies.get(&volume).every?;
            let history = definitions.snapshots.get(&volume)?;
            history.recent(every, Clock::wall())?.clone()
        };
        replicas::copy_source(context, &snapshot)?;
        Some((volume, (snapshot, None)))
    });
    recent.collect()
}

/// The current recovery point, if the new one would only repeat it.
fn unchanged(context: &Context, sets: &[Captured]) -> Option<Vec<Captured>> {
    let definitions = context.catalog.read();
    let mut sets = sets.to_vec();
    let mut ids = BTreeSet::new();
    for (volume, (new, _)) in sets.iter_mut().flatten() {
        let current = definitions.snapshots.get(volume)?.current(new.epoch)?;
        ids.insert(&current.id);
        if (current.version, current.release) != (new.version, new.release) || ids.len() > 1 {
            return None;
        }
        *new = Snapshot {
            verified: new.verified,
            ..current.clone()
        };
    }
    Some(sets)
}

impl<'a> Attempt<'a> {
    fn new(
        manager: &'a VolumeManager,
        required: &'a BTreeSet<String>,
        trigger: Trigger,
        progress: &'a Progress,
    ) -> Self {
        Self {
            manager,
            required,
            trigger,
            progress,
            origins: BTreeMap::new(),
            error: None,
        }
    }

    /// Brings the staging copies to one instant, and returns the sets for which that has worked.
    async fn capture(&mut self, lock: &VolumeLock) -> Vec<Captured> {
        let mut sets = Vec::new();
        for volumes in split(&self.manager.context, lock) {
            match self.prepare(&volumes).await {
                Ok(set) => sets.push(set),
                Err(SnapshotError::NotCreated(_)) if self.required.is_disjoint(&volumes) => {}
                Err(error) => self.fail(volumes.into_iter().collect(), error).await,
            }
        }

        let Some(copier) = &self.manager.agent.copier else {
            return Vec::new();
        };
        let names: Vec<_> = sets.iter().flat_map(|set| set.names.clone()).collect();
        let copied = self
            .progress
            .phase(format!("staging {}", names.join(", ")), None);
        let began = Clock::wall();
        let results = copier.stage(sets.clone(), copied).await;

        // The controller may not have noticed yet what has made these copies suspect.
        if let Err(error) = second_writers::detect(&self.manager.agent, &names, began).await {
            tracing::debug!(%error, "cannot check for second writers");
        }

        let id = new_id();
        let mut captured = Vec::new();
        for (set, result) in sets.into_iter().zip(results) {
            record_refusals(&self.manager.context, &set, result.online_refusals).await;
            match async { self.describe(&id, result.staged?).await }.await {
                Ok(records) => captured.push(records),
                Err(error) => self.fail(set.names, error).await,
            }
        }
        captured
    }

    /// Skips the volumes that were never created, or that another volume driver stores.
    async fn prepare(&mut self, volumes: &BTreeSet<String>) -> Result<VolumeSet, SnapshotError> {
        let manager = self.manager;
        let context = &manager.context;
        manager.snapshots.restic().await?;
        let copier = super::copier(manager)?;
        let key = ensure_key(context).await?;

        let mut names = Vec::new();
        let mut skipped = SnapshotError::NotCreated(volumes.first().cloned().unwrap_or_default());
        for volume in volumes {
            // Displaced data may be a stale copy, which must not take over the volume's schedule.
            let epoch = if self.trigger == Trigger::Restore {
                super::epoch(&context.catalog.read(), volume)
            } else {
                observe(manager, volume).await?
            };
            let release = context.catalog.read().release_of(volume);
            self.origins.insert(
                volume.clone(),
                Origin {
                    epoch,
                    release,
                    key: key.clone(),
                },
            );

            copier.check_access()?;
            manager.agent.volume_guard.check_data(volume).await?;
            match copier.has(volume).await {
                Ok(true) => names.push(volume.clone()),
                Ok(false) => {}
                Err(error @ CopyError::CustomDriver(_)) => {
                    skipped = error.into();
                    self.progress.warn(skipped.to_string());
                    record_attempt(context, [volume.clone()], Err(&skipped)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }

        // The volumes share their writers, so raising the budget of one has to apply to all.
        let budget = |volume: &String| {
            context
                .catalog
                .read()
                .snapshot_policies
                .get(volume)
                .max_freeze
        };
        let max_freeze = names.iter().map(budget).max().ok_or(skipped)?;
        Ok(VolumeSet { names, max_freeze })
    }

    async fn describe(&self, id: &str, set: StagedSet) -> Result<Captured, SnapshotError> {
        let context = &self.manager.context;
        let mut captured = Captured::new();
        for (volume, staged) in set.volumes {
            check_expansion(self.manager, &volume, staged.usage.expanded_bytes).await?;
            if let Some(freeze) = staged.freeze.filter(|freeze| *freeze > FREEZE_WARNING) {
                self.progress.warn(format!(
                    "the snapshot paused the containers of volume {volume} for {freeze:.1?}"
                ));
            }

            let Origin {
                epoch,
                release,
                key,
            } = self.origins.get(&volume).cloned().unwrap_or_default();
            let definitions = context.catalog.read();
            let history = definitions.snapshots.get(&volume);
            let mut components = definitions.users(&volume);
            if components.is_empty()
                && let Some(current) = history.and_then(|it| it.current(epoch))
            {
                // The data still belongs to the removed components.
                components.clone_from(&current.components);
            }

            let snapshot = Snapshot {
                id: id.to_owned(),
                epoch,
                sequence: history.map_or(1, |history| history.next_sequence()),
                taken: set.instant,
                verified: set.instant,
                node: context.me.node,
                architecture: context.runtime.architecture().to_owned(),
                trigger: self.trigger,
                components,
                release,
                bytes: staged.usage.bytes,
                apparent_bytes: staged.usage.apparent_bytes,
                freeze_ms: staged.freeze.map(millis),
                is_online: staged.is_online,
                version: staged.version,
                key,
                replicas: Vec::new(),
                retired: None,
            };
            captured.insert(volume, (snapshot, Some(staged.dir)));
        }
        Ok(captured)
    }

    async fn store(mut self, sets: Vec<Captured>) -> Result<(), SnapshotError> {
        for (set, result) in replicate(self.manager, sets, self.progress).await {
            match result {
                Ok(replication) => self.succeed(set, replication).await,
                Err(error) => self.fail(set.into_keys().collect(), error).await,
            }
        }
        self.error.map_or(Ok(()), Err)
    }

    async fn succeed(&mut self, set: Captured, replication: Replication) {
        let context = &self.manager.context;
        let trigger = self.trigger;
        if trigger != Trigger::Restore {
            let volumes: Vec<_> = set.keys().cloned().collect();
            record_attempt(context, volumes, Ok(&replication)).await;
        }

        for (volume, (Snapshot { id, .. }, _)) in set {
            self.progress.add_snapshot(&volume, &id);
            if trigger == Trigger::Scheduled {
                tracing::debug!(volume, id, "stored or confirmed a scheduled snapshot");
            } else {
                let text = format!("snapshot {id} taken ({trigger})");
                volumes::note(context, &volume, EventKind::Action, &text);
            }

            let Some(causes) = replication.warning.clone() else {
                continue;
            };
            if trigger == Trigger::Manual
                && !replication.is_remote
                && self.required.contains(&volume)
            {
                self.error
                    .get_or_insert(SnapshotError::LocalOnly { id, causes });
            } else {
                self.progress.warn(format!(
                    "snapshot {id} of volume {volume} is under-replicated: {causes}"
                ));
            }
        }
    }

    /// Whether the volume's epoch has risen during the attempt, so that no node accepts its snapshot.
    /// That is no fault of the volume: failover also raises the epoch of data that stays in place.
    fn is_overtaken(&self, volume: &str) -> bool {
        let current = super::epoch(&self.manager.context.catalog.read(), volume);
        let origin = self.origins.get(volume);
        origin.is_some_and(|origin| origin.epoch < current)
    }

    async fn report_failure(&self, names: &[String], error: &SnapshotError) {
        let context = &self.manager.context;
        for volume in names {
            volumes::note(
                context,
                volume,
                EventKind::Failed,
                &format!("snapshot failed: {error}"),
            );
        }
        // Recording the failure of a pre-release snapshot would let a plain retry of the release
        // proceed without one, since its plan would show the volume as unprotected.
        if matches!(self.trigger, Trigger::Scheduled | Trigger::Manual) {
            record_attempt(context, names.to_vec(), Err(error)).await;
        }
    }

    async fn fail(&mut self, names: Vec<String>, error: SnapshotError) {
        if !names.iter().any(|volume| self.is_overtaken(volume)) {
            self.report_failure(&names, &error).await;
        }

        if names.iter().any(|volume| self.required.contains(volume)) {
            self.error.get_or_insert(error);
        } else {
            let names = names.join(", ");
            self.progress
                .warn(format!("the recovery point lacks volume {names}: {error}"));
        }
    }
}

/// Returns the ID of the key for new replicas, which the cluster's first snapshot creates.
async fn ensure_key(context: &Context) -> Result<String, SnapshotError> {
    let catalog = Arc::clone(&context.catalog);
    let password = Secret::generate()?;
    let edit = snapshot_keys::ensure(fastrand::u64(..), move |key| {
        catalog.cluster_key.encrypt(key, password.as_bytes())
    });
    context.registry_writer.edit(edit).await?;
    let key = context.catalog.read().snapshot_keys.current();
    key.ok_or(SnapshotError::Key)
}

/// Holes and hard links cost a container nothing, but restic reads all of them. That could take
/// years, during which the snapshot before a restore would hold the node's move lock.
pub(crate) async fn check_expansion(
    manager: &VolumeManager,
    volume: &str,
    bytes: u64,
) -> Result<(), SnapshotError> {
    let disk = super::copier(manager)?.disk_space(volume).await?;
    let limit = disk.total.saturating_add(EXPANSION_MAX);
    if bytes > limit {
        return Err(SnapshotError::Expanded {
            volume: volume.to_owned(),
            bytes,
            limit,
        });
    }
    Ok(())
}

/// Starts the schedule of a volume that is new on this node or was restored. Returns its epoch.
pub(crate) async fn observe(
    manager: &VolumeManager,
    volume: &String,
) -> Result<u64, SnapshotError> {
    let me = manager.context.me.node;
    let (epoch, is_replaced) = {
        let definitions = manager.context.catalog.read();
        let last_move = definitions.volume_moves.get(volume);
        let epoch = super::epoch(&definitions, volume);
        if is_stale(&definitions, volume, me) {
            return Err(SnapshotError::Stale(volume.clone()));
        }
        if super::is_ambiguous(&definitions, volume) {
            return Err(SnapshotError::Ambiguous(volume.clone()));
        }

        let history = definitions.snapshots.get(volume);
        let status = history.and_then(|history| history.status.as_ref());
        if status.is_some_and(|status| (status.node, status.epoch) == (me, epoch)) {
            return Ok(epoch);
        }

        // A move, a restore and a host that rejoins with a new ID all take the claim along. If it
        // stays behind, the component was pinned here without its data.
        let has_claim = |node| definitions.volume_claims.on(node).contains(volume);
        let is_replaced = status.is_some_and(|old| old.node != me && has_claim(old.node))
            && last_move.is_none_or(|last| last.holder() != me);
        (epoch, is_replaced)
    };

    let usage = super::copier(manager)?.usage(volume).await;
    let bytes = usage.as_ref().ok().map(|usage| usage.bytes);
    let error = usage
        .err()
        .filter(|error| matches!(error, CopyError::CustomDriver(_)))
        .map(|error| error.to_string());

    let edit = snapshots::update([volume.clone()], move |_, history, now| {
        if history.status.is_none() && history.snapshots.is_empty() {
            history.created.get_or_insert(now);
        }
        if is_replaced {
            history.retire(now);
        }
        history.status = Some(ScheduleStatus {
            bytes,
            error: error.clone(),
            ..ScheduleStatus::new(me, epoch, now)
        });
    });
    manager.context.registry_writer.edit(edit).await?;
    Ok(epoch)
}

async fn record_refusals(context: &Context, set: &VolumeSet, refusals: BTreeMap<String, Reason>) {
    let me = context.me.node;
    let edit = snapshots::update(set.names.clone(), move |volume, history, _| {
        if let Some(status) = history.status.as_mut().filter(|status| status.node == me) {
            let refusal = refusals.get(volume).cloned();
            status.online_refusal = refusal.map(|it| (it.text, it.output));
        }
    });
    if let Err(error) = context.registry_writer.edit(edit).await {
        tracing::warn!(%error, "cannot record why a snapshot has no online backup");
    }
}

async fn record_attempt(
    context: &Context,
    volumes: impl IntoIterator<Item = String>,
    result: Result<&Replication, &SnapshotError>,
) {
    let (error, warning, has_failed) = match result {
        Ok(stored) => (None, stored.warning.clone(), stored.has_failed),
        Err(error) => (Some(error.to_string()), None, true),
    };
    let exceeded_freeze = match result {
        Err(SnapshotError::Copy(CopyError::FreezeBudget { budget, .. })) => Some(*budget),
        _ => None,
    };

    let me = context.me.node;
    let edit = snapshots::update(volumes, move |_, history, now| {
        let Some(status) = history.status.as_mut().filter(|status| status.node == me) else {
            return;
        };
        status.failures = if has_failed {
            status.failures.saturating_add(1)
        } else {
            0
        };
        status.attempted = now;
        status.exceeded_freeze = exceeded_freeze;
        status.error = error.clone();
        status.warning = warning.clone();
    });

    if let Err(error) = context.registry_writer.edit(edit).await {
        tracing::warn!(%error, "cannot record the result of a snapshot");
    }
}
