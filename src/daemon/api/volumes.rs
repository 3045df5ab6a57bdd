//! Volume API: lists the cluster's volumes with their components, and removes them. Apart from
//! the removal of a preview, this is the only code that removes named or component-owned volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;

use super::snapshots::unreachable;
use super::{ApiContext, ApiResult, Context};
use crate::admin::api::{
    ApiError, ErrorCode, InstanceView, List, NodeOutage, ProtectionView, VolumeQuery, VolumeView,
};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::NodeId;
use crate::base::telemetry;
use crate::daemon::agent::rpc::ListInstances;
use crate::daemon::cluster::Cluster;
use crate::daemon::cluster::rpc::RpcError;
use crate::daemon::volumes::rpc::{FindConflict, ListVolumes, RemoveVolume, volume_users};
use crate::daemon::volumes::snapshots::owners;
use crate::daemon::volumes::status::{node_name, outage, statuses};
use crate::model::Component;
use crate::model::volume_move::VolumeAccess;
use crate::registry::rows::{image_volumes, snapshot_policies, snapshots, volume_claims};

/// Timeout and poll interval for a volume's last instances to exit before it is removed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
const UNUSED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lists the volumes on all nodes with their snapshot status, including the volumes of nodes that
/// are down or removed.
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = List<VolumeView>)))]
pub(super) async fn list_volumes(
    State(context): Context,
    _: Query<()>,
) -> ApiResult<List<VolumeView>> {
    let (mut volumes, missing) = gather(&context.cluster).await;
    volumes.extend(unreported(&context, &volumes, &missing));
    volumes.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    let statuses = statuses(&context);
    for volume in volumes.iter_mut().filter(|volume| !volume.stale) {
        let status = statuses
            .iter()
            .find(|one| one.name == volume.name && one.node.to_string() == volume.node_id);
        volume.bytes = status.and_then(|status| status.bytes);
        volume.protection = Some(match status {
            Some(status) => status.view(&context),
            None => ProtectionView {
                backed_up_at: None,
                error: Some("snapshots require a volume that is bound to a node".to_owned()),
                snapshot: None,
                policy: context
                    .catalog
                    .read()
                    .snapshot_policies
                    .get(&volume.name)
                    .into(),
            },
        });
    }
    Ok(context.partial_list(volumes, &missing))
}

