//! Batches messages into calls of up to ten, flushing when full or after a linger time. Failed
//! entries are retried individually.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use maelstrom_base::time::Mono;

use super::BATCH_ENTRIES_MAX;

#[derive(Debug)]
pub(super) struct Outbox {
    linger: Duration,
    /// Pending message keys with their enqueue times.
    pending: VecDeque<(Mono, u64)>,
    retries: BTreeSet<(Mono, u64)>,
}

impl Outbox {
    pub(super) fn new(linger: Duration) -> Self {
        Self {
            linger,
            pending: VecDeque::new(),
            retries: BTreeSet::new(),
        }
    }

    pub(super) fn push(&mut self, now: Mono, key: u64) {
        self.pending.push_back((now, key));
    }

    /// Schedules an unbatched retry of a message at `at`.
    pub(super) fn push_alone(&mut self, at: Mono, key: u64) {
        self.retries.insert((at, key));
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len() + self.retries.len()
    }

    /// Takes the message keys for the next batch call, if it is due. `flush` skips the linger time.
    pub(super) fn take(&mut self, now: Mono, flush: bool) -> Option<Vec<u64>> {
        if let Some(first) = self.retries.first().copied().filter(|(at, _)| *at <= now) {
            self.retries.remove(&first);
            return Some(vec![first.1]);
        }

        let (since, _) = self.pending.front()?;
        let is_time =
            flush || self.pending.len() >= BATCH_ENTRIES_MAX || since.after(self.linger) <= now;
        if !is_time {
            return None;
        }
        let batch = self
            .pending
            .drain(..self.pending.len().min(BATCH_ENTRIES_MAX));
        Some(batch.map(|(_, key)| key).collect())
    }

    pub(super) fn timeout(&self) -> Option<Mono> {
        let pending = self
            .pending
            .front()
            .map(|(since, _)| since.after(self.linger));
        let retries = self.retries.first().map(|(at, _)| *at);
        pending.into_iter().chain(retries).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_when_full_or_after_linger() {
        let mut outbox = Outbox::new(Duration::from_millis(100));
        for key in 0..12 {
            outbox.push(Mono(key), key);
        }
        assert_eq!(outbox.take(Mono(12), false), Some((0..10).collect()));
        assert_eq!(outbox.take(Mono(12), false), None);
        assert_eq!(outbox.timeout(), Some(Mono(100_000_010)));
        assert_eq!(outbox.take(Mono(100_000_010), false), Some(vec![10, 11]));
    }

    #[test]
    fn failed_entry_is_retried_alone_when_due() {
        let mut outbox = Outbox::new(Duration::ZERO);
        outbox.push_alone(Mono(5), 1);
        outbox.push_alone(Mono(5), 2);
        assert_eq!(outbox.take(Mono(4), true), None);
        assert_eq!(outbox.take(Mono(5), false), Some(vec![1]));
        assert_eq!(outbox.take(Mono(5), false), Some(vec![2]));
        assert_eq!(outbox.len(), 0);
    }
}
