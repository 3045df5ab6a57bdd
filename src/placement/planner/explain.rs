//! Explains a component's placement with typed, displayable reasons.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;

use maelstrom_base::id::{ComponentName, NodeId, NodeName};
use maelstrom_model::units::round_bytes;

use crate::scale::ScaleReason;
use crate::view::{Constraint, Engine, Node, NodeLiveness, NodeMode, PlacementRequest, Singleton};

use super::allocations::HARD;
use super::rank::RankedNode;
use super::{ComponentPlan, NodePlan, PlacementPriority, Planner};

/// The reason a node gets no (further) instance of a component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnschedulableReason {
    Down,
    Left,
    Draining,
    Cordoned,
    /// The node's container engine is unresponsive.
    EngineLost,
    /// The node lacks this engine.
    Engine(Engine),
    /// The node's labels do not satisfy this constraint.
    Label(Constraint),
    /// One instance reserves more than the node's total memory.
    TooSmall {
        /// Reservation per instance in bytes.
        reserve: u64,
        /// Node capacity in bytes.
        capacity: u64,
    },
    /// A strict singleton needs a majority of the members.
    NoMajority,
    /// The node has reached the per-node instance limit.
    PerNode(NonZeroU32),
    /// The node's memory is reserved by higher-priority instances.
    Memory {
        /// Reservation per instance in bytes.
        reserve: u64,
        /// Free memory in bytes.
        left: u64,
        /// Node capacity in bytes.
        capacity: u64,
    },
    /// The node has reached its load bound, while others are below theirs.
    Bound {
        /// Reserved memory in bytes.
        load: u64,
        /// The bound in bytes.
        limit: u64,
    },
}

impl fmt::Display for UnschedulableReason {
    /// Formats a phrase that follows the node's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => f.write_str("is down"),
            Self::Left => f.write_str("left the cluster"),
            Self::Draining => f.write_str("is draining"),
            Self::Cordoned => f.write_str("is cordoned"),
            Self::EngineLost => f.write_str("has an unresponsive container engine"),
            Self::Engine(Engine::Process) => f.write_str(
                "runs only containers: host processes require a node with `--runtime process`",
            ),
            Self::Engine(Engine::Docker) => f.write_str(
                "runs only host processes: images require a node with `--runtime docker`",
            ),
            Self::Label(require) if require.names_node() => {
                write!(
                    f,
                    "is not node {}, to which the component is pinned by a volume or constraint",
                    require.value
                )
            }
            Self::Label(require) => write!(f, "does not match the constraint {require}"),
            Self::TooSmall { reserve, capacity } => write!(
                f,
                "has only {} of allocatable memory, and an instance needs {}",
                round_bytes(*capacity),
                round_bytes(*reserve)
            ),
            Self::NoMajority => f.write_str("has no quorum, which a strict singleton requires"),
            Self::PerNode(most) => write!(f, "has reached the per-node instance limit of {most}"),
            Self::Memory {
                reserve,
                left,
                capacity,
            } => write!(
                f,
                "has insufficient memory: {} of {} available, and an instance needs {}",
                round_bytes(*left),
                round_bytes(*capacity),
                round_bytes(*reserve)
            ),
            Self::Bound { load, limit } => write!(
                f,
                "has reached its load limit: {} of memory reserved, soft limit {} (125% of its fair share of the cluster's reserved memory)",
                round_bytes(*load),
                round_bytes(*limit)
            ),
        }
    }
}

impl UnschedulableReason {
    /// Replaces the bound node's ID with its name, for display. `by` is the rejecting node's name.
    pub(crate) fn named<'a>(
        mut self,
        by: &NodeName,
        name: impl Fn(NodeId) -> Option<&'a NodeName>,
    ) -> Self {
        if let Self::Label(require) = &mut self
            && require.names_node()
            && let Ok(bound_node) = require.value.parse::<NodeId>()
        {
            require.value = match name(bound_node) {
                Some(name) if name == by => format!("{name} (ID {bound_node})"),
                Some(name) => name.to_string(),
                None => format!("{bound_node} (not in the cluster)"),
            };
        }
        self
    }
}

