//! Executes a restore on its target node.
//!
//! The new data is written beside the volumes while the application keeps running, and is swapped in
//! only once it is complete. An interrupted restore can therefore simply be repeated. The data that it
//! replaces is uploaded afterwards.

pub(crate) mod jobs;
pub(crate) mod plan;
pub(crate) mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use maelstrom_activation::ActivationInput;
use maelstrom_admin::api::{ApiError, OperationView, RestoredVolume, VolumeContent};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_model::Component;
use maelstrom_model::component::Workload;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::{Snapshot, SnapshotSupport, Trigger};
use maelstrom_node::binding::NodeDirectory;
use maelstrom_node::status::StatusView;
use maelstrom_placement::PlacementSummary;
use maelstrom_registry::recovery::Recovery;
use maelstrom_registry::rows::{Definitions, volume_restores};
use maelstrom_runtime::docker::CopyError;

use super::drain::check_destination;
use super::moves::MoveError;
use super::moves::source::check_no_foreign_writer;
use super::snapshots::operation::Progress;
use super::snapshots::rpc::{RestoreOptions, StartRestore};
use super::snapshots::{self, SnapshotError, VolumeLock, capture, displaced};
use super::{VolumeManager, check_not_diverged, failover, note};
use crate::agent::task::Message;
use crate::context::Context;
use crate::deadline::{STEP_TIMEOUT, within};
use takeover::{Takeover, TakeoverError};

