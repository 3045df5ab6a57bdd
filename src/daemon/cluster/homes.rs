//! Resolves the node binding of a component from the current cluster view.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;

use super::Cluster;
use crate::base::id::NodeId;
use crate::node::ClusterView;
use crate::node::home::Places;

/// Finds homes with what this node knows of the others.
#[derive(Debug, Clone)]
pub(crate) struct HomeFinder {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) cluster: Cluster,
    pub(crate) removed: watch::Receiver<BTreeSet<NodeId>>,
}

impl HomeFinder {
    /// The name of a node, or its ID if that is not known.
    pub(crate) fn name(&self, node: NodeId) -> String {
        let name = self.with(|places| places.name(node));
        name.unwrap_or_else(|| node.to_string())
    }

    /// Calls `find` with what is known of the nodes.
    pub(crate) fn with<T>(&self, find: impl FnOnce(Places<'_>) -> T) -> T {
        let members = self.cluster.members.load();
        find(Places {
            status: &self.view.status(),
            names: &members.names,
            removed: &self.removed.borrow(),
        })
    }
}
