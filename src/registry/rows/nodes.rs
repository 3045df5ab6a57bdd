//! The modes of nodes, and which nodes were removed: stored as one row of the registry per node.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Row};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_observe::events::Subject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// Operator-set modes of cordoned and draining nodes.
pub type NodeModes = BTreeMap<NodeId, NodeRow>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeRow {
    /// Whether the node was permanently removed.
    removed: bool,
    /// Removal time. Earlier join tokens are revoked.
    removed_at: Wall,
    pub mode: NodeMode,
    /// Whether a drain keeps instances that no other node can run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_bound: bool,
}

impl NodeRow {
    /// A removal holds even if a newer version has written a mode that this one does not know.
    fn parse(bytes: &[u8]) -> Self {
        let mut doc: Value = serde_json::from_slice(bytes).unwrap_or_default();
        if let Some(mode) = doc.get_mut("mode")
            && NodeMode::deserialize(&*mode).is_err()
        {
            *mode = json!(NodeMode::Cordoned);
        }
        serde_json::from_value(doc).unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub struct NodeRows(BTreeMap<NodeId, NodeRow>);

impl Rows for NodeRows {
    const KIND: Kind = Kind::NODE;
    type Name = NodeId;
    type Value = NodeRow;
    type Stored = NodeRow;

    /// Last writer wins, except that removal is permanent.
    fn read(_: &NodeId, register: &Register) -> Option<NodeRow> {
        let parse = |row: &Row| NodeRow::parse(&row.bytes);
        let rows = register
            .siblings()
            .iter()
            .filter_map(|sibling| sibling.row.as_ref());
        Some(NodeRow {
            removed: rows.clone().any(|row| parse(row).removed),
            removed_at: rows
                .map(|row| parse(row).removed_at)
                .max()
                .unwrap_or_default(),
            ..register.winner().map(parse).unwrap_or_default()
        })
    }

    fn set(definitions: &mut Definitions, node: NodeId, row: Option<NodeRow>) {
        super::set(&mut definitions.nodes.0, node, row);
    }
}

impl NodeRows {
    /// Returns the permanently removed nodes.
    pub fn removed(&self) -> BTreeSet<NodeId> {
        let removed = self.0.iter().filter(|(_, row)| row.removed);
        removed.map(|(node, _)| *node).collect()
    }

    /// When a node was last removed.
    pub fn last_removal(&self) -> Wall {
        self.0
            .values()
            .map(|row| row.removed_at)
            .max()
            .unwrap_or_default()
    }

    /// The modes of all nodes that are not active.
    pub fn modes(&self) -> NodeModes {
        let all = self.0.iter().map(|(node, row)| (*node, *row));
        all.filter(|(_, row)| row.mode != NodeMode::Active)
            .collect()
    }
}

/// Permanently removes a node (`maelctl node rm`). `name` is for the event log.
pub fn remove(node: NodeId, name: String) -> Edit {
    Edit::new(move |_, now| {
        let text =
            "the node cannot rejoin with the same ID, and all existing join tokens are revoked";
        let entry = AuditEntry::new(EventKind::Removed, Subject::Node(name), None, text);
        let write = NodeRows::write(&node, Some(removed_row(now)))?;
        Ok(EditOutcome::of([write]).logged(entry).forced())
    })
}

/// Sets a node's mode. With `keeps_bound`, a drain keeps instances that no other node can run.
pub fn set_mode(node: NodeId, name: String, mode: NodeMode, keeps_bound: bool) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions
            .nodes
            .0
            .get(&node)
            .is_some_and(|row| row.removed)
        {
            let problem = format!("node {node} was removed from the cluster");
            return Err(EditError::Rejected(problem));
        }

        let (kind, text) = match mode {
            NodeMode::Draining if keeps_bound => (
                EventKind::Drain,
                "moving instances to other nodes; those that cannot be rescheduled keep running",
            ),
            NodeMode::Draining => (EventKind::Drain, "moving or stopping all instances"),
            NodeMode::Cordoned => (EventKind::Cordon, "no new instances will be scheduled"),
            NodeMode::Active => (EventKind::Uncordon, "schedulable again"),
        };
        let entry = AuditEntry::new(kind, Subject::Node(name), None, text);
        let write = NodeRows::write(&node, Some(mode_row(mode, keeps_bound)))?;
        Ok(EditOutcome::of([write]).logged(entry))
    })
}

fn removed_row(now: Wall) -> Row {
    json_row(&NodeRow {
        removed: true,
        removed_at: now,
        ..NodeRow::default()
    })
}

/// The default mode is stored too, because deleting the row would drop the fields of a newer version.
fn mode_row(mode: NodeMode, keeps_bound: bool) -> Row {
    json_row(&NodeRow {
        mode,
        keeps_bound: keeps_bound && mode == NodeMode::Draining,
        ..NodeRow::default()
    })
}

#[cfg(test)]
mod tests {
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::row::Dot;
    use maelstrom_crdt::{Hlc, Key, MergeOutcome, Registry, WritePrecondition};

    use super::*;

    fn removed_nodes(registry: &Registry) -> BTreeSet<NodeId> {
        Definitions::of(registry).nodes.removed()
    }

    fn node_modes(registry: &Registry) -> NodeModes {
        Definitions::of(registry).nodes.modes()
    }

    fn registry() -> Registry {
        Registry::restore(NodeId(1), Hlc(1), [])
    }

    #[test]
    fn drain_does_not_remove_node_and_uncordon_reactivates_it() {
        let mut registry = registry();
        let name = NodeId(7).to_string();
        let row = mode_row(NodeMode::Draining, true);
        registry
            .put(Kind::NODE, &name, row, WritePrecondition::Any, Wall(1))
            .expect("written");
        let modes = node_modes(&registry);
        assert_eq!(modes[&NodeId(7)].mode, NodeMode::Draining);
        assert!(modes[&NodeId(7)].keeps_bound);
        assert!(removed_nodes(&registry).is_empty());

        let row = mode_row(NodeMode::Active, true);
        registry
            .put(Kind::NODE, &name, row, WritePrecondition::Any, Wall(2))
            .expect("written");
        assert!(node_modes(&registry).is_empty());
    }

    #[test]
    fn removal_wins_over_concurrent_drain() {
        let mut registry = registry();
        let name = NodeId(7).to_string();
        registry
            .put(
                Kind::NODE,
                &name,
                removed_row(Wall(1)),
                WritePrecondition::Any,
                Wall(1),
            )
            .expect("written");
        let later = Dot {
            at: Hlc(u64::from(u32::MAX)),
            by: NodeId(2),
        };
        let other = Register::write(None, later, Some(mode_row(NodeMode::Draining, true)));
        let merged = registry.merge(Key::new(Kind::NODE, &name).expect("a key"), other);
        assert!(matches!(merged, MergeOutcome::Changed(_)), "{merged:?}");
        assert_eq!(removed_nodes(&registry), [NodeId(7)].into());
    }
}