/// Removes a volume and its data. A volume can be removed only if no component uses it, or if it is
/// the old copy that remains after a move to another node.
#[utoipa::path(
    delete,
    path = "/v1/volumes/{name}",
    params(VolumeQuery),
    responses((status = 200, body = VolumeView))
)]
pub(super) async fn remove_volume(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<VolumeQuery>,
) -> ApiResult<VolumeView> {
    let (volume, others, missing_nodes) = find_volume(&context, &name, &query).await?;
    let existing = |name: &String| {
        let name = name.parse().ok()?;
        context.catalog.read().component(&name).map(|_| name)
    };
    let last = context.catalog.read().volume_moves.get(&name).cloned();
    if volume.moving || last.as_ref().is_some_and(|last| last.is_in_progress()) {
        let message = format!("volume {name} is being moved; try again after the move");
        return Err(ApiError::new(ErrorCode::Conflict, message));
    }
    let user = volume.components.iter().find_map(existing);
    if volume.recreated && user.is_some() {
        let message = format!(
            "cannot remove volume {name}: it was recreated outside Maelstrom and may contain manually restored data"
        );
        let hint = format!(
            "to remove the volume anyway, first remove the components that use it; to keep its data, run `maelctl volume accept {name} --on {}`",
            volume.node
        );
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
    }
    if let Some(user) = user.as_ref().filter(|_| !volume.stale && !volume.missing) {
        let message = format!("volume {name} is in use by component {user}");
        let removal = match context.catalog.read().projects.containing(user) {
            Some((project, _)) => format!(
                "remove the service from the Compose file and run `maelctl deploy --prune`, or run `maelctl project rm {project}`"
            ),
            None => format!("run `maelctl comp rm {user}`"),
        };
        let hint = format!("if the data is no longer needed, first {removal}");
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
    }
    let mut copies = others.iter().filter(|other| other.name == name);
    let is_last = !volume.stale && copies.clone().next().is_none();
    if volume.stale
        && let Some(missing) = copies.clone().find(|copy| copy.missing)
    {
        let node = &missing.node;
        let message = format!(
            "cannot remove the stale copy: volume {name} is missing on node {node}, so this copy may be the only one left"
        );
        let hint = format!(
            "run `maelctl volume restore {name}` first, or `maelctl volume accept {name} --on {node}` to continue without the missing data"
        );
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
    }
    if volume.missing && !volume.recreated {
        // Do not touch the container engine: the operator may have restored the volume in the
        // meantime.
        forget_volume(&context, &volume, is_last && user.is_none()).await?;
        return Ok(Json(volume));
    }
    // Stale copies must be removed first, or they would remain with nothing marking them as stale.
    if let Some(old) = copies.find(|other| other.stale && !volume.stale) {
        let message = format!("node {} has a stale copy of volume {name}", old.node);
        let hint = format!("run `maelctl volume rm {name} --on {}` first", old.node);
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
    }
    if volume.node_outage == Some(NodeOutage::Removed) {
        forget_volume(&context, &volume, is_last).await?;
        return Ok(Json(volume));
    }
    // The checks above compare stale copies with the current volume, so they are valid only if the
    // nodes holding those copies responded.
    let has_counterpart = |node: &NodeId| {
        last.as_ref().is_some_and(|last| {
            if volume.stale {
                last.holder() == *node
            } else {
                last.stale.contains(node)
            }
        })
    };
    if let Some(node) = missing_nodes.into_iter().find(has_counterpart) {
        let node = context.cluster.name(node);
        let reason =
            format!("cannot verify the volume's copy on node {node}: the node is not responding");
        let hint = format!(
            "start the node, or run `maelctl node rm {node}` if the node is permanently lost"
        );
        return Err(not_removed(&volume, &reason).hint(hint));
    }
    until_unused(&context, &volume).await?;
    // Spawned so that the removal completes even if the request is cancelled.
    let removal = telemetry::spawn("remove volume", async move {
        let removed = delete_from_node(&context, &volume, is_last).await;
        removed.map(|()| Json(volume))
    });
    removal.await.unwrap_or_else(|_| {
        let message = "volume removal failed; see the maelstromd log";
        Err(ApiError::new(ErrorCode::Internal, message))
    })
}

/// Confirms that components may start even though their volume was deleted or recreated outside
/// Maelstrom and may have lost its data.
#[utoipa::path(
    post,
    path = "/v1/volumes/{name}/accept",
    params(VolumeQuery),
    responses((status = 200, body = VolumeView))
)]
pub(super) async fn accept_volume(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<VolumeQuery>,
) -> ApiResult<VolumeView> {
    let (volume, ..) = find_volume(&context, &name, &query).await?;
    if volume.stale {
        let message = format!(
            "cannot accept a stale copy of {name} (node {})",
            volume.node
        );
        let hint = format!("to recover from a snapshot, run `maelctl volume restore {name}`");
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
    }
    if volume.node_outage.is_some() {
        return Err(unreachable(&context, &name, node_of(&volume)?));
    }
    if volume.missing {
        retire_snapshots(&context, &volume, false).await?;
        let accept = volume_claims::accept(node_of(&volume)?, name);
        context.edit(accept).await?;
    }
    Ok(Json(VolumeView {
        missing: false,
        recreated: false,
        ..volume
    }))
}

/// Returns the volumes of all nodes, and the nodes that did not respond.
async fn gather(cluster: &Cluster) -> (Vec<VolumeView>, BTreeSet<NodeId>) {
    let (mut all, missing) = cluster.gather_all(&ListVolumes).await.flatten();
    all.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    (all, missing)
}

