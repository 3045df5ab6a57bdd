//! Aborts volume moves that this node no longer executes, and removes what a previous daemon left of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::VolumeMover;
use crate::daemon::agent::Services;
use crate::daemon::cluster::binding_resolver::BindingResolver;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::registry::catalog::Catalog;
use crate::registry::rows::volume_moves;
use crate::registry::writer::RegistryWriter;

/// Reconciliation interval. Short, because a component stays stopped until its interrupted move is
/// aborted, and a pass only reads in-memory state.
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct MoveController {
    catalog: Arc<Catalog>,
    node_bindings: BindingResolver,
    registry: RegistryWriter,
    moves: Arc<VolumeMover>,
    is_cleaned_up: bool,
}

impl MoveController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            catalog: Arc::clone(&services.catalog),
            node_bindings: services.node_bindings.clone(),
            registry: services.registry_writer.clone(),
            moves: Arc::clone(&services.moves),
            is_cleaned_up: false,
        }
    }
}

impl Controller for MoveController {
    const NAME: &str = "volume-moves";
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        // Wait for any running move to finish, so that it is not aborted.
        let _lock = self.moves.move_lock.lock().await;
        let me = self.node_bindings.view.me();
        let (name, problem) = (
            self.node_bindings.name(me),
            "the daemon on the source node was stopped or upgraded",
        );
        let edit = volume_moves::repair(&self.catalog.read(), me, &name, problem);
        let repaired = match edit {
            Some(edit) => self.registry.edit(edit).await.map(drop),
            None => Ok(()),
        };
        // Clean up even if the registry edit failed, because a partial volume copy may have filled
        // the disk.
        if !self.is_cleaned_up
            && let Some(copier) = &self.moves.copier
        {
            copier.clear().await?;
            self.is_cleaned_up = true;
        }
        Ok(repaired?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
