//! The input of placement: the nodes, and the components with their desired counts.
//!
//! Only facts that are known in the whole cluster; nothing is derived here. Where instances run now
//! is not part of it: see [`super::planner`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use crate::base::id::{ComponentName, NodeId, NodeName};

use super::rendezvous::Key;
use super::scale::ScaleReason;
pub use crate::model::component::Singleton;
pub use crate::model::constraint::Constraint;
pub use crate::model::node_mode::NodeMode;

/// The whole input at once, for simulations and tests. The daemon feeds a [`super::Planner`] with
/// changes instead.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// All known nodes, including those that are gone.
    pub nodes: BTreeMap<NodeId, Node>,
    /// All components, including those that need no instance.
    pub wants: BTreeMap<ComponentName, ComponentNeeds>,
    /// Whether this node sees more than half of the known members.
    pub majority: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Used only in explanations.
    pub name: NodeName,
    pub presence: Presence,
    pub mode: NodeMode,
    /// It is being emptied, and keeps what no other node can run.
    pub keeps_bound: bool,
    /// Its disk is full or hangs, so it can neither write nor replicate the registry.
    pub lacks_disk: bool,
    /// The memory in bytes that instances may reserve here in total.
    pub capacity: u64,
    /// The node's fair share of the work relative to other nodes: the capacity in MiB unless the
    /// operator sets another.
    pub weight: NonZeroU32,
    pub labels: BTreeMap<String, String>,
    pub engines: BTreeSet<Engine>,
}

/// Whether a node is there, according to the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    Alive,
    /// It does not answer some node. Suspicion moves no instances.
    Suspect,
    /// It was declared dead together with so many others that the network is the likelier cause.
    /// Its instances still count as placed, so that nothing is started elsewhere, until it is back
    /// or [`Presence::Down`].
    Missing,
    /// It was declared dead.
    Down,
    /// It left the cluster on its own.
    Left,
}

impl Presence {
    /// Whether instances there count as placed.
    pub fn keeps_instances(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect | Self::Missing)
    }

    /// Whether it can act for the cluster: own a component's count, or poll a queue.
    pub fn can_act(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Engine {
    Docker,
    /// Processes on the node itself.
    Process,
}

/// What placement needs to know of a component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComponentNeeds {
    /// The desired number of instances in the whole cluster; never above the component's maximum.
    pub wanted: u32,
    /// The reason for `wanted`.
    pub because: ScaleReason,
    /// The memory in bytes that each instance reserves.
    pub reserve: u64,
    pub max_per_node: NonZeroU32,
    pub engine: Engine,
    /// A node must meet all of them.
    pub constraints: Vec<Constraint>,
    pub singleton: Singleton,
}

impl ComponentNeeds {
    /// The number of instances to plan: at most one for a singleton.
    pub fn count(&self) -> u32 {
        if self.singleton == Singleton::No {
            self.wanted
        } else {
            self.wanted.min(1)
        }
    }

    /// The key that ranks the nodes for it. What only one node can run comes before all else: the others
    /// can go elsewhere if that node is full.
    pub(super) fn key(&self, name: &ComponentName) -> Key {
        let key = Key::component(name);
        if self.constraints.iter().any(Constraint::names_node) {
            key.first()
        } else {
            key
        }
    }

    /// Whether both lead to the same plan.
    pub(super) fn plans_as(&self, other: &Self) -> bool {
        self.count() == other.count() && self.places_as(other)
    }

    /// Whether both have the same requirements, whatever their counts.
    pub(super) fn places_as(&self, other: &Self) -> bool {
        self.reserve == other.reserve
            && self.max_per_node == other.max_per_node
            && self.engine == other.engine
            && self.constraints == other.constraints
            && self.singleton == other.singleton
    }
}