/// An instance's requirements on its node.
#[derive(Debug, Clone)]
pub struct NodeRequirements<'a> {
    pub engine: Engine,
    pub constraints: Cow<'a, [Constraint]>,
    /// Reserved memory in bytes.
    pub reserve: u64,
}

impl NodeRequirements<'_> {
    /// Returns the reason a node is ineligible even when empty, if any.
    pub fn unschedulable_reason(&self, node: &Node) -> Option<UnschedulableReason> {
        match (node.presence, node.mode) {
            (NodeLiveness::Down, _) => return Some(UnschedulableReason::Down),
            (NodeLiveness::Left, _) => return Some(UnschedulableReason::Left),
            (_, NodeMode::Draining) => return Some(UnschedulableReason::Draining),
            (_, NodeMode::Cordoned) if node.engines.is_empty() => {
                return Some(UnschedulableReason::EngineLost);
            }
            (_, NodeMode::Cordoned) => return Some(UnschedulableReason::Cordoned),
            (
                NodeLiveness::Alive | NodeLiveness::Suspect | NodeLiveness::Missing,
                NodeMode::Active,
            ) => {}
        }
        self.unmet_requirement(node)
    }

    /// Whether a node that takes no new work still runs this, if no other node can. A cordon must not
    /// keep a pinned service from restarting.
    pub(crate) fn has_last_resort(&self, node: &Node) -> bool {
        node.keeps_bound || (node.mode == NodeMode::Cordoned && self.is_pinned())
    }

    /// Whether only one node can run this.
    pub(crate) fn is_pinned(&self) -> bool {
        self.constraints.iter().any(Constraint::names_node)
    }

    /// Returns the first unmet requirement, ignoring the node's liveness and mode.
    pub fn unmet_requirement(&self, node: &Node) -> Option<UnschedulableReason> {
        if !node.engines.contains(&self.engine) {
            return Some(UnschedulableReason::Engine(self.engine));
        }
        if let Some(constraint) = self
            .constraints
            .iter()
            .find(|constraint| !constraint.is_met(&node.labels))
        {
            return Some(UnschedulableReason::Label(constraint.clone()));
        }
        let Self { reserve, .. } = *self;
        (reserve > node.capacity).then_some(UnschedulableReason::TooSmall {
            reserve,
            capacity: node.capacity,
        })
    }
}

/// The placement result for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeVerdict {
    pub node: NodeId,
    pub name: NodeName,
    /// The position of the node in the component's order of preference, from 1.
    pub rank: usize,
    pub weight: NonZeroU32,
    /// The node's target instance count.
    pub instances: u32,
    /// Whether an instance was placed above the load bound, because no node within its bound could
    /// take it.
    pub beyond_bound: bool,
    /// The reason the node was not assigned another instance, or `None` if no further instance was
    /// needed.
    pub refusal: Option<UnschedulableReason>,
}

impl fmt::Display for NodeVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} (rank {}, weight {}): ",
            self.name, self.rank, self.weight
        )?;

        match (self.instances, &self.refusal) {
            (0, None) => return f.write_str("not needed"),
            (0, Some(rejection)) => return write!(f, "no instances, because the node {rejection}"),
            (1, _) => f.write_str("1 instance")?,
            (some, _) => write!(f, "{some} instances")?,
        }

        if self.beyond_bound {
            f.write_str(", above the node's load limit because no other node has capacity")?;
        }
        match &self.refusal {
            Some(rejection) => write!(f, "; no additional instances, because the node {rejection}"),
            None => Ok(()),
        }
    }
}

