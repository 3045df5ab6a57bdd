//! Sans-IO alerting: decides which problems to send to an alert's receiver, and when.
//!
//! Every node runs a [`Notifier`] per alert, but only the owner sends. Notifications are written to
//! the [`NotificationLog`] before sending and marked as delivered afterwards, so delivery is at-least-once
//! even if the owner dies.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::rng::Rng;
use crate::base::time::{Backoff, Mono, Now};
use crate::model::alert::{Alert, AlertFormat};

mod message;
mod notification_log;
#[cfg(test)]
mod tests;

pub use message::Message;
pub use notification_log::{NotificationEntry, NotificationLog, Problem};

/// Timeout for delivering one notification.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after failed deliveries and failed notification log writes.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// Interval for heartbeats and for resending open problems to Alertmanager, which expires them
/// after five minutes.
const REPEAT: Duration = Duration::from_secs(60);

/// Time beyond [`Alert::wait`] that a new owner waits for the previous owner's entries. By default
/// the total exceeds both a delivery and the anti-entropy interval.
const TAKEOVER: Duration = Duration::from_secs(5);

/// Gap between ticks above which this node counts as stalled. Another node may have owned the alert
/// in the meantime.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);

/// Maximum time a notification waits for the log write before it is sent anyway, e.g. when the disk
/// is full or hung.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Multiplier for the time that a flapping problem must stay absent before it is resolved. Gives
/// one hour by default.
const FLAPPING_FACTOR: u32 = 12;

/// Retention of resolved problems, and the cap on `Retry-After`.
const HOUR: Duration = Duration::from_secs(3600);

/// A failed notification delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotificationError {
    /// User-facing message. Never contains any part of the URL.
    pub reason: String,
    /// Delay requested by the receiver.
    pub retry_after: Option<Duration>,
}

impl From<String> for NotificationError {
    fn from(reason: String) -> Self {
        Self {
            reason,
            retry_after: None,
        }
    }
}

/// A compare-and-swap of the notification log. Must fail unless the registry still holds `before`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotificationLogWrite {
    pub before: NotificationLog,
    pub after: NotificationLog,
}

/// A locally observed problem.
#[derive(Debug)]
struct ObservedProblem {
    problem: Problem,
    first: Mono,
    last: Now,
    /// Whether the notification log records this problem as open.
    is_marked: bool,
}

/// Retry state with exponential backoff.
#[derive(Debug, Default)]
struct RetryState {
    failures: u32,
    not_before: Mono,
}

impl RetryState {
    fn fail(&mut self, at_least: Duration, now: Mono, rng: &mut Rng) {
        self.failures = self.failures.saturating_add(1);
        self.not_before = now.after(RETRY.pause(self.failures, rng.next_u64()).max(at_least));
    }
}

/// The notification state machine for one alert on one node.
#[derive(Debug)]
pub struct Notifier {
    alert: Alert,
    /// Writer ID that identifies this notifier's own log writes.
    id: u64,
    rng: Rng,
    observations: BTreeMap<String, ObservedProblem>,
    is_all_well: bool,
    last_tick: Mono,
    owner_since: Option<Mono>,
    /// Working copy of the log, including unsaved changes. Authoritative if this node cannot write.
    log: NotificationLog,
    /// The notification log as stored in the registry at the last tick.
    stored: NotificationLog,
    /// The last log merged from another writer.
    foreign: NotificationLog,
    unsaved_since: Option<Mono>,
    unsent_since: Option<Mono>,
    next_repeat: Mono,
    saving: Option<NotificationLog>,
    sending: Option<Vec<NotificationEntry>>,
    saves: RetryState,
    sends: RetryState,
}

impl Notifier {
    pub fn new(alert: Alert, mut rng: Rng) -> Self {
        Self {
            alert,
            id: rng.next_u64().max(1),
            rng,
            observations: BTreeMap::new(),
            is_all_well: false,
            last_tick: Mono(0),
            owner_since: None,
            log: NotificationLog::default(),
            stored: NotificationLog::default(),
            foreign: NotificationLog::default(),
            unsaved_since: None,
            unsent_since: None,
            next_repeat: Mono(0),
            saving: None,
            sending: None,
            saves: RetryState::default(),
            sends: RetryState::default(),
        }
    }

