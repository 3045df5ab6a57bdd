//! Cleans up instances left on this machine by removed nodes. A node that loses its data directory
//! rejoins with a new id, orphaning its old instances.
//!
//! The runtime performs the removal.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;

use crate::base::id::NodeId;
use crate::daemon::agent::Services;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::runtime::Runtime;

pub(crate) struct OrphanController {
    runtime: Arc<dyn Runtime>,
    removed: watch::Receiver<BTreeSet<NodeId>>,
}

impl OrphanController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            runtime: Arc::clone(&services.runtime),
            removed: services.catalog.removed.subscribe(),
        }
    }
}

impl Controller for OrphanController {
    const NAME: &str = "orphans";
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let removed = self.removed.borrow_and_update().clone();
        Ok(self.runtime.remove_left_by(&removed).await?)
    }

    async fn wait(&mut self) {
        if self.removed.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
