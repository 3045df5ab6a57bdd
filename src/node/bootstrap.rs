//! Decides when uninitialized nodes bootstrap a new cluster instead of waiting for an existing one.
//!
//! An unresponsive node may be a member of an existing cluster, so the decision is unanimous and
//! has no timeout: every known node, and every seed of those nodes, must report that it belongs to
//! no cluster. Then the seed with the lowest ID creates the cluster, and the others join it as
//! usual.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// A node's progress towards cluster membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinState {
    /// The node belongs to no cluster yet, and has no seed nodes or cannot reach all of them.
    Searching,
    /// The node belongs to no cluster yet, and has reached all of these seed nodes.
    SeedsReached(BTreeSet<NodeId>),
    /// The node has created the cluster or contacted one of its members.
    Member,
}

/// The latest join state of each node, including this one.
#[derive(Debug, Default)]
pub(super) struct BootstrapTracker(BTreeMap<NodeId, JoinState>);

impl BootstrapTracker {
    pub(super) fn handle_state(&mut self, node: NodeId, state: JoinState) {
        self.0.insert(node, state);
    }

    pub(super) fn state(&self, node: NodeId) -> JoinState {
        self.0.get(&node).cloned().unwrap_or(JoinState::Searching)
    }

    /// The node that creates the cluster, if that is safe. `known` includes this node.
    pub(super) fn founder(&self, known: &BTreeSet<NodeId>) -> Option<NodeId> {
        let mut all_seeds = BTreeSet::new();
        for node in known {
            let JoinState::SeedsReached(seeds) = self.0.get(node)? else {
                return None;
            };
            all_seeds.extend(seeds);
        }

        if all_seeds.is_subset(known) {
            all_seeds.first().copied()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reached(seeds: &[u64]) -> JoinState {
        JoinState::SeedsReached(seeds.iter().copied().map(NodeId).collect())
    }

    /// Returns which of nodes 1 to 3 bootstraps the cluster, given the join state of node 3. Nodes
    /// 1 and 2 have each other as seeds.
    fn founder(third: Option<JoinState>) -> Option<NodeId> {
        let states = [reached(&[2]), reached(&[1])].into_iter().chain(third);
        BootstrapTracker((1..).map(NodeId).zip(states).collect())
            .founder(&[1, 2, 3].map(NodeId).into())
    }

    #[test]
    fn a_cluster_is_created_only_if_all_nodes_and_their_seeds_are_empty() {
        assert_eq!(founder(Some(reached(&[2]))), Some(NodeId(1)));
        assert_eq!(founder(None), None);
        for third in [JoinState::Searching, JoinState::Member, reached(&[2, 4])] {
            assert_eq!(founder(Some(third.clone())), None, "{third:?}");
        }
    }

    #[test]
    fn a_node_that_is_no_seed_does_not_change_the_founder() {
        let nodes = [1, 2, 3].map(NodeId);
        let bootstrap = BootstrapTracker(nodes.map(|node| (node, reached(&[2, 3]))).into());
        assert_eq!(bootstrap.founder(&nodes.into()), Some(NodeId(2)));
    }
}
