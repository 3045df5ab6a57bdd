//! Chooses the nodes for a project's direct services and data before a release starts.
//!
//! An application is unavailable while any of its data is, so by default all of it goes to one node.
//! Existing bindings, existing data, constraints and memory take precedence.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_model::Component;
use maelstrom_model::component::{NodeBinding, Workload};
use maelstrom_placement::scheduler::needs;
use maelstrom_placement::{Engine, NodeRequirements, PlacementSummary};

use super::{Hosts, NodeChoice, NodeDirectory, VolumeNodeConflict, overlaps};

/// Where data already is, by mount source: a volume name or an absolute host path.
#[derive(Debug, Default)]
pub struct DataLocations {
    /// The nodes that have each source. No set is empty.
    pub nodes: BTreeMap<String, BTreeSet<NodeId>>,
    /// The sources that also pin components that only read them.
    pub pinning: BTreeSet<String>,
}

/// The result of [`NodeDirectory::place_project`].
#[derive(Debug, Default)]
pub struct ProjectPlacement {
    /// The binding of each component that could be placed. One without volumes and paths takes
    /// effect only if the component publishes ports or its image turns out to declare a volume.
    pub bindings: BTreeMap<ComponentName, NodeBinding>,
    /// The first choice for new volumes.
    pub default_node: Option<NodeId>,
    /// The node of the direct services. `None` if there are none, or no node can run them now.
    pub direct_node: Option<NodeId>,
}

/// The pinned components that have been placed so far, by node.
type Assigned<'a> = BTreeMap<NodeId, Vec<&'a Component>>;

/// Components that share a node, because they share data or are direct services.
struct Group<'a> {
    components: Vec<&'a Component>,
    /// The mount sources that pin them. Empty for a stateless component.
    sources: BTreeSet<&'a str>,
    /// The nodes that bindings or existing data allow. Empty if the group can go anywhere.
    anchors: BTreeSet<NodeId>,
}

impl Group<'_> {
    fn has_colocated_services(&self) -> bool {
        self.components
            .iter()
            .any(|component| component.locality().is_colocated())
    }

    /// The key by which new data is placed. It depends on the data alone, so that components that are
    /// created concurrently choose the same node for a volume that they share.
    fn data_key(&self) -> Option<ComponentName> {
        let hash = hash64(self.sources.first()?.as_bytes());
        format!("data-{hash:016x}").parse().ok()
    }

    /// Whether the components stay where they are placed, unlike those that the scheduler places.
    fn is_pinned(&self) -> bool {
        !self.sources.is_empty() || self.has_colocated_services()
    }

    /// The nodes that the anchors allow, and that can run the group beside what is `assigned` to them.
    fn eligible_nodes(&self, choice: &NodeChoice<'_>, assigned: &Assigned<'_>) -> BTreeSet<NodeId> {
        let mut nodes = self.anchors.clone();
        if nodes.is_empty() {
            nodes.extend(choice.status.nodes.keys().copied());
        }

        nodes.retain(|node| {
            let neighbors = assigned.get(node).map_or(&[][..], Vec::as_slice);
            let mut needs = combined_needs(&self.components);
            needs.reserve = needs
                .reserve
                .saturating_add(combined_needs(neighbors).reserve);
            choice.placement.fits(*node, &needs) == Some(true) && choice.misfit(*node).is_none()
        });
        nodes
    }

    /// Chooses among the `eligible` nodes, preferring one that fits all `unplaced` groups. Failing that,
    /// it considers only this group, then ignores `hosts`, and finally takes an anchor even if it is unfit.
    fn best_node(
        &self,
        choice: NodeChoice<'_>,
        unplaced: &[Self],
        hosts: &Hosts,
        eligible: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let best_for = |members: &[&Component], hosts: &Hosts| {
            let key = self
                .data_key()
                .or_else(|| Some(members.first()?.name.clone()))?;
            let choice = NodeChoice {
                members,
                hosts,
                ..choice
            };
            choice
                .choose(Some(&key), eligible.iter().copied(), |_| ())
                .ok()
        };
        let remaining: Vec<_> = unplaced
            .iter()
            .filter(|group| group.is_pinned())
            .flat_map(|group| group.components.iter().copied())
            .collect();

        best_for(&remaining, hosts)
            .or_else(|| best_for(&self.components, hosts))
            .or_else(|| best_for(&self.components, choice.hosts))
            .or_else(|| self.anchors.first().copied())
    }
}

