//! Removes the retained containers that a release, a removal, a move or a restore has made obsolete.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_runtime::RuntimeError;

use crate::agent::Agent;
use crate::context::controller::{BoxError, LocalController};

/// A pass that finds nothing does not call the runtime.
const INTERVAL: Duration = Duration::from_secs(1);

impl Agent {
    /// Removes each stopped container, unless its service belongs on this node and ran it last.
    pub(crate) async fn collect_containers(&self) -> Result<(), RuntimeError> {
        let runtime = &self.context.runtime;
        let me = self.context.me.node;
        let mut containers = runtime.retained();
        // The node task takes a component that it cannot parse for removed.
        let catalog = &self.context.catalog;
        containers.retain(|container| !catalog.read().is_unreadable(&container.id.component()));
        if containers.is_empty() {
            return Ok(());
        }

        let obsolete = self.inspect(move |node| {
            containers.retain(|container| {
                let service = node.instances().get(&container.id.component());
                !service.is_some_and(|service| {
                    let home = service.component().home.as_ref();
                    home.is_none_or(|home| home.node == me)
                        && service.needs_container(&container.id)
                })
            });
            containers
        });

        // One failure must not keep the other containers.
        let mut result = Ok(());
        for container in obsolete.await.unwrap_or_default() {
            let instance = container.id.clone();
            let removed = runtime.collect(container).await;
            if removed.is_ok() {
                tracing::debug!(%instance, "removed a stopped container, because it is obsolete");
            }
            result = result.and(removed);
        }
        result
    }
}

pub(crate) struct ContainerController(pub(crate) Arc<Agent>);

impl LocalController for ContainerController {
    const NAME: &str = "containers";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        Ok(self.0.collect_containers().await?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
