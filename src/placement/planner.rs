//! Computes each node's instance count per component, using rendezvous hashing with bounded loads.
//!
//! # The rule
//!
//! An *edge* is one component's request for one more instance on one node. All edges in the cluster
//! are sorted:
//!
//! - edges within the node's load bound come before those that exceed it (*hard* edges);
//! - then those that may be needed for the component's minimum, or are its first on the node, before
//!   the others;
//! - then by the component's existing instance count on the node, which spreads instances across
//!   nodes;
//! - then by ascending [cost](super::rendezvous), node ID and component name. Components pinned to
//!   one node have lower costs than all others.
//!
//! Edges are processed greedily in this order. An edge places an instance if the component still
//! needs one and the node accepts it. The node must be eligible (present, active, with the engine
//! and labels, large enough, and below `max_per_node`) and have enough free memory. Unless the edge
//! is hard, its load must also be below its bound.
//!
//! The bound is [`LOAD_BOUND_FACTOR`] times the node's fair share (total required bytes, divided among the
//! schedulable nodes by weight), or half its memory if that is more. The last instance may cross
//! the bound. A node exceeds it further only if no node within its bound could take the instance.
//!
//! Components try their preferred nodes first, and nodes favor the components that prefer them, so
//! no instance is displaced by another component's second choice. The result depends only on the
//! nodes, the components and [`PlannerInput::majority`]. It ignores where instances currently run, because
//! nodes with different views of that would disagree. Rendezvous hashing keeps placements stable.
//!
//! # Incremental updates
//!
//! [`Planner`] caches the result and repairs it after a change. A decision depends only on earlier
//! edges, so `walk` revisits the affected edges in order and propagates every changed decision. The
//! result is independent of the change history. How far a change spreads depends on how many nodes
//! are full or at their bound: if all have headroom, losing a node moves only its own instances.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use maelstrom_base::id::{ComponentName, NodeId};

use super::rendezvous::{InverseWeight, Key};
use super::view::{Node, NodeLiveness, NodeMode, PlacementRequest, PlannerInput, Singleton};
use allocations::Allocations;
use rank::NodeRanking;
use walk::{NO_HOST, START};

mod allocations;
mod explain;
mod rank;
#[cfg(test)]
mod tests;
mod walk;

pub use explain::{Explanation, NodeRequirements, NodeVerdict, UnschedulableReason};

/// Load bound as a multiple of a node's fair share: 1.25. With a hundred typical instances per
/// node, only 2 % of nodes reach it by chance, so few instances spill over, and a node at its bound
/// has a fifth less headroom than average. HAProxy and Envoy recommend 1.25 to 1.5.
pub(crate) const LOAD_BOUND_FACTOR: (u64, u64) = (5, 4);

/// A node's minimum load bound is its memory divided by this value. Without a minimum, the fair
/// share in a lightly loaded cluster is below one instance, and each new instance would displace
/// others.
const BOUND_DIVISOR: u64 = 2;

/// The plan is rebuilt from scratch if more than one in this many components needs re-evaluation.
/// That is cheaper than incremental repair, where each change shifts all later allocations on a
/// node.
const REBUILD_DIVISOR: usize = 16;

/// Number of queued re-evaluations up to which the plan is always repaired incrementally instead of
/// rebuilt. Either takes microseconds at this size.
const REBUILD_MIN: usize = 64;

/// A component's target instance count per node. Zero counts are omitted.
pub type Targets = BTreeMap<NodeId, u32>;

/// Sort key of an edge (a candidate placement of one instance on one node), without the final
/// tie-break on the component name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PlacementPriority {
    /// [`ComponentPlan::level`] of the instances that the component already has on the node, plus
    /// [`allocations::HARD`] if this placement may exceed the node's load bound.
    level: u32,
    cost: u64,
    node: NodeId,
}

/// A candidate placement (edge) queued for evaluation. Field order defines the sort order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PlacementCandidate {
    at: PlacementPriority,
    name: ComponentName,
    entry: u32,
    host: u32,
}

/// An instance that was placed.
#[derive(Debug, Clone, Copy)]
struct Placement {
    at: PlacementPriority,
    host: u32,
}

