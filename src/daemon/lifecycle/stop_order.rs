//! Stops a node's instances in reverse dependency order, so that a client can use its services
//! during its grace period.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_base::id::ComponentName;
use maelstrom_model::component::Kind;
use maelstrom_registry::rows::Definitions;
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
    let clients = clients_in(&agent.context.catalog.read(), &running);
    let stopped: Vec<_> = running.iter().map(|_| CancellationToken::new()).collect();
    let stopped = &stopped;
    let stops = running.into_iter().zip(clients).enumerate();
    let stops = stops.map(|(index, (component, clients))| async move {
        let clients_stopped = async {
            for client in clients {
                stopped[client].cancelled().await;
            }
        };
        if tokio::time::timeout(ORDERING_TIMEOUT, clients_stopped)
            .await
            .is_err()
        {
            tracing::info!(%component, "timed out waiting for dependent components to stop; stopping the component anyway");
        }
        stop(agent, StopScope::Component(component)).await;
        stopped[index].cancel();
    });
    join_all(stops).await;
}

/// Stops instances and waits until they have exited.
pub(crate) async fn stop(agent: &Agent, scope: StopScope) {
    agent.ask(|done| Message::Stop(scope, done)).await;
}

fn clients_in(definitions: &Definitions, running: &[ComponentName]) -> Vec<Vec<usize>> {
    let uses = |name: &ComponentName| {
        let uses = definitions
            .component(name)
            .into_iter()
            .flat_map(|entry| &entry.value.uses);
        uses.filter_map(|used| definitions.component(&used.component))
            .filter(|used| used.value.kind != Kind::Worker)
            .map(|used| used.value.name.clone())
            .collect()
    };
    clients(running, |name| definitions.depends_on(name), uses)
}

/// For each of `running`, the indices of those that must stop before it. Within a cycle of `uses`,
/// only the acyclic `depends_on` counts.
fn clients<T: Ord + Clone>(
    running: &[T],
    depends_on: impl Fn(&T) -> Vec<T>,
    uses: impl Fn(&T) -> Vec<T>,
) -> Vec<Vec<usize>> {
    let both = |item: &T| [depends_on(item), uses(item)].concat();
    let declared: Vec<_> = running
        .iter()
        .map(|name| reachable(name, &depends_on))
        .collect();
    let used: Vec<_> = running.iter().map(|name| reachable(name, both)).collect();
    let precedes = |client: usize, server: usize| {
        declared[client].contains(&running[server])
            || (used[client].contains(&running[server]) && !used[server].contains(&running[client]))
    };
    let all = || 0..running.len();
    all()
        .map(|server| all().filter(|client| precedes(*client, server)).collect())
        .collect()
}

fn reachable<T: Ord + Clone>(from: &T, edges: impl Fn(&T) -> Vec<T>) -> BTreeSet<T> {
    let mut seen = BTreeSet::new();
    let mut pending = edges(from);
    while let Some(next) = pending.pop() {
        if seen.insert(next.clone()) {
            pending.extend(edges(&next));
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edges(all: &[(u8, u8)]) -> impl Fn(&u8) -> Vec<u8> {
        move |from| {
            all.iter()
                .filter(|edge| edge.0 == *from)
                .map(|edge| edge.1)
                .collect()
        }
    }

    #[test]
    fn order_holds_through_components_on_other_nodes() {
        let found = clients(&[0, 1, 2], edges(&[]), edges(&[(0, 9), (9, 1)]));
        assert_eq!(found, [vec![], vec![0], vec![]]);
    }

    #[test]
    fn a_cycle_stops_together_unless_depends_on_orders_it() {
        let uses = [(0, 0), (0, 1), (1, 0), (1, 2)];
        let found = clients(&[0, 1, 2], edges(&[]), edges(&uses));
        assert_eq!(found, [vec![], vec![], vec![0, 1]]);
        let found = clients(&[0, 1, 2], edges(&[(1, 0)]), edges(&uses));
        assert_eq!(found, [vec![1], vec![], vec![0, 1]]);
    }
}