/// An error from restoring volumes. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
enum RestoreError {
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
    Diverged(#[from] super::DivergedCopy),
    #[error(transparent)]
    Fit(#[from] ApiError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
}

/// The state of the nodes, against which restores are planned and checked. A copy, so that planning
/// does not block the node task.
#[derive(Debug, Default)]
struct Nodes {
    live: BTreeSet<NodeId>,
    /// The nodes that count for the quorum.
    members: BTreeSet<NodeId>,
    /// Only `nodes` is copied.
    status: StatusView,
    placement: Arc<PlacementSummary>,
    names: BTreeMap<NodeId, String>,
    /// Like `names`, but with this node and those that have left.
    member_names: BTreeMap<NodeId, String>,
    removed: BTreeSet<NodeId>,
}

impl Nodes {
    fn of(context: &Context) -> Self {
        let cluster = &context.cluster;
        let mut status = StatusView::default();
        status.nodes.clone_from(&context.view.status().nodes);
        let members = cluster.members.load();
        let named = members.names.keys().chain(members.stopped.keys());

        Self {
            live: cluster.live_nodes(),
            members: members.known.members(cluster.me),
            status,
            placement: context.view.placement(),
            names: members.names.clone(),
            member_names: named
                .chain([&cluster.me])
                .map(|node| (*node, cluster.name(*node)))
                .collect(),
            removed: context.catalog.removed.borrow().clone(),
        }
    }

    fn directory(&self) -> NodeDirectory<'_> {
        NodeDirectory {
            status: &self.status,
            names: &self.names,
            removed: &self.removed,
        }
    }

    /// The name that a node reports, or its ID if the name is unknown.
    fn name(&self, node: NodeId) -> String {
        let name = self.directory().name(node);
        name.unwrap_or_else(|| node.to_string())
    }

    /// The name of a node in the membership, or its ID if the name is unknown.
    fn member_name(&self, node: NodeId) -> String {
        let name = self.member_names.get(&node).cloned();
        name.unwrap_or_else(|| node.to_string())
    }

    /// The live nodes whose container engine reports a volume with this name, managed or not.
    fn with_volume(&self, volume: &str) -> BTreeSet<NodeId> {
        let nodes = self
            .status
            .nodes
            .iter()
            .filter(|(_, info)| info.volumes.contains(volume));
        nodes.map(|(node, _)| *node).collect()
    }
}

/// Starts a restore on this node.
pub(crate) fn start(
    manager: &Arc<VolumeManager>,
    request: StartRestore,
) -> Result<OperationView, ApiError> {
    let names: BTreeSet<_> = request
        .step
        .volumes
        .iter()
        .map(|volume| volume.name.clone())
        .collect();
    let operations = &manager.snapshots.operations;
    let manager = Arc::clone(manager);

    operations.spawn(names.clone(), |progress| async move {
        let busy = |_| RestoreError::Busy(manager.context.cluster.name(manager.context.me.node));
        // Fail fast if the node is busy, but wait for the volumes without the move lock. Otherwise a
        // slow snapshot would block the restores of all other volumes.
        drop(manager.agent.acquire_move_lock().await.map_err(busy)?);
        progress.phase("waiting for snapshots to finish", None);
        let mut lock = manager.snapshots.lock(names.clone()).await;
        let move_lock = manager.agent.acquire_move_lock().await.map_err(busy)?;

        let sources = request
            .step
            .volumes
            .iter()
            .filter_map(RestoredVolume::source);
        let sources = Arc::new(sources.cloned().collect());
        *manager.snapshots.restore_sources.lock() = Arc::downgrade(&sources);
        let result = Box::pin(execute(&manager, &request, &names, &mut lock, &progress)).await;
        manager.agent.clear_copier().await;
        drop((sources, move_lock));

        for volume in &request.step.volumes {
            record_event(&manager.context, volume, result.as_ref().err());
        }
        if let (Some((project, _)), Err(error)) = (&request.options.failover, &result) {
            failover::status::note_failure(&manager.context, project, &error.to_string());
        }

        if result.is_ok() {
            progress.mark_applied();
        }
        lock.volumes = names;
        if let Err(error) = displaced::upload(&manager, &lock, &progress).await {
            progress.warn(error.to_string());
        }
        result
    })
}

/// A precondition for optimistic concurrency control, which changes when a volume is created,
/// removed, moved or restored.
fn version(definitions: &Definitions, volume: &str) -> String {
    let owner = volume_restores::owners(definitions, volume).pop_first();
    let version = owner.map(|node| format!("{node}-{:x}", snapshots::epoch(definitions, volume)));
    version.unwrap_or_default()
}

fn mounts_any(component: &Component, volumes: &BTreeSet<String>) -> bool {
    component
        .named_volumes()
        .any(|mount| volumes.contains(&mount.source))
}

/// The components that mount any of `volumes`, or move with them to `node`.
fn components(
    definitions: &Definitions,
    volumes: &BTreeSet<String>,
    node: NodeId,
) -> Vec<Arc<Component>> {
    let group = definitions.moving_group(volumes.clone());
    let is_moving = !group.nodes().contains(&node);
    let all = group.components.into_values();
    all.filter(|it| is_moving || mounts_any(it, volumes))
        .collect()
}

/// Checks that `node` can write volumes.
fn check_support(nodes: &Nodes, node: NodeId, needs_restic: bool) -> Result<(), RestoreError> {
    let name = nodes.name(node);
    let support = nodes
        .status
        .nodes
        .get(&node)
        .filter(|info| !info.is_runtime_lost)
        .map(|info| info.snapshots);
    match support {
        None => Err(RestoreError::Unavailable(name)),
        // A node that has just started has not reported its support yet.
        Some(SnapshotSupport::Available | SnapshotSupport::Unknown) => Ok(()),
        Some(SnapshotSupport::NoRestic) if !needs_restic => Ok(()),
        Some(support) => Err(RestoreError::Unsupported(name, support)),
    }
}

async fn execute(
    manager: &VolumeManager,
    StartRestore { step, options }: &StartRestore,
    names: &BTreeSet<String>,
    lock: &mut VolumeLock,
    progress: &Progress,
) -> Result<(), RestoreError> {
    let context = &manager.context;
    let copier = snapshots::copier(manager)?;
    let me = context.me.node;
    progress.phase(format!("preparing node {}", context.cluster.name(me)), None);
    copier.check_access()?;
    copier.clear().await?;

    for volume in &step.volumes {
        if version(&context.catalog.read(), &volume.name) != volume.version {
            return Err(RestoreError::Outdated(volume.name.clone()));
        }
    }

    let nodes = Nodes::of(context);
    check_support(&nodes, me, false)?;

    let group = context.catalog.read().moving_group(names.clone());
    let is_moving = !group.nodes().contains(&me);
    if is_moving {
        check_destination(context, &group, me).await?;
    }
    let needs_expired_leases = is_moving && !options.force && options.failover.is_none();
    if needs_expired_leases {
        manager.await_lost_leases(names, progress).await?;
    }

    let mut snapshots = Vec::new();
    let mut recovery = Recovery {
        clones: step.project_clones(),
        ..Recovery::default()
    };
    for volume in &step.volumes {
        let found = find_snapshot(context, volume)?;
        let release = found.as_ref().and_then(|(_, snapshot)| snapshot.release);
        if volume.is_rewound_on(&step.node) {
            recovery.rewound.push((volume.name.clone(), release));
        } else {
            recovery.releases.push((volume.name.clone(), release));
        }
        snapshots.push(found);
    }

    let mut takeover = Takeover::begin(&manager.agent, &nodes, names, recovery, options).await?;
    let components = components(&context.catalog.read(), names, me);

    pull_images(manager, &components, names, options, progress).await?;

    let existing = existing_volumes(manager, names).await?;
    check_not_diverged(&context.catalog.read(), &existing, me, &step.node)?;
    let listed: Vec<_> = names.iter().cloned().collect();
    let writers = check_no_foreign_writer(context, &listed).await;
    writers.map_err(TakeoverError::Stop)?;

    let needs_space = !fits_beside_staging(manager, &snapshots, &existing).await?;
    let mut in_place = BTreeSet::new();
    if !options.no_snapshot {
        let prepared = prepare_undo(manager, &existing, lock, progress).await;
        in_place = prepared.map_err(RestoreError::UndoSnapshot)?;
    }
    for name in &existing {
        if needs_space || !options.no_snapshot && !in_place.contains(name) {
            copier.discard_staging(name).await?;
        }
    }

    let import = copier.begin_import(&listed).await?;
    for (volume, snapshot) in step.volumes.iter().zip(&snapshots) {
        populate(
            manager,
            snapshot.as_ref(),
            &import.dir(&volume.name),
            progress,
        )
        .await?;
    }

    // The old node may have been back during the download, and have renewed its lease.
    if needs_expired_leases {
        manager.await_lost_leases(names, progress).await?;
    }
    if !existing.is_empty() {
        progress.phase("stopping instances that write to the volume", None);
    }
    takeover.stop_writers().await?;

    progress.phase("committing", None);
    displaced::keep(manager, &import, &in_place).await?;
    copier.keep(import).await?;
    let mut leases = Vec::new();
    if is_moving && !options.force {
        leases = manager
            .lease_for_restore(names, options.failover.as_ref())
            .await?;
    }
    takeover.commit().await?;
    drop(leases);

    if let Some((project, claim)) = &options.failover
        && let Some(offer) = &claim.offer
    {
        failover::status::note_takeover(context, project, offer, step);
    }
    for component in components {
        let reset = Message::Input(component.name.clone(), ActivationInput::ResetBackoff);
        manager.agent.send(reset).await;
    }
    Ok(())
}

/// Fetches the images of the `components` that restart with the volumes `names`.
async fn pull_images(
    manager: &VolumeManager,
    components: &[Arc<Component>],
    names: &BTreeSet<String>,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), RestoreError> {
    let copier = snapshots::copier(manager)?;
    for component in components {
        let component = manager.context.catalog.with_login(Arc::clone(component));
        if let Workload::Image(image) = &component.workload {
            let fetch = async { copier.fetch(image).await.map_err(MoveError::Copy) };
            let fetched = within(STEP_TIMEOUT, "pulling the image", fetch).await;
            match fetched.map_err(|cause| RestoreError::Image(component.name.clone(), cause)) {
                // Only a restored project can be given another image, and only by an operator.
                Err(error) if !mounts_any(&component, names) && options.failover.is_none() => {
                    progress.warn(error.to_string());
                }
                result => result?,
            }
        }
    }
    Ok(())
}

/// Those of the volumes `names` that this node has, and that the restore would overwrite.
async fn existing_volumes(
    manager: &VolumeManager,
    names: &BTreeSet<String>,
) -> Result<Vec<String>, RestoreError> {
    let copier = snapshots::copier(manager)?;
    let guard = &manager.agent.volume_guard;
    let mut existing = Vec::new();
    for name in names {
        // A volume that was recreated empty cannot be snapshotted, and has nothing to preserve.
        if copier.has(name).await?
            && (guard.check_not_missing(name).await.is_ok()
                || copier.usage(name).await?.apparent_bytes > 0)
        {
            existing.push(name.clone());
        }
    }
    Ok(existing)
}

/// Returns the snapshot that a volume receives, with the name of the volume that it was taken of.
fn find_snapshot(
    context: &Context,
    target: &RestoredVolume,
) -> Result<Option<(String, Snapshot)>, RestoreError> {
    let VolumeContent::Snapshot { volume, id, .. } = target.content.clone() else {
        return Ok(None);
    };
    let definitions = context.catalog.read();
    match definitions
        .snapshots
        .get(&volume)
        .and_then(|history| history.find(&id))
    {
        Some(snapshot) => Ok(Some((volume, snapshot.clone()))),
        None => Err(RestoreError::UnknownSnapshot { volume, id }),
    }
}

/// Whether the downloads fit on the disk together with the staging copies of the `existing` volumes.
///
/// # Errors
/// They do not fit without them either.
async fn fits_beside_staging(
    manager: &VolumeManager,
    snapshots: &[Option<(String, Snapshot)>],
    existing: &[String],
) -> Result<bool, RestoreError> {
    let copier = snapshots::copier(manager)?;
    let Some(first) = existing.first() else {
        return Ok(true);
    };

    let restic = manager.snapshots.restic().await;
    let size = |(_, snapshot): &(_, Snapshot)| {
        restic
            .as_ref()
            .map_or(0, |restic| restic.restored_size(snapshot))
    };
    let needed: u64 = snapshots.iter().flatten().map(size).sum();
    let mut spare = copier.disk_space(first).await?.spare;
    if needed <= spare {
        return Ok(true);
    }

    for name in existing {
        spare += copier.staging_space(name).await?;
    }
    if needed > spare {
        return Err(SnapshotError::NoSpace { needed, spare }.into());
    }
    Ok(false)
}

/// Saves those of the `existing` volumes that are stale copies, which a restore that fails to commit would
/// remove. Returns the others, which are in use and so are saved afterwards.
async fn prepare_undo(
    manager: &VolumeManager,
    existing: &[String],
    lock: &mut VolumeLock,
    progress: &Progress,
) -> Result<BTreeSet<String>, SnapshotError> {
    let context = &manager.context;
    let is_own = |name: &String| {
        volume_restores::owners(&context.catalog.read(), name).contains(&context.me.node)
    };
    let (own, stale): (BTreeSet<_>, _) = existing.iter().cloned().partition(is_own);

    for name in &own {
        manager.snapshots.restic().await?;
        let usage = snapshots::copier(manager)?.usage(name).await?;
        capture::check_expansion(manager, name, usage.expanded_bytes).await?;
    }

    lock.volumes = stale;
    if !lock.volumes.is_empty() {
        snapshots::create(manager, lock, &lock.volumes, Trigger::Restore, progress).await?;
    }
    Ok(own)
}

/// Writes a volume's new contents to `dir/data`.
async fn populate(
    manager: &VolumeManager,
    snapshot: Option<&(String, Snapshot)>,
    dir: &Path,
    progress: &Progress,
) -> Result<(), RestoreError> {
    if let Some((volume, snapshot)) = snapshot {
        return Ok(snapshots::download(manager, volume, snapshot, dir, progress).await?);
    }
    let tree = dir.join("data");
    tokio::fs::create_dir(&tree).await?;
    // The mode of a new Docker volume, regardless of the daemon's umask.
    Ok(tokio::fs::set_permissions(tree, Permissions::from_mode(0o755)).await?)
}

fn record_event(context: &Context, target: &RestoredVolume, error: Option<&RestoreError>) {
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
    note(context, &target.name, kind, &text);
}
