//! Visibility timeout heartbeats. Timeouts are short so that a dead node's messages reappear
//! quickly, and are extended while a message is held.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Mono;

use super::{
    BATCH_ENTRIES_MAX, Consumer, Effect, EntryResult, HeldMessage, MessageState, PendingCall,
    backoff,
};

/// Maximum time a message can be held, including extensions: the SQS limit of 12 h, minus a minute
/// for clock skew.
const HOLD_MAX: Duration = Duration::from_secs(12 * 3600 - 60);

/// When to extend a visibility timeout, in percent of its length. More than half of it is then left
/// for retries.
const EXTEND_AT_PERCENT: u32 = 40;

/// Window for batching upcoming extensions, as a percentage of the timeout.
const BATCH_WINDOW_PERCENT: u32 = 10;

/// Minimum visibility timeout extension that is worth an API call.
const EXTENSION_MIN: Duration = Duration::from_secs(1);

impl Consumer {
    /// Sets the end of a message's visibility timeout, and schedules the next extension.
    pub(super) fn renew(&mut self, key: u64, now: Mono, ends: Mono, state: Option<MessageState>) {
        let Some(held) = self.held.get_mut(&key) else {
            return;
        };
        self.ends.remove(&(held.ends, key));
        if let Some(due) = held.due {
            self.extensions.remove(&(due, key));
        }

        held.ends = ends;
        held.state = state.unwrap_or(held.state);
        let due = now.after(ends.since(now) * EXTEND_AT_PERCENT / 100);
        held.due = Some(due);
        self.ends.insert((ends, key));
        self.extensions.insert((due, key));
    }

    /// Abandons messages whose visibility timeout has expired.
    pub(super) fn expire(&mut self, now: Mono) {
        while let Some((_, key)) = self.ends.first().copied().filter(|(ends, _)| *ends <= now) {
            self.give_up(now, key);
        }
    }

    /// Abandons a message whose receipt is no longer valid, ignoring any pending response. Later
    /// messages of its FIFO group are released, because the queue may redeliver the abandoned
    /// message first.
    pub(super) fn give_up(&mut self, now: Mono, key: u64) {
        let Some(held) = self.held.get_mut(&key) else {
            return;
        };
        self.ends.remove(&(held.ends, key));
        if let Some(due) = held.due.take() {
            self.extensions.remove(&(due, key));
        }

        let state = held.state;
        let message = Arc::clone(&held.message);
        // A message that is already expired or being released does not count as newly lost.
        let is_loss = !matches!(state, MessageState::Releasing(_) | MessageState::Expired(_));
        if let MessageState::Running(delivery) = state {
            held.state = MessageState::Expired(delivery);
        } else {
            self.forget(key);
        }

        if is_loss {
            self.counters.lease_lost += 1;
            for later in self.waiting.take_group(message.group.as_ref()) {
                self.settle(now, later, MessageState::Releasing(Duration::ZERO));
            }
            self.effects.push_back(Effect::Lost(message));
        }
    }

    /// Extends the timeouts that are due, together with those that will be soon.
    pub(super) fn extend(&mut self, now: Mono) {
        let soon = now.after(self.options.visibility * BATCH_WINDOW_PERCENT / 100);
        while self.extensions.first().is_some_and(|(due, _)| *due <= now) {
            let due: Vec<(Mono, u64)> = self
                .extensions
                .range(..(soon, u64::MAX))
                .take(BATCH_ENTRIES_MAX)
                .copied()
                .collect();

            let mut keys = Vec::new();
            let mut changes = Vec::new();
            for entry in due {
                self.extensions.remove(&entry);
                let Some(held) = self.held.get_mut(&entry.1) else {
                    continue;
                };
                held.due = None;
                let length = extension(held, now, self.options.visibility);
                if let Some(length) = length {
                    keys.push(entry.1);
                    changes.push((Arc::clone(&held.receipt), length));
                }
            }

            if !keys.is_empty() {
                let call = self.call(PendingCall::Extend(keys, now));
                self.effects.push_back(Effect::Change { call, changes });
            }
        }
    }

    /// Handles the result of extending a message's visibility timeout, which was requested `at`.
    pub(super) fn extended(&mut self, now: Mono, key: u64, result: EntryResult, at: Mono) {
        let Some(held) = self.held.get_mut(&key) else {
            return;
        };
        // The timeout expired meanwhile, or the message was received again with a new receipt: this
        // result no longer applies.
        if matches!(
            held.state,
            MessageState::Releasing(_) | MessageState::Expired(_)
        ) || held.due.is_some()
        {
            return;
        }

        match result {
            EntryResult::Done => {
                let left = held.since.after(HOLD_MAX).since(at);
                let length = self.options.visibility.min(left);
                held.tries = 0;
                self.counters.extended += 1;
                self.renew(key, at, at.after(length), None);
            }
            // The message may just have been deleted; the delete call's result will settle that.
            EntryResult::Gone if held.state == MessageState::Handled => {}
            EntryResult::Gone => self.give_up(now, key),
            EntryResult::Failed => {
                let due = now.after(backoff::call_delay(held.tries, &mut self.rng));
                held.tries += 1;
                held.due = Some(due);
                self.extensions.insert((due, key));
            }
        }
    }
}

/// The new visibility timeout from now on; `None` if it must not or need not be extended.
fn extension(held: &HeldMessage, now: Mono, visibility: Duration) -> Option<Duration> {
    if matches!(
        held.state,
        MessageState::Releasing(_) | MessageState::Expired(_)
    ) {
        return None;
    }
    let length = visibility.min(held.since.after(HOLD_MAX).since(now));
    (length >= EXTENSION_MIN && now.after(length) > held.ends).then_some(length)
}
