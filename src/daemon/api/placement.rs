//! Handler that explains a component's placement.

use axum::extract::State;
use tokio::sync::oneshot;

use super::{ApiResult, Context, instances, stopping};
use crate::admin::api::{NodePlacementView, PlacementPlanView};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::{ComponentName, NodeName};
use crate::daemon::agent::task::{Message, PlacementPlan};
use crate::placement::NodeVerdict;

/// Explains the scaling and placement decisions for a component.
#[utoipa::path(
    get,
    path = "/v1/components/{name}/plan",
    responses((status = 200, body = PlacementPlanView))
)]
pub(super) async fn get_plan(
    State(context): Context,
    Name(component): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<PlacementPlanView> {
    let (reply, response) = oneshot::channel();
    let query = Message::Explain {
        component: component.clone(),
        reply,
    };
    let sent = context.messages.send(query).await;
    sent.map_err(|_| stopping())?;
    let plan = response.await.map_err(|_| stopping())?;
    let PlacementPlan { explanation, owner } =
        plan.ok_or_else(|| context.unknown_component(&component))?;
    let (instances, counters) = tokio::join!(
        instances::gather(&context, Some(component.clone())),
        instances::counters(&context, &component)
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
    } else {
        explanation.because.to_string()
    };
    let status = context.view.status();
    let loads = status.loads.get(&component);
    let names = explanation.nodes.iter().map(|verdict| verdict.name.clone());
    let names: Vec<NodeName> = names.collect();
    let node = |verdict: NodeVerdict| {
        let is_shared = names.iter().filter(|name| **name == verdict.name).count() > 1;
        let load = loads.and_then(|loads| loads.get(&verdict.node)).cloned();
        let load = load.unwrap_or_default();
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
            events: counters.get(&verdict.node).map_or(0, |one| one.events),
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
