//! One node's planned instances in priority order, with admission checks against its memory and
//! load bound.

use maelstrom_base::id::ComponentName;

/// Sort key of the allocations on one node: placement level, rendezvous cost and component name.
pub(super) type Priority<'a> = (u32, u64, &'a ComponentName);

/// Level flag for placements that may exceed a node's load bound and fill its memory. Lower levels
/// must stay within the bound.
pub(super) const HARD: u32 = 1 << 31;

/// Level flag for a further instance on a node that already has the component's whole minimum.
pub(super) const ABOVE_MIN: u32 = 1 << 30;

/// A node's soft and hard memory limits.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryLimits {
    /// Soft memory limit (load bound) in bytes. Once it is reached, the node accepts only
    /// placements at level [`HARD`] or above.
    pub(super) limit: u64,
    /// Hard limit on reserved memory, in bytes.
    pub(super) capacity: u64,
}

impl MemoryLimits {
    fn allow(self, level: u32, before: u64, reserve: u64) -> bool {
        before.saturating_add(reserve) <= self.capacity && (level >= HARD || before < self.limit)
    }
}

/// The memory that one instance reserves.
#[derive(Debug, Clone)]
pub(super) struct Allocation {
    pub(super) level: u32,
    pub(super) cost: u64,
    pub(super) name: ComponentName,
    pub(super) entry: u32,
    pub(super) reserve: u64,
}

impl Allocation {
    pub(super) fn priority(&self) -> Priority<'_> {
        (self.level, self.cost, &self.name)
    }
}

/// A node's allocations. Invariant: sorted by priority, and `load` is the sum of their
/// reservations.
#[derive(Debug, Clone, Default)]
pub(super) struct Allocations {
    items: Vec<Allocation>,
    load: u64,
}

impl Allocations {
    pub(super) fn load(&self) -> u64 {
        self.load
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Allocation> {
        self.items.iter()
    }

    pub(super) fn clear(&mut self) {
        self.items.clear();
        self.load = 0;
    }

    pub(super) fn insert(&mut self, allocation: Allocation) {
        self.load += allocation.reserve;
        let at = match self.items.last() {
            // Search only for out-of-order inserts. During a full rebuild, allocations arrive
            // sorted and are simply appended.
            Some(last) if last.priority() > allocation.priority() => {
                self.position(allocation.priority())
            }
            _ => self.items.len(),
        };
        self.items.insert(at, allocation);
    }

    pub(super) fn remove(&mut self, priority: Priority<'_>) {
        let at = self.position(priority);
        assert!(
            self.items
                .get(at)
                .is_some_and(|allocation| allocation.priority() == priority),
            "the allocation to remove must exist"
        );
        self.load -= self.items.remove(at).reserve;
    }

    /// Whether the node accepts an instance with this priority and reserve. Later allocations do
    /// not matter.
    pub(super) fn admits(
        &self,
        priority: Priority<'_>,
        reserve: u64,
        bounds: MemoryLimits,
    ) -> bool {
        // Fast path: most nodes fit all their allocations, which avoids the prefix sum.
        bounds.allow(priority.0, self.load, reserve)
            || bounds.allow(priority.0, self.load_before(priority), reserve)
    }

    /// The first allocation (after this priority, if one is given) that no longer fits.
    pub(super) fn first_over(
        &self,
        after: Option<Priority<'_>>,
        bounds: MemoryLimits,
    ) -> Option<&Allocation> {
        if self.load <= bounds.capacity && self.load < bounds.limit {
            return None;
        }

        let from = after.map_or(0, |after| {
            self.items
                .partition_point(|allocation| allocation.priority() <= after)
        });
        let mut before: u64 = self.items[..from]
            .iter()
            .map(|allocation| allocation.reserve)
            .sum();
        self.items[from..].iter().find(|allocation| {
            let allowed = bounds.allow(allocation.level, before, allocation.reserve);
            before += allocation.reserve;
            !allowed
        })
    }

    pub(super) fn load_before(&self, priority: Priority<'_>) -> u64 {
        let at = self.position(priority);
        if at * 2 < self.items.len() {
            self.items[..at]
                .iter()
                .map(|allocation| allocation.reserve)
                .sum()
        } else {
            self.load
                - self.items[at..]
                    .iter()
                    .map(|allocation| allocation.reserve)
                    .sum::<u64>()
        }
    }

    fn position(&self, priority: Priority<'_>) -> usize {
        self.items
            .partition_point(|allocation| allocation.priority() < priority)
    }
}
