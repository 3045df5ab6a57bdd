//! Prunes and verifies the repositories on this node, and records which replicas are damaged.
//!
//! A repository that fails verification is quarantined, not deleted: it may hold the last copy of an
//! older snapshot. The next backup starts a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::time::{Backoff, Mono, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::try_on_disk;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::{Location, Snapshot};
use maelstrom_observe::events::Subject;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::snapshots::{self, SnapshotRows};
use maelstrom_runtime::volume::disk_space;

use super::SnapshotError;
use super::restic::{Repository, ResticError};
use super::rpc::ListRestoreSources;
use super::session::StoreError;
use super::store::{Requested, TEMP_DIR, files};
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};
use crate::volumes::VolumeManager;

const VERIFY_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The file whose modification time is that of a repository's last verification.
const VERIFIED_STAMP: &str = "verified";

/// How long the newest snapshot may remain unrecorded. Covers the upload of the other volumes of
/// its group, and a partition that delays the record.
const RECORD_GRACE: Duration = Duration::from_secs(24 * 3600);

/// Number of expired snapshots of a small volume that are pruned together.
const PRUNE_BATCH: usize = 8;

/// A pass only reads in-memory state, unless work is due.
const INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which unchanged repositories are listed, to notice missing ones.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// A repository on this node's disk.
struct LocalRepository {
    dir: PathBuf,
    /// Restic IDs, with the time at which each was stored.
    snapshots: BTreeMap<String, Wall>,
    verified: Wall,
}

impl LocalRepository {
    fn is_quarantined(&self) -> bool {
        self.dir.extension().is_some()
    }

    fn open(&self, context: &Context) -> Result<Repository, SnapshotError> {
        let key = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let password = context.catalog.snapshot_password(&key.into_owned());
        Ok(Repository {
            url: format!("local:{}", self.dir.display()),
            password: password.ok_or(SnapshotError::Key)?,
            env: BTreeMap::new(),
        })
    }
}

/// The restic IDs of the replicas that the cluster state expects on this node.
///
/// # Errors
/// The volume's history is unreadable.
fn recorded(context: &Context, volume: &str) -> Result<BTreeSet<String>, EditError> {
    let definitions = context.catalog.read();
    let volume = volume.to_owned();
    definitions.unknown.require_row::<SnapshotRows>(&volume)?;

    let here = Location::Node(context.me.node);
    Ok(definitions.restic_ids(&volume, here).collect())
}

fn is_small(context: &Context, volume: &str) -> bool {
    let definitions = context.catalog.read();
    let history = definitions.snapshots.get(volume);
    history.is_some_and(|history| history.snapshots.iter().all(Snapshot::is_small))
}

/// Maintains the repositories of one volume.
///
/// # Errors
/// [`StoreError::Busy`] if a session is using them.
async fn run(
    manager: &VolumeManager,
    volume: &str,
    requested: &mut Requested,
) -> Result<(), SnapshotError> {
    let parent = manager.snapshots.store.root.join(volume);
    // Read the records before the disk, or a snapshot stored in between would appear to be missing.
    let expected = recorded(&manager.context, volume)?;
    for local in scan(&parent).await? {
        let is_due = requested.verify || Clock::wall().since(local.verified) > VERIFY_INTERVAL;
        if is_due && !local.is_quarantined() && !local.snapshots.is_empty() {
            verify(manager, volume, &parent, local).await?;
        }
    }
    requested.verify = false;

    let found = scan(&parent).await?;
    if !expected.is_empty() {
        record_health(&manager.context, volume, expected, &found).await?;
    }
    if found.is_empty() {
        requested.prune = false;
        return Ok(());
    }

    let lock = lock_exclusive(&parent).await?;
    let dir = parent.clone();
    let spare = try_on_disk(move || disk_space(&dir)).await?.spare;
    let expected = recorded(&manager.context, volume)?;
    let found = scan(&parent).await?;
    let stored = found.iter().flat_map(|local| local.snapshots.clone());
    let garbage = garbage(&stored.collect(), &expected, Clock::wall());

    let is_short = spare <= manager.snapshots.store.needed_space.load(Ordering::Relaxed);
    let batch = if is_small(&manager.context, volume) && !is_short {
        PRUNE_BATCH
    } else {
        1
    };

    for local in found {
        let ids: Vec<String> = local
            .snapshots
            .keys()
            .filter(|id| garbage.contains(*id))
            .cloned()
            .collect();
        if ids.len() == local.snapshots.len() {
            tracing::info!(
                volume,
                "deleting a repository, because none of its snapshots is needed"
            );
            try_on_disk(move || fs::remove_dir_all(local.dir)).await?;
        } else if !local.is_quarantined() && (requested.prune || ids.len() >= batch) {
            tracing::debug!(volume, ?ids, "pruning expired or unrecorded snapshots");
            // Stays set if the prune is interrupted, since its snapshots are already forgotten.
            requested.prune = true;
            let pruned = prune(manager, local, ids, spare, &lock).await;
            requested.verify = matches!(pruned, Err(SnapshotError::Restic(_)));
            pruned?;
        }
    }

    requested.prune = false;
    Ok(())
}

