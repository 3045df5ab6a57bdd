//! Decides how many receives run at once, how many messages each requests, and when the next one
//! starts.
//!
//! An idle queue is polled with one long poll. While receives return as many messages as requested,
//! more of them run at once, and each waits until it can request ten; otherwise a busy queue would
//! be polled for every single message that finishes.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Backoff, Mono};

use super::{BATCH_ENTRIES_MAX, ReceiveError};

/// Maximum concurrent receives. At 10 ms in-region latency, eight yield 8,000 messages per second,
/// more than one node can deliver.
const CONCURRENT_RECEIVES_MAX: usize = 8;

/// Maximum wait for enough capacity to receive a full batch of ten from a backlogged queue. Equals
/// the linger time for deletes.
const LINGER: Duration = super::LINGER;

/// Wait time of additional concurrent receives: long enough for SQS to query all its servers, and
/// short enough that an empty queue soon returns to a single long poll.
const PARALLEL_WAIT: Duration = Duration::from_secs(1);

/// How long receives must have been full, with concurrency to spare, before another poller is
/// requested.
const SCALE_OUT_DELAY: Duration = Duration::from_secs(5);

/// Backoff after a failed receive. A missing queue is polled twice a minute.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Maximum retries of a receive under the same attempt ID after a lost response. SQS retains the ID
/// for five minutes.
const REPEATS_MAX: u32 = 5;

/// Scaling hint for the number of pollers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScalingHint {
    /// Scale out: receives are full and concurrency is available.
    More,
    /// No change.
    Same,
    /// Scale in: the queue was empty.
    Fewer,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ReceiveRequest {
    max: usize,
    wait: Duration,
    /// The receive attempt ID (the ID of the first call) and the retry count.
    attempt: Option<(u64, u32)>,
}

#[derive(Debug)]
pub(super) struct ReceiveScheduler {
    fifo: bool,
    pub(super) long_poll: Duration,
    in_progress: BTreeMap<u64, ReceiveRequest>,
    /// Receives to be repeated under the same attempt id.
    lost: Vec<ReceiveRequest>,
    parallel: usize,
    /// Whether the last receive returned as many messages as requested.
    pub(super) was_full: bool,
    /// When the last receive started.
    pub(super) last: Mono,
    lingers: Option<Mono>,
    failures: u32,
    not_before: Option<Mono>,
    full_since: Option<Mono>,
    was_empty: bool,
    /// Time until which each receive requests only one message.
    single_until: Option<Mono>,
}

impl ReceiveScheduler {
    pub(super) fn new(fifo: bool, long_poll: Duration) -> Self {
        Self {
            fifo,
            long_poll,
            in_progress: BTreeMap::new(),
            lost: Vec::new(),
            parallel: 1,
            was_full: false,
            last: Mono::default(),
            lingers: None,
            failures: 0,
            not_before: None,
            full_since: None,
            was_empty: false,
            single_until: None,
        }
    }

    /// Limits receives to one message each, run in parallel, until `until`, after a FIFO message
    /// failed. Larger receives would also return the messages blocked behind it, raising their
    /// receive counts until they are dead-lettered unhandled.
    pub(super) fn request_singly(&mut self, until: Mono) {
        self.single_until = self.single_until.max(Some(until));
    }

    /// How many messages the receives in progress may return.
    pub(super) fn requested(&self) -> usize {
        self.in_progress
            .values()
            .chain(&self.lost)
            .map(|poll| poll.max)
            .sum()
    }

    /// Whether no receive is in progress.
    pub(super) fn is_quiet(&self) -> bool {
        self.in_progress.is_empty()
    }