/// The reasons for a component's instance count and placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub component: ComponentName,
    /// The desired number of instances.
    pub wanted: u32,
    /// The reason for `wanted`.
    pub because: ScaleReason,
    /// Number of desired instances that fit on no node.
    pub unplaced: u32,
    /// All nodes, the preferred ones first.
    pub nodes: Vec<NodeVerdict>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}: {} desired ({})",
            self.component, self.wanted, self.because
        )?;
        if self.unplaced > 0 {
            writeln!(
                f,
                "{} unschedulable instance(s): no node can run more instances",
                self.unplaced
            )?;
        }
        self.nodes
            .iter()
            .try_for_each(|verdict| writeln!(f, "{verdict}"))
    }
}

impl Planner {
    /// Explains the placement of a component. `None` if the component is unknown.
    pub(crate) fn explain(&self, name: &ComponentName) -> Option<Explanation> {
        let entry = &self.entries[*self.entry_of.get(name)? as usize];
        let rank = self.rank(entry, None);
        let verdicts = (0..)
            .map_while(|position| rank.get(position))
            .enumerate()
            .map(|(position, ranked)| self.verdict(entry, position + 1, ranked));

        let placed = u32::try_from(entry.placements.len()).unwrap_or(u32::MAX);
        Some(Explanation {
            component: name.clone(),
            wanted: entry.want.count(),
            because: entry.want.because,
            unplaced: entry.want.count().saturating_sub(placed),
            nodes: verdicts.collect(),
        })
    }

    fn verdict(&self, entry: &ComponentPlan, rank: usize, ranked: RankedNode) -> NodeVerdict {
        let host = &self.hosts[ranked.host as usize];
        let placements = || {
            entry
                .placements
                .iter()
                .filter(|placement| placement.host == ranked.host)
        };
        let instances = u32::try_from(placements().count()).unwrap_or(u32::MAX);
        let rejection = self
            .unschedulable_reason(entry, host)
            .or_else(|| self.rejection_reason(entry, host, instances));
        let name = |node: NodeId| self.node(node).map(|node| &node.name);

        NodeVerdict {
            node: host.id,
            name: host.node.name.clone(),
            rank,
            weight: host.node.weight,
            instances,
            beyond_bound: placements().any(|placement| placement.at.level >= HARD),
            refusal: rejection.map(|rejection| rejection.named(&host.node.name, name)),
        }
    }

    /// Returns the reason a node is ineligible even when empty, if any.
    pub(super) fn unschedulable_reason(
        &self,
        entry: &ComponentPlan,
        host: &NodePlan,
    ) -> Option<UnschedulableReason> {
        let PlacementRequest {
            engine,
            reserve,
            singleton,
            ref constraints,
            ..
        } = entry.want;
        let needs = NodeRequirements {
            engine,
            constraints: Cow::Borrowed(constraints),
            reserve,
        };
        let rejection = needs.unschedulable_reason(&host.node);
        rejection.or_else(|| {
            (singleton == Singleton::Strict && !self.majority)
                .then_some(UnschedulableReason::NoMajority)
        })
    }

    /// Returns the reason a node rejected a further instance, or `None` if none was needed from it.
    fn rejection_reason(
        &self,
        entry: &ComponentPlan,
        host: &NodePlan,
        has: u32,
    ) -> Option<UnschedulableReason> {
        let want = &entry.want;
        let capacity = host.node.capacity;
        let load = host.allocations.load();
        let satisfied = entry.placements.len() >= want.count() as usize;
        let at = PlacementPriority {
            level: entry.level(has),
            cost: entry.key.cost(host.id, host.inverse_weight),
            node: host.id,
        };
        if satisfied && entry.placements.last().is_none_or(|last| last.at < at) {
            return None;
        }

        if has >= want.max_per_node.get() {
            return Some(UnschedulableReason::PerNode(want.max_per_node));
        }
        let left = capacity.saturating_sub(load);
        if want.reserve > left {
            return Some(UnschedulableReason::Memory {
                reserve: want.reserve,
                left,
                capacity,
            });
        }
        Some(UnschedulableReason::Bound {
            load,
            limit: host.limit,
        })
    }
}
