//! RPCs of the release controller.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_catalog::Catalog;
use serde::{Deserialize, Serialize};

use crate::agent::Agent;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};

/// Returns the release that locks these components in the node's replica.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetLockHolder(pub(crate) BTreeSet<ComponentName>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LockHolder {
    pub(crate) release: u64,
    /// Whether the node has the results of all of the release's snapshots.
    pub(crate) has_snapshots: bool,
}

impl Rpc for GetLockHolder {
    const METHOD: &'static str = "get_lock_holder";
    type Response = Option<LockHolder>;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        let definitions = catalog.read();
        let holder = definitions.projects.lock_holder(&self.0);
        Ok(holder.map(|(_, project)| LockHolder {
            release: project.release.id,
            has_snapshots: project.release.next_snapshot().is_none(),
        }))
    }
}

/// Returns whether the node knows that a component is stopped or removed, and has no instance left.
/// The node status is not enough, because it lags behind and is empty after a restart.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HasStopped(pub(crate) ComponentName);

impl Rpc for HasStopped {
    const METHOD: &'static str = "has_stopped";
    type Response = bool;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        if is_enabled(&agent.context.catalog, &self.0) {
            return Ok(false);
        }
        let statuses = agent
            .statuses(Some(self.0))
            .await
            .ok_or(RpcError::Stopping)?;
        // A removal is over only once its containers are gone. Their controller retries a failure.
        _ = agent.collect_containers().await;
        Ok(statuses.iter().all(|status| status.instances.is_empty()))
    }
}

/// Whether a component exists and is not stopped.
pub(super) fn is_enabled(catalog: &Catalog, name: &ComponentName) -> bool {
    let definitions = catalog.read();
    definitions
        .component(name)
        .is_some_and(|entry| !entry.value.overrides.is_stopped)
}
