//! Resolves node bindings before the first start. Needed for components and replicas that share a
//! volume, which could otherwise start on different nodes, and for jobs, which may exit before their
//! location is reported.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::NodeId;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, NodeBinding};
use maelstrom_placement::PlacementSummary;
use maelstrom_placement::scheduler::needs;

use super::NodeDirectory;

/// The other components that mount a volume of a component.
#[derive(Debug, Default)]
pub struct SharedVolumeUsers {
    pub components: Vec<Arc<Component>>,
    /// Shared volumes that the component's binding does not cover yet.
    pub volumes: BTreeSet<String>,
}

/// A component's volumes are spread over these nodes, so it cannot mount them all.
#[derive(Debug, PartialEq, Eq)]
pub struct VolumeNodeConflict(pub BTreeSet<NodeId>);

impl NodeDirectory<'_> {
    /// Returns the binding required by shared volumes, replicas, a job or published ports.
    /// `None` if no new binding is needed or no node fits. Given the same view, every node picks
    /// the same result for every sharing component.
    ///
    /// # Errors
    /// The components are already bound to different nodes.
    pub fn shared_binding(
        &self,
        component: &Component,
        sharers: &SharedVolumeUsers,
        placement: &PlacementSummary,
    ) -> Result<Option<NodeBinding>, VolumeNodeConflict> {
        if component.is_pinned_by_ports() && sharers.volumes.is_empty() {
            return Ok(self.port_binding(component, placement));
        }

        let mut volumes = component.kept_volumes();
        let binds_early = component.kind == Kind::Job || component.max_instances.get() > 1;
        let is_per_node =
            component.is_global && sharers.components.iter().all(|sharer| sharer.is_global);
        let is_needed = (!sharers.volumes.is_empty() && !is_per_node)
            || (binds_early && component.awaits_binding());
        if !is_needed || component.named_node().is_some() {
            return Ok(None);
        }

        volumes.extend(sharers.volumes.iter().map(String::as_str));
        let others = sharers.components.iter().map(|sharer| &**sharer);
        let mut all: Vec<&Component> = others.chain([component]).collect();
        all.sort_by_key(|member| &member.name);

        let bindings: BTreeSet<NodeId> = all
            .iter()
            .filter_map(|member| Some(member.home.as_ref()?.node))
            .collect();
        if bindings.len() > 1 {
            return Err(VolumeNodeConflict(bindings));
        }

        let node = bindings
            .first()
            .copied()
            .or_else(|| all.iter().find_map(|member| self.running(member)))
            .or_else(|| self.node_with_volumes(&volumes))
            .or_else(|| self.fitting(&all, placement));
        Ok(node.map(|node| {
            let mut binding = self.binding_for(component, node);
            binding
                .volumes
                .extend(volumes.into_iter().map(str::to_owned));
            binding
        }))
    }

    /// Pins a component that publishes ports. Without data, it can leave a node that was removed.
    fn port_binding(
        &self,
        component: &Component,
        placement: &PlacementSummary,
    ) -> Option<NodeBinding> {
        if let Some(binding) = &component.home
            && (binding.locates_data() || !self.removed.contains(&binding.node))
        {
            return None;
        }

        let mut unbound = component.clone();
        unbound.home = None;
        let running = self
            .running(component)
            .filter(|node| !self.removed.contains(node));
        let node = running.or_else(|| self.fitting(&[&unbound], placement))?;
        Some(self.binding_for(component, node))
    }

    /// Returns a node with an instance, preferring a ready one.
    pub(super) fn running(&self, component: &Component) -> Option<NodeId> {
        let mut loads = self.status.loads.get(&component.name)?.iter();
        let starting = loads
            .find(|(_, load)| load.starting > 0)
            .map(|(node, _)| *node);
        self.serving(component).next().or(starting)
    }

    /// Selects a node that satisfies all of these components.
    fn fitting(&self, all: &[&Component], placement: &PlacementSummary) -> Option<NodeId> {
        let first = all.first()?;
        let mut together = needs(first);
        for other in all.iter().skip(1).map(|other| needs(other)) {
            together.reserve = together.reserve.max(other.reserve);
            let constraints = together.constraints.to_mut();
            constraints.extend(other.constraints.iter().cloned());
        }

        let has_images = |node| all.iter().all(|member| self.status.has_image(member)(node));
        placement.first(&first.name, &together, &[], has_images)
    }
}
