//! Overload control: adaptive concurrency limits and load shedding.
//!
//! The queue uses adaptive LIFO with CoDel (Maurer, "Fail at Scale", ACM Queue 13(8), 2015; RFC
//! 8289). Unlike in CoDel, a standing queue counts as overload only while arrivals keep exceeding
//! capacity. A finite burst, the backlog of a cold start and a fixed pool of patient clients are
//! therefore served in order. Scheduled runs and queue messages are never reordered or shed.

use std::time::Duration;

use super::instance::{Instance, State};
use super::queue::QueueOrder;
use super::{Activation, Effect};
use crate::base::time::Mono;
use crate::model::component::Kind;
use crate::model::failure::Failure;

/// The queueing delay that is tolerated under overload, and the detection interval. Both are at
/// least the component's service time.
const TARGET_DELAY: Duration = Duration::from_secs(1);

/// Intervals with a growing backlog that start overload, and consecutive ones without that end it.
const INTERVALS: u32 = 3;

/// Intervals of overload for which requests are held because more instances are planned.
const SCALE_OUT_INTERVALS: u32 = 30;

#[derive(Debug, Default)]
pub(super) struct OverloadState {
    /// The last known service time. Nothing is shed before the first response.
    service_time: Option<Duration>,
    interval_start: Mono,
    /// Intervals in which the backlog grew, and those among them with all planned instances ready.
    growing: u32,
    growing_at_scale: u32,
    /// Consecutive intervals in which the backlog did not grow.
    calm: u32,
    /// Requests in flight beyond the limits, which are queued inside the instances.
    over_limit: u32,
    /// Time until which shedding is suspended, because other instances have capacity.
    spare_until: Mono,
    pub(super) order: QueueOrder,
    /// Per-instance concurrency added on top of the default limit.
    extra_requests: u32,
}

impl OverloadState {
    fn target_delay(&self) -> Duration {
        self.service_time.unwrap_or_default().max(TARGET_DELAY)
    }

    fn is_shedding(&self) -> bool {
        self.order == QueueOrder::Lifo
            && (self.growing_at_scale >= INTERVALS || self.growing >= SCALE_OUT_INTERVALS)
    }
}

impl Activation {
    /// Ready instances of any revision on this node.
    fn serving(&self) -> u32 {
        let is_ready = self.instances.values().map(|one| one.state == State::Ready);
        is_ready.map(u32::from).sum()
    }

    /// The concurrency that one instance can sustain, if it is below the configured limit.
    pub fn measured_concurrency(&self) -> Option<u32> {
        let live = self.endpoints.live();
        let capacity = live
            .iter()
            .filter_map(|one| one.limiter.lock().capacity())
            .max()?;
        let component = &self.component;
        (component.has_adaptive_concurrency() && capacity < component.concurrency.get())
            .then_some(capacity)
    }

    /// Whether a new instance may get a backlog or a share of existing traffic at once.
    pub(super) fn needs_slow_start(&self) -> bool {
        self.queue.len() > 1 || self.target.serving_elsewhere > 0 || self.instances.len() > 1
    }

    /// Adjusts concurrency limits. At the maximum instance count, each load check with a standing
    /// queue raises an adaptive limit's ceiling by its default value. Otherwise long polls could
    /// hold every permit and block the requests that would complete them.
    pub(super) fn set_limits(&mut self, now: Mono) {
        if self.component.kind == Kind::Job {
            return;
        }
        let max = self.component.max_instances.get();
        let ready = self.count(|instance| instance.state == State::Ready);
        let is_at_max = ready > 0 && ready + self.target.serving_elsewhere >= max;
        let is_adaptive = self.component.has_adaptive_concurrency();
        let default_limit = self.component.concurrency.get();
        let extra = &mut self.overload.extra_requests;
        if !is_at_max || !is_adaptive {
            *extra = 0;
        } else if now >= self.next_load_check {
            let (live, ceiling) = (self.endpoints.live(), default_limit.saturating_add(*extra));
            let since = self.queue.busy_since().filter(|_| self.queue.has_unbound());
            if since.is_some_and(|since| now.since(since) >= TARGET_DELAY / 2)
                && live.iter().any(|one| {
                    one.limit() >= ceiling && !one.limiter.lock().is_ramping_up(ceiling, now)
                })
            {
                *extra = ceiling;
            } else if live.iter().all(|one| one.in_flight() <= default_limit) {
                *extra = 0;
            }
        }
        let ceiling = default_limit.saturating_add(*extra);
        for instance in self.instances.values() {
            let Some(endpoint) = &instance.endpoint else {
                continue;
            };
            if is_adaptive && instance.component.has_adaptive_concurrency() {
                let mut limiter = endpoint.limiter.lock();
                limiter.check_stall(endpoint.in_flight(), now);
                endpoint.set_limit(limiter.limit().map_or(ceiling, |limit| limit.min(ceiling)));
            } else if self.is_current(instance) {
                endpoint.set_limit(ceiling);
            }
        }
    }

