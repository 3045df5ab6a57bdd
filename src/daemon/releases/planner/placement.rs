//! Adds the nodes of a project's direct services and volumes to the release plan. `node::binding`
//! chooses them.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{ApiError, PlannedVolume, ProjectPlan};
use maelstrom_base::id::NodeId;
use maelstrom_base::text::Join;
use maelstrom_deploy::plan::Scope;
use maelstrom_model::Component;
use maelstrom_model::units::format_bytes;
use maelstrom_node::binding::{DataLocations, VolumeNodeConflict, combined_needs};
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;

use super::{ReleasePlanner, is_affected, json_hash};
use crate::agent::host_checks::HostSurvey;

/// Separates the plan's hash from its default node in [`ProjectPlan::base`]. Carrying the node keeps
/// a change in load from invalidating a plan while the user confirms it.
const BASE_SEPARATOR: char = '-';

/// The result of searching the nodes for existing data.
pub(crate) struct DataSearch {
    /// The components that mount the data, with their current bindings.
    pub(crate) components: Vec<Component>,
    pub(crate) data: DataLocations,
    pub(crate) live: BTreeSet<NodeId>,
    /// The names of the nodes that could not be searched.
    pub(crate) unreachable: Vec<String>,
}

impl ReleasePlanner<'_> {
    /// The components of `target` whose node is chosen now, before their first start. That of a single
    /// component matters only for new data, unless its project or a constraint has chosen it.
    pub(crate) fn components_to_place(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Vec<Component> {
        let mut components = self.target_components(target);
        let definitions = self.catalog.read();
        components.retain(|component| {
            let old = definitions.component(&component.name);
            let is_new = |source: &str| {
                old.is_none_or(|old| old.value.data_sources().all(|it| it != source))
            };
            let is_free = component.named_node().is_none() && !component.locality().is_colocated();
            owner.scope() == Scope::Project || (is_free && component.data_sources().any(is_new))
        });
        components
    }

    /// Records the nodes of the searched components in `target`, and returns the first choice for new
    /// volumes. `confirmed` is the base of the plan that the user saw. `origin` is the node on which
    /// Docker Compose ran the project.
    pub(crate) fn place(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
        DataSearch {
            components, data, ..
        }: &DataSearch,
        confirmed: Option<&str>,
        origin: Option<NodeId>,
        survey: &HostSurvey,
    ) -> Result<Option<NodeId>, ApiError> {
        let preferred = confirmed.and_then(|base| base.split_once(BASE_SEPARATOR)?.1.parse().ok());
        let current = match owner {
            ReleaseOwner::Project(name) => self.catalog.read().project_nodes.node(name),
            ReleaseOwner::Component(_) => None,
        };

        let placement = self.view.placement();
        let colocated: Vec<_> = components
            .iter()
            .filter(|it| it.locality().is_colocated())
            .collect();
        let architecture = target.architecture.as_deref().unwrap_or_default();
        let hosts = survey.hosts(&self.catalog.read(), &colocated, architecture);

        let attempt = self.node_bindings.with(|directory| {
            directory.place_project(
                components,
                data,
                preferred.or(origin),
                current,
                &hosts,
                &placement,
            )
        });
        let placed = attempt.map_err(|VolumeNodeConflict(nodes)| {
            let names = nodes
                .into_iter()
                .map(|node| self.node_bindings.name(node))
                .join(" and ");
            ApiError::invalid(format!(
                "volumes that one service or the direct services of one project use must be on the same node, but are on different nodes: {names}"
            ))
            .hint("move the data to one node (see `maelctl volume move`), or use only one node's data by setting the constraint `node=NAME`")
        })?;

        self.check_room(owner.as_str(), &colocated, placed.direct_node)?;
        target.bindings = placed.bindings;
        target.direct_node = placed
            .direct_node
            .map(|node| (node, self.node_bindings.name(node)));
        Ok(placed.default_node)
    }

    /// Adds the nodes of a placed `target` to its plan.
    pub(crate) fn describe_placement(
        &self,
        plan: &mut ProjectPlan,
        target: &ProjectState,
        search: &DataSearch,
        default_node: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let components = &search.components;
        let unreachable = &search.unreachable;
        plan.node = target.direct_node.as_ref().map(|(_, name)| name.clone());
        let (direct, mesh): (Vec<_>, Vec<_>) = components
            .iter()
            .partition(|component| component.locality().is_direct());
        [plan.direct, plan.mesh] = [direct, mesh].map(|all| {
            all.iter()
                .map(|component| component.name.to_string())
                .collect()
        });

        for component in components {
            self.check_external_volumes(component, target, search)
                .map_err(|error| error.note_missing(unreachable))?;
            if !component.is_global
                && component.spans_nodes()
                && component.has_shared_writes()
                && !target.bindings.contains_key(&component.name)
                && is_affected(plan, component.name.as_str())
            {
                plan.warnings.push(format!(
                    "{}: the per-node instance limit spreads replicas across nodes, but volume data is not shared between nodes, so replicas will see different data",
                    component.name
                ));
            }
        }

        let mut volumes = BTreeMap::new();
        for binding in target.bindings.values() {
            for source in binding.volumes.iter().chain(&binding.paths) {
                let volume = PlannedVolume {
                    name: source.clone(),
                    node: binding.name.clone(),
                    node_id: binding.node.to_string(),
                    new: !search
                        .data
                        .nodes
                        .get(source)
                        .is_some_and(|nodes| nodes.contains(&binding.node)),
                    host_path: binding.paths.contains(source),
                    ..PlannedVolume::default()
                };
                volumes.insert((source, binding.node), volume);
            }
        }

        let base = json_hash(&(&plan.base, volumes.keys().collect::<Vec<_>>()));
        plan.base = format!("{base:016x}");
        plan.volumes = volumes.into_values().collect();

        if !unreachable.is_empty() && plan.volumes.iter().any(|volume| volume.new) {
            let names = unreachable.join(", ");
            plan.warnings.push(format!(
                "cannot check for existing volume data on these unreachable nodes: {names}"
            ));
        }
        if let Some(node) = default_node {
            plan.base = format!("{}{BASE_SEPARATOR}{node}", plan.base);
        }
        Ok(())
    }

    /// Fails if memory is what keeps the `direct` services from running together: on the node that
    /// was chosen for them, or else on any.
    fn check_room(
        &self,
        project: &str,
        direct: &[&Component],
        chosen: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let placement = self.view.placement();
        let needs = combined_needs(direct);
        let status = self.view.status();
        let sizes = status.nodes.iter().filter(|(node, _)| {
            chosen.is_none_or(|chosen| chosen == **node)
                && !placement.violates_constraints(**node, &needs)
        });
        match sizes.map(|(_, info)| (info.memory, &info.name)).max() {
            Some((memory, node)) if memory < needs.reserve => {
                let needed = format_bytes(needs.reserve);
                let memory = format_bytes(memory);
                let message = format!(
                    "project {project} fits no node: its direct services run together and reserve {needed} of memory, but node {node} has {memory}"
                );
                Err(ApiError::invalid(message).hint(
                    "lower `mem_reservation` (default 128m), or spread the project: a service with replicas or a `deploy.placement.constraints` entry of its own can run on another node",
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if an external volume is missing on a node that would run `component`.
    fn check_external_volumes(
        &self,
        component: &Component,
        target: &ProjectState,
        DataSearch { data, live, .. }: &DataSearch,
    ) -> Result<(), ApiError> {
        let placement = self.view.placement();
        let needs = needs(component);
        for volume in component
            .data_sources()
            .filter(|source| target.external_volumes.contains(*source))
        {
            let mut nodes = live.clone();
            nodes.retain(|node| placement.fits(*node, &needs) == Some(true));
            let nodes = target
                .bindings
                .get(&component.name)
                .map_or(nodes, |binding| [binding.node].into());

            let place = match data
                .nodes
                .get(volume)
                .map(|holders| nodes.difference(holders).next())
            {
                Some(None) => continue,
                Some(Some(node)) => format!("node {}", self.node_bindings.name(*node)),
                None => "any node".to_owned(),
            };
            let message = format!(
                "component {}: external volume {volume} was not found on {place}",
                component.name
            );
            let hint = format!(
                "check the volume name, or run `docker volume create {volume}` on the node"
            );
            return Err(ApiError::invalid(message).hint(hint));
        }
        Ok(())
    }
}
