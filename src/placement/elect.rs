//! Elects the owners of components and of event source partitions.
//!
//! The first eligible node in a [`Key`]'s rendezvous order wins, so nodes agree without messages.
//! While cluster views differ, two nodes may both consider themselves elected. That is harmless for
//! desired counts, which are absolute and last-writer-wins. Work that must not be duplicated also
//! needs a claim or an orderly handover.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use maelstrom_base::id::{ComponentName, NodeId, SourceName};

use super::rendezvous::{InverseWeight, Key, elected};
use super::view::{Node, NodeMode};

/// A live node that takes part in an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    pub id: NodeId,
    pub weight: NonZeroU32,
    /// Whether the node is neither cordoned nor draining.
    pub is_active: bool,
    /// Whether the node's disk is full or unresponsive.
    pub lacks_disk: bool,
}

impl Candidate {
    /// An active candidate with weight 1 and a writable disk.
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            weight: NonZeroU32::MIN,
            is_active: true,
            lacks_disk: false,
        }
    }

    /// Converts a node to an election candidate. Returns `None` unless the node is live.
    pub(super) fn of((id, node): (&NodeId, &Node)) -> Option<Self> {
        node.presence.can_act().then_some(Self {
            id: *id,
            weight: node.weight,
            is_active: node.mode == NodeMode::Active,
            lacks_disk: node.lacks_disk,
        })
    }
}

/// Elects by rendezvous hashing, preferring a writable disk and then an active node.
///
/// These are preferences rather than requirements so that there always is a leader: a single node
/// must still scale its components and report its own full disk.
pub fn leader(key: &Key, candidates: impl IntoIterator<Item = Candidate>) -> Option<NodeId> {
    let rank = |node: &Candidate| {
        let cost = key.cost(node.id, InverseWeight::of(node.weight));
        (node.lacks_disk, !node.is_active, cost, node.id)
    };
    candidates.into_iter().min_by_key(rank).map(|node| node.id)
}

/// The node that sums up the demand for a component and publishes its desired count. It is the node
/// where the first instance would be placed if all could run it, so most of the demand is local. If
/// no node is active, one that is cordoned or draining is elected.
pub(crate) fn owner(component: &ComponentName, nodes: &BTreeMap<NodeId, Node>) -> Option<NodeId> {
    leader(
        &Key::component(component),
        nodes.iter().filter_map(Candidate::of),
    )
}

/// Elects the node that owns a partition, i.e. polls the queue or fires the schedule. Draining,
/// cordoned and newly started nodes are ineligible. Returns `None` if no node is eligible.
pub(crate) fn poller(
    source: &SourceName,
    partition: u32,
    nodes: &BTreeMap<NodeId, Node>,
) -> Option<NodeId> {
    elected(&Key::partition(source, partition), active(nodes))
}

/// The schedulable nodes.
pub fn active(nodes: &BTreeMap<NodeId, Node>) -> impl Iterator<Item = (NodeId, NonZeroU32)> {
    let active = nodes
        .iter()
        .filter(|(_, node)| node.presence.can_act() && node.mode == NodeMode::Active);
    active.map(|(id, node)| (*id, node.weight))
}

#[cfg(test)]
mod tests {
    use super::super::samples;
    use super::*;
    use crate::NodeLiveness;

    #[test]
    fn partition_moves_only_when_its_owner_leaves_or_is_outranked() {
        let mut nodes: BTreeMap<_, _> = (0..10)
            .map(|n| (NodeId(n), samples::node(n, 1024)))
            .collect();
        let source: SourceName = "orders".parse().expect("a name");
        let all = |nodes: &BTreeMap<_, _>| {
            (0..200)
                .map(|partition| poller(&source, partition, nodes))
                .collect::<Vec<_>>()
        };
        let before = all(&nodes);
        let change: [fn(&mut Node); 4] = [
            |node| node.presence = NodeLiveness::Down,
            |node| node.presence = NodeLiveness::Missing,
            |node| node.mode = NodeMode::Draining,
            |node| node.mode = NodeMode::Cordoned,
        ];
        for change in change {
            let gone = NodeId(3);
            change(nodes.get_mut(&gone).expect("a node"));
            for (was, is) in before.iter().zip(all(&nodes)) {
                assert!(if *was == Some(gone) {
                    is.is_some() && is != *was
                } else {
                    is == *was
                });
            }
            nodes.insert(gone, samples::node(3, 1024));
            assert_eq!(all(&nodes), before);
        }
        nodes.get_mut(&NodeId(3)).expect("a node").presence = NodeLiveness::Suspect;
        assert_eq!(all(&nodes), before, "a suspicion moves nothing");
    }

    #[test]
    fn a_cluster_that_drains_has_owners_but_no_pollers() {
        let mut nodes: BTreeMap<_, _> = (0..3)
            .map(|n| (NodeId(n), samples::node(n, 1024)))
            .collect();
        let first = owner(&samples::name(1), &nodes).expect("an owner");
        nodes
            .values_mut()
            .for_each(|node| node.mode = NodeMode::Draining);
        assert_eq!(owner(&samples::name(1), &nodes), Some(first));
        assert_eq!(poller(&"orders".parse().expect("a name"), 0, &nodes), None);
        nodes.get_mut(&first).expect("a node").presence = NodeLiveness::Down;
        assert!(owner(&samples::name(1), &nodes).is_some_and(|next| next != first));
        assert_eq!(owner(&samples::name(1), &BTreeMap::new()), None);
    }
}
