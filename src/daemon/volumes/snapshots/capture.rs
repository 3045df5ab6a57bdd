//! Takes a snapshot: updates the staging copies, uploads them, and records each replica.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::millis;
use maelstrom_io::clock::Clock;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::{
    FREEZE_WARNING, Location, REPLICAS, ScheduleStatus, Snapshot, Trigger,
};
use maelstrom_registry::rows::{snapshot_keys, snapshots};
use maelstrom_runtime::docker::CopyError;
use maelstrom_runtime::volume::{Staged, StagingMethod};
use maelstrom_transport::token::Secret;

use super::operation::Progress;
use super::{SnapshotError, VolumeLock, replicas};
use crate::context::Context;
use crate::volumes::{self, VolumeManager, is_stale, offsite};

/// Number of nodes tried per snapshot, which bounds the time lost if the fault is local.
const NODES_TRIED_MAX: usize = REPLICAS + 3;

/// Bytes by which holes and hard links may expand a volume beyond the size of its disk.
const EXPANSION_MAX: u64 = 1 << 40;

const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The record of each volume of a snapshot, with its staging directory if it was just staged.
type Captured = BTreeMap<String, (Snapshot, Option<PathBuf>)>;

/// Updates the staging copies of the locked volumes. They share one instant. Skips volumes that were
/// never created, or that another volume driver stores.
async fn stage(
    manager: &VolumeManager,
    lock: &VolumeLock,
    progress: &Progress,
) -> Result<BTreeMap<String, Staged>, SnapshotError> {
    let copier = super::copier(manager)?;
    copier.check_access()?;
    let mut names = Vec::new();
    let mut skipped = None;
    for volume in &lock.volumes {
        manager.agent.volume_guard.check_data(volume).await?;
        match copier.has(volume).await {
            Ok(true) => names.push(volume.clone()),
            Ok(false) => skipped = Some(SnapshotError::NotCreated(volume.clone())),
            Err(error @ CopyError::CustomDriver(_)) => {
                let error = SnapshotError::from(error);
                progress.warn(error.to_string());
                record_attempt(&manager.context, [volume.clone()], Err(&error)).await;
                skipped = Some(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    // The volumes share their writers, so raising the budget of one has to apply to all.
    let policy = |volume: &String| manager.context.catalog.read().snapshot_policies.get(volume);
    let Some(budget) = names.iter().map(|name| policy(name).max_freeze).max() else {
        return skipped.map_or(Ok(BTreeMap::new()), Err);
    };
    let copied = progress.phase(format!("staging {}", names.join(", ")), None);
    let staged = copier.stage(&names, budget, copied).await?;
    let freeze = staged.values().find_map(|staged| staged.freeze);
    if let Some(freeze) = freeze.filter(|freeze| *freeze > FREEZE_WARNING) {
        progress.warn(format!(
            "the snapshot paused the containers of volume {} for {freeze:.1?}",
            names.join(", ")
        ));
    }
    Ok(staged)
}

/// Takes a snapshot of the locked volumes, and returns its ID. A scheduled snapshot only
/// replaces the missing replicas of the previous one if that is recent or the volumes are unchanged.
///
/// # Errors
/// No replica was stored. A manual snapshot also fails if it could not leave this node although the
/// cluster has others.
pub(crate) async fn create(
    manager: &VolumeManager,
    lock: &VolumeLock,
    trigger: Trigger,
    progress: &Progress,
) -> Result<String, SnapshotError> {
    let context = &manager.context;
    let note = |kind: EventKind, text: &str| {
        for volume in &lock.volumes {
            volumes::note(context, volume, kind, text);
        }
    };
    let attempt = async {
        let mut captured = if let Some(recent) = recent(context, lock)
            && trigger == Trigger::Scheduled
        {
            recent
        } else {
            capture(manager, lock, trigger, progress).await?
        };
        let replication = tokio::select! {
            stored = replicate(manager, &mut captured, trigger, progress) => stored?,
            () = until_clones_fill_the_disk(manager) => return Err(SnapshotError::DiskFull),
        };
        Ok::<_, SnapshotError>((captured, replication))
    };
    let result = Box::pin(attempt).await;
    for volume in &lock.volumes {
        if let Err(error) = super::copier(manager)?.release_clones(volume).await {
            tracing::debug!(%error, volume, "cannot delete the clones of a snapshot");
        }
    }
    let (captured, replication) = match result {
        Ok(stored) => stored,
        Err(error) => {
            note(EventKind::Failed, &format!("snapshot failed: {error}"));
            // Recording the failure of a pre-release snapshot would let a plain retry of the release
            // proceed without one, since its plan would show the volume as unprotected.
            if matches!(trigger, Trigger::Scheduled | Trigger::Manual) {
                record_attempt(context, lock.volumes.clone(), Err(&error)).await;
            }
            return Err(error);
        }
    };
    let id = captured
        .values()
        .next()
        .map(|(snapshot, _)| snapshot.id.clone())
        .unwrap_or_default();
    progress.set_snapshot(&id);
    if trigger != Trigger::Restore {
        record_attempt(
            context,
            captured.into_keys().collect::<Vec<_>>(),
            Ok(&replication),
        )
        .await;
    }
    if trigger != Trigger::Scheduled {
        let text = format!("snapshot {id} taken ({trigger})");
        note(EventKind::Action, &text);
    }
    match replication.warning {
        Some(causes) if trigger == Trigger::Manual && !replication.is_remote => {
            return Err(SnapshotError::LocalOnly { id, causes });
        }
        Some(causes) => progress.warn(format!("snapshot {id} is under-replicated: {causes}")),
        None => {}
    }
    Ok(id)
}

/// What an application overwrites while clones exist takes its space twice. Resolves once that
/// reaches the applications' reserve, because a full disk would stop them.
async fn until_clones_fill_the_disk(manager: &VolumeManager) {
    if let Ok(copier) = super::copier(manager)
        && matches!(copier.staging_method().await, Ok(StagingMethod::Reflink))
    {
        while !matches!(copier.spare_space().await, Ok(0)) {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
        return;
    }
    std::future::pending().await
}

/// The current snapshots of the locked volumes, if no new ones are due and they can be copied.
fn recent(context: &Context, lock: &VolumeLock) -> Option<Captured> {
    let recent = lock.volumes.iter().map(|volume| {
        let snapshot = {
            let definitions = context.catalog.read();
            let every = definitions.snapshot_policies.get(volume).every?;
            let history = definitions.snapshots.get(volume)?;
            history.recent(every, Clock::wall())?.clone()
        };
        replicas::copy_source(context, &snapshot)?;
        Some((volume.clone(), (snapshot, None)))
    });
    recent.collect()
}

async fn capture(
    manager: &VolumeManager,
    lock: &VolumeLock,
    trigger: Trigger,
    progress: &Progress,
) -> Result<Captured, SnapshotError> {
    let context = &manager.context;
    manager.snapshots.restic().await?;
    let catalog = Arc::clone(&context.catalog);
    let password = Secret::generate()?;
    let ensure_key = snapshot_keys::ensure(fastrand::u64(..), move |key| {
        catalog.cluster_key.encrypt(key, password.as_bytes())
    });
    context.registry_writer.edit(ensure_key).await?;
    // Read the epochs first: if a restore elsewhere wins meanwhile, this snapshot must rank as stale.
    let mut epochs = BTreeMap::new();
    for volume in &lock.volumes {
        // Displaced data may be a stale copy, which must not take over the volume's schedule.
        let epoch = if trigger == Trigger::Restore {
            super::epoch(&context.catalog.read(), volume)
        } else {
            observe(manager, volume).await?
        };
        epochs.insert(volume.clone(), epoch);
    }
    let staged = stage(manager, lock, progress).await?;
    for (volume, staged) in &staged {
        check_expansion(manager, volume, staged.usage.expanded_bytes).await?;
    }

    let definitions = context.catalog.read();
    let now = Clock::wall();
    let key = definitions
        .snapshot_keys
        .current()
        .ok_or(SnapshotError::Key)?;
    let id = format!("{:08x}", fastrand::u32(..));
    let mut new = Captured::new();
    let mut unchanged = Captured::new();
    for (volume, staged) in staged {
        let epoch = epochs.get(&volume).copied().unwrap_or_default();
        let history = definitions.snapshots.get(&volume);
        let current = history.and_then(|history| history.current(epoch));
        if let Some(current) = current.filter(|current| current.version == staged.version) {
            let mut current = current.clone();
            current.verified = now;
            unchanged.insert(volume.clone(), (current, Some(staged.dir.clone())));
        }
        let mut components = definitions.users(&volume);
        if components.is_empty() {
            // The data still belongs to the removed components.
            components.extend(
                current
                    .into_iter()
                    .flat_map(|snapshot| snapshot.components.clone()),
            );
        }
        let snapshot = Snapshot {
            id: id.clone(),
            epoch,
            sequence: history.map_or(1, |history| history.next_sequence()),
            taken: now,
            verified: now,
            node: context.me.node,
            trigger,
            components,
            bytes: staged.usage.bytes,
            apparent_bytes: staged.usage.apparent_bytes,
            freeze_ms: staged.freeze.map(millis),
            version: staged.version,
            key: key.clone(),
            replicas: Vec::new(),
            retired: None,
        };
        new.insert(volume, (snapshot, Some(staged.dir)));
    }
    if trigger == Trigger::Scheduled && unchanged.len() == new.len() {
        return Ok(unchanged);
    }
    Ok(new)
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

/// The result of storing at least one replica.
struct Replication {
    /// Whether a replica would survive the loss of this node.
    is_remote: bool,
    /// Why replicas are missing.
    warning: Option<String>,
    /// Whether an upload failed, which calls for a backoff. A node that was down does not: its
    /// replica is created as soon as it returns.
    has_failed: bool,
}

async fn replicate(
    manager: &VolumeManager,
    captured: &mut Captured,
    trigger: Trigger,
    progress: &Progress,
) -> Result<Replication, SnapshotError> {
    let context = &manager.context;
    let first = captured.keys().next().cloned().unwrap_or_default();
    let mut candidates = replicas::candidates(context, &first);
    let live = context.cluster.live_nodes();
    let mut unavailable = &live | &context.cluster.down_nodes();
    unavailable.retain(|node| *node != context.me.node && !candidates.contains(node));
    candidates.truncate(NODES_TRIED_MAX);
    let mut upload = Upload {
        manager,
        captured,
        progress,
        problems: Vec::new(),
    };
    let mut peers = 0;
    for node in candidates {
        if peers < REPLICAS && upload.store(Location::Node(node)).await {
            peers += 1;
        }
    }
    let mut problems = Vec::new();
    if peers == REPLICAS {
        upload.problems.clear();
    } else {
        for node in unavailable.into_iter().take(REPLICAS) {
            let cause = if live.contains(&node) {
                "does not have restic 0.14 or later"
            } else {
                "is down"
            };
            let name = context.cluster.name(node);
            problems.push(format!("node {name} {cause}"));
        }
    }
    // A local replica still protects against a bad migration or an operator's mistake.
    let is_local = peers == 0 && upload.store(Location::Node(context.me.node)).await;
    // A release or a restore does not wait for the off-site upload; the schedule catches up.
    let is_urgent = matches!(trigger, Trigger::Release | Trigger::Restore);
    let is_offsite = !(is_urgent && (peers > 0 || is_local))
        && offsite::repository(context).is_some()
        && upload.store(Location::Offsite).await;
    let is_remote = peers > 0 || is_offsite;
    let has_failed = !upload.problems.is_empty();
    problems.extend(upload.problems);
    if !is_remote && !is_local {
        return Err(SnapshotError::NotStored(problems.join("; ")));
    }
    Ok(Replication {
        is_remote,
        warning: (!problems.is_empty()).then(|| problems.join("; ")),
        has_failed,
    })
}

struct Upload<'a> {
    manager: &'a VolumeManager,
    captured: &'a mut Captured,
    progress: &'a Progress,
    problems: Vec<String>,
}

impl Upload<'_> {
    /// Returns whether the location has the snapshot afterwards.
    async fn store(&mut self, location: Location) -> bool {
        let Err(error) = Box::pin(self.try_store(location)).await else {
            return true;
        };
        let location = replicas::describe(&self.manager.context, location);
        tracing::warn!(%error, location, "cannot store a snapshot");
        self.problems.push(format!("{location}: {error}"));
        false
    }

    /// Uploads all volumes and then records them in one edit, so that every recorded location can
    /// restore the whole group.
    async fn try_store(&mut self, location: Location) -> Result<(), SnapshotError> {
        let manager = self.manager;
        let mut records = BTreeMap::new();
        for (volume, (snapshot, dir)) in &*self.captured {
            let mut record = snapshot.clone();
            record.replicas.clear();
            if snapshot.replica(location).is_none() {
                let upload = replicas::upload(
                    manager,
                    volume,
                    snapshot,
                    dir.as_deref(),
                    location,
                    self.progress,
                );
                record.replicas.push(upload.await?);
            }
            records.insert(volume.clone(), record);
        }
        let volumes: Vec<_> = records.keys().cloned().collect();
        let stored = records.clone();
        let edit = snapshots::update(volumes, move |volume, history, now| {
            let Some(mut record) = records.get(volume).cloned() else {
                return;
            };
            match &mut history.status {
                Some(_) if record.trigger == Trigger::Restore => {}
                Some(status) => status.bytes = Some(record.bytes),
                // The volume was deleted during the upload.
                None => record.retired = Some(now),
            }
            history.insert(record);
        });
        manager.context.registry_writer.edit(edit).await?;
        for ((snapshot, _), stored) in self.captured.values_mut().zip(stored.into_values()) {
            snapshot.replicas.extend(stored.replicas);
        }
        Ok(())
    }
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
