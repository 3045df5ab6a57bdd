//! The node of each project's direct services, which inherit it as their node binding.
//!
//! `node::binding` selects the node.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::event_kind::EventKind;
use maelstrom_node::binding::{ProjectNode, combined_needs, is_project_fixed};
use maelstrom_observe::events::Subject;
use maelstrom_placement::PlacementSummary;

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// The node of each project that has direct services.
#[derive(Debug, Default)]
pub struct ProjectNodeRows(BTreeMap<ProjectName, ProjectNode>);

impl Rows for ProjectNodeRows {
    const KIND: Kind = Kind::PROJECT_NODE;
    type Name = ProjectName;
    type Value = ProjectNode;
    type Stored = ProjectNode;

    fn read(_: &ProjectName, register: &Register) -> Option<ProjectNode> {
        // The project may have been removed last.
        super::winner(register)?;
        ProjectNode::merge(super::decode_siblings(register))
    }

    fn set(definitions: &mut Definitions, project: ProjectName, node: Option<ProjectNode>) {
        for name in definitions.names_in(&project) {
            definitions.components.invalidate(&name);
            definitions.node_bindings.note_changed(name);
        }
        super::set(&mut definitions.project_nodes.0, project, node);
    }
}

impl ProjectNodeRows {
    pub fn get(&self, project: &ProjectName) -> Option<&ProjectNode> {
        self.0.get(project)
    }

    pub fn node(&self, project: &ProjectName) -> Option<NodeId> {
        Some(self.0.get(project)?.node)
    }

    /// Like [`Self::node`], with the name that the node had when it was chosen.
    pub(super) fn named_node(&self, project: &ProjectName) -> Option<(NodeId, String)> {
        self.0.get(project).map(|it| (it.node, it.name.clone()))
    }

    /// The binding of a colocated service that has none of its own.
    pub fn of(&self, component: &Component) -> Option<Arc<NodeBinding>> {
        let row = self.0.get(component.locality().project()?);
        // A binding replaces the `node=NAME` constraint, so only its own may apply.
        if component.named_node().is_none() {
            row.map(|row| Arc::new(row.binding()))
        } else {
            None
        }
    }
}

impl Definitions {
    /// The services that run on a project's node: the direct ones, or all if it sleeps.
    pub fn colocated_services(&self, project: &ProjectName) -> Vec<Arc<Component>> {
        let names = self.names_in(project);
        let members = names.iter().filter_map(|name| self.component(name));
        members
            .filter(|entry| entry.value.locality().project() == Some(project))
            .map(|entry| Arc::clone(&entry.value))
            .collect()
    }

    /// Whether a component is a colocated service whose project leaves `node` without being asked.
    pub fn leaves_with_project(
        &self,
        component: &Component,
        node: NodeId,
        placement: &PlacementSummary,
    ) -> bool {
        component.locality().project().is_some_and(|project| {
            let services = self.colocated_services(project);
            let members: Vec<_> = services.iter().map(|member| &**member).collect();
            !is_project_fixed(&members) && !placement.is_bound(node, &combined_needs(&members))
        })
    }

    /// The nodes on which another component has a published port or a subnet of `members`.
    pub fn conflicting_nodes(&self, members: &[&Component]) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for mapping in members
            .iter()
            .flat_map(|member| member.workload.published_ports())
        {
            let others = self.publishers().filter(|other| {
                let mut theirs = other.workload.published_ports().iter();
                theirs.any(|published| published.conflicts_with(mapping))
                    && members.iter().all(|member| member.name != other.name)
            });
            nodes.extend(others.filter_map(|other| Some(other.home.as_ref()?.node)));
        }

        let endpoints = members.iter().flat_map(|member| &member.network_options);
        for entry in endpoints.flat_map(|endpoint| &endpoint.network.subnets) {
            let others = self.components().map(|other| &other.value).filter(|other| {
                let mut theirs = other.network_options.iter();
                theirs.any(|endpoint| endpoint.network.overlaps(&entry.subnet))
                    && members.iter().all(|member| member.name != other.name)
            });
            nodes.extend(others.filter_map(|other| Some(other.home.as_ref()?.node)));
        }
        nodes
    }

    /// The host number of each service that has one in a release of the project that is still stored.
    pub fn host_numbers(&self, project: &ProjectName) -> BTreeMap<ComponentName, u32> {
        let members = self
            .releases
            .states_of(project)
            .flat_map(|state| &state.components);
        let numbers = members.filter_map(|(name, wanted)| {
            let number = u32::try_from(wanted.doc["host_number"].as_u64()?).ok()?;
            Some((name.clone(), number))
        });

        // A service gets another number if a static address takes its own.
        let current = self
            .colocated_services(project)
            .into_iter()
            .filter_map(|it| Some((it.name.clone(), it.host_number?)));
        numbers.chain(current).collect()
    }
}

/// Builds the write that puts a project's direct services on the node called `name`.
pub(crate) fn write(project: &ProjectName, node: NodeId, name: &str) -> Result<Write, EditError> {
    let row = ProjectNode::new(node, name.to_owned());
    ProjectNodeRows::write(project, Some(json_row(&row)))
}

/// Moves a project's direct services to the node `to` for good, provided that they are still on `from`.
pub fn relocate(project: ProjectName, from: Option<NodeId>, to: NodeId, name: String) -> Edit {
    let is_expected = move |row: Option<&ProjectNode>| row.map(|row| row.node) == from;
    replace_if(project, is_expected, ProjectNode::new(to, name))
}

/// Replaces the choice of a project's node, provided that it is still `old`.
pub fn replace(project: ProjectName, old: Option<ProjectNode>, new: ProjectNode) -> Edit {
    replace_if(project, move |row| row == old.as_ref(), new)
}

fn replace_if(
    project: ProjectName,
    is_expected: impl Fn(Option<&ProjectNode>) -> bool + Send + Sync + 'static,
    new: ProjectNode,
) -> Edit {
    Edit::new(move |definitions, _| {
        let members = &definitions.require_project(&project)?.members;
        definitions.require_readable(&members.components)?;
        let old = definitions.project_nodes.get(&project);
        if !is_expected(old) {
            return Ok(EditOutcome::default());
        }

        let outcome = EditOutcome::of([ProjectNodeRows::write(&project, Some(json_row(&new)))?]);
        let name = &new.name;
        let text = match old {
            Some(old) if old.node == new.node => return Ok(outcome),
            Some(old) if old.awaits(new.node) => {
                format!("its direct services return to node {name}")
            }
            Some(_) | None => format!("its direct services move to node {name}"),
        };
        let subject = Subject::Project(project.to_string());
        Ok(outcome.logged(AuditEntry::new(EventKind::Moved, subject, None, text)))
    })
}
