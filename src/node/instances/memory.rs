//! Reclaims memory for a start that does not fit.
//!
//! Any start may evict idle instances, and put idle projects to sleep (`node::sleep`). One that events or a minimum wait for may also preempt busy
//! ones beyond the placement plan, which divides memory fairly. A starved component, which has no
//! instance at all, may preempt planned ones too, and claims the memory so that they cannot take it back, like a nominated pod
//! in Kubernetes.
//!
//! A preempted instance never finishes draining if its event waits for the starved component. To
//! break that deadlock, the first instance may overcommit by the reservations of overdue preempted
//! instances, provided that measured usage leaves enough memory free.

use std::time::Duration;

use maelstrom_activation::{Activation, ActivationInput};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;

use super::InstanceManager;
use super::steps::WorkItem;

/// Time for which events wait for preempted instances before they try other nodes.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A starved component's claim on memory that is free or being freed.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryClaim {
    bytes: u64,
    since: Mono,
}

impl InstanceManager {
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// The components whose next start waits for memory.
    pub(crate) fn short_of_memory(&self) -> impl Iterator<Item = &Activation> {
        self.short_of_memory.iter().filter_map(|it| self.get(it))
    }

    /// Sets the bytes that the gates of projects free when a start needs them.
    pub(crate) fn set_reclaimable(&mut self, bytes: u64) {
        self.reclaimable = bytes;
    }

    /// Bytes that new instances of this component may reserve.
    pub(super) fn available_memory(&self, name: &ComponentName, now: Mono) -> u64 {
        let left = self.capacity.saturating_sub(self.totals.reserved);
        let Some(claim) = self.claims.get(name) else {
            return left.saturating_sub(self.claimed());
        };

        let overdue = self.sum(|activation| activation.overdue_memory(now));
        let committed = self.totals.reserved.saturating_sub(overdue);
        let taken = committed.max(self.sum(Activation::measured_memory));
        left.max(self.capacity.saturating_sub(taken))
            .min(claim.bytes)
    }

    /// Stops just enough instances of other components to free `reserve` bytes. If that is
    /// impossible, stops none and sends the component [`ActivationInput::InsufficientMemory`].
    pub(super) fn reclaim_for(
        &mut self,
        name: ComponentName,
        reserve: u64,
        now: Mono,
    ) -> Vec<WorkItem> {
        let since = self.claims.remove(&name).map_or(now, |claim| claim.since);
        let capacity = self.capacity;
        let taken = self.totals.reserved.saturating_add(self.claimed());
        let left = capacity.saturating_sub(taken);
        let insufficient = WorkItem::Apply(
            name.clone(),
            ActivationInput::InsufficientMemory { left, capacity },
        );
        let staying = taken.saturating_sub(self.sum(|activation| activation.leaving(now)));
        let mut missing = staying.saturating_add(reserve).saturating_sub(capacity);

        let evicted = select(self.evictable_for(&name, now), &mut missing);
        missing = missing.saturating_sub(self.reclaimable);
        let evict = |id: &InstanceId| {
            WorkItem::Apply(
                id.component(),
                ActivationInput::Evict(id.clone(), name.clone()),
            )
        };
        let mut steps: Vec<_> = evicted.iter().map(evict).collect();

        let is_starved = self.get(&name).is_some_and(Activation::is_starved);
        let preempts = missing > 0 && (is_starved || self.is_urgent(&name));
        if preempts {
            steps.extend(self.preempt_for(&name, &evicted, &mut missing, now));
        }

        if missing > 0 {
            return vec![insufficient];
        }
        if preempts && now.since(since) >= PREEMPTION_TIMEOUT {
            steps.push(insufficient);
        }
        if is_starved {
            let bytes = reserve;
            self.claims.insert(name, MemoryClaim { bytes, since });
        }
        steps
    }

    /// Whether queued events or the minimum wait for the component's next start.
    fn is_urgent(&self, name: &ComponentName) -> bool {
        self.waits_since(name).is_some() || self.get(name).is_some_and(Activation::is_below_minimum)
    }

    /// The idle instances that this component may evict, with their reservations, in that order.
    fn evictable_for(&self, name: &ComponentName, now: Mono) -> Vec<(InstanceId, u64)> {
        let is_urgent = self.is_urgent(name);
        let is_scaling_out = self.get(name).is_some_and(Activation::is_scaling_out);
        let mut candidates = Vec::new();
        for other in self
            .iter()
            .filter(|activation| activation.component().name != *name)
        {
            let idle = other.evictable(is_urgent).into_iter();
            candidates.extend(
                idle.filter(|(_, id, _)| !(is_scaling_out && other.is_last_in_use(id, now))),
            );
        }

        candidates.sort();
        candidates
            .into_iter()
            .map(|(_, id, bytes)| (id, bytes))
            .collect()
    }

    /// Returns the steps that preempt instances for `missing` bytes, and subtracts what they and
    /// earlier preemptions will free.
    fn preempt_for(
        &self,
        name: &ComponentName,
        evicted: &[InstanceId],
        missing: &mut u64,
        now: Mono,
    ) -> Vec<WorkItem> {
        let is_starved = self.get(name).is_some_and(Activation::is_starved);
        let mut steps = Vec::new();
        let mut candidates = Vec::new();
        for other in self
            .iter()
            .filter(|activation| activation.component().name != *name)
        {
            candidates.extend(other.preemptible(evicted, is_starved, now));
            let pending = other.preempted_memory(now);
            if pending > 0 {
                *missing = missing.saturating_sub(pending);
                let other = other.component().name.clone();
                steps.push(WorkItem::Apply(other, ActivationInput::SampleUsage));
            }
        }

        candidates.sort();
        let candidates = candidates
            .into_iter()
            .map(|candidate| (candidate.id, candidate.reserve));
        let preempt = |id: InstanceId| {
            WorkItem::Apply(id.component(), ActivationInput::Preempt(id, name.clone()))
        };
        steps.extend(select(candidates, missing).into_iter().map(preempt));
        steps
    }

    fn claimed(&self) -> u64 {
        let claims = self.claims.values().map(|claim| claim.bytes);
        claims.fold(0, u64::saturating_add)
    }

    fn sum(&self, bytes: impl Fn(&Activation) -> u64) -> u64 {
        self.iter().map(bytes).fold(0, u64::saturating_add)
    }
}

/// Takes candidates until their reservations cover `missing` bytes, and subtracts them.
fn select(
    candidates: impl IntoIterator<Item = (InstanceId, u64)>,
    missing: &mut u64,
) -> Vec<InstanceId> {
    let mut selected = Vec::new();
    for (id, reserve) in candidates {
        if *missing > 0 && reserve > 0 {
            *missing = missing.saturating_sub(reserve);
            selected.push(id);
        }
    }
    selected
}
