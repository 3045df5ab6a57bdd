//! Finds a project's existing data, and adds the nodes of its direct services and volumes to the
//! release plan. `node::binding` chooses them.

use std::collections::{BTreeMap, BTreeSet};

use super::is_affected;
use crate::admin::api::{ApiError, PlannedVolume, ProjectPlan};
use crate::base::hash::hash64;
use crate::base::id::{NodeId, ProjectName};
use crate::daemon::api::ApiContext;
use crate::daemon::volumes::rpc::FindData;
use crate::model::Component;
use crate::model::component::NodeBinding;
use crate::model::units::format_bytes;
use crate::node::binding::{DataLocations, ProjectPlacement, VolumeNodeConflict, combined_needs};
use crate::placement::scheduler::needs;
use crate::registry::rows::releases::ProjectSnapshot;

/// Separates the plan's hash from its default node in [`ProjectPlan::base`]. Carrying the node keeps
/// a change in load from invalidating a plan while the user confirms it.
const BASE_SEPARATOR: char = '-';

impl ApiContext {
    /// Records the project's nodes in `plan` and `target`. `confirmed` is the base of
    /// the plan that the user saw. `origin` is the node on which Docker Compose ran the project.
    pub(super) async fn place_project(
        &self,
        name: &ProjectName,
        plan: &mut ProjectPlan,
        target: &mut ProjectSnapshot,
        confirmed: Option<&str>,
        origin: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let components = Vec::from_iter(target.components.iter().filter_map(|(name, wanted)| {
            // `plan` has already reported invalid definitions.
            let component = self.catalog.read().wanted(name, wanted).ok()?;
            Some(self.with_current_binding(component))
        }));
        let (data, unreachable) = self
            .locate_data(&components, &target.external_volumes)
            .await;
        let preferred = confirmed.and_then(|base| base.split_once(BASE_SEPARATOR)?.1.parse().ok());
        let current = self.catalog.read().project_nodes.node(name);
        let ProjectPlacement {
            bindings,
            default_node,
            direct_node,
        } = self.place(&components, &data, preferred.or(origin), current)?;
        target.bindings = bindings;
        target.direct_node = direct_node.map(|node| (node, self.node_bindings.name(node)));
        plan.node = target.direct_node.as_ref().map(|(_, name)| name.clone());
        let (direct, mesh): (Vec<_>, Vec<_>) = components
            .iter()
            .partition(|one| one.direct_project().is_some());
        self.check_room(name, &direct, direct_node)?;
        [plan.direct, plan.mesh] =
            [direct, mesh].map(|all| all.iter().map(|one| one.name.to_string()).collect());
        for component in &components {
            self.check_external_volumes(component, target, &data)
                .map_err(|error| self.note_missing(error, &unreachable))?;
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
                    new: !data
                        .nodes
                        .get(source)
                        .is_some_and(|nodes| nodes.contains(&binding.node)),
                    host_path: binding.paths.contains(source),
                    ..PlannedVolume::default()
                };
                volumes.insert((source, binding.node), volume);
            }
        }
        let base = serde_json::to_vec(&(&plan.base, Vec::from_iter(volumes.keys())));
        plan.base = format!("{:016x}", hash64(&base.unwrap_or_default()));
        plan.volumes = volumes.into_values().collect();
        if !unreachable.is_empty() && plan.volumes.iter().any(|volume| volume.new) {
            let names = self.cluster.names(&unreachable).join(", ");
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
        project: &ProjectName,
        direct: &[&Component],
        chosen: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let (placement, needs) = (self.view.placement(), combined_needs(direct));
        let status = self.view.status();
        let sizes = status.nodes.iter().filter(|(node, _)| {
            chosen.is_none_or(|chosen| chosen == **node)
                && !placement.violates_constraints(**node, &needs)
        });
        match sizes.map(|(_, info)| (info.memory, &info.name)).max() {
            Some((memory, node)) if memory < needs.reserve => {
                let (needed, memory) = (format_bytes(needs.reserve), format_bytes(memory));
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

    /// Plans the binding of a component that mounts host paths and is deployed on its own.
    pub(in crate::daemon::api) async fn place_host_paths(
        &self,
        component: &Component,
    ) -> Result<Option<NodeBinding>, ApiError> {
        if component.named_node().is_some()
            || component.direct_project().is_some()
            || component.data_mounts().next().is_none()
        {
            return Ok(None);
        }
        let components = [self.with_current_binding(component.clone())];
        let (data, _) = self.locate_data(&components, &BTreeSet::new()).await;
        Ok(self
            .place(&components, &data, None, None)?
            .bindings
            .remove(&component.name))
    }

    fn with_current_binding(&self, mut component: Component) -> Component {
        component.home = self.catalog.read().node_bindings.of(&component);
        component
    }

    fn place(
        &self,
        components: &[Component],
        data: &DataLocations,
        preferred: Option<NodeId>,
        direct_node: Option<NodeId>,
    ) -> Result<ProjectPlacement, ApiError> {
        let placement = self.view.placement();
        let placed = self.node_bindings.with(|directory| {
            directory.place_project(components, data, preferred, direct_node, &placement)
        });
        placed.map_err(|VolumeNodeConflict(nodes)| {
            let names = Vec::from_iter(nodes.into_iter().map(|node| self.node_bindings.name(node)))
                .join(" and ");
            ApiError::invalid(format!(
                "volumes that one service or the direct services of one project use must be on the same node, but are on different nodes: {names}"
            ))
            .hint("move the data to one node (see `maelctl volume move`), or use only one node's data by setting the constraint `node=NAME`")
        })
    }

    /// Finds the data that `components` mount. Also returns the nodes that could not be searched.
    async fn locate_data(
        &self,
        components: &[Component],
        external: &BTreeSet<String>,
    ) -> (DataLocations, BTreeSet<NodeId>) {
        let mut sources = BTreeSet::from_iter(
            components
                .iter()
                .flat_map(Component::data_sources)
                .map(str::to_owned),
        );
        let mut data = DataLocations::default();
        // Bindings overrule the disks, which may hold stale copies or be unreachable.
        for (_, binding) in self.catalog.read().node_bindings.iter() {
            // Nothing deletes the binding of a host path, so it must not attract new components to
            // a removed node.
            let paths = binding
                .paths
                .iter()
                .filter(|_| !self.node_bindings.removed.borrow().contains(&binding.node));
            for source in binding
                .volumes
                .iter()
                .chain(paths)
                .filter(|one| sources.contains(*one))
            {
                data.nodes
                    .entry(source.clone())
                    .or_default()
                    .insert(binding.node);
                data.pinning.insert(source.clone());
            }
        }
        // A `node=NAME` constraint can select a same-named volume on another node.
        let named = components
            .iter()
            .filter(|one| one.named_node().is_some() && one.home.is_none());
        let named = BTreeSet::from_iter(named.flat_map(Component::data_sources));
        sources.retain(|source| !data.nodes.contains_key(source) || named.contains(&**source));
        if sources.is_empty() {
            return (data, BTreeSet::new());
        }
        let request = FindData(sources);
        let mut found = self.cluster.gather_all(&request).await;
        for (node, info) in &self.view.status().nodes {
            // Fall back to the last status report of a slow node.
            found
                .responses
                .entry(*node)
                .or_insert_with(|| &info.volumes & &request.0);
        }
        for (node, sources) in found.responses {
            for source in sources {
                data.nodes.entry(source).or_default().insert(node);
            }
        }
        // On any other node, Docker would create an empty volume for the reader of an external one.
        let pinnable = components.iter().filter(|one| !one.spans_nodes());
        let mounted = pinnable.flat_map(Component::data_sources);
        data.pinning.extend(
            mounted
                .filter(|one| external.contains(*one))
                .map(str::to_owned),
        );
        (data, found.missing)
    }

    /// Fails if an external volume is missing on a node that would run `component`.
    fn check_external_volumes(
        &self,
        component: &Component,
        target: &ProjectSnapshot,
        data: &DataLocations,
    ) -> Result<(), ApiError> {
        let (placement, needs) = (self.view.placement(), needs(component));
        for volume in component
            .data_sources()
            .filter(|one| target.external_volumes.contains(*one))
        {
            let mut nodes = self.cluster.live_nodes();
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
