//! Resolves the node binding of a component from the current cluster view.

use std::sync::Arc;

use arc_swap::ArcSwap;
use maelstrom_admin::api::ApiError;
use maelstrom_base::id::NodeId;
use maelstrom_catalog::Catalog;
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_node::ClusterView;
use maelstrom_node::binding::{NodeDirectory, VolumeNodeConflict};

use crate::cluster::Members;

/// Resolves node bindings from the local cluster view.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BindingResolver<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) members: &'a ArcSwap<Members>,
    pub(crate) catalog: &'a Catalog,
}

impl BindingResolver<'_> {
    /// The name of a node, or its ID if the name is unknown.
    pub(crate) fn name(&self, node: NodeId) -> String {
        let name = self.with(|directory| directory.name(node));
        name.unwrap_or_else(|| node.to_string())
    }

    /// Carries over binding state from the current definition, and computes the node binding if it
    /// is known before the first start. `coming` are the components deployed along with it, and
    /// `planned` is the binding that a plan chose for it.
    pub(crate) fn bind(
        &self,
        mut new: Component,
        coming: &[Component],
        planned: Option<&NodeBinding>,
    ) -> Result<(Component, Option<NodeBinding>), ApiError> {
        let (is_new_name, is_new_volume, sharers) = {
            let definitions = self.catalog.read();
            let before = definitions.component(&new.name);
            if let Some(before) = before {
                new = new.bound_like(&before.value);
            }
            new.home = definitions.node_bindings.of(&new);
            new.moves = definitions.volume_moves.of(&new);
            (
                before.and_then(|before| before.value.named_node()) != new.named_node(),
                before.is_none_or(|before| before.value.volumes != new.volumes),
                definitions.future_sharers(&new, coming),
            )
        };

        let placement = self.view.placement();
        let (shared, first, named) = self.with(|directory| {
            let named = new.named_node().map(|name| directory.named(name));
            let shared = directory.shared_binding(&new, &sharers, &placement);
            (
                shared,
                directory.initial_binding(&new),
                named.unwrap_or_default(),
            )
        });

        let project_node = if new.locality().is_colocated() {
            planned
        } else {
            None
        };
        // A component that shares a volume may have been bound or moved since the plan was made.
        let planned = planned.filter(|planned| {
            let mut others = sharers
                .components
                .iter()
                .filter_map(|sharer| sharer.home.as_ref());
            new.needs_binding(planned)
                && others.all(|other| other.node == planned.node)
                && (new.home.is_none() || !self.catalog.removed.borrow().contains(&planned.node))
        });

        let binding = match shared {
            Err(VolumeNodeConflict(nodes)) if is_new_volume => {
                let names: Vec<_> = nodes.into_iter().map(|node| self.name(node)).collect();
                let message = format!(
                    "volumes: a component's volumes must be on the same node, but are on nodes {}",
                    names.join(" and ")
                );
                return Err(ApiError::invalid(message).hint(
                    "locate the volumes with `maelctl volume ls`, and move them to one node with `maelctl volume move`",
                ));
            }
            Ok(_) if planned.is_some() => planned.cloned(),
            Ok(Some(binding)) => Some(binding),
            Ok(None) | Err(_) => first,
        };

        if let Some(binding) = &binding {
            new.home = Some(Arc::new(binding.clone()));
        } else if is_new_name && new.home.is_none() && named.len() > 1 {
            let message = format!(
                "constraints: `node={}` is ambiguous because {} nodes have this name",
                new.named_node().unwrap_or_default(),
                named.len()
            );
            let ids: Vec<_> = named.iter().map(|node| format!("node={node}")).collect();
            let hint = format!("use the node ID: {}", ids.join(" or "));
            return Err(ApiError::invalid(message).hint(hint));
        }

        if new.home.is_none() {
            // The release may move the project to another node.
            let planned = project_node.cloned().map(Arc::new);
            new.home = planned.or_else(|| self.catalog.read().project_nodes.of(&new));
        }
        Ok((new, binding))
    }

    /// Calls `find` with a copy of the known nodes.
    pub(crate) fn with<T>(&self, find: impl FnOnce(NodeDirectory<'_>) -> T) -> T {
        let members = self.members.load();
        find(NodeDirectory {
            status: &self.view.status(),
            names: &members.names,
            removed: &self.catalog.removed.borrow(),
        })
    }
}
