//! Volume API: lists the cluster's volumes with their components, and removes them. Apart from
//! the removal of a preview, this is the only code that removes named or component-owned volumes.

use std::collections::BTreeSet;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, ErrorCode, List, NodeOutage, ProtectionView, VolumeQuery, VolumeView,
};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::NodeId;
use maelstrom_io::telemetry;
use maelstrom_registry::rows::{image_volumes, snapshot_policies, snapshots, volume_claims};

use super::snapshots::unreachable;
use super::{ApiContext, ApiResult, ApiState};
use crate::volumes::is_stale;
use crate::volumes::removal::{self, Removal, node_of, removal_failed};
use crate::volumes::rpc::{ListVolumes, RemoveVolume, volume_users};
use crate::volumes::snapshots::owners;
use crate::volumes::status::{effective_policy, node_name, outage, statuses};

/// Lists the volumes on all nodes with their snapshot status, including the volumes of nodes that
/// are down or removed.
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = List<VolumeView>)))]
pub(super) async fn list_volumes(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<VolumeView>> {
    let (mut volumes, missing) = gather(&context).await;
    volumes.extend(unreported(&context, &volumes, &missing));
    volumes.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));

    let statuses = statuses(&context);
    for volume in volumes.iter_mut().filter(|volume| !volume.stale) {
        let status = statuses
            .iter()
            .find(|status| status.name == volume.name && status.node.to_string() == volume.node_id);
        volume.bytes = status.and_then(|status| status.bytes);
        let policy = effective_policy(&context, &volume.name);
        volume.protection = Some(match status {
            Some(status) => status.view(policy),
            None => ProtectionView {
                backed_up_at: None,
                error: Some("snapshots require a volume that is bound to a node".to_owned()),
                online_refusal: None,
                online_output: Default::default(),
                snapshot: None,
                policy: policy.into(),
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
    State(context): ApiState,
    Name(name): Name<String>,
    Query(query): Query<VolumeQuery>,
) -> ApiResult<VolumeView> {
    let (volume, others, missing_nodes) = find_volume(&context, &name, &query).await?;

    // A node that was shut down is not reported as missing, but still has its volumes.
    let unavailable = missing_nodes
        .into_iter()
        .chain(context.cluster.stopped_nodes())
        .map(|node| (node, context.cluster.name(node)))
        .collect();
    let plan = removal::plan(&context.catalog.read(), &volume, &others, &unavailable)?;
    let is_last = match plan {
        Removal::Forget { unbind } => {
            forget_volume(&context, &volume, unbind).await?;
            return Ok(Json(volume));
        }
        Removal::Delete { is_last } => is_last,
    };

    removal::until_unused(&context, &volume).await?;
    // Spawned so that the removal completes even if the request is cancelled.
    let removal = telemetry::spawn("remove volume", async move {
        let request = RemoveVolume(name);
        let removed = context.cluster.call(node_of(&volume)?, &request).await;
        removed.map_err(|error| removal_failed(&volume, &error))?;
        forget_volume(&context, &volume, is_last).await?;
        Ok::<_, ApiError>(Json(volume))
    });
    removal.await.unwrap_or_else(|_| {
        let message = "volume removal failed; see the maelstromd log";
        Err(ApiError::internal(message))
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
    State(context): ApiState,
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
        return Err(ApiError::conflict(message).hint(hint));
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
async fn gather(context: &ApiContext) -> (Vec<VolumeView>, BTreeSet<NodeId>) {
    let (mut all, missing) = context.cluster.gather_all(&ListVolumes).await.flatten();
    all.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    (all, missing)
}

/// Returns the volumes that the cluster state records on nodes that did not respond.
fn unreported(
    context: &ApiContext,
    reported: &[VolumeView],
    missing: &BTreeSet<NodeId>,
) -> Vec<VolumeView> {
    let mut recorded: BTreeSet<_> = owners(&context.catalog.read()).into_iter().collect();
    for node in missing.union(&context.cluster.down_nodes()) {
        let claimed = context.catalog.read().volume_claims.on(*node);
        recorded.extend(claimed.into_iter().map(|name| (name, *node)));
    }

    let users = volume_users(&context.catalog);
    let views = recorded.into_iter().filter_map(|(name, node)| {
        let unresponsive = missing.contains(&node).then_some(NodeOutage::Unresponsive);
        let outage = outage(context, node).or(unresponsive)?;
        let node_id = node.to_string();
        if reported.iter().any(|volume| volume.node_id == node_id) {
            return None;
        }
        let stale = is_stale(&context.catalog.read(), &name, node);
        Some(VolumeView {
            node: node_name(context, &name, node),
            node_outage: Some(outage.into()),
            components: users.get(&name)?.iter().cloned().collect(),
            stale,
            name,
            node_id,
            ..VolumeView::default()
        })
    });
    views.collect()
}

/// Returns the requested volume, all other volumes, and the nodes that did not respond. The
/// volume's node has responded or was removed.
async fn find_volume(
    context: &ApiContext,
    name: &str,
    query: &VolumeQuery,
) -> Result<(VolumeView, Vec<VolumeView>, BTreeSet<NodeId>), ApiError> {
    let (all, missing) = gather(context).await;
    let is_wanted = |volume: &VolumeView| {
        let is_there = |node: &String| volume.node == *node || volume.node_id == *node;
        volume.name == name && query.node.as_ref().is_none_or(is_there)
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
        return Err(error.note_missing(&context.cluster.names(&missing)));
    };

    if let Some(other) = found.pop() {
        let node = volume.node;
        let other = other.node;
        let message = format!("nodes {other} and {node} both have a volume named {name}");
        return Err(ApiError::conflict(message).hint("select a node with `--on NODE`"));
    }

    if volume
        .node_outage
        .as_ref()
        .is_some_and(|outage| *outage != NodeOutage::Removed)
    {
        return Err(unreachable(context, name, node_of(&volume)?));
    }
    Ok((volume, others, missing))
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