/// A node and its allocations.
#[derive(Debug)]
struct NodePlan {
    id: NodeId,
    node: Node,
    inverse_weight: InverseWeight,
    allocations: Allocations,
    limit: u64,
    /// Whether the node may have rejected a candidate placement because of its memory or load
    /// bound. False positives are allowed, false negatives are not.
    may_have_rejected: bool,
}

impl NodePlan {
    fn is_open(&self) -> bool {
        self.node.presence.keeps_instances() && self.node.mode == NodeMode::Active
    }
}

/// A component and its placed instances, in placement priority order.
#[derive(Debug)]
struct ComponentPlan {
    name: ComponentName,
    key: Key,
    want: PlacementRequest,
    rank: NodeRanking,
    placements: Vec<Placement>,
    /// The key of the last element of `placements`, which must be kept in sync. Saves one cache
    /// miss per component when a node change scans all components.
    last: Option<PlacementPriority>,
    /// The component's highest-priority candidate placement that still awaits evaluation.
    pending: Option<PlacementPriority>,
}

/// Incrementally maintains the placement plan for the current nodes and components. The [module
/// documentation](self) describes the algorithm.
#[derive(Debug, Default)]
pub struct Planner {
    hosts: Vec<NodePlan>,
    host_of: BTreeMap<NodeId, u32>,
    free_hosts: Vec<u32>,
    entries: Vec<ComponentPlan>,
    entry_of: BTreeMap<ComponentName, u32>,
    free_entries: Vec<u32>,
    majority: bool,
    /// Total weight of the schedulable nodes.
    weights: u64,
    /// The memory in bytes that all components need.
    total: u128,
    /// A superset of the components that some node has rejected.
    spilled: BTreeSet<u32>,
    tasks: BinaryHeap<Reverse<PlacementCandidate>>,
    /// For components touched since the last [`Self::settle`]: their targets at that time.
    before: BTreeMap<ComponentName, Targets>,
}

impl Planner {
    /// Computes a plan for the whole view from scratch.
    #[must_use]
    pub fn of(view: &PlannerInput) -> Self {
        let mut planner = Self::default();
        planner.handle_majority(view.majority);
        for (id, node) in &view.nodes {
            planner.handle_node(*id, Some(node.clone()));
        }
        for (name, want) in &view.wants {
            planner.handle_want(name, Some(want.clone()));
        }
        planner.settle();
        planner
    }

    /// Adds, updates or removes a node. Keeping a departed node is cheap and speeds up its return.
    pub fn handle_node(&mut self, id: NodeId, node: Option<Node>) {
        match (self.host_of.get(&id).copied(), node) {
            (None, None) => {}
            (None, Some(node)) => self.add_host(id, node),
            (Some(host), None) => self.remove_host(host),
            (Some(host), Some(node)) if self.hosts[host as usize].node.weight != node.weight => {
                self.remove_host(host);
                self.add_host(id, node);
            }
            (Some(host), Some(node)) => self.change_host(host, node),
        }
    }

    /// Adds, changes or removes a component.
    pub fn handle_want(&mut self, name: &ComponentName, want: Option<PlacementRequest>) {
        match (self.entry_of.get(name).copied(), want) {
            (None, None) => {}
            (None, Some(want)) => self.add_entry(name, want),
            (Some(entry), None) => self.remove_entry(entry),
            (Some(entry), Some(want)) => {
                let same_place = self.entries[entry as usize].want.places_as(&want);
                if !same_place {
                    self.clear_entry(entry);
                    let this = &mut self.entries[entry as usize];
                    this.key = want.key(name);
                    this.rank = NodeRanking::default();
                }

                self.total -= demand(&self.entries[entry as usize].want);
                self.total += demand(&want);
                self.entries[entry as usize].want = want;
                self.recount(entry);
            }
        }
    }

    /// Sets whether this node sees more than half of the known members. Without a majority no
    /// strict singleton is placed.
    pub(crate) fn handle_majority(&mut self, majority: bool) {
        if self.majority != majority {
            self.majority = majority;
            for entry in self.entry_of.values().copied().collect::<Vec<_>>() {
                if self.entries[entry as usize].want.singleton == Singleton::Strict {
                    self.clear_entry(entry);
                    self.recount(entry);
                }
            }
        }
    }

    pub(crate) fn sees_majority(&self) -> bool {
        self.majority
    }

