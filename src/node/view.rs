//! Read-only view of the node for other tasks: all nodes' status and the placement plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use maelstrom_activation::endpoints::Endpoint;
use maelstrom_base::id::{NodeId, ProjectName, SourceName};
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::Component;
use maelstrom_model::failover::Lease;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_placement::PlacementSummary;
use maelstrom_placement::controller::ElectionView;
use maelstrom_placement::forwarding::{self, Destination, LocalLoad, PeerLoad};
use maelstrom_placement::{Planner, PlannerInput};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::project_leases;
use super::status::{NodeInfo, StatusView};

/// Gap between ticks above which the node counts as stalled, e.g. by a stopped process or suspended
/// machine. Peers take about as long to declare a node dead.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// The cluster as one node sees it.
#[derive(Debug)]
pub struct ClusterView {
    me: NodeId,
    status: RwLock<StatusView>,
    placement: ArcSwap<PlacementSummary>,
    /// Time since which the view has been up to date, and the last tick. `None` while
    /// resynchronizing.
    current: RwLock<Option<(Mono, Now)>>,
    started: RwLock<Wall>,
    /// The projects whose instances have outlived the previous daemon.
    survivors: RwLock<BTreeSet<ProjectName>>,
    boot_fence: RwLock<BootFence>,
    leases: ArcSwap<BTreeMap<ProjectName, Lease>>,
}

