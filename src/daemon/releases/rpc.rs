//! RPCs of the release controller.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_registry::catalog::Catalog;
use serde::{Deserialize, Serialize};

use crate::cluster::rpc::{Rpc, RpcResult};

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
