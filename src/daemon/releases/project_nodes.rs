//! Moves a project's direct services when their node is lost or drained, or their data has moved.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::clock::Clock;
use crate::base::id::{NodeId, ProjectName};
use crate::daemon::agent::Services;
use crate::daemon::cluster::binding_resolver::BindingResolver;
use crate::daemon::context::audit::AuditedWriter;
use crate::daemon::context::controller::{BoxError, Controller};
use crate::deploy::CHECK_INTERVAL;
use crate::model::Component;
use crate::node::binding::relocate;
use crate::placement::controller::Scope;
use crate::placement::rendezvous::Key;
use crate::registry::catalog::Catalog;
use crate::registry::edit::Edit;
use crate::registry::rows::{Definitions, project_nodes};

pub(crate) struct ProjectNodeController {
    catalog: Arc<Catalog>,
    clock: Clock,
    nodes: BindingResolver,
    writer: AuditedWriter,
}

impl ProjectNodeController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            catalog: Arc::clone(&services.catalog),
            clock: services.clock,
            nodes: services.node_bindings.clone(),
            writer: services.audited_writer(),
        }
    }

    fn relocation(&self, project: &ProjectName) -> Option<Edit> {
        let definitions = self.catalog.read();
        let current = definitions.project_nodes.node(project);
        // A release has chosen the node for definitions that are not all written yet.
        if current.is_some() && definitions.projects.get(project)?.release.is_open() {
            return None;
        }
        // A daemon that is being upgraded looks drained, but its containers keep running.
        let restarting = self.nodes.cluster.restarting(self.clock.mono());
        if current.is_some_and(|node| restarting.contains_key(&node)) {
            return None;
        }
        let members = definitions.direct_services(project);
        let members = Vec::from_iter(members.iter().map(|one| &**one));
        let avoid = port_conflicts(&definitions, &members);
        drop(definitions);
        let (placement, live) = (self.nodes.view.placement(), self.nodes.cluster.live_nodes());
        let to = relocate(&members, current, &placement, &live, &avoid)?;
        let name = self.nodes.name(to);
        Some(project_nodes::relocate(project.clone(), current, to, name))
    }
}

/// The nodes on which another component publishes a port of `members`.
fn port_conflicts(definitions: &Definitions, members: &[&Component]) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for mapping in members
        .iter()
        .flat_map(|one| one.workload.published_ports())
    {
        let others = definitions.publishers().filter(|other| {
            let mut theirs = other.workload.published_ports().iter();
            theirs.any(|one| one.conflicts_with(mapping))
                && members.iter().all(|one| one.name != other.name)
        });
        nodes.extend(others.filter_map(|other| Some(other.home.as_ref()?.node)));
    }
    nodes
}

impl Controller for ProjectNodeController {
    const NAME: &str = "project-nodes";
    type Key = ProjectName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let mut projects = BTreeSet::from_iter(self.catalog.read().projects.keys().cloned());
        projects.retain(|project| self.relocation(project).is_some());
        projects
    }

    fn scope(&self, project: &ProjectName) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, project.as_str()))
    }

    async fn reconcile(&mut self, project: &ProjectName, (): &mut ()) -> Result<(), BoxError> {
        if let Some(edit) = self.relocation(project) {
            self.writer.edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
