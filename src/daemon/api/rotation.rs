//! Starts a rotation of the cluster secret, and reports its progress.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;

use super::nodes::all_nodes;
use super::{ApiContext, ApiResult, Context};
use crate::admin::api::{ApiError, ErrorCode, RotationSpec, RotationView, rfc3339};
use crate::admin::server::{Json, JsonBody, Query};
use crate::daemon::volumes::fencing::GetEpochs;
use crate::model::volume_restore::is_majority;
use crate::pki::keyring::GRACE;
use crate::registry::rows::alerts::AlertRows;
use crate::registry::rows::offsite::{OffsiteRows, RowName};
use crate::registry::rows::settings::SettingRows;
use crate::registry::rows::{Rows as _, certificates, keyring};
use crate::registry::secrets::row_of;
use crate::transport::token::Secret;

/// Allowed grace periods: long enough for live nodes to receive the new secret, and at most a node
/// certificate's 30-day lifetime.
const GRACE_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_hours(30 * 24);

/// Returns the progress of the latest cluster key rotation.
#[utoipa::path(get, path = "/v1/rotation", responses((status = 200, body = RotationView)))]
pub(super) async fn get_rotation(State(context): Context, _: Query<()>) -> ApiResult<RotationView> {
    rotation_view(&context).await
}

/// Rotates the cluster key. The old key expires once all nodes have the new key, or after the grace
/// period.
#[utoipa::path(post, path = "/v1/rotation", request_body = RotationSpec, responses((status = 200, body = RotationView)))]
pub(super) async fn rotate(
    State(context): Context,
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
    let nodes = all_nodes(&context).await?;
    if let Some(old) = nodes
        .iter()
        .find(|node| node.answered && node.secret.is_none())
    {
        let message = format!(
            "node {} runs a version that does not support key rotation",
            old.name
        );
        return Err(ApiError::new(ErrorCode::Conflict, message).hint("upgrade that node first"));
    }
    if !force {
        require_quorum(&context).await?;
    }
    let secret = Secret::generate()
        .map_err(|error| ApiError::new(ErrorCode::Internal, error.to_string()))?;
    context
        .edit(keyring::rotate(Arc::clone(&context.catalog), secret, grace))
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
    Err(ApiError::new(ErrorCode::Conflict, message).hint(hint))
}

async fn rotation_view(context: &ApiContext) -> ApiResult<RotationView> {
    let nodes = all_nodes(context).await?;
    let (key, definitions) = (&context.catalog.cluster_key, context.catalog.read());
    let keyring = key.keyring.borrow().clone();
    let waiting = nodes
        .into_iter()
        .filter(|node| node.secret != Some(keyring.newest().id()));
    let settings = definitions.settings.iter().filter(|(name, setting)| {
        let both = SettingRows::key(&name.row_name()).ok().zip(setting.row());
        both.is_some_and(|(row_key, row)| key.is_exposed(&row_key, row))
    });
    let own = definitions
        .certificates
        .0
        .iter()
        .filter(|(name, one)| one.is_own() && certificates::is_exposed(key, name, one));
    let alerts = definitions.alerts.0.iter().filter(|(name, one)| {
        AlertRows::key(name).is_ok_and(|row_key| key.is_exposed(&row_key, &one.value))
    });
    let logins = definitions
        .components()
        .filter(|one| context.catalog.is_login_exposed(&one.value));
    let offsite = definitions.offsite.config.iter().filter(|config| {
        OffsiteRows::key(&RowName::Config)
            .is_ok_and(|row_key| key.is_exposed(&row_key, &row_of(&config.sealed)))
    });
    let exposed = (settings.map(|(name, _)| name.to_string()))
        .chain(own.map(|(name, _)| format!("the key of certificate {name}")))
        .chain(alerts.map(|(name, _)| format!("the URL of alert {name}")))
        .chain(offsite.map(|_| "the password and credentials of the off-site backup".to_owned()))
        .chain(logins.map(|one| format!("the registry password of component {}", one.value.name)));
    Ok(Json(RotationView {
        number: keyring.newest().number,
        deadline: keyring.deadline().map(rfc3339),
        waiting_for: waiting.map(|node| node.name).collect(),
        exposed: exposed.collect(),
    }))
}
