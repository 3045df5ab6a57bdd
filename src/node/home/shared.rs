//! Finds a home before the first start: for components that share a volume, which would otherwise start
//! on several nodes, and for jobs, which may end before the cluster has seen where they ran.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Places;
use crate::base::id::NodeId;
use crate::model::Component;
use crate::model::component::{Home, Kind};
use crate::placement::PlacementSnapshot;
use crate::placement::scheduler::needs;

/// The other components that mount a volume of a component.
#[derive(Debug, Default)]
pub struct Sharers {
    pub components: Vec<Arc<Component>>,
    /// The volumes that they share with it, and that its home does not have yet.
    pub volumes: BTreeSet<String>,
}

/// The volumes of a component are on these nodes, so it cannot have all of them.
#[derive(Debug, PartialEq, Eq)]
pub struct Apart(pub BTreeSet<NodeId>);

impl Places<'_> {
    /// The home that a component needs because of its sharers, or because it is a job. `None` if it needs
    /// no new one, or no node can run it now. Nodes with the same facts choose the same node, and for
    /// whichever sharer they ask.
    ///
    /// # Errors
    /// The component and its sharers have different homes already.
    pub fn shared_home(
        &self,
        component: &Component,
        sharers: &Sharers,
        placement: &PlacementSnapshot,
    ) -> Result<Option<Home>, Apart> {
        let mut volumes = component.kept_volumes();
        let is_new_job = component.kind == Kind::Job && component.home.is_none();
        let is_needed = !sharers.volumes.is_empty() || is_new_job && !volumes.is_empty();
        if !is_needed || component.named_node().is_some() {
            return Ok(None);
        }
        volumes.extend(sharers.volumes.iter().map(String::as_str));
        let others = sharers.components.iter().map(|one| &**one);
        let mut all: Vec<&Component> = others.chain([component]).collect();
        all.sort_by_key(|one| &one.name);
        let homes = all.iter().filter_map(|one| Some(one.home.as_ref()?.node));
        let homes: BTreeSet<NodeId> = homes.collect();
        if homes.len() > 1 {
            return Err(Apart(homes));
        }
        let node = (homes.first().copied())
            .or_else(|| all.iter().find_map(|one| self.running(one)))
            .or_else(|| self.having(&volumes))
            .or_else(|| self.fitting(&all, placement));
        Ok(node.map(|node| {
            let mut home = self.home(component, node);
            home.volumes.extend(volumes.into_iter().map(str::to_owned));
            home
        }))
    }

    /// A node with an instance, rather one that serves.
    fn running(&self, component: &Component) -> Option<NodeId> {
        let mut loads = self.status.loads.get(&component.name)?.iter();
        let starting = loads.find(|(_, load)| load.starting > 0);
        let starting = starting.map(|(node, _)| *node);
        self.serving(component).next().or(starting)
    }

    /// The node for all of these components together.
    fn fitting(&self, all: &[&Component], placement: &PlacementSnapshot) -> Option<NodeId> {
        let first = all.first()?;
        let mut together = needs(first);
        for other in all.iter().skip(1).map(|other| needs(other)) {
            together.reserve = together.reserve.max(other.reserve);
            let constraints = together.constraints.to_mut();
            constraints.extend(other.constraints.iter().cloned());
        }
        let has_images = |node| all.iter().all(|one| self.status.has_image(one)(node));
        placement.first(&first.name, &together, &[], has_images)
    }
}
