//! Overload control: adaptive concurrency limits and a bounded wait for a permit.
//!
//! Requests wait in arrival order, which serves a spike as nginx does. Once requests are being lost,
//! the queue is a LIFO until it is empty (Maurer, "Fail at Scale", ACM Queue 13(8), 2015): the newest
//! client is the most likely to still be waiting, so goodput stays near capacity. The exception is a
//! client that has outwaited those that left, which would otherwise starve. Scheduled runs and
//! queue messages are never reordered or shed.

use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Failure;
use maelstrom_model::units::format_duration;

use super::instance::State;
use super::queue::{Waiter, WaiterId};
use super::{Activation, Effect};

impl Activation {
    /// Ready instances of any revision on this node.
    pub(super) fn serving(&self) -> u32 {
        let is_ready = self
            .instances
            .values()
            .map(|instance| instance.state == State::Ready);
        is_ready.map(u32::from).sum()
    }

    /// The concurrency that one instance can sustain, if it is below the nominal one.
    pub fn measured_concurrency(&self) -> Option<u32> {
        let live = self.endpoints.live();
        let capacity = live
            .iter()
            .filter_map(|endpoint| endpoint.limiter.lock().capacity())
            .max()?;
        let component = &self.component;
        let is_lower = capacity < component.nominal_concurrency().get();
        (component.has_adaptive_concurrency() && is_lower).then_some(capacity)
    }

    /// Whether a new instance may get a backlog or a share of existing traffic at once.
    pub(super) fn needs_slow_start(&self) -> bool {
        self.queue.len() > 1 || self.target.serving_elsewhere > 0 || self.instances.len() > 1
    }

    /// Applies the configured or the adaptive concurrency limit to each instance.
    pub(super) fn set_limits(&mut self, now: Mono) {
        if self.component.kind == Kind::Job {
            return;
        }

        let max = self.component.max_concurrency().get();
        for instance in self.instances.values() {
            let Some(endpoint) = &instance.endpoint else {
                continue;
            };
            if self.component.has_adaptive_concurrency()
                && instance.component.has_adaptive_concurrency()
            {
                let mut limiter = endpoint.limiter.lock();
                limiter.check_stall(endpoint.in_flight(), now);
                endpoint.set_limit(limiter.limit().map_or(max, |limit| limit.min(max)));
            } else if self.is_current(instance) {
                endpoint.set_limit(max);
            }
        }
    }

    /// Removes an event that will not be served from the queue.
    pub(super) fn cancel(&mut self, ticket: WaiterId) {
        self.held.cancel(ticket);
        if let Some(waiter) = self.queue.cancel(ticket) {
            self.record_loss(&waiter);
        }
    }

    pub(super) fn record_loss(&self, waiter: &Waiter) {
        if !waiter.is_internal {
            self.endpoints.losses.record(true);
        }
    }

    /// Rejects the client requests that have waited for a permit for the queue timeout. The wait for
    /// a planned instance does not count, because a cold start has its own timeout.
    pub(super) fn shed(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let serving = self.serving();
        if serving == 0 || serving + self.target.serving_elsewhere < self.target.placed_total {
            self.at_scale_since = None;
            return;
        }

        let at_scale_since = *self.at_scale_since.get_or_insert(now);
        let timeout = self.component.queue_timeout;
        while let Some(oldest) = self.queue.oldest_client()
            && now.since(oldest.since.max(at_scale_since)) >= timeout
        {
            let ticket = oldest.ticket;
            self.cancel(ticket);
            let failure = Failure::QueueFull {
                component: self.component.name.clone(),
                what: format!(
                    "no instance had a free slot for {}",
                    format_duration(timeout)
                ),
                retry_after: Duration::from_secs(1),
                is_shed: true,
            };
            out.push(Effect::Reject(ticket, failure));
        }
    }
}
