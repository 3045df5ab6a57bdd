//! Applies the name and labels that operators have set to this node's status.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use super::Services;
use super::task::{Message, NodeInfoUpdate};
use crate::admin::api::NodeChange;
use crate::base::id::NodeId;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::registry::catalog::Catalog;

pub(crate) struct LabelController {
    node: NodeId,
    catalog: Arc<Catalog>,
    changes: watch::Receiver<u64>,
    messages: mpsc::Sender<Message>,
    applied: Option<NodeChange>,
}

impl LabelController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            node: services.me.node,
            catalog: Arc::clone(&services.catalog),
            changes: services.catalog.changes(),
            messages: services.messages.clone(),
            applied: None,
        }
    }
}

impl Controller for LabelController {
    const NAME: &str = "labels";
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let change = self.catalog.read().node_labels.0.get(&self.node).cloned();
        if let Some(change) = change.filter(|change| self.applied.as_ref() != Some(change)) {
            self.applied = Some(change.clone());
            let apply = NodeInfoUpdate(Box::new(move |info| {
                change.apply(&mut info.name, &mut info.labels)
            }));
            let _ = self.messages.send(Message::UpdateInfo(apply)).await;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        let _ = self.changes.changed().await;
    }
}
