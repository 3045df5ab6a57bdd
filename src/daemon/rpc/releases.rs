//! RPCs of the release controller.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Rpc, RpcResult};
use crate::base::id::ComponentName;
use crate::registry::catalog::Catalog;

/// Returns the ID of the release that locks these components in the node's replica.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetLockHolder(pub(crate) BTreeSet<ComponentName>);

impl Rpc for GetLockHolder {
    const METHOD: &'static str = "get_lock_holder";
    type Response = Option<u64>;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        let definitions = catalog.read();
        let holder = definitions.projects.lock_holder(&self.0);
        Ok(holder.map(|(_, project)| project.release.id))
    }
}
