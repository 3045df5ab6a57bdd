//! Handlers that report the progress of a rollout, and start an instance to test it.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use maelstrom_admin::api::RolloutView;
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::ComponentName;

use super::{ApiContext, ApiResult, ApiState};
use crate::agent::warm_up::PREWARM_TIMEOUT;
use crate::releases::status;

/// Returns a component's rollout progress.
#[utoipa::path(
    get,
    path = "/v1/components/{name}/rollout",
    responses((status = 200, body = RolloutView))
)]
pub(super) async fn get_rollout(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<RolloutView> {
    context.rollout(&name).await
}

/// Starts an instance if the component has none, without waiting for readiness. If its project is
/// asleep, this wakes it, and waits for up to ten seconds.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/start",
    responses((status = 200, body = RolloutView))
)]
pub(super) async fn start_component(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<RolloutView> {
    let view = context.rollout(&name).await?;
    let component = context.agent.event_sender.component(&name);
    let is_asleep = component.is_some_and(|it| context.view.status().is_asleep(&it));

    let agent = Arc::clone(&context.agent);
    let start = maelstrom_io::telemetry::spawn("requested start", async move {
        if let Err(problem) = agent.warm(&name, PREWARM_TIMEOUT).await {
            tracing::info!(component = %name, %problem, "failed to start the component");
        }
    });

    if is_asleep {
        // Until its wake has begun, the rollout of a sleeping component looks done.
        _ = tokio::time::timeout(Duration::from_secs(10), start).await;
    }
    Ok(view)
}

impl ApiContext {
    async fn rollout(&self, name: &ComponentName) -> ApiResult<RolloutView> {
        let counters = super::instances::counters(self, name).await;
        let view = status::rollout(self, name, &counters);
        view.map(Json).ok_or_else(|| self.unknown_component(name))
    }
}
