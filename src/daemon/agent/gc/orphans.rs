//! Cleans up instances left on this machine by removed nodes. A node that loses its data directory
//! rejoins with a new id, orphaning its old instances.
//!
//! The runtime performs the removal.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::NodeId;
use tokio::sync::watch;

use crate::context::Context;
use crate::context::controller::{BoxError, LocalController};

pub(crate) struct OrphanController {
    context: Arc<Context>,
    removed: watch::Receiver<BTreeSet<NodeId>>,
}

impl OrphanController {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: Arc::clone(context),
            removed: context.catalog.removed.subscribe(),
        }
    }
}

impl LocalController for OrphanController {
    const NAME: &str = "orphans";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let removed = self.removed.borrow_and_update().clone();
        Ok(self.context.runtime.remove_left_by(&removed).await?)
    }

    async fn wait(&mut self) {
        if self.removed.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
