//! Removes the Docker networks of projects that have left this node.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_runtime::docker::{NetworkOwner, ProjectNetworks};
use tokio::sync::watch;

use crate::context::Context;
use crate::context::controller::{BoxError, LocalController};

/// Minimum time between two passes, which bounds the load on Docker while definitions change.
const MIN_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct NetworkController {
    context: Arc<Context>,
    networks: ProjectNetworks,
    changes: watch::Receiver<u64>,
    /// Whether an unneeded network is left, usually because its containers are still stopping.
    is_pending: bool,
}

impl NetworkController {
    /// `None` if the runtime has no networks.
    pub(crate) fn new(context: &Arc<Context>) -> Option<Self> {
        Some(Self {
            context: Arc::clone(context),
            networks: context.runtime.networks()?,
            changes: context.catalog.changes(),
            is_pending: false,
        })
    }

    /// A network stays while its services are stopped, because their containers refer to its ID.
    fn is_needed(&self, owner: &NetworkOwner) -> bool {
        let me = self.context.me.node;
        let catalog = &self.context.catalog;
        if owner.node != me {
            // Nodes can share an engine.
            return !catalog.removed.borrow().contains(&owner.node);
        }

        // This node may be about to take the project back.
        let row = catalog.read().project_nodes.get(&owner.project).cloned();
        if row.is_some_and(|row| row.awaits(me)) {
            return true;
        }

        let members = catalog.read().colocated_services(&owner.project);
        if catalog.read().require_collectable().is_err() {
            return true;
        }

        members.iter().any(|member| {
            member.home.as_ref().is_none_or(|home| home.node == me)
                && member
                    .endpoints()
                    .iter()
                    .any(|endpoint| endpoint.network == owner.network)
        })
    }
}

impl LocalController for NetworkController {
    const NAME: &str = "networks";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let is_done = self.networks.retain(|owner| self.is_needed(owner)).await;
        self.is_pending = !is_done;
        Ok(())
    }

    async fn wait(&mut self) {
        if !self.is_pending && self.changes.changed().await.is_err() {
            std::future::pending().await
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}
