//! Moves a project's direct services when their node is lost, is drained or cannot create their
//! network, or when their data has moved. A lost node that has kept running takes them back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_base::time::Mono;
use maelstrom_deploy::CHECK_INTERVAL;
use maelstrom_model::Component;
use maelstrom_model::failure::Phase;
use maelstrom_node::binding::{Hosts, NodeChoice, ProjectNode, relocate};
use maelstrom_node::status::StatusView;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::project_nodes;

use crate::agent::host_checks::HostSurvey;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

/// Interval at which the hosts are asked again while none fits.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct ProjectNodeController(pub(crate) Arc<Context>);

impl ProjectNodeController {
    /// This node's answer to a move that was decided while it was unreachable.
    fn answer(&self, project: &ProjectName) -> Option<Edit> {
        let definitions = self.0.catalog.read();
        let row = definitions.project_nodes.get(project);
        let old = row.filter(|row| row.awaits(self.0.me.node))?.clone();
        let services = definitions.colocated_services(project);
        drop(definitions);

        let members: Vec<_> = services.iter().map(|member| &**member).collect();
        let new = old.answered(&members, &self.0.view)?;
        Some(project_nodes::replace(project.clone(), Some(old), new))
    }

    /// Without a `survey`, returns what might be due, so that the hosts are asked only then.
    fn relocation(&self, project: &ProjectName, survey: Option<&HostSurvey>) -> Option<Edit> {
        let definitions = self.0.catalog.read();
        let old = definitions.project_nodes.get(project).cloned();
        let current = old.as_ref().map(|row| row.node);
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
        let content = definitions.current_content(project).cloned();
        drop(definitions);

        let placement = &self.0.view.placement();
        let live = self.0.cluster.live_nodes();
        let kept = current.filter(|node| !self.0.catalog.removed.borrow().contains(node));
        let mut hosts = survey.map_or_else(Hosts::new, |survey| {
            let uploaded = content.as_ref().and_then(|it| it.architecture.as_deref());
            let architecture =
                uploaded.unwrap_or_else(|| current.map_or("", |node| survey.architecture(node)));
            survey.hosts(&self.0.catalog.read(), &members, architecture)
        });

        let status = self.0.view.status();
        if let Some(node) = kept {
            // What appears on a host later does not move a project that runs.
            if !members
                .iter()
                .any(|member| may_lack_network(&status, member, node))
            {
                hosts.remove(&node);
            } else if survey.is_none() {
                hosts.entry(node).or_default().obstacle = Some("a start has failed".to_owned());
            }
        }

        let choice = NodeChoice {
            members: &members,
            data: 0,
            hosts: &hosts,
            status: &status,
            placement,
        };
        let to = relocate(&choice, kept, &live).filter(|node| Some(*node) != current)?;
        drop(status);
        if survey.is_some() {
            let reason = match kept {
                _ if members.iter().any(|it| it.anchors_project()) => "its data is on another node",
                None => "it has no node",
                Some(node) if !live.contains(&node) => "its node is down",
                Some(_) => "its node is draining, or can no longer run it",
            };
            tracing::info!(%project, reason, "the project needs another node");
        }

        let mut new = ProjectNode::new(to, self.0.node_bindings().name(to));
        if let Some(old) = &old {
            new = old.moved(new, &members, placement, self.0.clock.now().wall);
        }
        Some(project_nodes::replace(project.clone(), old, new))
    }
}

/// Whether a service that has a subnet of its own fails to start on `node`.
fn may_lack_network(status: &StatusView, member: &Component, node: NodeId) -> bool {
    member
        .network_options
        .iter()
        .any(|it| !it.network.subnets.is_empty())
        && status
            .start_failures(&member.name)
            .any(|it| it.node == node && it.phase == Phase::Start)
}

impl Controller for ProjectNodeController {
    const NAME: &str = "project-nodes";
    type Key = ProjectName;
    /// When the hosts may be asked again.
    type State = Mono;

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let mut projects: BTreeSet<_> = self.0.catalog.read().projects.keys().cloned().collect();
        projects.retain(|it| self.answer(it).is_some() || self.relocation(it, None).is_some());
        projects
    }

    fn scope(&self, project: &ProjectName) -> Scope {
        if self.answer(project).is_some() {
            return Scope::EveryNode;
        }
        Scope::Leader(Key::controller(Self::NAME, project.as_str()))
    }

    async fn reconcile(&mut self, project: &ProjectName, next: &mut Mono) -> Result<(), BoxError> {
        if let Some(edit) = self.answer(project) {
            self.0.audited_edit(edit).await?;
            return Ok(());
        }

        let now = self.0.clock.mono();
        if now < *next {
            return Ok(());
        }
        *next = now.after(SURVEY_INTERVAL);

        let survey = HostSurvey::gather(&self.0, self.0.cluster.live_nodes()).await;
        if let Some(edit) = self.relocation(project, Some(&survey)) {
            self.0.audited_edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
