//! Preemption: a busy component gives up instances so that another can start its first one, or
//! reach its share of the placement plan.
//!
//! A preempted instance finishes its in-flight events. The node's instance manager selects the
//! victims among the candidates of all components.

use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::component::Kind;

use super::instance::{Instance, State};
use super::stop_reason::StopReason;
use super::{Activation, Effect, MEMORY_WAIT};

/// Time after its last event for which a component's only instance counts as in use.
const RECENT_USE: Duration = Duration::from_secs(10);

/// Minimum interval between on-demand usage samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// An instance that may be preempted. The best victim sorts first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PreemptionCandidate {
    connections: u32,
    /// An instance that is already draining slowly is the least likely to exit soon.
    is_draining: bool,
    in_flight: u32,
    pub id: InstanceId,
    /// Memory reservation in bytes.
    pub reserve: u64,
}

impl Activation {
    /// Whether the component has queued events or a minimum, but no instance in the cluster and no
    /// memory to start one.
    pub fn is_starved(&self) -> bool {
        self.missing_memory().is_some()
            && (!self.queue.is_empty() || self.target.is_awaited || self.target.warm > 0)
            && self.target.serving_elsewhere == 0
            && self.instances.values().all(Instance::is_terminating)
    }

    /// Whether the next start only adds capacity: it is not a first instance, a replacement, a
    /// fallback for unreachable peers or part of the minimum.
    pub fn is_scaling_out(&self) -> bool {
        let present = self.present();
        let is_served_elsewhere =
            self.target.serving_elsewhere > 0 && !self.queue.has_unforwardable();
        (present > 0 || is_served_elsewhere)
            && present >= self.min_awake()
            && !self.instances.values().any(|i| self.needs_replacement(i))
    }

    /// Whether `id` is the component's only instance and was used recently. Evicting it for a
    /// scale-out would thrash, because its next event would preempt the new instance.
    pub fn is_last_in_use(&self, id: &InstanceId, now: Mono) -> bool {
        let mut live = self.instances.values().filter(|i| !i.is_terminating());
        let is_recent = |i: &Instance| i.id == *id && now.since(i.last_used()) < RECENT_USE;
        self.target.serving_elsewhere == 0
            && live.next().is_some_and(is_recent)
            && live.next().is_none()
    }

    /// Returns the instances that may be preempted in addition to the `evicted` ones. The component
    /// keeps its minimum, at least one instance in the cluster, and planned instances with open
    /// connections. Unless the memory is `for_starved`, it keeps all planned instances.
    pub fn preemptible(
        &self,
        evicted: &[InstanceId],
        for_starved: bool,
        now: Mono,
    ) -> Vec<PreemptionCandidate> {
        let remaining = self.instances.values().filter(|i| {
            i.preempted_at.is_none() && !evicted.contains(&i.id) && !self.is_leaving(i, now)
        });
        let (draining, mut live): (Vec<_>, Vec<_>) = remaining.partition(|i| i.is_terminating());
        live.retain(|i| self.is_current(i) && !i.is_unhealthy());
        live.sort_by_key(|i| (i.connections(), i.in_flight(), i.state == State::Ready));

        let min = self.component.min_instances.max(1);
        let kept = min.saturating_sub(self.target.serving_elsewhere);
        let spare = live
            .len()
            .saturating_sub(kept.max(self.target.warm) as usize);
        let unplanned = live.len().saturating_sub(self.target.count as usize);
        let unconnected = live.iter().filter(|i| i.connections() == 0).count();
        live.truncate(spare.min(if for_starved {
            unplanned.max(unconnected)
        } else {
            unplanned.min(unconnected)
        }));

        let candidate = |instance: &Instance| PreemptionCandidate {
            connections: instance.connections(),
            is_draining: instance.is_terminating(),
            in_flight: instance.in_flight(),
            id: instance.id.clone(),
            reserve: instance.component.memory_reserve,
        };
        live.into_iter().chain(draining).map(candidate).collect()
    }

    /// Bytes reserved by preempted instances that [`Self::leaving`] does not include.
    pub fn preempted_memory(&self, now: Mono) -> u64 {
        self.reserved_by(|i| i.preempted_at.is_some() && !self.is_leaving(i, now))
    }

    /// Bytes reserved by preempted instances that did not exit promptly.
    pub fn overdue_memory(&self, now: Mono) -> u64 {
        self.reserved_by(|i| {
            i.preempted_at
                .is_some_and(|at| now.since(at) >= MEMORY_WAIT)
        })
    }

    /// Recent peak memory usage of all instances in bytes. An instance without a sample counts as
    /// at least its reservation.
    pub fn measured_memory(&self) -> u64 {
        let peak = |i: &Instance| {
            let peak = i.memory.iter().copied().max();
            peak.filter(|bytes| *bytes > 0).unwrap_or_else(|| i.size())
        };
        self.instances
            .values()
            .map(peak)
            .fold(0, u64::saturating_add)
    }

    pub(super) fn preempt(
        &mut self,
        id: &InstanceId,
        by: ComponentName,
        now: Mono,
        out: &mut Vec<Effect>,
    ) {
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };

        instance.preempted_at = Some(now);
        // A job exits after its only event, and must count toward the maximum until then.
        if self.component.kind != Kind::Job {
            self.drain_where(now, &StopReason::Preempted(by), out, |instance| {
                instance.id == id
            });
        }
        self.sample_usage(now, out);
    }

    /// Requests usage samples without waiting for health checks, which skip jobs and draining
    /// instances.
    pub(super) fn sample_usage(&mut self, now: Mono, out: &mut Vec<Effect>) {
        if now < self.next_usage_sample {
            return;
        }

        self.next_usage_sample = now.after(SAMPLE_INTERVAL);
        let running = self.instances.values().filter(|i| i.endpoint.is_some());
        out.extend(running.map(|i| Effect::SampleUsage(i.id.clone())));
    }
}