    /// Updates the open problems and the stored log. Call about once a second, and before each
    /// poll.
    pub fn handle_tick(
        &mut self,
        mut open: Vec<Problem>,
        stored: NotificationLog,
        is_owner: bool,
        now: Now,
    ) {
        if now.mono.since(self.last_tick) > STALL_THRESHOLD {
            self.owner_since = None;
            for observation in self.observations.values_mut() {
                (observation.first, observation.last.mono) = (now.mono, now.mono);
            }
        }
        self.last_tick = now.mono;
        self.owner_since = is_owner.then(|| self.owner_since.unwrap_or(now.mono));
        self.merge_stored(stored);
        open.retain(|problem| self.alert.on.contains(&problem.kind));
        self.is_all_well = open.is_empty();
        if self.alert.format == AlertFormat::Heartbeat {
            open.clear();
        }
        self.observe(open, now);
        self.change(now.mono, |this| {
            this.begin(now);
            this.end(now);
        });
        let has_unsent = self.log.marks.values().any(|mark| !mark.is_told);
        self.unsent_since = has_unsent.then(|| self.unsent_since.unwrap_or(now.mono));
    }

    /// Returns the next log write. Pass its result to [`Self::handle_saved`].
    pub fn poll_save(&mut self, now: Mono) -> Option<NotificationLogWrite> {
        if self.unsaved_since.is_none() || self.saving.is_some() || now < self.saves.not_before {
            return None;
        }
        self.log.writer = self.id;
        self.saving = Some(self.log.clone());
        Some(NotificationLogWrite {
            before: self.stored.clone(),
            after: self.log.clone(),
        })
    }

    pub fn handle_saved(&mut self, is_saved: bool, now: Mono) {
        let saved = self.saving.take();
        if !is_saved {
            return self.saves.fail(Duration::ZERO, now, &mut self.rng);
        }
        self.saves = RetryState::default();
        self.unsaved_since = (saved.as_ref() != Some(&self.log)).then_some(now);
    }

    /// Returns the next notification, which is empty for a heartbeat. Pass its result to
    /// [`Self::handle_sent`].
    pub fn poll_send(&mut self, now: Mono) -> Option<Message> {
        let is_saved = self
            .unsaved_since
            .is_none_or(|since| now.since(since) >= SAVE_TIMEOUT);
        if !self.acts(now) || !is_saved || self.sending.is_some() || now < self.sends.not_before {
            return None;
        }
        let is_collected = self
            .unsent_since
            .is_some_and(|since| now.since(since) >= self.alert.wait);
        let is_end = |mark: &NotificationEntry| !mark.is_open() && !mark.is_told;
        let has_news = is_collected || self.log.marks.values().any(is_end);
        let is_repeated = |mark: &NotificationEntry| {
            self.alert.format == AlertFormat::Alertmanager && mark.is_open()
        };
        let marks = self.log.marks.values();
        let marks = marks.filter(|mark| !mark.is_told || is_repeated(mark));
        let is_due = match self.alert.format {
            AlertFormat::Heartbeat => self.is_all_well && now >= self.next_repeat,
            AlertFormat::Alertmanager => {
                has_news || (now >= self.next_repeat && marks.clone().any(|mark| mark.is_told))
            }
            AlertFormat::Slack | AlertFormat::Ntfy | AlertFormat::Webhook | AlertFormat::Mail => {
                has_news
            }
        };
        if !is_due {
            return None;
        }
        let marks: Vec<NotificationEntry> = marks.cloned().collect();
        self.sending = Some(marks.clone());
        self.next_repeat = now.after(REPEAT);
        let more = self
            .observations
            .values()
            .filter(|one| !one.is_marked)
            .count();
        Some(Message { marks, more })
    }