    /// Applies the changes since the last call. Returns the previous targets of the components
    /// whose targets have changed.
    pub fn settle(&mut self) -> BTreeMap<ComponentName, Targets> {
        self.run();
        let mut before = std::mem::take(&mut self.before);
        before.retain(|name, targets| self.targets(name) != *targets);
        before
    }

    pub fn targets(&self, name: &ComponentName) -> Targets {
        self.entry_of
            .get(name)
            .map(|entry| self.entries[*entry as usize].targets())
            .unwrap_or_default()
    }

    /// Returns how many of the component's `count` highest-priority instances are placed on `node`.
    pub(crate) fn first(&self, name: &ComponentName, node: NodeId, count: u32) -> u32 {
        let Some(entry) = self
            .entry_of
            .get(name)
            .map(|entry| &self.entries[*entry as usize])
        else {
            return 0;
        };
        let first = entry
            .placements
            .iter()
            .take(count as usize)
            .filter(|placement| placement.at.node == node);
        u32::try_from(first.count()).unwrap_or(u32::MAX)
    }

    /// Returns a node's target instance count per component.
    pub fn target(&self, node: NodeId) -> BTreeMap<ComponentName, u32> {
        let mut instances = BTreeMap::new();
        if let Some(host) = self.host_of.get(&node) {
            for allocation in self.hosts[*host as usize].allocations.iter() {
                *instances.entry(allocation.name.clone()).or_insert(0) += 1;
            }
        }
        instances
    }

    /// The memory that the node's planned instances reserve, and the node's load bound.
    pub(crate) fn load(&self, node: NodeId) -> Option<(u64, u64)> {
        self.host_of
            .get(&node)
            .map(|host| &self.hosts[*host as usize])
            .map(|host| (host.allocations.load(), host.limit))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.host_of
            .iter()
            .map(|(id, host)| (*id, &self.hosts[*host as usize].node))
    }

    pub fn node(&self, node: NodeId) -> Option<&Node> {
        self.host_of
            .get(&node)
            .map(|host| &self.hosts[*host as usize].node)
    }

    pub(crate) fn want(&self, name: &ComponentName) -> Option<&PlacementRequest> {
        self.entry_of
            .get(name)
            .map(|entry| &self.entries[*entry as usize].want)
    }

    fn add_host(&mut self, id: NodeId, node: Node) {
        let inverse_weight = InverseWeight::of(node.weight);
        let new = NodePlan {
            id,
            node,
            inverse_weight,
            allocations: Allocations::default(),
            limit: 0,
            may_have_rejected: false,
        };
        let open = if new.is_open() {
            u64::from(new.node.weight.get())
        } else {
            0
        };

        let host = store(&mut self.hosts, &mut self.free_hosts, new);
        self.host_of.insert(id, host);
        self.weights += open;
        self.offer(host, true);
    }

    fn remove_host(&mut self, host: u32) {
        let mut gone = self.hosts[host as usize].node.clone();
        gone.presence = NodeLiveness::Left;
        self.change_host(host, gone);
        self.run();

        self.host_of.remove(&self.hosts[host as usize].id);
        for entry in &mut self.entries {
            entry.rank.purge(host);
        }
        self.free_hosts.push(host);
    }

    fn change_host(&mut self, host: u32, node: Node) {
        let this = &mut self.hosts[host as usize];
        let was_open = this.is_open();
        let weight = u64::from(node.weight.get());
        let was = std::mem::replace(&mut this.node, node);
        let is_open = this.is_open();
        if was_open != is_open {
            self.weights = if is_open {
                self.weights + weight
            } else {
                self.weights - weight
            };
        }

        let was = &was;
        let is = &this.node;
        let same =
            was.capacity == is.capacity && was.labels == is.labels && was.engines == is.engines;
        if was_open == is_open && same {
            return;
        }

        let id = this.id;
        let held: Vec<_> = this
            .allocations
            .iter()
            .map(|allocation| {
                (
                    allocation.entry,
                    PlacementPriority {
                        level: allocation.level,
                        cost: allocation.cost,
                        node: id,
                    },
                )
            })
            .collect();
        for (entry, at) in held {
            self.trigger(entry, at, host);
        }

        if is_open {
            self.offer(host, false);
        }
    }

