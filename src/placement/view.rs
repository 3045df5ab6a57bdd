//! Placement inputs: the nodes, and the components with their desired counts.
//!
//! Contains only cluster-wide state. Current instance locations are deliberately excluded: see
//! [`super::planner`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use maelstrom_base::id::{ComponentName, NodeId, NodeName};

use super::rendezvous::Key;
use super::scale::ScaleReason;
pub use maelstrom_model::component::Singleton;
pub(crate) use maelstrom_model::constraint::Constraint;
pub use maelstrom_model::node_mode::NodeMode;

/// A complete planner input, for simulations and tests. The daemon updates a [`super::Planner`]
/// incrementally instead.
#[derive(Debug, Clone, Default)]
pub struct PlannerInput {
    /// All known nodes, including those that are gone.
    pub nodes: BTreeMap<NodeId, Node>,
    /// All components, including those that need no instance.
    pub wants: BTreeMap<ComponentName, PlacementRequest>,
    /// Whether this node sees more than half of the known members.
    pub majority: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node name, used only in placement explanations.
    pub name: NodeName,
    pub presence: NodeLiveness,
    pub mode: NodeMode,
    /// Whether the node is draining but keeps components that no other node can run.
    pub keeps_bound: bool,
    /// Whether the node's disk is full or unresponsive, which prevents registry writes and
    /// replication.
    pub lacks_disk: bool,
    /// Total allocatable memory, in bytes.
    pub capacity: u64,
    /// The node's fair share of the work relative to other nodes: the capacity in MiB unless the
    /// operator sets another.
    pub weight: NonZeroU32,
    pub labels: BTreeMap<String, String>,
    pub engines: BTreeSet<Engine>,
}

/// A node's liveness according to membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeLiveness {
    Alive,
    /// Unresponsive, but not declared dead yet. Its instances are not rescheduled.
    Suspect,
    /// Declared dead in a mass failure, which suggests a network partition. Its instances still
    /// count as placed until it returns or becomes [`NodeLiveness::Down`].
    Missing,
    /// Declared dead.
    Down,
    /// Left the cluster gracefully.
    Left,
}

impl NodeLiveness {
    /// Whether instances on a node in this state count as placed.
    pub(crate) fn keeps_instances(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect | Self::Missing)
    }

    /// Whether the node is eligible to own a component or a partition.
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

/// A component's desired count and placement requirements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementRequest {
    /// The desired number of instances in the whole cluster; never above the component's maximum.
    pub wanted: u32,
    /// The component's minimum, which gets memory before the further instances of others.
    pub min: u32,
    /// The reason for `wanted`.
    pub because: ScaleReason,
    /// The memory in bytes that each instance reserves.
    pub reserve: u64,
    pub max_per_node: NonZeroU32,
    pub engine: Engine,
    /// Constraints that a node must all satisfy.
    pub constraints: Vec<Constraint>,
    pub singleton: Singleton,
}

impl PlacementRequest {
    /// The number of instances to plan: at most one for a singleton.
    pub(crate) fn count(&self) -> u32 {
        if self.singleton == Singleton::No {
            self.wanted
        } else {
            self.wanted.min(1)
        }
    }

    /// Returns the rendezvous key. Components pinned to one node take priority, since the others
    /// can spill over.
    pub(super) fn key(&self, name: &ComponentName) -> Key {
        let key = Key::component(name);
        if self.constraints.iter().any(Constraint::names_node) {
            key.first()
        } else {
            key
        }
    }

    /// Whether `self` and `other` produce the same plan.
    pub(super) fn plans_as(&self, other: &Self) -> bool {
        self.count() == other.count() && self.places_as(other)
    }

    /// Whether `self` and `other` have the same placement requirements, ignoring counts.
    pub(super) fn places_as(&self, other: &Self) -> bool {
        self.reserve == other.reserve
            && self.min == other.min
            && self.max_per_node == other.max_per_node
            && self.engine == other.engine
            && self.constraints == other.constraints
            && self.singleton == other.singleton
    }
}