    /// The next receive, if one may start.
    pub(super) fn next(&mut self, now: Mono, free: usize, limit: usize) -> Option<ReceiveRequest> {
        self.not_before = self.not_before.filter(|at| now < *at);
        if self.not_before.is_some() || self.in_progress.len() >= self.parallel {
            self.lingers = None;
            return None;
        }
        if let Some(poll) = self.lost.pop() {
            return Some(poll);
        }

        self.single_until = self.single_until.filter(|until| now < *until);
        let max = free.min(if self.single_until.is_some() {
            1
        } else {
            BATCH_ENTRIES_MAX
        });
        if max == 0 {
            self.lingers = None;
            return None;
        }

        // A queue with a backlog would otherwise be polled for every single message that finishes.
        if self.was_full
            && self.single_until.is_none()
            && max < limit.min(BATCH_ENTRIES_MAX)
            && now < self.lingers.get_or_insert(now).after(LINGER)
        {
            return None;
        }
        self.lingers = None;

        let wait = if self.in_progress.is_empty() {
            self.long_poll
        } else {
            self.long_poll.min(PARALLEL_WAIT)
        };
        Some(ReceiveRequest {
            max,
            wait,
            attempt: None,
        })
    }

    /// Records `poll` as in flight under the ID `call`. Returns the number of messages to request,
    /// the wait time and the attempt ID.
    pub(super) fn begin(
        &mut self,
        now: Mono,
        call: u64,
        poll: ReceiveRequest,
    ) -> (usize, Duration, u64) {
        self.last = now;
        let attempt = poll.attempt.map_or(call, |(attempt, _)| attempt);
        self.in_progress.insert(
            call,
            ReceiveRequest {
                attempt: Some((attempt, poll.attempt.map_or(0, |(_, tries)| tries))),
                ..poll
            },
        );
        (poll.max, poll.wait, attempt)
    }

    /// Records a receive that returned `count` messages. `free` is the remaining capacity in
    /// messages.
    pub(super) fn handle_response(
        &mut self,
        now: Mono,
        call: u64,
        count: usize,
        free: usize,
        limit: usize,
    ) {
        let Some(poll) = self.in_progress.remove(&call) else {
            return;
        };

        self.failures = 0;
        self.not_before = None;
        self.was_full = count >= poll.max;
        self.was_empty = count == 0;

        let each = if self.single_until.is_some() {
            1
        } else {
            BATCH_ENTRIES_MAX
        };
        let is_at_max_parallel = self.parallel >= CONCURRENT_RECEIVES_MAX.min(limit.div_ceil(each));
        if self.was_full {
            let has_spare = is_at_max_parallel && free >= BATCH_ENTRIES_MAX;
            self.full_since = if has_spare {
                self.full_since.or(Some(now))
            } else {
                None
            };
            self.parallel += usize::from(!is_at_max_parallel);
        } else {
            self.full_since = None;
            if count * 2 < poll.max {
                self.parallel = (self.parallel / 2).max(1);
            }
        }
    }

    pub(super) fn failed(&mut self, now: Mono, call: u64, error: ReceiveError, rng: &mut Rng) {
        let Some(poll) = self.in_progress.remove(&call) else {
            return;
        };

        self.failures += 1;
        self.not_before = Some(now.after(RETRY.pause(self.failures, rng.next_u64())));
        self.parallel = 1;
        self.was_full = false;
        self.full_since = None;

        let (attempt, tries) = poll.attempt.unwrap_or((call, 0));
        if self.fifo && (error == ReceiveError::NoResponse || tries > 0) && tries < REPEATS_MAX {
            self.lost.push(ReceiveRequest {
                attempt: Some((attempt, tries + 1)),
                ..poll
            });
        }
    }

    pub(super) fn timeout(&self) -> Option<Mono> {
        self.not_before
            .or_else(|| Some(self.lingers?.after(LINGER)))
    }

    pub(super) fn scaling_hint(&self, now: Mono) -> ScalingHint {
        match self.full_since {
            Some(since) if now.since(since) >= SCALE_OUT_DELAY => ScalingHint::More,
            None if self.was_empty => ScalingHint::Fewer,
            Some(_) | None => ScalingHint::Same,
        }
    }
}
