//! Arbitrates the resources that components share: start slots and memory.

use std::mem::take;

use maelstrom_activation::{Activation, ActivationInput};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Mono, Now};

use super::InstanceManager;

/// A work item. Its follow-up steps run depth-first, before previously queued ones.
pub(super) enum WorkItem {
    Apply(ComponentName, ActivationInput),
    /// A start slot was freed: retry the components waiting for one.
    OfferStart,
    /// Memory was freed: retry the components waiting for it, plus the given one.
    OfferMemory(Option<ComponentName>),
    /// Records whether a component waits for memory.
    SetAwaitingMemory(ComponentName, bool),
    /// Evict or preempt other components' instances to free this many bytes.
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
                WorkItem::Evict(name, reserve) => self.reclaim_for(name, reserve, now.mono),
            };
            steps.extend(next.into_iter().rev());
        }
    }

    /// The free start slots that a component may take. It leaves them to one with fewer instances, so
    /// that a burst does not delay the starts of others.
    pub(super) fn start_slots(&self, name: &ComponentName) -> usize {
        let free = self.starts_max.saturating_sub(self.starting.len());
        let own = self.instance_count(name);
        let mut waiting = self.waiting_to_start.iter();
        if free > 0 && own > 0 && waiting.any(|other| self.instance_count(other) < own) {
            return 0;
        }
        free
    }

    fn instance_count(&self, name: &ComponentName) -> usize {
        self.get(name).map_or(0, Activation::instance_count)
    }

    /// Retries components waiting for a start slot: the one with the fewest instances first, and then
    /// that with the oldest queued event.
    fn offer_start(&mut self) -> Vec<WorkItem> {
        let mut names: Vec<_> = take(&mut self.waiting_to_start).into_iter().collect();
        names.sort_by_key(|name| {
            let since = self.waits_since(name).unwrap_or(Mono(u64::MAX));
            (self.instance_count(name), since)
        });
        names.into_iter().map(tick).collect()
    }

    /// Retries components waiting for memory. Starved ones come first, then those with queued
    /// events, so that an evicted component does not reclaim the memory.
    fn offer_memory(&mut self, also: Option<ComponentName>) -> Vec<WorkItem> {
        self.short_of_memory.extend(also);
        let mut names: Vec<_> = take(&mut self.short_of_memory).into_iter().collect();
        names.sort_by_key(|name| {
            let is_starved = self.get(name).is_some_and(Activation::is_starved);
            let since = self.waits_since(name).unwrap_or(Mono(u64::MAX));
            (!is_starved, since)
        });
        names.into_iter().map(tick).collect()
    }

    pub(super) fn waits_since(&self, name: &ComponentName) -> Option<Mono> {
        self.get(name).and_then(Activation::waits_since)
    }
}

fn tick(name: ComponentName) -> WorkItem {
    WorkItem::Apply(name, ActivationInput::Tick)
}
