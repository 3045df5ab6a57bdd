//! What the rest of the process reads of the node while it works: the status of all nodes, and the
//! plan. Only the node changes it.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::status::{NodeInfo, StatusView};
use crate::base::id::NodeId;
use crate::base::time::{Mono, Now};
use crate::model::Component;
use crate::placement::PlacementSnapshot;
use crate::placement::controller::ElectionView;
use crate::placement::forwarding::Destination;

/// A node that did nothing for longer than this stood still: its process was stopped, or its machine
/// suspended. The others need about as long to take it for dead.
pub(super) const STANDSTILL: Duration = Duration::from_secs(1);

/// The cluster as one node sees it.
#[derive(Debug)]
pub struct ClusterView {
    me: NodeId,
    status: RwLock<StatusView>,
    placement: ArcSwap<PlacementSnapshot>,
    /// Since when the node knows what the others do, and its last turn; `None` while it listens to
    /// them.
    current: RwLock<Option<(Mono, Now)>>,
}

impl ClusterView {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            status: RwLock::default(),
            placement: ArcSwap::default(),
            current: RwLock::default(),
        }
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// The status of all live nodes, including this one. Call nothing else of this type while you
    /// hold it: the node may wait to change it, and would let no second reader in.
    pub fn status(&self) -> RwLockReadGuard<'_, StatusView> {
        self.status.read()
    }

    pub(super) fn status_mut(&self) -> RwLockWriteGuard<'_, StatusView> {
        self.status.write()
    }

    /// Since when this node knows what the others do. `None` at first, and for some seconds after a
    /// standstill: then it must fire nothing, because others may have done so.
    ///
    /// A worker may wake up before the node does, so this compares the time with the node's last
    /// turn. When there is a time again, the workers of lost partitions have been told to stop.
    pub fn current_since(&self, now: Now) -> Option<Mono> {
        let current = *self.current.read();
        let (since, last_turn) = current?;
        (now.since(last_turn) <= STANDSTILL).then_some(since)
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

    /// Records a turn of the node.
    pub(super) fn set_current(&self, is_current: bool, now: Now) {
        let mut current = self.current.write();
        let since = current.map_or(now.mono, |(since, _)| since);
        *current = is_current.then_some((since, now));
    }

    /// The nodes, and the load that is planned on them.
    pub fn placement(&self) -> Arc<PlacementSnapshot> {
        self.placement.load_full()
    }

    pub(super) fn set_placement(&self, placement: PlacementSnapshot) {
        self.placement.store(Arc::new(placement));
    }

    /// Where an event goes that found no free permit on this node. `avoid` and `is_sent` are those
    /// of [`crate::placement::forwarding::choose`].
    pub fn destination(
        &self,
        component: &Component,
        avoid: &[NodeId],
        is_sent: bool,
        random: u64,
    ) -> Destination {
        let placement = self.placement.load();
        self.status()
            .destination(self.me, component, &placement, avoid, is_sent, random)
    }

    /// Whether an event may wait on this node: it runs an instance or could run one.
    pub fn can_wait(&self, component: &Component) -> bool {
        let placement = self.placement.load();
        self.status().can_wait(self.me, component, &placement)
    }
}