impl NodeDirectory<'_> {
    /// Places the data of `components`, whose current bindings must be resolved. `preferred` is the
    /// default node of an earlier plan, and `direct_node` is where the direct services are now. If
    /// `hosts` rules out every node, it is ignored, and later checks name the obstacle.
    ///
    /// # Errors
    /// Components that must share a node have existing data on different nodes.
    pub fn place_project(
        &self,
        components: &[Component],
        data: &DataLocations,
        preferred: Option<NodeId>,
        direct_node: Option<NodeId>,
        hosts: &Hosts,
        placement: &PlacementSummary,
    ) -> Result<ProjectPlacement, VolumeNodeConflict> {
        let groups = self.anchored_groups(components, data, direct_node, placement)?;

        let mut result = ProjectPlacement::default();
        let mut assigned: Assigned<'_> = BTreeMap::new();
        for (index, group) in groups.iter().enumerate() {
            let choice = NodeChoice {
                members: &group.components,
                data: 0,
                hosts: &Hosts::new(),
                status: self.status,
                placement,
            };
            let eligible = group.eligible_nodes(&choice, &assigned);

            // Keep the project together where it fits, and rank the nodes only if that fails.
            let node = self
                .favorite_nodes(group, &assigned, direct_node)
                .into_iter()
                .chain(result.default_node)
                .chain(preferred)
                .find(|node| eligible.contains(node))
                .or_else(|| group.best_node(choice, &groups[index..], hosts, &eligible));
            let Some(node) = node else { continue };

            if group.anchors.len() != 1 {
                result.default_node.get_or_insert(node);
            }
            if group.has_colocated_services() {
                result.direct_node = Some(node);
            }
            if group.is_pinned() {
                assigned.entry(node).or_default().extend(&group.components);
            }

            for component in &group.components {
                let binding = self
                    .planned_binding(component, group, node)
                    // Constraints can separate components that only share a host path.
                    .filter(|binding| {
                        !binding.volumes.is_empty()
                            || !placement
                                .violates_constraints(binding.node, &combined_needs(&[component]))
                    });
                result
                    .bindings
                    .extend(binding.map(|binding| (component.name.clone(), binding)));
            }
        }
        Ok(result)
    }

    /// Groups the components and finds the anchors of each group, in the order in which to place them.
    fn anchored_groups<'a>(
        &self,
        components: &'a [Component],
        data: &DataLocations,
        direct_node: Option<NodeId>,
        placement: &PlacementSummary,
    ) -> Result<Vec<Group<'a>>, VolumeNodeConflict> {
        let mut groups = groups(components, data);
        for group in &mut groups {
            group.anchors = self.anchors(group, data, placement)?;
            let mut members = group.components.iter();
            // A release moves the project's address only for data or a constraint.
            if group.anchors.is_empty()
                && members.any(|it| it.locality().is_colocated() && it.uses_node_address())
            {
                let needs = combined_needs(&group.components);
                group.anchors.extend(direct_node.filter(|node| {
                    !self.removed.contains(node) && !placement.violates_constraints(*node, &needs)
                }));
            }
        }

        // Groups with the least choice go first, so that the others can follow them.
        groups.sort_by_key(|group| {
            (
                !group.is_pinned(),
                group.anchors.is_empty(),
                group.anchors.len(),
            )
        });
        Ok(groups)
    }

    /// The nodes that a group or its project uses already, in order of preference.
    fn favorite_nodes(
        &self,
        group: &Group<'_>,
        assigned: &Assigned<'_>,
        direct_node: Option<NodeId>,
    ) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        if group.has_colocated_services() {
            nodes.extend(direct_node);
        }

        // Clients know the address of a node that publishes ports.
        for component in &group.components {
            if component.workload.publishes_ports() {
                nodes.extend(self.running(component));
            }
        }

        let mut used: Vec<_> = assigned.keys().copied().collect();
        used.sort_by_key(|node| Reverse(assigned[node].len()));
        nodes.extend(used);
        nodes
    }

    /// Returns the node that an existing binding or a `node=NAME` constraint dictates.
    fn fixed_node(&self, component: &Component) -> Option<NodeId> {
        let bound = component.home.as_ref().map(|binding| binding.node);
        bound.or_else(|| self.named_by(component, component.named_node()?))
    }

    fn anchors(
        &self,
        group: &Group<'_>,
        data: &DataLocations,
        placement: &PlacementSummary,
    ) -> Result<BTreeSet<NodeId>, VolumeNodeConflict> {
        let components = || group.components.iter();
        let mut anchors: BTreeSet<_> = components()
            .filter_map(|component| self.fixed_node(component))
            .collect();

        if components().any(|component| component.named_node().is_some()) {
            return Ok(anchors);
        }
        if !anchors.is_empty() {
            // A bound component must not get an empty copy of a volume that exists elsewhere.
            let volumes = group
                .sources
                .iter()
                .filter(|source| !source.starts_with('/'));
            let mut holders = volumes.filter_map(|volume| data.nodes.get(*volume));
            return match holders.find(|nodes| nodes.is_disjoint(&anchors)) {
                Some(nodes) => Err(VolumeNodeConflict(&anchors | nodes)),
                None => Ok(anchors),
            };
        }

        let needs = combined_needs(&group.components);
        for source in &group.sources {
            let Some(nodes) = data.nodes.get(*source) else {
                continue;
            };
            // Unrelated hosts can have the same directory, so constraints overrule a host path.
            let is_excluded = |node: &NodeId| placement.violates_constraints(*node, &needs);
            if source.starts_with('/') && nodes.iter().all(is_excluded) {
                continue;
            }
            if anchors.is_empty() {
                anchors.clone_from(nodes);
            } else if anchors.is_disjoint(nodes) {
                return Err(VolumeNodeConflict(&anchors | nodes));
            }
            anchors.retain(|node| nodes.contains(node));
        }

        let running = components()
            .filter_map(|component| self.running(component))
            .find(|node| anchors.contains(node));
        Ok(running.map_or(anchors, |node| [node].into()))
    }

    fn planned_binding(
        &self,
        component: &Component,
        group: &Group<'_>,
        node: NodeId,
    ) -> Option<NodeBinding> {
        let node = self
            .fixed_node(component)
            .or_else(|| component.named_node().is_none().then_some(node))?;
        let mut binding = self.binding_for(component, node);
        if let Some(current) = &component.home {
            binding.name = self.name_of(current);
        }

        let pinning = component
            .data_sources()
            .filter(|source| group.sources.contains(source));
        (binding.paths, binding.volumes) = pinning
            .map(str::to_owned)
            .partition(|source| source.starts_with('/'));
        Some(binding)
    }
}