async fn lock_exclusive(parent: &Path) -> Result<File, StoreError> {
    let parent = parent.to_owned();
    let lock = try_on_disk(move || File::open(parent)).await?;
    lock.try_lock().map_err(|_| StoreError::Busy)?;
    Ok(lock)
}

async fn scan(parent: &Path) -> io::Result<Vec<LocalRepository>> {
    let modified = |file: Metadata| {
        let millis = file.mtime().saturating_mul(1000) + file.mtime_nsec() / 1_000_000;
        Wall(millis.try_into().unwrap_or_default())
    };

    let parent = parent.to_owned();
    try_on_disk(move || {
        let mut found = Vec::new();
        if !parent.try_exists()? {
            return Ok(found);
        }
        for entry in fs::read_dir(parent)? {
            let dir = entry?.path();
            let snapshots = files(&dir.join("snapshots"))?.into_iter();
            let stamp = fs::metadata(dir.join(VERIFIED_STAMP))
                .or_else(|_| fs::metadata(dir.join("config")));
            found.push(LocalRepository {
                snapshots: snapshots.map(|(id, file)| (id, modified(file))).collect(),
                verified: stamp.map(modified).unwrap_or_default(),
                dir,
            });
        }
        Ok(found)
    })
    .await
}

/// The stored snapshots that have expired or will never be recorded. Backups of a volume are
/// sequential, so only those after the last recorded one can still be waiting for their record.
fn garbage(
    stored: &BTreeMap<String, Wall>,
    recorded: &BTreeSet<String>,
    now: Wall,
) -> BTreeSet<String> {
    let (kept, others): (Vec<_>, Vec<_>) = stored
        .iter()
        .partition(|(id, _)| recorded.iter().any(|prefix| id.starts_with(prefix)));
    let last = kept.iter().map(|(_, at)| **at).max().unwrap_or_default();
    others
        .into_iter()
        .filter(|(_, at)| **at < last || now.since(**at) > RECORD_GRACE)
        .map(|(id, _)| id.clone())
        .collect()
}

/// Reads all data of a repository, and quarantines it if any is damaged. Backups may continue
/// meanwhile, because they only append.
async fn verify(
    manager: &VolumeManager,
    volume: &str,
    parent: &Path,
    local: LocalRepository,
) -> Result<(), SnapshotError> {
    let restic = manager.snapshots.restic().await?;
    let repository = local.open(&manager.context)?;
    let args = ["check", "--read-data", "--no-lock", "--quiet"];
    let dir = local.dir;

    let cause = match restic.run(&repository, &args).await {
        Ok(_) => return Ok(try_on_disk(move || fs::write(dir.join(VERIFIED_STAMP), "")).await?),
        Err(cause @ (ResticError::Failed(_) | ResticError::Stalled(_))) => cause,
        Err(error) => return Err(error.into()),
    };

    let _lock = lock_exclusive(parent).await?;
    let quarantine = dir.with_extension(format!("damaged-{}", Clock::wall().0));
    try_on_disk(move || fs::rename(dir, quarantine)).await?;

    let text = format!("snapshot repository is corrupt and will be rebuilt: {cause}");
    tracing::warn!(volume, "{text}");
    let subject = Subject::Volume(volume.to_owned());
    let events = &manager.context.event_log;
    events.note(EventKind::Failed, subject, None, &text);
    Ok(())
}

/// Marks the `expected` replicas as damaged unless they are in a healthy repository.
async fn record_health(
    context: &Context,
    volume: &str,
    expected: BTreeSet<String>,
    found: &[LocalRepository],
) -> Result<(), SnapshotError> {
    let healthy: Vec<String> = found
        .iter()
        .filter(|local| !local.is_quarantined())
        .flat_map(|local| local.snapshots.keys().cloned())
        .collect();

    let here = Location::Node(context.me.node);
    let edit = snapshots::update([volume.to_owned()], move |_, history, _| {
        let snapshots = history.snapshots.iter_mut();
        for replica in snapshots.flat_map(|snapshot| &mut snapshot.replicas) {
            if replica.location == here && expected.contains(&replica.restic_id) {
                replica.is_damaged = !healthy.iter().any(|id| id.starts_with(&replica.restic_id));
            }
        }
    });
    context.registry_writer.edit(edit).await?;
    Ok(())
}

