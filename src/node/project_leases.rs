//! Keeps a project that may fail over from running without its lease.
//!
//! [`maelstrom_model::failover`] decides on the lease. The node only obeys it.

use std::time::Duration;

use maelstrom_base::id::ProjectName;
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::failover::{Lease, LeaseFence};
use maelstrom_model::volume_restore::is_majority;

use super::Node;

/// Time before the end of a lease at which the instances are asked to stop. The watchdog kills them at
/// its end.
const STOP_MARGIN: Duration = Duration::from_secs(5);

pub(super) fn allows_running(lease: &Lease, now: Mono) -> bool {
    lease.allows_running(now.after(STOP_MARGIN))
}

/// Whether a component uses the leased volumes, or runs beside them.
pub(super) fn covers(project: &ProjectName, lease: &Lease, component: &Component) -> bool {
    let mut mounts = component.named_volumes();
    component.locality().project() == Some(project)
        || mounts.any(|mount| lease.volumes.contains(&mount.source))
}

impl Node {
    /// Sets the lease under which a project runs here. Without one, it is free to run.
    pub fn set_project_lease(&mut self, project: ProjectName, lease: Option<Lease>, now: Now) {
        self.view.set_lease(project, lease);
        self.run_project_leases(now);
    }

    pub(super) fn run_project_leases(&mut self, now: Now) {
        let leases = self.view.leases();
        let closed = leases
            .iter()
            .filter(|(_, lease)| !allows_running(lease, now.mono));
        // One lease stands for all, because a change of members ends each of them.
        let fence = match closed.clone().next() {
            Some((_, lease)) if !self.can_renew(lease) => LeaseFence::Expired,
            Some(_) | None => LeaseFence::Renewing,
        };

        let closed = closed.map(|(project, _)| project);
        let (known, known_fence) = &self.closed_leases;
        if closed.clone().eq(known) && (known.is_empty() || fence == *known_fence) {
            return;
        }
        self.closed_leases = (closed.cloned().collect(), fence);

        let outdated: Vec<_> = self
            .instances
            .iter()
            .map(|activation| activation.component())
            .filter(|component| component.overrides.lease_fence != self.lease_fence(component))
            .map(|component| component.name.clone())
            .collect();
        for name in outdated {
            self.define(&name, now);
        }
    }

    /// Without its disk, a node can neither publish an offer nor learn that the project has moved.
    fn can_renew(&self, lease: &Lease) -> bool {
        let peers = self.membership.live_members().map(|it| it.peer.node);
        self.is_disk_healthy && is_majority(&peers.chain([self.me]).collect(), &lease.voters)
    }

    pub(super) fn lease_fence(&self, component: &Component) -> LeaseFence {
        let (closed, fence) = &self.closed_leases;
        let leases = self.view.leases();
        let mut closed = closed.iter().filter_map(|it| leases.get_key_value(it));
        if closed.any(|(project, lease)| covers(project, lease, component)) {
            *fence
        } else {
            LeaseFence::Open
        }
    }
}