    /// Updates the queue order from the trend of the backlog.
    pub(super) fn detect_overload(&mut self, now: Mono) {
        let serving = self.serving();
        let state = &mut self.overload;
        let live = self.endpoints.live();
        let service_times = live
            .iter()
            .filter_map(|one| one.limiter.lock().service_time());
        state.service_time = service_times.min().or(state.service_time);
        let over_limit = live
            .iter()
            .map(|one| one.in_flight().saturating_sub(one.limit()))
            .sum();
        let drained =
            std::mem::replace(&mut state.over_limit, over_limit).saturating_sub(over_limit);
        self.queue.credit(drained);
        let busy_since = self.queue.busy_since();
        if state.growing == 0 {
            state.interval_start = state.interval_start.max(busy_since.unwrap_or(now));
        }
        let target = state.target_delay();
        if now.since(state.interval_start) < target {
            return;
        }
        let is_serving = serving > 0 && state.service_time.is_some();
        let is_standing = busy_since.is_some_and(|since| since <= state.interval_start);
        state.interval_start = now;
        if self.queue.take_growth() && is_standing && is_serving {
            let is_at_scale = serving + self.target.serving_elsewhere >= self.target.placed_total;
            (state.growing, state.calm) = (state.growing.saturating_add(1), 0);
            state.growing_at_scale = if is_at_scale {
                state.growing_at_scale.saturating_add(1)
            } else {
                0
            };
            let oldest = self.queue.oldest_client();
            if state.growing >= INTERVALS
                && oldest.is_some_and(|one| now.since(one.since) >= target)
            {
                state.order = QueueOrder::Lifo;
            }
        } else {
            state.calm = state.calm.saturating_add(1);
            if state.calm >= INTERVALS {
                (state.growing, state.growing_at_scale) = (0, 0);
                state.order = QueueOrder::Fifo;
            }
        }
    }

    /// Records that some instance has a free permit. If only sticky requests are queued, the
    /// component is not at capacity: they keep waiting, and move once their affinity expires.
    pub(super) fn note_spare_capacity(&mut self, now: Mono) {
        if !self.queue.is_empty() && !self.queue.has_unbound() {
            self.overload.spare_until = now.after(TARGET_DELAY / 2);
        }
    }

    /// Under overload, rejects the client requests that have waited longer than the target delay.
    pub(super) fn shed(&mut self, now: Mono, out: &mut Vec<Effect>) {
        if !self.overload.is_shedding() || self.serving() == 0 {
            return;
        }
        let target = self.overload.target_delay();
        let has_permit =
            |one: &Instance| one.state == State::Ready && one.in_flight() < one.permits();
        if self.instances.values().any(has_permit) {
            self.note_spare_capacity(now);
        }
        if now < self.overload.spare_until {
            return;
        }
        while let Some(oldest) = self.queue.oldest_client()
            && now.since(oldest.since) >= target
        {
            let ticket = oldest.ticket;
            self.queue.cancel(ticket);
            let failure = Failure::QueueFull {
                component: self.component.name.clone(),
                what: "requests are arriving faster than the instances can serve them".to_owned(),
                retry_after: target,
                is_shed: true,
            };
            out.push(Effect::Reject(ticket, failure));
        }
    }
}
