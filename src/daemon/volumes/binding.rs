//! Binds components to the node that has their volumes, or that a `node=` constraint names.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::CHECK_INTERVAL;
use maelstrom_placement::controller::Scope;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::node_bindings;

use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

pub(crate) struct BindingController(pub(crate) Arc<Context>);

impl BindingController {
    /// Binds a component to the node that holds its data or is named in its definition.
    fn resolve_binding(&self, name: &ComponentName) -> Option<Edit> {
        let component = self.0.catalog.definition(name)?;
        if component.named_node().is_none()
            && component.volumes.is_empty()
            && component.image_volumes.is_empty()
            && !component.is_pinned_by_ports()
        {
            return None;
        }

        // A release also pins components that it leaves unchanged, such as the reader of a host path
        // that gets a writer.
        if component.home.is_none()
            && let Some(planned) = self.0.catalog.read().planned_binding(name)
            && component.needs_binding(&planned)
        {
            return Some(node_bindings::bind(name.clone(), None, planned));
        }

        let sharers = self.0.catalog.read().sharers(&component);
        let placement = self.0.view.placement();
        let binding = self.0.node_bindings().with(|directory| {
            let shared = directory.shared_binding(&component, &sharers, &placement);
            shared
                .ok()
                .flatten()
                .or_else(|| directory.new_binding(&component))
        })?;

        let from = component.home.as_ref().map(|binding| binding.node);
        Some(node_bindings::bind(name.clone(), from, binding))
    }
}

impl Controller for BindingController {
    const NAME: &str = "bindings";
    type Key = ComponentName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ComponentName> {
        let mut names: BTreeSet<_> = self.0.view.status().loads.keys().cloned().collect();
        {
            // Also include unbound components, which may report no load because they cannot start
            // without a node binding.
            let definitions = self.0.catalog.read();
            let removed = self.0.catalog.removed.borrow();
            names.extend(
                definitions
                    .unbound_components(|node| removed.contains(&node))
                    .cloned(),
            );
            names.extend(definitions.node_bindings.on(&removed));
        }
        names.retain(|name| self.resolve_binding(name).is_some());
        names
    }

    fn scope(&self, name: &ComponentName) -> Scope {
        Scope::owner(name)
    }

    async fn reconcile(&mut self, name: &ComponentName, (): &mut ()) -> Result<(), BoxError> {
        if let Some(edit) = self.resolve_binding(name) {
            self.0.audited_edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
