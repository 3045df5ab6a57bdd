//! The memory that the instances of one component use, and what the next one lacks.

use super::Room;
use crate::model::failure::Failure;
use crate::model::units::round_bytes;

/// All sizes are in bytes.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// What an instance of the current definition was seen to use.
    used: u64,
    /// What the next start must reserve, if that is not free.
    missing_reserve: Option<u64>,
    /// What another instance would use, if that is not free.
    missing_size: Option<u64>,
    /// The failure of events that wait for memory until their time is over.
    no_room: Option<Failure>,
}

impl Memory {
    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn set_used(&mut self, bytes: u64) {
        self.used = bytes;
    }

    /// Whether an instance fits that reserves `reserve` and will use `size`. If not, remembers what is
    /// missing.
    pub(super) fn fits(&mut self, reserve: u64, size: u64, room: Room) -> bool {
        self.missing_reserve = (reserve > room.memory).then_some(reserve);
        self.missing_size = (size > room.unused).then_some(size);
        !self.is_short()
    }

    /// Forgets what was missing, before the next start is decided anew.
    pub(super) fn forget_missing(&mut self) {
        (self.missing_reserve, self.missing_size) = (None, None);
    }

    pub(super) fn missing_reserve(&self) -> Option<u64> {
        self.missing_reserve
    }

    pub(super) fn is_short(&self) -> bool {
        self.missing_reserve.or(self.missing_size).is_some()
    }

    /// What the next start waits for, in words.
    pub(super) fn waits_for(&self) -> Option<String> {
        let (bytes, which) = match self.missing_reserve {
            Some(bytes) => (bytes, "busy instances use"),
            None => (
                self.missing_size?,
                "another instance would use like the others",
            ),
        };
        Some(format!("{} of memory, which {which}", round_bytes(bytes)))
    }

    pub(super) fn no_room(&self) -> Option<&Failure> {
        self.no_room.as_ref()
    }

    /// The node has no memory for an instance, or (`None`) has started one.
    pub(super) fn set_no_room(&mut self, failure: Option<Failure>) {
        self.no_room = failure;
    }
}