/// Returns the volumes that the cluster state records on nodes that did not respond.
fn unreported(
    context: &ApiContext,
    reported: &[VolumeView],
    missing: &BTreeSet<NodeId>,
) -> Vec<VolumeView> {
    let mut recorded = BTreeSet::from_iter(owners(&context.catalog.read()));
    for node in missing.union(&context.cluster.down_nodes()) {
        let claimed = context.catalog.read().volume_claims.on(*node);
        recorded.extend(claimed.into_iter().map(|name| (name, *node)));
    }
    let users = volume_users(&context.catalog);
    let views = recorded.into_iter().filter_map(|(name, node)| {
        let unresponsive = missing.contains(&node).then_some(NodeOutage::Unresponsive);
        let (outage, node_id) = (outage(context, node).or(unresponsive)?, node.to_string());
        if reported.iter().any(|one| one.node_id == node_id) {
            return None;
        }
        let last = context.catalog.read().volume_moves.get(&name).cloned();
        Some(VolumeView {
            node: node_name(context, &name, node),
            node_outage: Some(outage),
            components: users.get(&name)?.iter().cloned().collect(),
            stale: last.is_some_and(|last| last.access(node) == VolumeAccess::Stale),
            name,
            node_id,
            ..VolumeView::default()
        })
    });
    views.collect()
}

fn not_removed(volume: &VolumeView, reason: &str) -> ApiError {
    let message = format!("volume {} was not removed: {reason}", volume.name);
    ApiError::new(ErrorCode::Conflict, message)
}

fn removal_failed(volume: &VolumeView, error: &RpcError) -> ApiError {
    if let RpcError::Remote(reason) = error {
        not_removed(volume, reason)
    } else {
        not_removed(volume, &format!("node {} is not responding", volume.node))
    }
}

fn node_of(volume: &VolumeView) -> Result<NodeId, ApiError> {
    let message = format!("node {} sent an invalid node ID", volume.node);
    volume
        .node_id
        .parse()
        .map_err(|_| ApiError::new(ErrorCode::Internal, message))
}

impl ApiContext {
    /// Describes the foreign containers that would keep a component from starting. Unresponsive
    /// nodes are skipped, because every start repeats the check.
    pub(super) async fn volume_conflicts(&self, component: &Component) -> Vec<String> {
        let volumes = component.writable_volumes();
        if volumes.is_empty() {
            return Vec::new();
        }
        let nodes: BTreeSet<NodeId> = match &component.home {
            Some(binding) => [binding.node].into(),
            None => self.cluster.live_nodes(),
        };
        let component = component.name.clone();
        let request = FindConflict { component, volumes };
        let conflicts = self.cluster.gather(nodes, &request).await;
        conflicts.responses.into_values().flatten().collect()
    }
}

/// Returns the requested volume, all other volumes, and the nodes that did not respond. The
/// volume's node has responded or was removed.
async fn find_volume(
    context: &ApiContext,
    name: &str,
    query: &VolumeQuery,
) -> Result<(VolumeView, Vec<VolumeView>, BTreeSet<NodeId>), ApiError> {
    let (all, missing) = gather(&context.cluster).await;
    let is_wanted = |one: &VolumeView| {
        let is_there = |node: &String| one.node == *node || one.node_id == *node;
        one.name == name && query.node.as_ref().is_none_or(is_there)
    };
    let (mut found, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_wanted);
    if found.is_empty() {
        found.extend(
            unreported(context, &others, &missing)
                .into_iter()
                .filter(is_wanted),
        );
    }
    let Some(volume) = found.pop() else {
        let names = others.iter().map(|volume| volume.name.as_str());
        let error = match &query.node {
            Some(node) if names.clone().any(|other| other == name) => {
                let message = format!("volume {name} does not exist on node {node}");
                ApiError::new(ErrorCode::NotFound, message)
            }
            Some(_) | None => ApiError::not_found("volume", name, names),
        };
        return Err(context.note_missing(error, &missing));
    };
    if let Some(other) = found.pop() {
        let (one, other) = (volume.node, other.node);
        let message = format!("nodes {other} and {one} both have a volume named {name}");
        return Err(
            ApiError::new(ErrorCode::Conflict, message).hint("select a node with `--on NODE`")
        );
    }
    if volume
        .node_outage
        .is_some_and(|outage| outage != NodeOutage::Removed)
    {
        return Err(unreachable(context, name, node_of(&volume)?));
    }
    Ok((volume, others, missing))
}

