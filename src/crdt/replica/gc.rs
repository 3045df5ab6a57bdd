//! Tombstone garbage collection. A tombstone can be dropped once the version vector covers every
//! write in its clock, because stale copies of the row are then rejected without it.

use crate::base::mutants::{self, Mutant};
use crate::crdt::replica::{Replica, TombstoneGc};
use crate::crdt::row::Key;
use crate::crdt::tree::TreeKey;

/// Maximum tombstones collected per round, to keep the commit short.
const BATCH_MAX: usize = 10_000;

impl Replica {
    pub(super) fn collect(&mut self) {
        let age = u64::try_from(self.options.tombstone_age.as_millis()).unwrap_or(u64::MAX);
        let before = self.now.wall.0.saturating_sub(age);
        let is_proven = self.options.collect == TombstoneGc::Proven;
        let context = self.registry.context();
        let expired = self.registry.registers().filter(|(_, register)| {
            if mutants::is(Mutant::DeleteForgotten) {
                return register.is_tombstone();
            }
            register.is_tombstone()
                && register.latest().wall().0 <= before
                && (!is_proven || register.is_covered(context))
        });
        let expired: Vec<Key> = expired
            .take(BATCH_MAX)
            .map(|(key, _)| key.clone())
            .collect();
        for key in expired {
            if self.registry.forget(&key) {
                self.stats.collected += 1;
                self.dirty.remove(&TreeKey::from(key.clone()));
                self.forgotten.insert(key);
                self.is_save_due = true;
            }
        }
    }
}
