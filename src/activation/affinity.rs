//! Session affinity: routes returning clients to their previous instance.

use std::sync::Arc;

use maelstrom_base::time::Mono;

use super::instance::State;
use super::queue::AFFINITY_WAIT;
use super::{Activation, Effect};

impl Activation {
    /// Grants permits to queued events that are pinned to an instance.
    pub(super) fn grant_bound(&mut self, now: Mono, out: &mut Vec<Effect>) {
        for (since, ticket, id) in self.queue.bound() {
            let Some(instance) = self
                .instances
                .get(&id)
                .filter(|instance| instance.accepts_sticky_sessions())
            else {
                self.queue.cancel(ticket);
                self.forwarded = self.forwarded.saturating_add(1);
                out.push(Effect::Forward(ticket));
                continue;
            };

            let endpoint = instance.endpoint.as_ref();
            if let Some(endpoint) = endpoint.filter(|endpoint| endpoint.try_acquire_sticky()) {
                self.queue.serve(ticket);
                out.push(Effect::Grant(ticket, Arc::clone(endpoint)));
            } else if now.since(since) >= AFFINITY_WAIT {
                self.queue.unbind(ticket);
            }
        }
    }

    /// Marks `count` instances with open connections as retiring, so they accept no new clients.
    /// Also retires unhealthy instances if a healthy one exists.
    pub(super) fn retire(&self, count: u32) {
        let ready = self
            .instances
            .values()
            .filter(|instance| instance.state == State::Ready);
        let (unhealthy, ready): (Vec<_>, Vec<_>) =
            ready.partition(|instance| instance.is_failing());

        let has_other = !ready.is_empty() || self.target.serving_elsewhere > 0;
        for endpoint in unhealthy
            .into_iter()
            .filter_map(|instance| instance.endpoint.as_ref())
        {
            endpoint.set_retiring(has_other);
        }

        let ready = ready.into_iter();
        let mut endpoints: Vec<_> = ready
            .filter_map(|instance| instance.endpoint.as_ref())
            .collect();
        endpoints.sort_by_key(|endpoint| (!endpoint.is_retiring(), endpoint.connections()));
        let mut left = count;
        for endpoint in endpoints {
            let is_retiring = left > 0 && endpoint.connections() > 0;
            endpoint.set_retiring(is_retiring);
            left -= u32::from(is_retiring);
        }
    }
}
