//! Gathers the facts from which [`Sides`] decides who starts a schedule's runs in a network partition.

use std::collections::BTreeSet;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_cron::sides::{Need, Sides};
use maelstrom_model::Component;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_node::binding::{combined_needs, is_project_fixed};
use maelstrom_node::{ClusterView, KnownNodes};
use maelstrom_placement::NodeRequirements;
use maelstrom_placement::scheduler::needs;

use crate::rows::Definitions;

impl Definitions {
    /// Returns the nodes that the schedules of a component depend on.
    pub fn schedule_sides(
        &self,
        component: &ComponentName,
        known: &KnownNodes,
        view: &ClusterView,
        now: Mono,
    ) -> Sides {
        let members = known.others.iter().copied().chain([view.me()]).collect();
        let services = self.required_services(component);
        let needed = std::iter::once(component).chain(services.keys());
        let needs = needed
            .filter_map(|name| self.component(name))
            .map(|entry| self.need(&entry.value, &members, view, now))
            .collect();
        Sides { members, needs }
    }

    fn need(
        &self,
        component: &Component,
        members: &BTreeSet<NodeId>,
        view: &ClusterView,
        now: Mono,
    ) -> Need {
        // Nothing is known of a node that has been unreachable since this one started.
        let placement = view.placement();
        let meeting = |needs: &NodeRequirements<'_>| -> BTreeSet<NodeId> {
            let nodes = members.iter().copied();
            nodes
                .filter(|node| placement.meets(*node, needs) != Some(false))
                .collect()
        };

        let mut hosts = meeting(&needs(component));
        hosts.retain(|node| component.home.iter().all(|home| home.node == *node));

        let project = component.locality().project();
        let services = project.map_or_else(Vec::new, |it| self.colocated_services(it));
        let services: Vec<_> = services.iter().map(|service| &**service).collect();
        // A fenced node must assume that the others have restored its volumes.
        let is_fenced = view.lacks_lease(component, now)
            || (view.boot_fence() != BootFence::Open && component.has_pinned_volume());
        let substitutes = if is_fenced {
            members.clone()
        } else if project.is_some() && !is_project_fixed(&services) {
            meeting(&combined_needs(&services))
        } else {
            BTreeSet::new()
        };
        Need { hosts, substitutes }
    }
}
