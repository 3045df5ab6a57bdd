//! Groups components that share volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_node::binding::SharedVolumeUsers;

use super::BindingName;
use crate::rows::Definitions;

/// Volumes and components that can only move together.
#[derive(Debug, Default)]
pub struct VolumeGroup {
    pub volumes: BTreeSet<String>,
    pub components: BTreeMap<ComponentName, Arc<Component>>,
    /// Node bindings by row name, including those of removed components.
    pub node_bindings: BTreeMap<BindingName, Arc<NodeBinding>>,
    /// The projects whose direct services are included; see [`Definitions::moving_group`].
    pub(crate) projects: BTreeSet<ProjectName>,
}

impl VolumeGroup {
    pub fn members(&self) -> Vec<&Component> {
        self.components.values().map(|member| &**member).collect()
    }

    /// Returns the host paths that pin the components. Moves and snapshots do not copy them.
    pub fn host_paths(&self) -> BTreeSet<String> {
        let is_bound = |path| {
            self.node_bindings
                .values()
                .any(|binding| binding.paths.contains(path))
        };
        let mounts = self
            .components
            .values()
            .flat_map(|component| component.data_mounts());
        let pinning = mounts.filter(|mount| !mount.read_only || is_bound(&mount.source));
        pinning.map(|mount| mount.source.clone()).collect()
    }

    /// Returns the bound nodes: one, unless several nodes have volumes of the same name.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.node_bindings
            .values()
            .map(|binding| binding.node)
            .collect()
    }
}

impl Definitions {
    /// Whether a volume has a custom driver, so that its data is not in a directory of the node.
    pub fn has_volume_driver(&self, volume: &str) -> bool {
        self.mounting(volume)
            .iter()
            .any(|component| component.volume_driver(volume).is_some())
    }

    /// Whether a volume gets scheduled snapshots.
    pub fn wants_snapshots(&self, volume: &str) -> bool {
        self.snapshot_policies.get(volume).every.is_some() && !self.has_volume_driver(volume)
    }

    /// Computes the transitive closure of `volumes` and the components that mount them.
    pub fn group(&self, volumes: impl IntoIterator<Item = String>) -> VolumeGroup {
        let mut group = VolumeGroup::default();
        let mut open: Vec<_> = volumes.into_iter().collect();
        while let Some(volume) = open.pop() {
            if !group.volumes.insert(volume.clone()) {
                continue;
            }

            let mut node_bindings: Vec<_> = self.node_bindings.having(&volume).collect();
            for component in self.mounting(&volume) {
                open.extend(component.named_volumes().map(|mount| mount.source.clone()));
                node_bindings.extend(self.own_binding(&component));
                group.components.insert(component.name.clone(), component);
            }
            open.extend(
                node_bindings
                    .iter()
                    .flat_map(|(_, binding)| binding.volumes.clone()),
            );
            group.node_bindings.extend(node_bindings);
        }
        group
    }

    /// Like [`Self::group`], but with all that goes along to another node: the direct services of the
    /// components' projects, and their volumes.
    pub fn moving_group(&self, volumes: impl IntoIterator<Item = String>) -> VolumeGroup {
        let mut group = self.group(volumes);
        loop {
            let members = group.components.values();
            let projects: BTreeSet<_> = members
                .filter_map(|member| member.locality().project().cloned())
                .collect();
            if projects == group.projects {
                return group;
            }

            let nodes = group.nodes();
            let mut siblings: Vec<_> = projects
                .iter()
                .flat_map(|project| self.colocated_services(project))
                .collect();
            // Data on another node has nothing to do with this move.
            siblings.retain(|sibling| sibling.home.iter().any(|home| nodes.contains(&home.node)));

            let bound = siblings
                .iter()
                .flat_map(|sibling| &sibling.home)
                .flat_map(|home| &home.volumes);
            group = self.group(bound.chain(&group.volumes).cloned());
            group.projects = projects;
            for sibling in siblings {
                group.node_bindings.extend(self.own_binding(&sibling));
                group.components.insert(sibling.name.clone(), sibling);
            }
        }
    }

    /// The row of a component's binding, unless that is inherited. A binding due only to a constraint
    /// lists no volumes, so the index by volume lacks it.
    fn own_binding(&self, component: &Component) -> Option<(BindingName, Arc<NodeBinding>)> {
        let row = BindingName::from(&component.name);
        let own = self.node_bindings.all.get(&row)?;
        (Some(own) == component.home.as_ref()).then(|| (row, Arc::clone(own)))
    }

    /// Returns the components that share a volume not yet in `component`'s binding.
    pub fn sharers(&self, component: &Component) -> SharedVolumeUsers {
        let mut sharers = SharedVolumeUsers::default();
        let binding = component.home.as_ref();
        for volume in component.named_volumes().map(|volume| &volume.source) {
            if binding.is_some_and(|binding| binding.volumes.contains(volume)) {
                continue;
            }
            let others = self
                .node_bindings
                .mounting
                .get(volume)
                .into_iter()
                .flatten()
                .filter(|name| **name != component.name);
            for other in others.filter_map(|name| self.component(name)) {
                sharers.volumes.insert(volume.clone());
                sharers.components.push(Arc::clone(&other.value));
            }
        }
        sharers
    }

    /// Like `sharers`, but also considers components that are about to be stored. Volume sharing is
    /// transitive, so the first component stored determines the node of the whole group.
    pub fn future_sharers(
        &self,
        component: &Component,
        pending: &[Component],
    ) -> SharedVolumeUsers {
        let volumes = |component: &Component| {
            component
                .named_volumes()
                .map(|mount| mount.source.clone())
                .collect::<BTreeSet<_>>()
        };

        let mut sharers = self.sharers(component);
        let own = volumes(component);
        let mut joined = own.clone();
        let mut others: Vec<_> = pending.iter().collect();
        while let Some(at) = others
            .iter()
            .position(|other| !volumes(other).is_disjoint(&joined))
        {
            let mut other = others.swap_remove(at).clone();
            other.home = self.node_bindings.of(&other);
            let is_new = |name: &&String| {
                !component
                    .home
                    .iter()
                    .any(|binding| binding.volumes.contains(*name))
            };

            sharers
                .volumes
                .extend(volumes(&other).intersection(&own).filter(is_new).cloned());
            joined.extend(volumes(&other));
            sharers.components.push(Arc::new(other));
        }
        sharers
    }

    /// The components that may mount a volume: their definition names it, or their image declares it.
    pub fn users(&self, volume: &str) -> BTreeSet<ComponentName> {
        let declared = self
            .image_volumes
            .iter()
            .filter_map(|(name, mount)| (mount.source == volume).then_some(name));
        let named = self.node_bindings.mounting(volume);
        named.chain(declared).cloned().collect()
    }

    fn mounting(&self, volume: &str) -> Vec<Arc<Component>> {
        let users = self
            .users(volume)
            .into_iter()
            .filter_map(|name| Some(Arc::clone(&self.component(&name)?.value)));
        let mounts = |component: &Arc<Component>| {
            component
                .named_volumes()
                .any(|mount| mount.source == volume)
        };
        users.filter(mounts).collect()
    }
}
