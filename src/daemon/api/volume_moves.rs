//! Handlers for volume moves. Any node accepts requests and forwards them to the node that holds
//! the volume.

use axum::extract::State;
use maelstrom_admin::api::{ApiError, ErrorCode, MoveQuery, VolumeMoveView};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::NodeId;

use super::restore::resolve_node;
use super::{ApiContext, ApiResult, ApiState};
use crate::volumes::drain::check_destination;
use crate::volumes::moves::rpc::{GetMove, StartMove, movable, move_view};

/// Starts an asynchronous move of a volume to another node, along with the components that mount it
/// and their other volumes. The request also succeeds if the volume is already on or moving to that
/// node.
#[utoipa::path(
    post,
    path = "/v1/volumes/{name}/move",
    params(MoveQuery),
    responses((status = 200, body = VolumeMoveView))
)]
pub(super) async fn move_volume(
    State(context): ApiState,
    Name(name): Name<String>,
    Query(query): Query<MoveQuery>,
) -> ApiResult<VolumeMoveView> {
    let to = resolve_node(&context, &query.node).await?;
    let (group, from) = movable(&context, &name)?;
    if from != to {
        check_destination(&context, &group, to).await?;
    }

    let volume = name.clone();
    let is_alive = context.cluster.live_nodes().contains(&from);
    let started = context.cluster.call(from, &StartMove { volume, to }).await;
    started
        .map_err(|_| unanswered(&context, &name, from, is_alive))?
        .map(Json)
}

/// Returns the status of a volume's latest move.
#[utoipa::path(get, path = "/v1/volumes/{name}/move", responses((status = 200, body = VolumeMoveView)))]
pub(super) async fn get_move(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<VolumeMoveView> {
    let last = context.catalog.read().volume_moves.get(&name).cloned();
    // Query the move's source node, since only that node tracks transfer progress.
    if let Some(last) = last
        && let Ok(Some(view)) = context
            .cluster
            .call(last.from, &GetMove(name.clone()))
            .await
        && view.number >= last.number
    {
        return Ok(Json(view));
    }

    let view = move_view(&context.volumes, &name).map(Json);
    view.ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("no move operation found for volume {name}"),
        )
    })
}

fn unanswered(context: &ApiContext, volume: &str, node: NodeId, is_alive: bool) -> ApiError {
    let catalog = &context.catalog;
    let resolver = context.node_bindings();
    let binding = catalog.read().node_bindings.having(volume).next();
    let name = binding
        .map(|(_, binding)| resolver.with(|nodes| nodes.name_of(&binding)))
        .unwrap_or_else(|| node.to_string());

    let (code, what, hint) = if catalog.removed.borrow().contains(&node) {
        let hint = "rejoin the removed node to the cluster, or restore a snapshot with `maelctl volume restore`";
        (ErrorCode::Conflict, "was removed", hint)
    } else if is_alive {
        let hint = "run the command again to check whether the move has started";
        let what = "is not responding";
        (ErrorCode::Timeout, what, hint)
    } else {
        let hint = "start that node, or restore a snapshot with `maelctl volume restore`";
        (ErrorCode::Unavailable, "is down", hint)
    };
    let message = format!("volume {volume} is on node {name}, which {what}");
    ApiError::new(code, message).hint(hint)
}
