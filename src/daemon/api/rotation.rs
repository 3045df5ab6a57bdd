//! Starts a rotation of the cluster secret, and reports its progress.

use std::time::Duration;

use axum::extract::State;
use maelstrom_admin::api::{ApiError, RotationSpec, RotationView, rfc3339};
use maelstrom_admin::server::{Json, JsonBody, Query};
use maelstrom_model::volume_restore::is_majority;
use maelstrom_pki::keyring::GRACE;
use maelstrom_registry::rows::keyring;
use maelstrom_transport::token::Secret;

use super::nodes::all_nodes;
use super::{ApiContext, ApiResult, ApiState};
use crate::pki::exposed;
use crate::volumes::fencing::GetEpochs;

/// Allowed grace periods: long enough for live nodes to receive the new secret, and at most a node
/// certificate's 30-day lifetime.
const GRACE_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_hours(30 * 24);

/// Returns the progress of the latest cluster key rotation.
#[utoipa::path(get, path = "/v1/rotation", responses((status = 200, body = RotationView)))]
pub(super) async fn get_rotation(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<RotationView> {
    rotation_view(&context).await
}

/// Rotates the cluster key. The old key expires once all nodes have the new key, or after the grace
/// period.
#[utoipa::path(post, path = "/v1/rotation", request_body = RotationSpec, responses((status = 200, body = RotationView)))]
pub(super) async fn rotate(
    State(context): ApiState,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<RotationView> {
    let RotationSpec { grace_ms, force } = document.read()?;
    let grace = grace_ms.map_or(GRACE, Duration::from_millis);
    if !GRACE_RANGE.contains(&grace) {
        return Err(ApiError::invalid(
            "the grace period must be between 5s and 30d",
        ));
    }
    if !force {
        require_quorum(&context).await?;
    }

    let secret = Secret::generate().map_err(ApiError::internal)?;
    context
        .edit(keyring::rotate(
            context.catalog.cluster_key.own,
            *secret.as_bytes(),
            grace,
        ))
        .await?;
    rotation_view(&context).await
}

/// Keeps a minority partition from rotating. Once the old key had expired there, the two sides could
/// never authenticate each other again, and both would keep running.
async fn require_quorum(context: &ApiContext) -> Result<(), ApiError> {
    let cluster = &context.cluster;
    // An empty request serves as a ping, because membership notices a partition only after seconds.
    let ping = GetEpochs([].into());
    let responses = cluster.gather_all(&ping).await.responses;
    let members = cluster.members.load().known.members(context.view.me());
    if is_majority(&responses.into_keys().collect(), &members) {
        return Ok(());
    }

    let message = format!(
        "no quorum: a key rotation needs a majority of the {} nodes to be reachable",
        members.len()
    );
    let hint = "start the offline nodes, or remove lost nodes with `maelctl node rm`. Use --force \
                only if the offline nodes are powered off; if they are still running, the cluster \
                can split permanently";
    Err(ApiError::conflict(message).hint(hint))
}

async fn rotation_view(context: &ApiContext) -> ApiResult<RotationView> {
    let nodes = all_nodes(context).await?;
    let keyring = context.catalog.cluster_key.keyring.borrow().clone();
    let waiting = nodes
        .into_iter()
        .filter(|node| node.secret != Some(keyring.newest().id()));
    Ok(Json(RotationView {
        number: keyring.newest().number,
        deadline: keyring.deadline().map(rfc3339),
        waiting_for: waiting.map(|node| node.name).collect(),
        exposed: exposed::secrets(&context.catalog),
    }))
}
