//! The names and labels that operators have given nodes by command: one row of the registry per node. They take
//! precedence over the settings of the node.

use std::collections::BTreeMap;

use super::{Definitions, Rows, json_row};
use crate::admin::api::NodeChange;
use crate::config::Config;
use crate::crdt::{Kind, Register, Registry};
use crate::daemon::registry::audit::AuditEntry;
use crate::daemon::registry::edit::{Edit, Edited};
use crate::id::NodeId;
use crate::model::event_kind::EventKind;
use crate::timeline::Subject;

/// For each node, all its changes as one.
#[derive(Debug, Default)]
pub(crate) struct NodeLabelRows(pub(crate) BTreeMap<NodeId, NodeChange>);

impl Rows for NodeLabelRows {
    const KIND: Kind = Kind(25);
    type Name = NodeId;
    type Value = NodeChange;

    fn read(_: &NodeId, register: &Register) -> Option<NodeChange> {
        serde_json::from_slice(&register.winner()?.bytes).ok()
    }

    fn set(definitions: &mut Definitions, node: NodeId, change: Option<NodeChange>) {
        super::set(&mut definitions.node_labels.0, node, change);
    }
}

/// The settings of a starting node, with the name and the labels that its registry has for it.
pub(crate) fn applied(mut config: Config, registry: &Registry, node: NodeId) -> Config {
    let row = registry.get(NodeLabelRows::KIND, &node.to_string());
    if let Some(change) = row.and_then(|row| NodeLabelRows::read(&node, row)) {
        let (mut name, mut labels) = (config.name.to_string(), config.labels.drain(..).collect());
        change.apply(&mut name, &mut labels);
        config.name = name.parse().unwrap_or(config.name);
        config.labels.extend(labels);
    }
    config
}

/// Adds a change to the earlier ones. `name` is that of before, for the event log.
pub(crate) fn change(node: NodeId, name: String, change: NodeChange) -> Edit {
    Edit::new(move |definitions, _| {
        let labels = change.labels.iter().map(|(key, value)| match value {
            Some(value) => format!("label {key}={value}"),
            None => format!("without label {key}"),
        });
        let parts = Vec::from_iter(
            change
                .name
                .iter()
                .map(|name| format!("name {name}"))
                .chain(labels),
        );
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
        Ok(Edited::of([NodeLabelRows::write(&node, Some(json_row(&all)))?]).logged(entry))
    })
}
