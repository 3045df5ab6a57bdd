//! Handlers for listing and terminating instances across the cluster.

use std::collections::BTreeMap;

use axum::extract::State;

use super::{ApiContext, ApiResult, Context};
use crate::admin::api::{ApiError, ComponentQuery, ErrorCode, InstanceView, List};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::daemon::agent::rpc::{GetCounters, ListInstances, StopInstance};
use crate::daemon::cluster::rpc::client::PartialResult;
use crate::node::status::ComponentCounters;

/// Lists instances, optionally filtered by component.
#[utoipa::path(
    get,
    path = "/v1/instances",
    params(ComponentQuery),
    responses((status = 200, body = List<InstanceView>))
)]
pub(super) async fn list_instances(
    State(context): Context,
    Query(ComponentQuery { component }): Query<ComponentQuery>,
) -> ApiResult<List<InstanceView>> {
    if let Some(name) = &component
        && context.catalog.read().component(name).is_none()
    {
        return Err(context.unknown_component(name));
    }
    let (mut views, missing) = gather(&context, component).await.flatten();
    views.sort_by(|a, b| (&a.component, &a.node, &a.id).cmp(&(&b.component, &b.node, &b.id)));
    Ok(context.partial_list(views, &missing))
}

/// Terminates an instance. A terminated job is not retried.
#[utoipa::path(
    post,
    path = "/v1/instances/{name}/stop",
    responses((status = 200, body = InstanceView))
)]
pub(super) async fn stop_instance(
    State(context): Context,
    Name(instance): Name<InstanceId>,
    _: Query<()>,
) -> ApiResult<InstanceView> {
    let PartialResult { responses, missing } = gather(&context, None).await;
    let found = responses.iter().find_map(|(node, views)| {
        Some((*node, views.iter().find(|one| one.id == instance.as_str())?))
    });
    let Some((node, found)) = found else {
        let known = responses.values().flatten().map(|one| one.id.as_str());
        let error = ApiError::not_found("instance", instance.as_str(), known);
        return Err(context.note_missing(error, &missing));
    };
    if context
        .cluster
        .call(node, &StopInstance(instance))
        .await
        .is_err()
    {
        let message = format!("node {} did not respond", found.node);
        let error = ApiError::new(ErrorCode::Unavailable, message);
        return Err(error.hint("check the node's status and version with `maelctl node ls`"));
    }
    Ok(Json(found.clone()))
}

/// Collects the instances of one component, or of all, from the nodes that host any.
pub(super) async fn gather(
    context: &ApiContext,
    component: Option<ComponentName>,
) -> PartialResult<Vec<InstanceView>> {
    let nodes = {
        let status = context.view.status();
        let is_wanted = |name: &ComponentName| component.as_ref().is_none_or(|one| one == name);
        let loads = status.loads.iter().filter(|(name, _)| is_wanted(name));
        let hosts = loads.flat_map(|(_, loads)| loads.keys().copied());
        hosts.chain([context.node]).collect()
    };
    context
        .cluster
        .gather(nodes, &ListInstances(component))
        .await
}

/// Fetches a component's load counters from the nodes that run it, because only its owner node
/// receives them continuously. Uses the last known values for a node that does not respond.
pub(super) async fn counters(
    context: &ApiContext,
    component: &ComponentName,
) -> BTreeMap<NodeId, ComponentCounters> {
    let hosts = context.view.status().hosts(component).collect();
    let request = GetCounters(component.clone());
    let results = context.cluster.broadcast(hosts, &request).await;
    let status = context.view.status();
    let last_known = |node| status.counters(component, node);
    results
        .into_iter()
        .map(|(node, result)| (node, result.unwrap_or_else(|_| last_known(node))))
        .collect()
}