/// Deletes the oldest replicas on this node until there is room for the next backups. The latest
/// replica of each volume stays.
///
/// # Errors
/// [`StoreError::Busy`] if a session is using the repository that is next.
async fn make_room(manager: &VolumeManager) -> Result<(), SnapshotError> {
    let context = &manager.context;
    let store = &manager.snapshots.store;
    let here = Location::Node(context.me.node);
    let needed = store.needed_space.load(Ordering::Relaxed);
    while needed > 0
        && let Some((volume, id)) = oldest_expendable(context).await?
    {
        let root = store.root.clone();
        if try_on_disk(move || disk_space(&root)).await?.spare > needed {
            break;
        }

        // A replica that cannot be pruned now would be given up without freeing anything.
        drop(lock_exclusive(&store.root.join(&volume)).await?);

        let text = format!("snapshot {id} was deleted from this node to free up disk space");
        let edit = snapshots::update([volume.clone()], move |_, history, _| {
            for snapshot in history
                .snapshots
                .iter_mut()
                .filter(|snapshot| snapshot.id == id)
            {
                snapshot.replicas.retain(|replica| replica.location != here);
            }
        });
        context.registry_writer.edit(edit).await?;

        tracing::info!(volume, needed, "{text}");
        let subject = Subject::Volume(volume.clone());
        context
            .event_log
            .note(EventKind::Pruned, subject, None, &text);
        run(manager, &volume, &mut Requested::default()).await?;
    }

    // A backup may have asked for more in the meantime.
    let _ = store
        .needed_space
        .compare_exchange(needed, 0, Ordering::Relaxed, Ordering::Relaxed);
    Ok(())
}

/// The volume and the ID of the next snapshot that this node gives up.
///
/// # Errors
/// [`StoreError::Busy`] if a live node does not say what it is restoring.
async fn oldest_expendable(context: &Context) -> Result<Option<(String, String)>, StoreError> {
    let cluster = &context.cluster;
    let mut restoring = BTreeSet::new();
    let responses = cluster.broadcast(cluster.live_nodes(), &ListRestoreSources);
    for sources in responses.await.into_values() {
        restoring.extend(sources.map_err(|_| StoreError::Busy)?);
    }

    let definitions = context.catalog.read();
    let here = Location::Node(context.me.node);
    let all = definitions
        .snapshots
        .iter()
        .filter(|(volume, _)| !restoring.contains(*volume))
        .filter_map(|(volume, history)| {
            // A restore in place may be about to read any of the snapshots.
            let last_move = definitions.volume_moves.get(volume);
            if last_move.is_some_and(|last| last.is_in_progress()) {
                return None;
            }
            Some((volume, history.oldest_expendable(here)?))
        });
    let oldest = all.min_by_key(|(_, snapshot)| snapshot.taken);
    Ok(oldest.map(|(volume, oldest)| (volume.clone(), oldest.id.clone())))
}

async fn prune(
    manager: &VolumeManager,
    local: LocalRepository,
    ids: Vec<String>,
    spare: u64,
    lock: &File,
) -> Result<(), SnapshotError> {
    let restic = manager.snapshots.restic().await?;
    let repository = local.open(&manager.context)?;

    // Equivalent to `restic unlock --remove-all` and `restic forget`, but needs no free space.
    try_on_disk(move || {
        for dir in ["locks", TEMP_DIR].map(|name| local.dir.join(name)) {
            for (name, _) in files(&dir)? {
                fs::remove_file(dir.join(name))?;
            }
        }
        let dir = local.dir.join("snapshots");
        ids.iter()
            .try_for_each(|id| fs::remove_file(dir.join(id)))?;
        File::open(dir)?.sync_all()
    })
    .await?;

    let repack = format!("--max-repack-size={}", spare / 2);
    let args = ["prune", "--quiet", "--max-unused=20%", &repack];
    // restic inherits the lock, so it stays held if the daemon is killed.
    let prune = restic.run_with_stdin(&repository, &args, lock.try_clone()?.into());
    tokio::select! {
        result = prune => Ok(result.map(drop)?),
        () = manager.snapshots.store.preempt.notified() => Err(StoreError::Busy.into()),
    }
}

/// Schedules the maintenance.
pub(crate) struct RepositoryController(pub(crate) Arc<VolumeManager>);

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
        let definitions = self.0.context.catalog.read();
        let histories = definitions.snapshots.iter();
        histories.map(|(volume, _)| volume.clone()).collect()
    }

    async fn reconcile(
        &mut self,
        volume: &String,
        state: &mut RepositoryState,
    ) -> Result<(), BoxError> {
        let manager = &*self.0;
        let now = self.0.context.clock.mono();
        let store = &manager.snapshots.store;
        store.take_requested(volume, &mut state.requested);
        let recorded = recorded(&manager.context, volume)?;
        let is_changed = recorded != state.recorded || state.requested != Requested::default();
        if !is_changed && now < state.next_scan {
            return Ok(());
        }

        let maintain = async {
            run(manager, volume, &mut state.requested).await?;
            make_room(manager).await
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_awaits_its_record_is_not_pruned() {
        let times = [("expired", 1), ("recorded", 2), ("uploaded", 3)];
        let stored = times.map(|(id, at)| (id.to_owned(), Wall(at))).into();
        let pruned = |now| {
            garbage(&stored, &["rec".to_owned()].into(), now)
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(pruned(Wall(4)), ["expired"]);
        assert_eq!(pruned(Wall(4).after(RECORD_GRACE)), ["expired", "uploaded"]);
    }
}