    fn add_entry(&mut self, name: &ComponentName, want: PlacementRequest) {
        self.total += demand(&want);
        let key = want.key(name);
        let new = ComponentPlan {
            name: name.clone(),
            key,
            want,
            rank: NodeRanking::default(),
            placements: Vec::new(),
            last: None,
            pending: None,
        };
        let entry = store(&mut self.entries, &mut self.free_entries, new);
        self.entry_of.insert(name.clone(), entry);
        self.recount(entry);
    }

    fn remove_entry(&mut self, entry: u32) {
        self.clear_entry(entry);
        let this = &mut self.entries[entry as usize];
        self.total -= demand(&this.want);
        this.want.wanted = 0;
        this.rank = NodeRanking::default();
        this.pending = None;
        self.spilled.remove(&entry);
        self.entry_of.remove(&this.name);
        self.free_entries.push(entry);
    }

    /// Removes all placed instances.
    fn clear_entry(&mut self, entry: u32) {
        while let Some(last) = self.entries[entry as usize].placements.len().checked_sub(1) {
            self.remove_placement(entry, last);
        }
    }

    /// Queues re-evaluation of a component's lowest-priority placements, which are the ones that a
    /// change of its desired count affects.
    fn recount(&mut self, entry: u32) {
        let this = &self.entries[entry as usize];
        let count = this.want.count() as usize;
        let from = this
            .placements
            .get(count)
            .or_else(|| this.placements.last())
            .map(|placement| (placement.at, placement.host));
        let (at, host) = from.unwrap_or((START, NO_HOST));
        self.trigger(entry, at, host);
    }

    /// Saves the current targets for the result of [`Self::settle`].
    fn save_targets(&mut self, entry: u32) {
        let this = &self.entries[entry as usize];
        self.before
            .entry(this.name.clone())
            .or_insert_with(|| this.targets());
    }

    fn run(&mut self) {
        self.set_bounds();
        if self.tasks.len() > REBUILD_MIN.max(self.entries.len() / REBUILD_DIVISOR) {
            self.rebuild();
        }
        while let Some(Reverse(task)) = self.tasks.pop() {
            self.step(&task);
        }
    }

    fn set_bounds(&mut self) {
        for host in 0..u32::try_from(self.hosts.len()).unwrap_or(u32::MAX) {
            let this = &self.hosts[host as usize];
            let limit = if this.is_open() {
                let weight = u128::from(this.node.weight.get()) * u128::from(LOAD_BOUND_FACTOR.0);
                let fair_share = self.total.saturating_mul(weight)
                    / (u128::from(self.weights) * u128::from(LOAD_BOUND_FACTOR.1));
                u64::try_from(fair_share)
                    .unwrap_or(u64::MAX)
                    .max(this.node.capacity / BOUND_DIVISOR)
                    .max(1)
            } else {
                0
            };
            if limit != this.limit {
                self.set_limit(host, limit);
            }
        }
    }

    fn rebuild(&mut self) {
        self.tasks.clear();
        self.spilled.clear();
        for host in &mut self.hosts {
            host.allocations.clear();
            host.may_have_rejected = false;
        }

        for entry in self.entry_of.values().copied().collect::<Vec<_>>() {
            if !self.entries[entry as usize].placements.is_empty() {
                self.save_targets(entry);
            }
            let this = &mut self.entries[entry as usize];
            this.placements.clear();
            this.last = None;
            this.pending = None;
            if this.want.count() > 0 {
                self.trigger(entry, START, NO_HOST);
            }
        }
    }
}

impl ComponentPlan {
    fn targets(&self) -> Targets {
        let mut targets = Targets::new();
        for placement in &self.placements {
            *targets.entry(placement.at.node).or_insert(0) += 1;
        }
        targets
    }
}

fn demand(want: &PlacementRequest) -> u128 {
    u128::from(want.count()) * u128::from(want.reserve)
}

/// Inserts a value into a slab, reusing a free slot if possible, and returns its index.
fn store<T>(all: &mut Vec<T>, free: &mut Vec<u32>, new: T) -> u32 {
    if let Some(index) = free.pop() {
        all[index as usize] = new;
        return index;
    }
    all.push(new);
    u32::try_from(all.len() - 1).unwrap_or(u32::MAX)
}
