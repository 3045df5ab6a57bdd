//! Handlers that take, list and configure volume snapshots, and report volume operations.

use std::time::Duration;

use axum::extract::{Path, State};
use maelstrom_admin::api::{
    ApiError, List, NodeOutage, OperationView, SnapshotPolicyView, SnapshotQuery, SnapshotView,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::NodeId;
use maelstrom_model::snapshot::{PolicyUpdate, Snapshot, Trigger};
use maelstrom_registry::rows::snapshot_policies;

use super::access::Caller;
use super::{ApiContext, ApiResult, ApiState};
use crate::cluster::restarts::RestartPhase;
use crate::volumes::rpc::volume_users;
use crate::volumes::snapshots::rpc::{GetOperation, StartSnapshot};
use crate::volumes::snapshots::{self, operation};
use crate::volumes::status::{node_name, outage, snapshot_view};

/// A node binding is written shortly after its component's first instance becomes ready.
const BINDING_TIMEOUT: Duration = Duration::from_secs(3);
const BINDING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum wait for a restarting node, well within the API's request timeout.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lists snapshots by volume, newest first, including those of recently deleted volumes.
#[utoipa::path(
    get,
    path = "/v1/snapshots",
    params(SnapshotQuery),
    responses((status = 200, body = List<SnapshotView>))
)]
pub(super) async fn list_snapshots(
    State(context): ApiState,
    Query(query): Query<SnapshotQuery>,
) -> ApiResult<List<SnapshotView>> {
    let caller = Caller::current()?;
    let mut found: Vec<(String, Snapshot)> = Vec::new();
    let definitions = context.catalog.read();
    for (volume, history) in definitions.snapshots.iter() {
        if query.volume.as_ref().is_none_or(|wanted| wanted == volume)
            && caller.sees_volume(&definitions, volume)
        {
            let snapshots = history.snapshots.iter();
            found.extend(snapshots.map(|snapshot| (volume.clone(), snapshot.clone())));
        }
    }
    drop(definitions);

    if let Some(volume) = query.volume
        && found.is_empty()
    {
        require_volume(&context, &volume)?;
    }

    let views = found
        .iter()
        .map(|(volume, snapshot)| snapshot_view(&context, volume, snapshot));
    Ok(context.list(views.collect()))
}

/// Starts an asynchronous snapshot of a volume and of its project's other volumes on that node.
#[utoipa::path(
    post,
    path = "/v1/volumes/{name}/snapshots",
    responses((status = 200, body = OperationView))
)]
pub(super) async fn start_snapshot(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<OperationView> {
    context.may_change_volume(&name)?;
    require_volume(&context, &name)?;

    let Some(node) = await_owner(&context, &name).await else {
        let message = format!("cannot snapshot volume {name}: it is not bound to a node");
        let hint = "start the component that mounts the volume, then try again; volumes with a separate copy on each node cannot be snapshotted";
        return Err(ApiError::conflict(message).hint(hint));
    };

    await_restart(&context, Some(node)).await?;
    let request = StartSnapshot {
        volumes: [name.clone()].into(),
        trigger: Trigger::Manual,
    };
    let started = context.cluster.call(node, &request).await;
    started
        .map_err(|_| unreachable(&context, &name, node))?
        .map(Json)
}

/// Changes the snapshot settings of a volume, and returns the resulting settings.
#[utoipa::path(
    patch,
    path = "/v1/volumes/{name}/policy",
    request_body = PolicyUpdate,
    responses((status = 200, body = SnapshotPolicyView))
)]
pub(super) async fn set_snapshot_policy(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
    body: JsonBody,
) -> ApiResult<SnapshotPolicyView> {
    context.may_change_volume(&name)?;
    require_volume(&context, &name)?;

    let update: PolicyUpdate = body.read()?;
    let before = context.catalog.read().snapshot_policies.get(&name);
    let policy = before
        .updated(&update)
        .map_err(|(field, error)| ApiError::invalid(format!("{field} {error}")))?;

    if policy != before {
        context.may_set_policy(&name, &before, &policy)?;
        context.edit(snapshot_policies::put(name, update)).await?;
    }
    Ok(Json(policy.into()))
}

/// Returns the status of a snapshot, restore or other operation on a volume. A node forgets its
/// operations when it restarts.
#[utoipa::path(
    get,
    path = "/v1/volumes/{name}/operations/{id}",
    params(("id" = String, Path, description = "The ID of the operation")),
    responses((status = 200, body = OperationView))
)]
pub(super) async fn get_operation(
    State(context): ApiState,
    Path((name, id)): Path<(String, String)>,
    _: Query<()>,
) -> ApiResult<OperationView> {
    let unknown = || ApiError::not_found("operation", &id, std::iter::empty());
    let node = operation::node_of(&id).ok_or_else(unknown)?;
    let found = context
        .cluster
        .call(node, &GetOperation(id.clone()))
        .await
        .map_err(|_| unreachable(&context, &name, node))?
        .filter(|operation| operation.volumes.contains(&name));
    found.map(Json).ok_or_else(unknown)
}

async fn await_owner(context: &ApiContext, volume: &str) -> Option<NodeId> {
    let deadline = context.clock.mono().after(BINDING_TIMEOUT);
    loop {
        let owner = snapshots::owners(&context.catalog.read()).remove(volume);
        if owner.is_some() || context.clock.mono() >= deadline {
            return owner;
        }
        tokio::time::sleep(BINDING_POLL_INTERVAL).await;
    }
}

fn require_volume(context: &ApiContext, name: &str) -> Result<(), ApiError> {
    let known = volume_users(&context.catalog);
    if known.contains_key(name) {
        return Ok(());
    }
    Err(ApiError::not_found(
        "volume",
        name,
        known.keys().map(String::as_str),
    ))
}

/// Waits while `node`, or any node if `None`, restarts in place, so that it is not taken for lost.
pub(super) async fn await_restart(
    context: &ApiContext,
    node: Option<NodeId>,
) -> Result<(), ApiError> {
    let is_pending = |(peer, phase): &(NodeId, RestartPhase)| {
        let status = context.view.status();
        let is_synced = status
            .nodes
            .get(peer)
            .is_some_and(|info| info.serves_sources && !info.draining);
        node.is_none_or(|node| node == *peer) && (*phase == RestartPhase::Handover || !is_synced)
    };

    let deadline = context.clock.mono().after(RESTART_TIMEOUT);
    loop {
        let now = context.clock.mono();
        let Some((peer, _)) = context.cluster.restarting(now).into_iter().find(is_pending) else {
            return Ok(());
        };
        if now >= deadline {
            let message = format!("node {} is restarting", context.cluster.name(peer));
            return Err(ApiError::unavailable(message).hint("try again shortly"));
        }
        tokio::time::sleep(RESTART_POLL_INTERVAL).await;
    }
}

/// The error for a request that the node with a volume did not respond to.
pub(super) fn unreachable(context: &ApiContext, volume: &str, node: NodeId) -> ApiError {
    let outage = outage(context, node).unwrap_or(NodeOutage::Unresponsive);
    let message = format!("node {} is {outage}", node_name(context, volume, node));
    ApiError::unavailable(message)
        .hint("list volumes and their latest snapshots with `maelctl volume ls`")
}