    pub fn handle_sent(&mut self, result: Result<(), NotificationError>, now: Now) {
        let sent = self.sending.take().unwrap_or_default();
        self.unsaved_since.get_or_insert(now.mono);
        match result {
            Ok(()) => {
                self.log.mark_notified(&sent);
                (self.log.delivered, self.log.failed) = (Some(now.wall), None);
                (self.sends, self.unsent_since) = (RetryState::default(), None);
            }
            Err(NotificationError {
                reason,
                retry_after,
            }) => {
                self.log.failed = Some((now.wall, reason));
                self.next_repeat = now.mono;
                let asked = retry_after.unwrap_or_default().min(HOUR);
                self.sends.fail(asked, now.mono, &mut self.rng);
                if self.alert.format == AlertFormat::Heartbeat {
                    // Cap the backoff, because a long heartbeat gap would raise a false alarm.
                    self.sends.failures = self.sends.failures.min(3);
                }
            }
        }
    }

    fn takeover(&self) -> Duration {
        self.alert.wait + TAKEOVER
    }

    fn acts(&self, now: Mono) -> bool {
        self.owner_since
            .is_some_and(|since| now.since(since) >= self.takeover())
    }

    /// Merges other writers' changes. Our own writes, including rolled-back ones, are ignored.
    fn merge_stored(&mut self, stored: NotificationLog) {
        if stored.writer != self.id && stored != self.foreign {
            self.log = match self.unsaved_since {
                Some(_) => std::mem::take(&mut self.log).merge(stored.clone()),
                None => stored.clone(),
            };
            self.foreign = stored.clone();
        }
        self.stored = stored;
    }

    fn change(&mut self, now: Mono, change: impl FnOnce(&mut Self)) {
        let before = self.log.clone();
        change(self);
        if self.log != before {
            self.unsaved_since.get_or_insert(now);
        }
    }

    fn observe(&mut self, open: Vec<Problem>, now: Now) {
        let marks = &self.log.marks;
        self.observations.retain(|key, observation| {
            if observation.is_marked {
                marks.get(key).is_some_and(NotificationEntry::is_open)
            } else {
                now.mono.since(observation.last.mono) < HOUR
            }
        });
        let new = |problem: &Problem| ObservedProblem {
            problem: problem.clone(),
            first: now.mono,
            last: now,
            is_marked: false,
        };
        for problem in open {
            let observation = self.observations.entry(problem.key.clone());
            let observation = observation.or_insert_with(|| new(&problem));
            (observation.problem, observation.last) = (problem, now);
        }
        // Also track open problems that only other nodes observed. Their resolution delay starts
        // now.
        for (key, mark) in marks.iter().filter(|(_, mark)| mark.is_open()) {
            let observation = self.observations.entry(key.clone());
            observation.or_insert_with(|| new(&mark.problem)).is_marked = true;
        }
    }

    /// Adds new problems to the notification log. The alert's owner does so immediately; other
    /// nodes add those that the owner missed, e.g. while restarting.
    fn begin(&mut self, now: Now) {
        let (acts, missed_after) = (self.acts(now.mono), self.takeover() * 2);
        for observation in self.observations.values_mut().filter(|one| !one.is_marked) {
            if acts || now.mono.since(observation.first) >= missed_after {
                observation.is_marked = self.log.open(&observation.problem, now.wall);
            }
        }
    }

    /// Resolves problems and expires old entries.
    fn end(&mut self, now: Now) {
        if !self.acts(now.mono) {
            return;
        }
        let alert = &self.alert;
        self.log.marks.retain(|_, mark| {
            let is_old =
                mark.is_told && mark.until.is_some_and(|until| now.wall.since(until) > HOUR);
            !is_old
                && alert.format != AlertFormat::Heartbeat
                && alert.on.contains(&mark.problem.kind)
        });
        let ending = self.log.marks.iter_mut().filter_map(|(key, mark)| {
            let last = self.observations.get(key)?.last;
            let factor = if mark.is_flapping() {
                FLAPPING_FACTOR
            } else {
                1
            };
            let overdue = now
                .mono
                .since(last.mono)
                .checked_sub(alert.quiet * factor)?;
            (mark.is_open() && mark.is_told).then_some((mark, last.wall, overdue))
        });
        let ending = Vec::from_iter(ending);
        // Batch resolutions before recording them, then send immediately. Otherwise a problem that
        // recurred in between would be notified twice.
        if self.sending.is_none() && ending.iter().any(|(_, _, overdue)| *overdue >= alert.wait) {
            for (mark, until, _) in ending {
                (mark.until, mark.is_told) = (Some(until), false);
            }
        }
    }
}
