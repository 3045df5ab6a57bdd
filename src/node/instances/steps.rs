//! Arbitrates the resources that components share: start slots and memory.

use std::mem::take;

use super::InstanceManager;
use crate::activation::{Activation, ActivationInput};
use crate::base::id::ComponentName;
use crate::base::time::{Mono, Now};

/// A work item. Its follow-up steps run depth-first, before previously queued ones.
pub(super) enum WorkItem {
    Apply(ComponentName, ActivationInput),
    /// A start slot was freed: retry the components waiting for one.
    OfferStart,
    /// Memory was freed: retry the components waiting for it, plus the given one.
    OfferMemory(Option<ComponentName>),
    /// Records whether a component waits for memory.
    SetAwaitingMemory(ComponentName, bool),
    /// Evict other components' instances to free this many bytes.
    Evict(ComponentName, u64),
}

impl InstanceManager {
    /// Applies an input event and all its knock-on effects on other components.
    pub(super) fn run(&mut self, name: ComponentName, input: ActivationInput, now: Now) {
        let mut steps = vec![WorkItem::Apply(name, input)];
        while let Some(step) = steps.pop() {
            let next = match step {
                WorkItem::Apply(name, input) => self.apply(name, input, now),
                WorkItem::OfferStart => self.offer_start(),
                WorkItem::OfferMemory(also) => self.offer_memory(also),
                WorkItem::SetAwaitingMemory(name, is_short) => {
                    super::set_member(&mut self.short_of_memory, &name, is_short);
                    continue;
                }
                WorkItem::Evict(name, reserve) => self.evict_for(name, reserve, now),
            };
            steps.extend(next.into_iter().rev());
        }
    }

    /// Retries components waiting for a start slot, oldest queued event first. Those without events
    /// come last.
    fn offer_start(&mut self) -> Vec<WorkItem> {
        let mut names = Vec::from_iter(take(&mut self.waiting_to_start));
        names.sort_by_key(|name| self.waits_since(name).unwrap_or(Mono(u64::MAX)));
        names.into_iter().map(tick).collect()
    }

    /// Retries components waiting for memory. Those with queued events come first, so that an
    /// evicted component does not reclaim the memory.
    fn offer_memory(&mut self, also: Option<ComponentName>) -> Vec<WorkItem> {
        self.short_of_memory.extend(also);
        let mut names = Vec::from_iter(take(&mut self.short_of_memory));
        names.sort_by_key(|name| self.waits_since(name).is_none());
        names.into_iter().map(tick).collect()
    }

    /// Evicts just enough idle instances of other components, in LRU order, to free `reserve`
    /// bytes. If that is impossible, evicts none and sends the component [`ActivationInput::InsufficientMemory`].
    fn evict_for(&self, name: ComponentName, reserve: u64, now: Now) -> Vec<WorkItem> {
        let capacity = self.capacity;
        let left = capacity.saturating_sub(self.totals.reserved);
        let leaving = self.iter().map(|one| one.leaving(now.mono));
        let mut missing = reserve.saturating_sub(leaving.fold(left, u64::saturating_add));
        let for_an_event = self.waits_since(&name).is_some();
        let others = self.iter().filter(|one| one.component().name != name);
        let mut candidates = Vec::from_iter(others.flat_map(|other| other.evictable(for_an_event)));
        candidates.sort();
        let mut evictions = Vec::new();
        for (_, id, freed) in candidates {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(freed);
            evictions.push(WorkItem::Apply(
                id.component(),
                ActivationInput::Evict(id, name.clone()),
            ));
        }
        if missing > 0 {
            return vec![WorkItem::Apply(
                name,
                ActivationInput::InsufficientMemory { left, capacity },
            )];
        }
        evictions
    }

    fn waits_since(&self, name: &ComponentName) -> Option<Mono> {
        self.get(name).and_then(Activation::waits_since)
    }
}

fn tick(name: ComponentName) -> WorkItem {
    WorkItem::Apply(name, ActivationInput::Tick)
}