/// Waits until none of the volume's components has an instance on its node. A starting instance has
/// no container yet, and Docker would recreate the volume for it.
async fn until_unused(context: &ApiContext, volume: &VolumeView) -> Result<(), ApiError> {
    let deadline = context.clock.mono().after(UNUSED_TIMEOUT);
    let node = node_of(volume)?;
    loop {
        let instances = context.cluster.call(node, &ListInstances(None)).await;
        let is_user = |one: &InstanceView| volume.components.contains(&one.component);
        let user = instances.map(|all| all.into_iter().find(is_user));
        // Also wait until no container uses the volume, because container removal lags behind
        // instance exit.
        let has_container = |one: &VolumeView| one.in_use && one.name == volume.name;
        match (user, context.clock.mono() >= deadline) {
            (Ok(Some(user)), true) => {
                let message = format!("instance {} is still using volume {}", user.id, volume.name);
                let hint = "try again when `maelctl ps` no longer shows the instance";
                return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
            }
            (Err(error), true) => return Err(removal_failed(volume, &error)),
            // At the deadline, proceed even if a container remains: Docker then rejects the removal
            // with an error that names the container.
            (Ok(None), true) => return Ok(()),
            (Ok(None), false) => {
                let volumes = context.cluster.call(node, &ListVolumes).await;
                if volumes.is_ok_and(|all| !all.iter().any(has_container)) {
                    return Ok(());
                }
            }
            (_, false) => {}
        }
        tokio::time::sleep(UNUSED_POLL_INTERVAL).await;
    }
}

/// Removes a volume from its node. Also removes its node bindings if no other node is known to have
/// a volume of that name.
async fn delete_from_node(
    context: &ApiContext,
    volume: &VolumeView,
    is_last: bool,
) -> Result<(), ApiError> {
    let request = RemoveVolume(volume.name.clone());
    let removed = context.cluster.call(node_of(volume)?, &request).await;
    removed.map_err(|error| removal_failed(volume, &error))?;
    forget_volume(context, volume, is_last).await
}

/// Releases the claim of a deleted volume. With `unbind`, also drops it from node bindings.
async fn forget_volume(
    context: &ApiContext,
    volume: &VolumeView,
    unbind: bool,
) -> Result<(), ApiError> {
    let node = node_of(volume)?;
    retire_snapshots(context, volume, unbind).await?;
    context
        .edit_as_node(volume_claims::release(node, volume.name.clone()))
        .await?;
    if unbind {
        let name = volume.name.clone();
        context
            .edit_as_node(snapshot_policies::reset(name.clone()))
            .await?;
        context
            .edit_as_node(image_volumes::forget(name, node))
            .await?;
    }
    Ok(())
}

/// Starts the final retention period of a volume's snapshots, unless they belong to another copy.
async fn retire_snapshots(
    context: &ApiContext,
    volume: &VolumeView,
    is_last: bool,
) -> Result<(), ApiError> {
    let node = node_of(volume)?;
    let owner = owners(&context.catalog.read()).remove(&volume.name);
    if !volume.stale && owner.map_or(is_last, |owner| owner == node) {
        context
            .edit_as_node(snapshots::retire(volume.name.clone()))
            .await?;
    }
    Ok(())
}
