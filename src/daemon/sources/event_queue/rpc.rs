//! RPCs of the embedded queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::EventQueue;
use crate::base::id::ComponentName;
use crate::daemon::cluster::rpc::{Rpc, RpcResult};
use crate::registry::catalog::Catalog;
use crate::registry::rows::queued_events::EventKey;

/// Returns those of the caller's events that the node does not have. The others are on its disk,
/// because replicated rows enter the catalog only after their commit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindMissingEvents(pub(crate) Vec<EventKey>);

impl Rpc for FindMissingEvents {
    const METHOD: &'static str = "find_missing_events";
    type Response = Vec<EventKey>;
    type State = Catalog;

    async fn handle(mut self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        let definitions = catalog.read();
        self.0
            .retain(|key| !definitions.queued_events.contains(key));
        Ok(self.0)
    }
}

/// Returns the number of events that the node is delivering to each component.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CountDeliveries;

impl Rpc for CountDeliveries {
    const METHOD: &'static str = "count_deliveries";
    type Response = BTreeMap<ComponentName, u64>;
    type State = EventQueue;

    async fn handle(self, queue: Arc<EventQueue>) -> RpcResult<Self> {
        let claims = queue.claims.lock();
        Ok(claims
            .iter()
            .map(|(name, events)| (name.clone(), events.len() as u64))
            .collect())
    }
}
