//! Memory accounting for one component: observed usage and unmet requirements of the next start.

use maelstrom_model::failure::Failure;
use maelstrom_model::units::round_bytes;

use super::Headroom;

/// Memory accounting state. All sizes are in bytes.
#[derive(Debug, Default)]
pub(super) struct MemoryAccounting {
    /// Observed memory usage of one instance of the current definition, in bytes.
    pub(super) used: u64,
    /// Memory reservation of the next instance in bytes, if it exceeds the node's unreserved
    /// memory.
    pub(super) missing_reserve: Option<u64>,
    /// Expected memory usage of the next instance in bytes, if it exceeds the node's unused memory.
    missing_size: Option<u64>,
    /// Error for events that time out while waiting for memory, until an instance starts.
    pub(super) failure: Option<Failure>,
}

impl MemoryAccounting {
    /// Whether an instance with reservation `reserve` and expected usage `size` fits. Records any
    /// unmet requirement.
    pub(super) fn fits(&mut self, reserve: u64, size: u64, headroom: Headroom) -> bool {
        self.missing_reserve = (reserve > headroom.memory).then_some(reserve);
        self.missing_size = (size > headroom.unused).then_some(size);
        !self.is_short()
    }

    /// Clears the recorded memory shortfall before the next start decision.
    pub(super) fn forget_missing(&mut self) {
        self.missing_reserve = None;
        self.missing_size = None;
    }

    pub(super) fn is_short(&self) -> bool {
        self.missing_reserve.or(self.missing_size).is_some()
    }

    /// Describes the memory that the next start is waiting for.
    pub(super) fn waits_for(&self) -> Option<String> {
        let (bytes, which) = match self.missing_reserve {
            Some(bytes) => (bytes, "is currently reserved by other instances"),
            None => (self.missing_size?, "a new instance is estimated to need"),
        };
        Some(format!("{} of memory, which {which}", round_bytes(bytes)))
    }
}
