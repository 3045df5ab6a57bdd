//! Moves a project's direct services when their node is lost or drained, or their data has moved.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::ProjectName;
use maelstrom_deploy::CHECK_INTERVAL;
use maelstrom_node::binding::relocate;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::project_nodes;

use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

pub(crate) struct ProjectNodeController(pub(crate) Arc<Context>);

impl ProjectNodeController {
    fn relocation(&self, project: &ProjectName) -> Option<Edit> {
        let definitions = self.0.catalog.read();
        let current = definitions.project_nodes.node(project);
        // A release has chosen the node for definitions that are not all written yet.
        if current.is_some() && definitions.projects.get(project)?.release.is_open() {
            return None;
        }
        // A daemon that is being upgraded looks drained, but its containers keep running.
        let restarting = self.0.cluster.restarting(self.0.clock.mono());
        if current.is_some_and(|node| restarting.contains_key(&node)) {
            return None;
        }
        let services = definitions.colocated_services(project);
        let members: Vec<_> = services.iter().map(|member| &**member).collect();
        let avoid = definitions.conflicting_nodes(&members);
        drop(definitions);
        let placement = self.0.view.placement();
        let live = self.0.cluster.live_nodes();
        let kept = current.filter(|node| !self.0.catalog.removed.borrow().contains(node));
        let to = relocate(&members, kept, &placement, &live, &avoid)
            .filter(|node| Some(*node) != current)?;
        let name = self.0.node_bindings().name(to);
        Some(project_nodes::relocate(project.clone(), current, to, name))
    }
}

impl Controller for ProjectNodeController {
    const NAME: &str = "project-nodes";
    type Key = ProjectName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let mut projects: BTreeSet<_> = self.0.catalog.read().projects.keys().cloned().collect();
        projects.retain(|project| self.relocation(project).is_some());
        projects
    }

    fn scope(&self, project: &ProjectName) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, project.as_str()))
    }

    async fn reconcile(&mut self, project: &ProjectName, (): &mut ()) -> Result<(), BoxError> {
        if let Some(edit) = self.relocation(project) {
            self.0.audited_edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
