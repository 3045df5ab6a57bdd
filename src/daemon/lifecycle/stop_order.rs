//! Stops a node's instances in reverse dependency order, so that a client can use its services
//! during its grace period.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_node::ComponentDefinitions as _;
use tokio_util::sync::CancellationToken;

use crate::agent::Agent;
use crate::agent::task::{Message, StopScope};

/// Time after which all remaining components stop together. Covers a worker's default grace period,
/// and is part of `TimeoutStopSec` in the systemd unit.
const ORDERING_TIMEOUT: Duration = Duration::from_secs(70);

/// Stops each running component once its clients have exited. Until then it serves as usual.
pub(crate) async fn stop_in_order(agent: &Agent) {
    let mut running = agent.statuses(None).await.unwrap_or_default();
    running.retain(|status| !status.instances.is_empty());
    let running: Vec<_> = running.into_iter().map(|status| status.component).collect();
    let order = agent.context.catalog.stop_order(&running);

    let stopped = running
        .into_iter()
        .map(|name| (name, CancellationToken::new()));
    let stopped = &stopped.collect::<BTreeMap<_, _>>();

    let stops = order.into_iter().map(|(component, clients)| async move {
        let clients_stopped = async {
            for client in clients {
                stopped[&client].cancelled().await;
            }
        };
        if tokio::time::timeout(ORDERING_TIMEOUT, clients_stopped)
            .await
            .is_err()
        {
            tracing::info!(%component, "timed out waiting for dependent components to stop; stopping the component anyway");
        }

        stop(agent, StopScope::Component(component.clone())).await;
        stopped[&component].cancel();
    });
    join_all(stops).await;
}

/// Stops instances and waits until they have exited.
pub(crate) async fn stop(agent: &Agent, scope: StopScope) {
    agent.ask(|done| Message::Stop(scope, done)).await;
}
