//! Binds components to the node that has their volumes, or that a `node=` constraint names.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::id::ComponentName;
use crate::daemon::agent::Services;
use crate::daemon::cluster::homes::HomeFinder;
use crate::daemon::controllers::{BoxError, Controller};
use crate::daemon::monitor::audit::AuditedWriter;
use crate::deploy::CHECK_INTERVAL;
use crate::placement::controller::Scope;
use crate::registry::catalog::Catalog;
use crate::registry::edit::Edit;
use crate::registry::rows::homes;

pub(crate) struct BindingController {
    catalog: Arc<Catalog>,
    homes: HomeFinder,
    writer: AuditedWriter,
}

impl BindingController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            catalog: Arc::clone(&services.catalog),
            homes: services.homes.clone(),
            writer: services.audited_writer(),
        }
    }

    /// Binds a component to the node that holds its data or is named in its definition.
    fn find_home(&self, name: &ComponentName) -> Option<Edit> {
        let component = Arc::clone(&self.catalog.read().component(name)?.value);
        if component.named_node().is_none()
            && component.volumes.is_empty()
            && component.image_volumes.is_empty()
        {
            return None;
        }
        let (sharers, placement) = (
            self.catalog.read().sharers(&component),
            self.homes.view.placement(),
        );
        let home = self.homes.with(|places| {
            let shared = places.shared_home(&component, &sharers, &placement);
            shared
                .ok()
                .flatten()
                .or_else(|| places.new_home(&component))
        })?;
        let from = component.home.as_ref().map(|home| home.node);
        Some(homes::bind(name.clone(), from, home))
    }
}

impl Controller for BindingController {
    const NAME: &str = "bindings";
    type Key = ComponentName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ComponentName> {
        let mut names = BTreeSet::from_iter(self.homes.view.status().loads.keys().cloned());
        {
            // A component may have no instances precisely because it is not bound.
            let (definitions, removed) = (self.catalog.read(), self.homes.removed.borrow());
            names.extend(
                definitions
                    .without_home(|node| removed.contains(&node))
                    .cloned(),
            );
            names.extend(definitions.homes.on(&removed));
        }
        names.retain(|name| self.find_home(name).is_some());
        names
    }

    fn scope(&self, name: &ComponentName) -> Scope {
        Scope::owner(name)
    }

    async fn reconcile(&mut self, name: &ComponentName, (): &mut ()) -> Result<(), BoxError> {
        if let Some(edit) = self.find_home(name) {
            self.writer.edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
