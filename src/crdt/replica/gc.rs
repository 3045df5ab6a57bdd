//! Tombstone garbage collection. A tombstone can be dropped once the version vector covers every
//! write in its clock, because stale copies of the row are then rejected without it.

use maelstrom_base::mutants::{self, Mutant};

use crate::replica::{Replica, TombstoneGc};
use crate::row::{Key, Kind, Register};
use crate::tree::TreeKey;

/// Maximum tombstones collected per round, to keep the commit short.
const BATCH_MAX: usize = 10_000;

impl Replica {
    /// Whether a register is a tombstone that is dropped even if the version vector does not cover it.
    ///
    /// A lost node's last writes are never covered, and they may be a whole backlog of queued events.
    /// Their delivery is at least once, so it is safe if that node does return and resurrects them.
    pub(super) fn is_expired(&self, key: &Key, register: &Register) -> bool {
        key.kind() == Kind::QUEUED_EVENT
            && register.is_tombstone()
            && self.now.wall.since(register.latest().wall()) >= self.options.tombstone_age
    }

    pub(super) fn collect(&mut self) {
        let age = u64::try_from(self.options.tombstone_age.as_millis()).unwrap_or(u64::MAX);
        let cutoff = self.now.wall.0.saturating_sub(age);
        let is_proven = self.options.collect == TombstoneGc::Proven;
        let context = self.registry.context();

        let expired: Vec<Key> = self
            .registry
            .registers()
            .filter(|(key, register)| {
                if mutants::is(Mutant::DeleteForgotten) {
                    return register.is_tombstone();
                }
                register.is_tombstone()
                    && register.latest().wall().0 <= cutoff
                    && (!is_proven
                        || register.is_covered(context)
                        || self.is_expired(key, register))
            })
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
