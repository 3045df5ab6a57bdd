//! Handlers for restoring volumes. Any node plans and authorizes a request,
//! and forwards it to the node that executes it.

use std::collections::BTreeSet;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, ErrorCode, OperationView, RestorePlan, RestoreQuery, RestoreSelector, RestoreStep,
    VolumeContent,
};
use maelstrom_admin::server::{Json, JsonBody, Query};
use maelstrom_base::id::NodeId;
use maelstrom_model::component::check_volume_name;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;
use maelstrom_registry::rows::owners;

use super::access::Caller;
use super::nodes::find_node;
use super::snapshots::await_restart;
use super::{ApiContext, ApiResult, ApiState};
use crate::volumes::restore::plan::survey_and_plan;
use crate::volumes::snapshots::rpc::{RestoreOptions, StartRestore};

const CLONE_PROJECT: &str = "clone the data of a project";

/// Plans a restore without changing anything.
#[utoipa::path(
    post,
    path = "/v1/restores/plan",
    request_body = RestoreSelector,
    responses((status = 200, body = RestorePlan))
)]
pub(super) async fn plan_restore(
    State(context): ApiState,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<RestorePlan> {
    let selector: RestoreSelector = document.read()?;
    authorize_force(selector.force)?;
    if selector.project.is_some() && selector.clone_as.is_some() {
        Caller::current()?.require_admin(CLONE_PROJECT)?;
    }
    for name in selector.volumes.iter().chain(&selector.clone_as) {
        validate_name(name)?;
        context.may_change_volume(name)?;
    }

    await_restart(&context, None).await?;
    let target = match &selector.node {
        Some(name) => Some(resolve_node(&context, name).await?),
        None => None,
    };

    let plan = survey_and_plan(&context, &selector, target, None).await?;
    for step in &plan.steps {
        authorize_step(&context, step)?;
    }
    Ok(Json(plan))
}

/// Starts one step of a restore plan in the background. The operation ends when the data is in
/// place, which is before the components are ready.
#[utoipa::path(
    post,
    path = "/v1/restores",
    params(RestoreQuery),
    request_body = RestoreStep,
    responses((status = 200, body = OperationView))
)]
pub(super) async fn start_restore(
    State(context): ApiState,
    Query(RestoreQuery { force, no_snapshot }): Query<RestoreQuery>,
    document: JsonBody,
) -> ApiResult<OperationView> {
    let step: RestoreStep = document.read()?;
    let names: BTreeSet<_> = step.volumes.iter().map(|volume| &volume.name).collect();
    if names.is_empty() || names.len() != step.volumes.len() {
        return Err(ApiError::invalid(
            "`volumes` must be a non-empty list without duplicates",
        ));
    }

    authorize_force(force)?;
    authorize_step(&context, &step)?;
    let node = parse_node_id(&step.node_id)?;
    await_restart(&context, None).await?;

    for target in &step.volumes {
        if let VolumeContent::Snapshot { volume, .. } = &target.content
            && *volume != target.name
        {
            let edit = owners::inherit(target.name.clone(), volume.clone());
            context.edit(edit).await?;
        }
    }

    let options = RestoreOptions {
        force,
        no_snapshot,
        failover: None,
    };
    let request = StartRestore { step, options };
    let started = context
        .cluster
        .call(node, &request)
        .await
        .map_err(|error| {
            let message = format!("node {}: {error}", context.cluster.name(node));
            ApiError::new(ErrorCode::Timeout, message).hint("the restore can be safely retried")
        })??;

    for volume in request.step.volumes {
        let subject = Subject::Volume(volume.name);
        context
            .event_log
            .note(EventKind::Action, subject, None, "a restore was started");
    }
    Ok(Json(started))
}

fn authorize_force(force: bool) -> Result<(), ApiError> {
    if force {
        Caller::current()?.require_admin("restore without a quorum")?;
    }
    Ok(())
}

fn authorize_step(context: &ApiContext, step: &RestoreStep) -> Result<(), ApiError> {
    if step.cloned_as.is_some() {
        Caller::current()?.require_admin(CLONE_PROJECT)?;
    }
    for target in &step.volumes {
        validate_name(&target.name)?;
        context.may_change_volume(&target.name)?;
        if let VolumeContent::Snapshot { volume, .. } = &target.content
            && *volume != target.name
        {
            context.may_change_volume(volume)?;
        }
    }
    Ok(())
}

fn validate_name(name: &str) -> Result<(), ApiError> {
    let invalid = |error| ApiError::invalid(format!("volume {name:.80} {error}"));
    check_volume_name(name).map(drop).map_err(invalid)
}

pub(super) async fn resolve_node(context: &ApiContext, name: &str) -> Result<NodeId, ApiError> {
    let name = name
        .parse()
        .map_err(|error| ApiError::invalid(format!("node: {error}")))?;
    parse_node_id(&find_node(context, &name).await?.0.id)
}

fn parse_node_id(id: &str) -> Result<NodeId, ApiError> {
    id.parse()
        .map_err(|_| ApiError::invalid("node_id: invalid node ID"))
}