/// Returns what a node needs to run the minimum instances of all these components, ignoring their
/// bindings and `node=NAME` constraints.
pub fn combined_needs(components: &[&Component]) -> NodeRequirements<'static> {
    let constraints = components
        .iter()
        .flat_map(|component| &component.constraints);
    let reserves = components.iter().map(|component| {
        let count = component
            .min_instances
            .clamp(1, component.max_per_node.get());
        component.memory_reserve.saturating_mul(count.into())
    });

    NodeRequirements {
        engine: components
            .first()
            .map_or(Engine::Docker, |component| needs(component).engine),
        constraints: Cow::Owned(
            constraints
                .filter(|constraint| !constraint.names_node())
                .cloned()
                .chain(
                    components
                        .iter()
                        .flat_map(|component| component.engine_constraints()),
                )
                .collect(),
        ),
        reserve: reserves.fold(0, u64::saturating_add),
    }
}

/// Partitions the containers that can be pinned by the data that they share. Direct services form one
/// group.
fn groups<'a>(components: &'a [Component], data: &DataLocations) -> Vec<Group<'a>> {
    let mut pinning: BTreeSet<_> = data.pinning.iter().map(String::as_str).collect();
    for component in components {
        pinning.extend(component.kept_volumes());
        pinning.extend(component.kept_paths());
        if !component.is_global {
            let shared = component
                .named_volumes()
                .map(|volume| volume.source.as_str());
            pinning.extend(shared.filter(|volume| {
                let users = components
                    .iter()
                    .filter(|component| component.data_sources().any(|source| source == *volume));
                users.count() > 1
            }));
        }
    }

    let mut groups: Vec<Group<'a>> = Vec::new();
    for component in components {
        let touches = |sources: &BTreeSet<&str>, source: &str| {
            sources.iter().any(|other| overlaps(other, source))
        };
        let sources: BTreeSet<_> = component
            .data_sources()
            .filter(|source| touches(&pinning, source))
            .collect();
        if (matches!(component.workload, Workload::Command(_)) && !component.sleeps_with_project())
            || (component.spans_nodes() && sources.is_empty())
        {
            continue;
        }

        let (joined, others): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| {
            (component.locality().is_colocated() && group.has_colocated_services())
                || sources.iter().any(|source| touches(&group.sources, source))
        });
        let mut group = Group {
            components: vec![component],
            sources,
            anchors: BTreeSet::new(),
        };
        for other in joined {
            group.components.extend(other.components);
            group.sources.extend(other.sources);
        }
        groups = others;
        groups.push(group);
    }
    groups
}