impl ClusterView {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            status: RwLock::default(),
            placement: ArcSwap::default(),
            current: RwLock::default(),
            started: RwLock::default(),
            survivors: RwLock::default(),
            boot_fence: RwLock::default(),
            leases: ArcSwap::default(),
        }
    }

    /// The view of node 1 in a cluster of idle nodes, which are numbered from 1. For tests.
    pub fn of_idle_nodes(nodes: impl IntoIterator<Item = NodeInfo>) -> Self {
        let view = Self::new(NodeId(1));
        let mut planner = Planner::of(&PlannerInput::default());
        for (id, info) in (1..).map(NodeId).zip(nodes) {
            planner.handle_node(id, super::status::node_of(id, &info));
            view.status_mut().nodes.insert(id, info);
        }
        planner.settle();
        view.set_placement(PlacementSummary::of(&planner));
        view
    }

    /// Returns the local node's ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the status of all live nodes, including this one. Do not call other methods while
    /// holding the guard: a pending writer would deadlock a second read.
    pub fn status(&self) -> RwLockReadGuard<'_, StatusView> {
        self.status.read()
    }

    pub(super) fn status_mut(&self) -> RwLockWriteGuard<'_, StatusView> {
        self.status.write()
    }

    /// Returns the time since which the view has been up to date. Returns `None` at startup and for
    /// a few seconds after a stall, when event sources must not fire because peers may have taken
    /// them over.
    ///
    /// A worker may wake before the node does, so this also checks the age of the last tick. By the
    /// time it returns `Some` again, workers of lost partitions have been signaled to stop.
    pub fn current_since(&self, now: Now) -> Option<Mono> {
        let current = *self.current.read();
        let (since, last_tick) = current?;
        (now.since(last_tick) <= STALL_THRESHOLD).then_some(since)
    }

    /// Whether `node` is down or has left, according to a view that is up to date.
    pub fn is_lost(&self, node: NodeId, now: Now) -> bool {
        self.current_since(now).is_some() && !self.status().nodes.contains_key(&node)
    }

    /// The input for controller elections among the live nodes that satisfy `is_eligible`.
    pub fn election_view(&self, is_eligible: fn(&NodeInfo) -> bool, now: Now) -> ElectionView {
        let placement = self.placement.load();
        let is_stale = self.current_since(now).is_none() && !placement.is_single_node();
        let status = self.status();
        let candidates = placement
            .candidates()
            .filter(|node| status.nodes.get(&node.id).is_none_or(is_eligible))
            .collect();
        ElectionView {
            me: self.me,
            is_stale,
            candidates,
        }
    }

    /// Records the time of the node's latest tick, and whether the view is up to date.
    pub(super) fn set_current(&self, is_current: bool, now: Now) {
        let mut current = self.current.write();
        let since = current.map_or(now.mono, |(since, _)| since);
        *current = is_current.then_some((since, now));
    }

    /// Whether this node has been running `project` without a break since `time`.
    pub(super) fn has_run_since(&self, project: &ProjectName, time: Wall) -> bool {
        *self.started.read() <= time || self.survivors.read().contains(project)
    }

    pub(super) fn set_started(&self, time: Wall) {
        *self.started.write() = time;
    }

    pub(super) fn add_survivor(&self, project: ProjectName) {
        self.survivors.write().insert(project);
    }

    /// Whether another node claims a partition of the source.
    pub fn has_rival(&self, source: &SourceName) -> bool {
        let status = self.status();
        let mut claims = status.partitions.get(source).into_iter().flatten();
        claims.any(|(node, _)| *node != self.me)
    }

    /// Whether this node may start instances on its volumes.
    pub fn boot_fence(&self) -> BootFence {
        *self.boot_fence.read()
    }

    pub(super) fn set_boot_fence(&self, gate: BootFence) {
        *self.boot_fence.write() = gate;
    }

    /// The leases under which this node runs projects that may fail over.
    pub fn leases(&self) -> Arc<BTreeMap<ProjectName, Lease>> {
        self.leases.load_full()
    }

    pub(super) fn set_lease(&self, project: ProjectName, lease: Option<Lease>) {
        let mut leases = BTreeMap::clone(&self.leases());
        match lease {
            Some(lease) => leases.insert(project, lease),
            None => leases.remove(&project),
        };
        self.leases.store(Arc::new(leases));
    }

    /// Whether a lease keeps a component from starting, even if the node task has yet to notice.
    pub fn lacks_lease(&self, component: &Component, now: Mono) -> bool {
        self.leases().iter().any(|(project, lease)| {
            !project_leases::allows_running(lease, now)
                && project_leases::covers(project, lease, component)
        })
    }

    /// The nodes, and the load that is planned on them.
    pub fn placement(&self) -> Arc<PlacementSummary> {
        self.placement.load_full()
    }

    pub(super) fn set_placement(&self, placement: PlacementSummary) {
        self.placement.store(Arc::new(placement));
    }

    /// Routes an event that found no free local permit, to any node except those in `avoid`.
    pub fn destination(
        &self,
        component: &Component,
        avoid: &[NodeId],
        now: Mono,
        random: u64,
    ) -> Destination {
        let placement = self.placement.load();
        self.status()
            .destination(self.me, component, &placement, avoid, now, random)
    }

    /// Returns a peer that would serve a request clearly sooner than the instance `local`.
    pub fn balance(
        &self,
        component: &Component,
        local: &Endpoint,
        now: Mono,
        random: u64,
    ) -> Option<NodeId> {
        let load = LocalLoad {
            in_flight: local.in_flight(),
            latency: local.health.latency(now),
            is_suspect: local.health.is_suspect(),
        };

        // An ejected instance is a candidate only if its probe is due.
        if load.is_negligible() || local.health.is_ejected() {
            return None;
        }
        forwarding::balance(load, &self.peers(component, now), random)
    }

    /// The estimated number of free permits on all peers.
    pub(super) fn free_peer_permits(&self, component: &Component, now: Mono) -> u32 {
        let peers = self.peers(component, now).into_iter();
        peers
            .map(|peer| peer.permits.saturating_sub(peer.load))
            .fold(0, u32::saturating_add)
    }

    fn peers(&self, component: &Component, now: Mono) -> Vec<PeerLoad> {
        let placement = self.placement.load();
        let peers = self
            .status()
            .peers(self.me, component, &placement, &[], now);
        peers.unwrap_or_default()
    }

    /// Whether an event may wait on this node: it runs an instance or could run one.
    pub fn can_wait(&self, component: &Component) -> bool {
        let placement = self.placement.load();
        self.status().can_wait(self.me, component, &placement)
    }
}
