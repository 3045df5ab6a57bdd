//! Applies the name and labels that operators have set to this node's status.

use std::sync::Arc;

use maelstrom_admin::api::NodeChange;
use tokio::sync::watch;

use super::Agent;
use crate::context::controller::{BoxError, LocalController};

pub(crate) struct LabelController {
    agent: Arc<Agent>,
    changes: watch::Receiver<u64>,
    applied: Option<NodeChange>,
}

impl LabelController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            changes: agent.context.catalog.changes(),
            applied: None,
        }
    }
}

impl LocalController for LabelController {
    const NAME: &str = "labels";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let context = &self.agent.context;
        let change = context
            .catalog
            .read()
            .node_labels
            .0
            .get(&context.me.node)
            .cloned();

        if let Some(change) = change.filter(|change| self.applied.as_ref() != Some(change)) {
            self.applied = Some(change.clone());
            self.agent
                .update_info(move |info| change.apply(&mut info.name, &mut info.labels))
                .await;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        let _ = self.changes.changed().await;
    }
}
