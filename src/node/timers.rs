//! A timer queue with one deadline per key, such as a component or a peer.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::time::Mono;

/// At most one timer for each key.
#[derive(Debug)]
pub(super) struct TimerQueue<K> {
    by_time: BTreeSet<(Mono, K)>,
    by_key: BTreeMap<K, Mono>,
}

impl<K> Default for TimerQueue<K> {
    fn default() -> Self {
        Self {
            by_time: BTreeSet::new(),
            by_key: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> TimerQueue<K> {
    /// Replaces the timer of a key; `None` removes it.
    pub(super) fn set(&mut self, key: &K, deadline: Option<Mono>) {
        if let Some(before) = self.by_key.remove(key) {
            self.by_time.remove(&(before, key.clone()));
        }
        if let Some(deadline) = deadline {
            self.by_key.insert(key.clone(), deadline);
            self.by_time.insert((deadline, key.clone()));
        }
    }

    pub(super) fn contains(&self, key: &K) -> bool {
        self.by_key.contains_key(key)
    }

    /// The earliest timer.
    pub(super) fn first(&self) -> Option<&(Mono, K)> {
        self.by_time.first()
    }

    /// Removes the earliest timer if it is due.
    pub(super) fn pop_due(&mut self, now: Mono) -> Option<K> {
        let (_, key) = self.first().filter(|(due, _)| *due <= now)?.clone();
        self.set(&key, None);
        Some(key)
    }
}
