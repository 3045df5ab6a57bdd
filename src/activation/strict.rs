//! Lease enforcement for strict singletons: the instance runs only while this node holds the lease,
//! and stops before another node can acquire it.
//!
//! `placement::lease` grants leases; this module only sees the expiry time.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_model::Component;
use maelstrom_model::component::Singleton;
use maelstrom_model::failover::LeaseFence;
use maelstrom_model::failure::Failure;

use super::instance::{Instance, State};
use super::stop_reason::StopReason;
use super::{Activation, Effect};

/// Graceful shutdown period after the lease expires. The instance is then killed, within the one
/// second that remains of `placement::lease::LEASE_DURATION`.
const LEASE_EXPIRY_GRACE: Duration = Duration::from_secs(3);

impl Activation {
    pub(super) fn is_strict(&self) -> bool {
        self.component.singleton == Singleton::Strict
    }

    /// Whether an instance may start or keep running.
    pub(super) fn has_lease(&self, now: Mono) -> bool {
        !self.is_strict() || self.singleton_lease.is_some_and(|until| now < until)
    }

    /// The lease expiry, if a strict singleton is running here.
    pub(super) fn lease_ends(&self) -> Option<Mono> {
        let runs = self
            .instances
            .values()
            .any(|instance| instance.state != State::Stopping);
        if runs && self.is_strict() {
            self.singleton_lease
        } else {
            None
        }
    }

    /// Requests the lease while an instance exists or is desired on this node, and releases it
    /// otherwise.
    pub(super) fn update_lease_request(&mut self, out: &mut Vec<Effect>) {
        let is_wanted = self.target.count > 0 && !self.removed && !self.draining;
        let wants_lease = self.is_strict() && (is_wanted || !self.instances.is_empty());
        if wants_lease != self.wants_lease {
            self.wants_lease = wants_lease;
            if !wants_lease {
                self.singleton_lease = None;
            }
            out.push(Effect::RequestLease(wants_lease));
        }
    }

    /// Stops all instances, even busy ones, if the lease is not held. In a minority partition, also
    /// rejects queued events.
    pub(super) fn stop_without_lease(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let reason = if self.component.overrides.lease_fence != LeaseFence::Open {
            Some(StopReason::NoProjectLease)
        } else {
            (self.is_strict() && !self.has_lease(now)).then_some(StopReason::NoLease)
        };

        if let Some(reason) = reason {
            for instance in self
                .instances
                .values_mut()
                .filter(|instance| instance.state != State::Stopping)
            {
                if let Some(endpoint) = &instance.endpoint {
                    endpoint.close();
                }
                out.push(instance.log(None, format!("stopping: {reason}")));
                instance.stop_reason = Some(reason.clone());

                if let State::Starting(_) = instance.state {
                    out.push(Effect::Abandon(instance.id.clone()));
                }
                instance.state = State::Stopping;
                let mut soon = Component::clone(&instance.component);
                soon.stop.grace = Some(soon.stop_grace().min(LEASE_EXPIRY_GRACE));
                out.push(Effect::Stop(instance.id.clone(), Arc::new(soon)));
            }
        }

        if self.is_strict()
            && self.target.lacks_majority
            && self.instances.values().all(Instance::is_terminating)
        {
            let reason = "this node has no quorum, which a strict singleton requires".to_owned();
            self.reject_all(
                &Failure::Nowhere {
                    component: self.component.name.clone(),
                    reason,
                },
                out,
            );
        }
    }
}
