//! Registry rows for operator-assigned node names and labels. These override the node's own
//! configuration.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;
use maelstrom_crdt::{Kind, Register, Registry};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::node_change::NodeChange;
use maelstrom_observe::events::Subject;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditOutcome};

/// Accumulated name and label overrides per node.
#[derive(Debug, Default)]
pub struct NodeLabelRows(pub BTreeMap<NodeId, NodeChange>);

/// Flattened, so that a stored change may have the unknown fields that the API refuses.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeLabels {
    #[serde(flatten)]
    change: NodeChange,
}

impl Rows for NodeLabelRows {
    const KIND: Kind = Kind(25);
    type Name = NodeId;
    type Value = NodeChange;
    type Stored = NodeLabels;

    fn read(_: &NodeId, register: &Register) -> Option<NodeChange> {
        super::decode_winner(register).map(|row: NodeLabels| row.change)
    }

    fn set(definitions: &mut Definitions, node: NodeId, change: Option<NodeChange>) {
        super::set(&mut definitions.node_labels.0, node, change);
    }
}

/// The name and labels stored for `node`. For startup, when there is no catalog yet.
pub fn stored(registry: &Registry, node: NodeId) -> Option<NodeChange> {
    NodeLabelRows::read(&node, registry.get(NodeLabelRows::KIND, &node.to_string())?)
}

/// Merges `change` into a node's overrides. `name` is the previous name, for the event log.
pub fn change(node: NodeId, name: String, change: NodeChange) -> Edit {
    Edit::new(move |definitions, _| {
        let labels = change.labels.iter().map(|(key, value)| match value {
            Some(value) => format!("label {key}={value}"),
            None => format!("removed label {key}"),
        });
        let parts: Vec<_> = change
            .name
            .iter()
            .map(|name| format!("name {name}"))
            .chain(labels)
            .collect();

        let mut all = definitions
            .node_labels
            .0
            .get(&node)
            .cloned()
            .unwrap_or_default();
        all.name = change.name.or(all.name);
        all.labels.extend(change.labels);

        let entry = AuditEntry::new(
            EventKind::Put,
            Subject::Node(name),
            None,
            format!("changed: {}", parts.join(", ")),
        );
        Ok(EditOutcome::of([NodeLabelRows::write(&node, Some(json_row(&all)))?]).logged(entry))
    })
}
