//! Decides which component tries next, when a fact about one component frees or needs what all of them
//! share: starts and memory.

use std::mem::take;

use super::Instances;
use crate::activation::{Activation, Fact};
use crate::base::id::ComponentName;
use crate::base::time::{Mono, Now};

/// A piece of work. It may lead to further steps, which come before those that were planned earlier.
pub(super) enum Step {
    Apply(ComponentName, Fact),
    /// A start is over: the components that wait for one try again.
    OfferStart,
    /// The components that wait for memory try again, and so does the one that is named here.
    OfferMemory(Option<ComponentName>),
    /// Records whether a component waits for memory.
    SetShort(ComponentName, bool),
    /// A component needs this many bytes from the others.
    MakeRoom(ComponentName, u64),
}

impl Instances {
    /// Applies a fact, and everything that follows from it for other components.
    pub(super) fn run(&mut self, name: ComponentName, fact: Fact, now: Now) {
        let mut steps = vec![Step::Apply(name, fact)];
        while let Some(step) = steps.pop() {
            let next = match step {
                Step::Apply(name, fact) => self.apply(name, fact, now),
                Step::OfferStart => self.offer_start(),
                Step::OfferMemory(also) => self.offer_memory(also),
                Step::SetShort(name, is_short) => {
                    super::set_member(&mut self.short_of_memory, &name, is_short);
                    continue;
                }
                Step::MakeRoom(name, reserve) => self.make_room(name, reserve, now),
            };
            steps.extend(next.into_iter().rev());
        }
    }

    /// The component whose event has waited longest comes first; those without events come last.
    fn offer_start(&mut self) -> Vec<Step> {
        let mut names = Vec::from_iter(take(&mut self.waiting_to_start));
        names.sort_by_key(|name| self.waits_since(name).unwrap_or(Mono(u64::MAX)));
        names.into_iter().map(tick).collect()
    }

    /// Components with waiting events come first: memory that was freed for them must not go back to
    /// the component that gave it.
    fn offer_memory(&mut self, also: Option<ComponentName>) -> Vec<Step> {
        self.short_of_memory.extend(also);
        let mut names = Vec::from_iter(take(&mut self.short_of_memory));
        names.sort_by_key(|name| self.waits_since(name).is_none());
        names.into_iter().map(tick).collect()
    }

    /// Stops unused instances of other components, the longest unused first and no more than
    /// necessary, so that `reserve` bytes become free. If all of them together are not enough, none
    /// is stopped, and the component gets [`Fact::NoRoom`].
    fn make_room(&self, name: ComponentName, reserve: u64, now: Now) -> Vec<Step> {
        let capacity = self.capacity;
        let left = capacity.saturating_sub(self.totals.reserved);
        let leaving = self.iter().map(|one| one.leaving(now.mono));
        let mut missing = reserve.saturating_sub(leaving.fold(left, u64::saturating_add));
        let for_an_event = self.waits_since(&name).is_some();
        let others = self.iter().filter(|one| one.component().name != name);
        let mut spares = Vec::from_iter(others.flat_map(|other| other.evictable(for_an_event)));
        spares.sort();
        let mut evictions = Vec::new();
        for (_, id, freed) in spares {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(freed);
            evictions.push(Step::Apply(id.component(), Fact::Evict(id, name.clone())));
        }
        if missing > 0 {
            return vec![Step::Apply(name, Fact::NoRoom { left, capacity })];
        }
        evictions
    }

    fn waits_since(&self, name: &ComponentName) -> Option<Mono> {
        self.get(name).and_then(Activation::waits_since)
    }
}

fn tick(name: ComponentName) -> Step {
    Step::Apply(name, Fact::Tick)
}
