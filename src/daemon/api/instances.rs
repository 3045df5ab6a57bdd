//! Handlers for listing and terminating instances across the cluster, and for explaining their
//! placement.

use std::collections::BTreeMap;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, ComponentQuery, InstanceView, List, NodePlacementView, PlacementPlanView,
};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId, NodeName};
use maelstrom_node::status::ComponentCounters;
use maelstrom_placement::NodeVerdict;

use super::{ApiContext, ApiResult, ApiState, stopping};
use crate::agent::rpc::{GetCounters, ListInstances, StopInstance};
use crate::cluster::rpc::client::PartialResult;

/// Lists instances, optionally filtered by component.
#[utoipa::path(
    get,
    path = "/v1/instances",
    params(ComponentQuery),
    responses((status = 200, body = List<InstanceView>))
)]
pub(super) async fn list_instances(
    State(context): ApiState,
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
    State(context): ApiState,
    Name(instance): Name<InstanceId>,
    _: Query<()>,
) -> ApiResult<InstanceView> {
    let PartialResult { responses, missing } = gather(&context, None).await;
    let found = responses.iter().find_map(|(node, views)| {
        Some((
            *node,
            views.iter().find(|view| view.id == instance.as_str())?,
        ))
    });
    let Some((node, found)) = found else {
        let known = responses.values().flatten().map(|view| view.id.as_str());
        let error = ApiError::not_found("instance", instance.as_str(), known);
        return Err(error.note_missing(&context.cluster.names(&missing)));
    };

    if context
        .cluster
        .call(node, &StopInstance(instance))
        .await
        .is_err()
    {
        let message = format!("node {} did not respond", found.node);
        let error = ApiError::unavailable(message);
        return Err(error.hint("check the node's status and version with `maelctl node ls`"));
    }
    Ok(Json(found.clone()))
}

/// Collects the instances of one component, or of all, from the nodes that host any.
async fn gather(
    context: &ApiContext,
    component: Option<ComponentName>,
) -> PartialResult<Vec<InstanceView>> {
    let nodes = {
        let status = context.view.status();
        let is_wanted =
            |name: &ComponentName| component.as_ref().is_none_or(|wanted| wanted == name);
        let loads = status.loads.iter().filter(|(name, _)| is_wanted(name));
        let hosts = loads.flat_map(|(_, loads)| loads.keys().copied());
        hosts.chain([context.me.node]).collect()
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

/// Explains the scaling and placement decisions for a component.
#[utoipa::path(
    get,
    path = "/v1/components/{name}/explain",
    responses((status = 200, body = PlacementPlanView))
)]
pub(super) async fn explain_component(
    State(context): ApiState,
    Name(component): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<PlacementPlanView> {
    let name = component.clone();
    let plan = context
        .agent
        .inspect(move |node| (node.explain(&name), node.owner(&name)));
    let (explanation, owner) = plan.await.ok_or_else(stopping)?;
    let explanation = explanation.ok_or_else(|| context.unknown_component(&component))?;

    let (instances, counters) = tokio::join!(
        gather(&context, Some(component.clone())),
        counters(&context, &component)
    );
    let connections = instances
        .responses
        .values()
        .flatten()
        .map(|instance| instance.connections)
        .fold(0, u32::saturating_add);

    let counted_by = owner.map(|owner| context.view.status().node_name(owner));
    let reason = if context.catalog.read().overrides.of(&component).is_stopped {
        format!("the component is stopped; start it with `maelctl start {component}`")
    } else if let Some(project) = context
        .catalog
        .read()
        .component(&component)
        .and_then(|it| it.value.sleeps_with().cloned())
    {
        format!(
            "{}; the minimum also runs while project {project} is awake",
            explanation.because
        )
    } else {
        explanation.because.to_string()
    };

    let status = context.view.status();
    let loads = status.loads.get(&component);
    let names: Vec<NodeName> = explanation
        .nodes
        .iter()
        .map(|verdict| verdict.name.clone())
        .collect();
    let node = |verdict: NodeVerdict| {
        let is_shared = names.iter().filter(|name| **name == verdict.name).count() > 1;
        let load = loads
            .and_then(|loads| loads.get(&verdict.node))
            .cloned()
            .unwrap_or_default();
        NodePlacementView {
            node: if is_shared {
                format!("{} ({})", verdict.name, verdict.node)
            } else {
                verdict.name.to_string()
            },
            rank: verdict.rank,
            planned: verdict.instances,
            ready: load.ready,
            coming: load.starting,
            events: counters
                .get(&verdict.node)
                .map_or(0, |counters| counters.events),
            refused: verdict.refusal.map(|rejection| rejection.to_string()),
            waits_for: load.waits_for,
        }
    };

    Ok(Json(PlacementPlanView {
        component: component.to_string(),
        wanted: explanation.wanted,
        why: reason,
        unplaced: explanation.unplaced,
        counted_by,
        connections,
        nodes: explanation.nodes.into_iter().map(node).collect(),
    }))
}
