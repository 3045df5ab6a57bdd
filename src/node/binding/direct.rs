//! Keeps a project's direct services on one node that can run them. `project.rs` makes the first
//! choice.

use std::collections::BTreeSet;

use maelstrom_base::id::NodeId;
use maelstrom_model::Component;

use super::{NodeChoice, combined_needs};

/// Returns the node to which a project's direct services must move from `current`, or `None` if they
/// stay. Their bindings must be resolved. `live` are the live members of the cluster.
///
/// A project that publishes a port stays even on a dead or draining node. `current` is `None` once
/// an operator has given that node up.
///
/// Each side of a partition may choose a node of its own. [`super::ProjectNode`] settles that later.
pub fn relocate(
    choice: &NodeChoice<'_>,
    current: Option<NodeId>,
    live: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let NodeChoice {
        members,
        placement,
        hosts,
        status,
        ..
    } = choice;

    if members.iter().any(|member| member.anchors_project()) {
        let anchored = members.iter().filter(|member| member.anchors_project());
        let nodes: Vec<_> = anchored
            .filter_map(|member| Some(member.home.as_ref()?.node))
            .collect();
        let is_elsewhere = nodes.iter().all(|node| Some(*node) != current);
        return if is_elsewhere {
            nodes.first().copied()
        } else {
            None
        };
    }

    let needs = combined_needs(members);
    // A node that has just come up is not in the placement summary until its status arrives.
    let stays = |node| {
        members.iter().any(|member| member.uses_node_address())
            || placement
                .keeps(node, &needs)
                .unwrap_or_else(|| live.contains(&node))
                && hosts.get(&node).is_none_or(|host| host.obstacle.is_none())
    };
    if current.is_some_and(stays) {
        return None;
    }

    // A copy from before an earlier choice may still run.
    let is_idle = |node| {
        let mut loads = members.iter().filter_map(|it| status.load(&it.name, node));
        loads.all(|load| load.ready == 0)
    };
    let chosen = choice.choose(
        Some(&members.first()?.name),
        status.nodes.keys().copied(),
        is_idle,
    );
    chosen.ok().filter(|node| Some(*node) != current)
}

/// Whether data, a constraint or an address keeps a project on its node even while that is down.
pub fn is_project_fixed(members: &[&Component]) -> bool {
    members
        .iter()
        .any(|member| member.anchors_project() || member.uses_node_address())
}
