//! Executes a restore on its target node.
//!
//! The new data is written beside the volumes while the application keeps running, and is swapped in
//! only once it is complete. An interrupted restore can therefore simply be repeated.

pub(crate) mod takeover;

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use super::moves::error::MoveError;
use super::moves::rpc::{FitError, check_fit};
use super::snapshots::operation::Progress;
use super::snapshots::rpc::StartRestore;
use super::snapshots::{SnapshotError, VolumeLock, capture};
use crate::activation::ActivationInput;
use crate::admin::api::{ApiError, OperationView, RestoredVolume, VolumeContent};
use crate::base::id::{ComponentName, NodeId};
use crate::daemon::agent::Services;
use crate::daemon::agent::task::Message;
use crate::daemon::deadline::{STEP_TIMEOUT, within};
use crate::model::Component;
use crate::model::component::{VolumeKind, Workload};
use crate::model::event_kind::EventKind;
use crate::model::snapshot::{Snapshot, SnapshotSupport, Trigger};
use crate::observe::events::Subject;
use crate::registry::rows::{Definitions, volume_restores};
use crate::runtime::docker::CopyError;
use takeover::{Takeover, TakeoverError};

/// An error from restoring volumes. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(
        "node {0} is busy with another restore or move; try again when that operation finishes"
    )]
    Busy(String),
    #[error("node {0} is down or its container engine is unavailable")]
    Unavailable(String),
    #[error("on node {0}, {1}")]
    Unsupported(String, SnapshotSupport),
    #[error(
        "another restore or move has changed volume {0} since this restore was planned; check `maelctl volume ls` before trying again"
    )]
    Outdated(String),
    #[error(
        "snapshot {id} of volume {volume} has expired, or has not replicated to the target node yet"
    )]
    UnknownSnapshot { volume: String, id: String },
    #[error("cannot fetch the image of component {0}: {1}")]
    Image(ComponentName, MoveError),
    #[error(
        "cannot take a snapshot of the current data before overwriting it, so nothing was changed: \
         {0}. Fix the cause, or use `--no-snapshot` to overwrite the data with no way to undo"
    )]
    UndoSnapshot(SnapshotError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Fit(#[from] FitError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
}

/// Starts a restore on this node.
pub(crate) fn start(
    services: &Arc<Services>,
    request: StartRestore,
) -> Result<OperationView, ApiError> {
    let names = BTreeSet::from_iter(
        request
            .step
            .volumes
            .iter()
            .map(|volume| volume.name.clone()),
    );
    let (operations, services) = (&services.snapshots.operations, Arc::clone(services));
    operations.spawn(names.clone(), |progress| async move {
        let busy = |_| RestoreError::Busy(services.cluster.name(services.me.node));
        // Fail fast if the node is busy, but wait for the volumes without the move lock. Otherwise a
        // slow snapshot would block the restores of all other volumes.
        drop(services.moves.acquire_lock().await.map_err(busy)?);
        progress.phase("waiting for snapshots to finish", None);
        let lock = services.snapshots.lock(names.clone()).await;
        let _move_lock = services.moves.acquire_lock().await.map_err(busy)?;
        let result = Box::pin(execute(&services, &request, &names, lock, &progress)).await;
        services.moves.clear().await;
        for volume in &request.step.volumes {
            record_event(&services, volume, result.as_ref().err());
        }
        result
    })
}

/// A precondition for optimistic concurrency control, which changes when a volume is created,
/// removed, moved or restored.
pub(crate) fn version(definitions: &Definitions, volume: &str) -> String {
    let owner = volume_restores::owners(definitions, volume).pop_first();
    let version =
        owner.map(|node| format!("{node}-{:x}", super::snapshots::epoch(definitions, volume)));
    version.unwrap_or_default()
}

/// The components that mount any of `volumes`.
pub(crate) fn components(
    definitions: &Definitions,
    volumes: &BTreeSet<String>,
) -> Vec<Arc<Component>> {
    let group = definitions.group(volumes.clone()).components.into_values();
    group
        .filter(|component| {
            component
                .named_volumes()
                .any(|mount| volumes.contains(&mount.source))
        })
        .collect()
}

/// Checks that `node` can write `volumes` and run the components that would move there with them.
pub(crate) fn check_target(
    services: &Services,
    volumes: &BTreeSet<String>,
    node: NodeId,
    needs_restic: bool,
) -> Result<(), RestoreError> {
    let name = services.node_bindings.name(node);
    let support = services
        .view
        .status()
        .nodes
        .get(&node)
        .filter(|info| !info.is_runtime_lost)
        .map(|info| info.snapshots);
    match support {
        None => return Err(RestoreError::Unavailable(name)),
        // A node that has just started has not reported its support yet.
        Some(SnapshotSupport::Available | SnapshotSupport::Unknown) => {}
        Some(SnapshotSupport::NoRestic) if !needs_restic => {}
        Some(support) => return Err(RestoreError::Unsupported(name, support)),
    }
    let components = components(&services.catalog.read(), volumes);
    for component in components {
        if component
            .home
            .as_ref()
            .is_none_or(|binding| binding.node != node)
        {
            // Host paths block a move, but must not block a recovery. The plan warns about them.
            let mut component = Arc::unwrap_or_clone(component);
            component
                .volumes
                .retain(|mount| mount.kind != VolumeKind::Bind);
            check_fit(services, &component, node, &name)?;
        }
    }
    Ok(())
}

async fn execute(
    services: &Arc<Services>,
    StartRestore { step, options }: &StartRestore,
    names: &BTreeSet<String>,
    mut lock: VolumeLock,
    progress: &Progress,
) -> Result<(), RestoreError> {
    let (copier, me) = (super::snapshots::copier(services)?, services.me.node);
    progress.phase(
        format!("preparing node {}", services.cluster.name(me)),
        None,
    );
    copier.check_access()?;
    copier.clear().await?;
    for volume in &step.volumes {
        if version(&services.catalog.read(), &volume.name) != volume.version {
            return Err(RestoreError::Outdated(volume.name.clone()));
        }
    }
    check_target(services, names, me, false)?;
    let mut takeover = Takeover::begin(services, names, options.force).await?;
    let components = components(&services.catalog.read(), names);
    for component in &components {
        if let Workload::Image(image) = &component.workload {
            let fetch = async { copier.fetch(image).await.map_err(MoveError::Copy) };
            let fetched = within(STEP_TIMEOUT, "pulling the image", fetch).await;
            fetched.map_err(|cause| RestoreError::Image(component.name.clone(), cause))?;
        }
    }
    let mut existing = Vec::new();
    for name in names {
        // A volume that was recreated empty cannot be snapshotted, and has nothing to preserve.
        if copier.has(name).await?
            && (services.volume_guard.check_not_missing(name).await.is_ok()
                || copier.usage(name).await?.apparent_bytes > 0)
        {
            existing.push(name.clone());
        }
    }

    lock.volumes
        .retain(|volume| existing.contains(volume) && !options.no_snapshot);
    let names = Vec::from_iter(names.iter().cloned());
    let writers = services.check_no_foreign_writer(&names).await;
    writers.map_err(TakeoverError::Stop)?;
    let snapshots = step
        .volumes
        .iter()
        .map(|volume| find_snapshot(services, volume));
    let snapshots = snapshots.collect::<Result<Vec<_>, _>>()?;
    if !fits_beside_staging(services, &snapshots, &existing, &lock).await? {
        // The snapshot of the current data needs the staging copies, so it has to come first.
        if !lock.volumes.is_empty() {
            progress.warn("disk space is short, so the volume is unavailable during the download");
            displace(services, &mut takeover, &mut lock, progress).await?;
        }
        for name in &existing {
            copier.discard_staging(name).await?;
        }
    }
    let import = copier.begin_import(&names).await?;
    for (volume, snapshot) in step.volumes.iter().zip(&snapshots) {
        populate(
            services,
            snapshot.as_ref(),
            &import.dir(&volume.name),
            progress,
        )
        .await?;
    }
    displace(services, &mut takeover, &mut lock, progress).await?;
    progress.phase("committing", None);
    copier.keep(import).await?;
    takeover.commit().await?;
    for component in components {
        let reset = Message::Input(component.name.clone(), ActivationInput::ResetBackoff);
        // A send error means that the node is stopping.
        let _ = services.messages.send(reset).await;
    }
    Ok(())
}

/// Returns the snapshot that a volume receives, with the name of the volume that it was taken of.
fn find_snapshot(
    services: &Services,
    target: &RestoredVolume,
) -> Result<Option<(String, Snapshot)>, RestoreError> {
    let VolumeContent::Snapshot { volume, id, .. } = target.content.clone() else {
        return Ok(None);
    };
    let definitions = services.catalog.read();
    match definitions
        .snapshots
        .get(&volume)
        .and_then(|history| history.find(&id))
    {
        Some(snapshot) => Ok(Some((volume, snapshot.clone()))),
        None => Err(RestoreError::UnknownSnapshot { volume, id }),
    }
}

/// Whether the downloads fit on the disk together with the staging copies of the `existing` volumes,
/// of which the `displaced` ones need a snapshot.
///
/// # Errors
/// The restore is bound to fail, and should do so before the application stops.
async fn fits_beside_staging(
    services: &Services,
    snapshots: &[Option<(String, Snapshot)>],
    existing: &[String],
    displaced: &VolumeLock,
) -> Result<bool, RestoreError> {
    let copier = super::snapshots::copier(services)?;
    let Some(first) = existing.first() else {
        return Ok(true);
    };
    let (mut staged, mut growth) = (0, 0);
    for name in existing {
        let (present, complete) = copier.staging_space(name).await?;
        staged += present;
        if displaced.volumes.contains(name) {
            growth += complete.saturating_sub(present);
            let bytes = copier.usage(name).await?.expanded_bytes;
            let expansion = capture::check_expansion(services, name, bytes).await;
            expansion.map_err(RestoreError::UndoSnapshot)?;
        }
    }
    let restic = services.snapshots.restic().await;
    let size = |(_, one): &(_, Snapshot)| {
        restic
            .as_ref()
            .map_or(0, |restic| restic.restored_size(one))
    };
    let needed: u64 = snapshots.iter().flatten().map(size).sum();
    let spare = copier.disk_space(first).await?.spare;
    if growth > spare {
        return Err(RestoreError::UndoSnapshot(CopyError::NoSpace.into()));
    }
    if needed > spare + staged {
        let spare = spare + staged;
        return Err(SnapshotError::NoSpace { needed, spare }.into());
    }
    Ok(needed + growth <= spare)
}

/// Stops the writers, and takes a snapshot of the locked volumes unless that was done already.
async fn displace(
    services: &Services,
    takeover: &mut Takeover,
    lock: &mut VolumeLock,
    progress: &Progress,
) -> Result<(), RestoreError> {
    progress.phase("stopping instances that write to the volume", None);
    takeover.stop_writers().await?;
    if !lock.volumes.is_empty() {
        let created = super::snapshots::create(services, lock, Trigger::Restore, progress).await;
        created.map_err(RestoreError::UndoSnapshot)?;
        lock.volumes.clear();
    }
    Ok(())
}

/// Writes a volume's new contents to `dir/data`.
async fn populate(
    services: &Services,
    snapshot: Option<&(String, Snapshot)>,
    dir: &Path,
    progress: &Progress,
) -> Result<(), RestoreError> {
    if let Some((volume, snapshot)) = snapshot {
        return Ok(super::snapshots::download(services, volume, snapshot, dir, progress).await?);
    }
    let tree = dir.join("data");
    tokio::fs::create_dir(&tree).await?;
    // The mode of a new Docker volume, regardless of the daemon's umask.
    Ok(tokio::fs::set_permissions(tree, Permissions::from_mode(0o755)).await?)
}

fn record_event(services: &Services, target: &RestoredVolume, error: Option<&RestoreError>) {
    let action = match &target.content {
        VolumeContent::Snapshot { volume, id, .. } => {
            format!("restored from snapshot {id} of volume {volume}")
        }
        VolumeContent::Empty => "recreated as an empty volume".to_owned(),
    };
    let (kind, text) = match error {
        None => (EventKind::Action, action),
        Some(error) => (EventKind::Failed, format!("could not be {action}: {error}")),
    };
    tracing::info!(volume = target.name, "{text}");
    let component = services.catalog.read().users(&target.name).pop_first();
    services.event_log.note(
        kind,
        Subject::Volume(target.name.clone()),
        component.as_ref(),
        &text,
    );
}
