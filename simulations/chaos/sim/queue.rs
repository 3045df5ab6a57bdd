//! Simulated SQS service and its pollers: visibility timeouts, unordered redelivery, FIFO groups,
//! dead letters and lost responses.
//!
//! Uses the daemon's `maelstrom_consumer::poller`; deliveries become ordinary
//! requests. Each source's prefix matches two queues and their dead-letter queue; one [`Queue`]
//! stores the messages of both.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::SourceName;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_consumer::poller::{self, Output, QueueListing};
use maelstrom_consumer::{
    BatchReport, Effect, EntryResult, Message, Outcome, QueueAttributes, ReceiveError, Redrive,
    ResolvedQueue,
};
use maelstrom_model::source::{RejectionPolicy, Sqs};

use super::request::{RequestKind, RequestOutcome};
use super::simulation::{SimTask, Simulation};
use crate::net::Host;

#[cfg(test)]
mod outage;

/// After this many receives a message becomes a dead letter.
const MAX_RECEIVE_COUNT: u32 = 12;

/// Visibility timeout, and the length of each extension.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(6);

/// Long-poll duration. The queue is rechecked every `POLL_INTERVAL`.
const LONG_POLL_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum in-flight messages per source.
const CONCURRENCY: NonZeroU32 = NonZeroU32::new(4).expect("not zero");

/// Queue names of a source: standard and FIFO variants.
const QUEUE_NAMES: [[&str; 3]; 2] = [
    ["jobs-a", "jobs-b", "jobs-dead"],
    ["jobs-a.fifo", "jobs-b.fifo", "jobs-dead.fifo"],
];

/// Index of the dead-letter queue in each row of `QUEUE_NAMES`.
const DLQ_INDEX: usize = 2;

#[derive(Debug)]
struct StoredMessage {
    seq: u64,
    /// Index of the message's queue in [`QUEUE_NAMES`].
    position: usize,
    group: Option<Arc<str>>,
    visible: Mono,
    receipt: u64,
    receives: u32,
}

#[derive(Debug, Default)]
pub struct Queue {
    fifo: bool,
    max_receives: u32,
    stored: Vec<StoredMessage>,
    pub sent: u64,
    pub deleted: BTreeSet<u64>,
    pub dead: BTreeSet<u64>,
    next: u64,
    /// Messages from lost responses, returned again to a receive with the same attempt id.
    attempts: BTreeMap<(SourceName, u64, u64), Vec<u64>>,
    /// Time until which the simulated SQS service does not respond.
    pub outage_until: Mono,
}

/// The source worker that reads the queues of one source.
pub struct Poller {
    pub core: poller::Poller,
    names: [&'static str; 3],
    /// The deliveries in progress.
    deliveries: BTreeSet<u64>,
    wakes_at: Option<Mono>,
    pub is_stopping: bool,
}

impl Poller {
    /// Unpacks an id from [`join`] into the queue name and the call or delivery number.
    fn split(&self, number: u64) -> (&'static str, u64) {
        (self.names[position(number)], number / 2)
    }
}

/// Packs a queue position and its per-queue call or delivery number into one id.
fn join(position: usize, number: u64) -> u64 {
    number * 2 + position as u64
}

fn position(number: u64) -> usize {
    (number % 2) as usize
}

impl Queue {
    pub fn new(fifo: bool) -> Self {
        Self {
            fifo,
            max_receives: MAX_RECEIVE_COUNT,
            ..Self::default()
        }
    }

    pub fn left(&self) -> usize {
        self.stored.len()
    }

    /// Resets for the recovery phase. Only messages dead-lettered after this count as failures.
    pub fn calm(&mut self, now: Mono) {
        self.outage_until = now;
        self.dead.clear();
        self.stored
            .iter_mut()
            .for_each(|message| message.receives = 0);
    }

    fn send(&mut self, now: Mono, rng: &mut Rng) {
        self.sent += 1;
        let group = rng.below(3);
        let position = position(group);
        let group = self
            .fifo
            .then(|| ["red", "green", "blue"][group as usize].into());
        self.stored.push(StoredMessage {
            seq: self.sent,
            position,
            group,
            visible: now,
            receipt: 0,
            receives: 0,
        });
    }

    fn names(&self) -> [&'static str; 3] {
        QUEUE_NAMES[usize::from(self.fifo)]
    }

    fn attributes(&self, name: &str) -> QueueAttributes {
        let dead = self.names()[DLQ_INDEX];
        let redrive = Redrive {
            target: dead.to_owned(),
            max_receives: self.max_receives,
        };
        QueueAttributes {
            redrive: (name != dead).then_some(redrive),
            ..QueueAttributes::default()
        }
    }

    fn list(&self, poller: &poller::Poller) -> QueueListing {
        let found = self.names().map(|name| ResolvedQueue {
            name: name.to_owned(),
            url: String::new(),
        });

        let new = found
            .iter()
            .filter(|queue| poller.queue(&queue.name).is_none());
        let new = new.map(|queue| (queue.clone(), Some(self.attributes(&queue.name))));
        QueueListing {
            new: new.collect(),
            found: found.into(),
            is_incomplete: false,
        }
    }

    fn receive(&mut self, now: Mono, position: usize, max: usize, rng: &mut Rng) -> Vec<Message> {
        let mut out = Vec::new();
        let locked: BTreeSet<Arc<str>> = self
            .stored
            .iter()
            .filter(|message| message.visible > now)
            .filter_map(|message| message.group.clone())
            .collect();

        let mut order: Vec<usize> = (0..self.stored.len()).collect();
        if !self.fifo {
            // A standard queue guarantees no order.
            let by = rng.below(order.len().max(1) as u64) as usize;
            order.rotate_left(by);
        }

        let mut dead = Vec::new();
        for at in order {
            let stored = &mut self.stored[at];
            if stored.visible > now
                || stored.position != position
                || stored
                    .group
                    .as_ref()
                    .is_some_and(|group| locked.contains(group))
            {
                continue;
            }
            if stored.receives >= self.max_receives {
                dead.push(stored.seq);
                continue;
            }
            if out.len() == max {
                break;
            }

            self.next += 1;
            stored.receipt = self.next;
            stored.visible = now.after(VISIBILITY_TIMEOUT);
            stored.receives += 1;
            out.push(message(stored));
            // Further messages of the same group may come with the same receive, in their order.
        }

        self.dead.extend(&dead);
        self.stored.retain(|message| !dead.contains(&message.seq));
        out
    }

    /// Applies one batch entry to the message with this receipt handle.
    fn entry(
        &mut self,
        now: Mono,
        receipt: &str,
        apply: impl FnOnce(&mut Self, usize),
    ) -> EntryResult {
        let at = self
            .stored
            .iter()
            .position(|message| message.receipt.to_string() == receipt);
        match at {
            Some(at) if self.stored[at].visible > now => {
                apply(self, at);
                EntryResult::Done
            }
            Some(_) | None => EntryResult::Gone,
        }
    }
}

fn message(stored: &StoredMessage) -> Message {
    Message {
        id: stored.seq.to_string(),
        receipt: stored.receipt.to_string().into(),
        receives: stored.receives,
        group: stored.group.clone(),
        sent: None,
        body: bytes::Bytes::new(),
        md5: String::new(),
        attributes_md5: None,
        system: BTreeMap::new(),
        attributes: BTreeMap::new(),
    }
}

/// The index of the queue that a source reads.
pub fn index(source: &SourceName) -> Option<usize> {
    source.as_str().strip_prefix("queue-")?.parse().ok()
}

impl Simulation {
    pub fn send_messages(&mut self, queue: usize, count: usize) {
        let now = self.net.now();
        for _ in 0..count {
            self.queues[queue].send(now, &mut self.rng);
        }
    }

    pub fn start_poller(&mut self, host: Host, source: &SourceName) {
        let Some(queue) = index(source) else { return };
        let now = self.net.now();
        let names = self.queues[queue].names();
        let Some(process) = self.process(host) else {
            return;
        };

        // Use shorter timeouts than validation allows, to exercise more behavior per run.
        let settings = Sqs {
            queue: "jobs".to_owned(),
            prefix: true,
            path: "/".to_owned(),
            concurrency: CONCURRENCY,
            batch: 1,
            window: Duration::ZERO,
            wait: LONG_POLL_WAIT,
            visibility: VISIBILITY_TIMEOUT,
            backoff: Duration::from_millis(300),
            refused: RejectionPolicy::Retry,
            region: None,
            endpoint: None,
            credentials: None,
            timeout: None,
        };

        let poller = Poller {
            core: poller::Poller::new(settings, 0, 1, now, process.rng.child("consumer")),
            names,
            deliveries: BTreeSet::new(),
            wakes_at: None,
            is_stopping: false,
        };
        process.pollers.insert(source.clone(), poller);
        self.run_poller(host, source);
    }

    fn poller(&mut self, host: Host, source: &SourceName) -> Option<&mut Poller> {
        self.process(host)?.pollers.get_mut(source)
    }

    /// Executes a poller's outputs.
    pub fn run_poller(&mut self, host: Host, source: &SourceName) {
        let Some(at) = index(source) else { return };
        let wall = self.now(host);
        let now = wall.mono;
        while let Some(process) = self.machines[host].process.as_mut()
            && let Some(poller) = process.pollers.get_mut(source)
        {
            let queue = &self.queues[at];
            let is_unavailable = queue.outage_until > now;
            match poller.core.poll_output(now) {
                Some(Output::List) if is_unavailable => _ = poller.core.handle_list_failed(now),
                Some(Output::List) => _ = poller.core.handle_listed(now, queue.list(&poller.core)),
                Some(Output::ReadAttributes(ResolvedQueue { name, .. })) if !is_unavailable => {
                    poller
                        .core
                        .handle_attributes(&name, queue.attributes(&name));
                }
                Some(Output::Effect(name, effect)) => {
                    match poller.names[..DLQ_INDEX]
                        .iter()
                        .position(|candidate| *candidate == name)
                    {
                        Some(position) => self.queue_effect(host, source, (at, position), effect),
                        None => self.fail(
                            "dead letters are not handled again",
                            format!("host {host} reads {name}"),
                        ),
                    }
                }
                Some(Output::Partitions(count)) => process.node.set_partition_count(source, count),
                Some(Output::ReadAttributes(_) | Output::Added(_) | Output::Gone(_)) => {}
                None if poller.core.is_done() => {
                    process.pollers.remove(source);
                    process.node.handle_worker_stopped(source, 0, wall);
                }
                None => {
                    let due = poller.core.poll_timeout();
                    if poller.wakes_at.is_none_or(|at| due < at) {
                        poller.wakes_at = Some(due);
                        self.later(host, due, SimTask::PollerTick(source.clone()));
                    }
                    return;
                }
            }
        }
    }

    fn queue_effect(
        &mut self,
        host: Host,
        source: &SourceName,
        (at, position): (usize, usize),
        effect: Effect,
    ) {
        let now = self.net.now();
        let responds_at = now.after(Duration::from_micros(500 + self.rng.below(20_000)));
        let queue = &mut self.queues[at];
        let is_unavailable = queue.outage_until > now;
        let called =
            |call, results| SimTask::QueueResponse(source.clone(), join(position, call), results);

        match effect {
            Effect::Receive {
                call,
                max,
                wait,
                attempt,
            } => {
                let task = SimTask::QueueReceive {
                    source: source.clone(),
                    call: join(position, call),
                    max,
                    until: now.after(wait),
                    attempt: join(position, attempt),
                };
                self.later(host, responds_at, task);
            }
            Effect::Deliver { delivery, messages } => {
                self.deliver_messages(host, source, at, join(position, delivery), &messages);
            }
            // Ignore the cancellation: the simulated component keeps processing the delivery.
            Effect::Cancel(_) => {}
            Effect::Delete { call, receipts } => {
                let delete = |queue: &mut Queue, at: usize| {
                    let gone = queue.stored.remove(at);
                    queue.deleted.insert(gone.seq);
                };
                let results = receipts.iter().map(|receipt| {
                    if is_unavailable {
                        EntryResult::Failed
                    } else {
                        queue.entry(now, receipt, delete)
                    }
                });
                let results = results.collect();
                self.later(host, responds_at, called(call, results));
            }
            Effect::Change { call, changes } => {
                let results = changes.iter().map(|(receipt, hidden)| {
                    if is_unavailable {
                        EntryResult::Failed
                    } else {
                        queue.entry(now, receipt, |queue, at| {
                            queue.stored[at].visible = now.after(*hidden)
                        })
                    }
                });
                let results = results.collect();
                self.later(host, responds_at, called(call, results));
            }
            Effect::SendToDeadLetterQueue { call, .. } => {
                self.later(host, responds_at, called(call, vec![EntryResult::Failed]));
            }
            Effect::Lost(message) => {
                self.coverage.note("lease lost");
                let start = self.process(host).map_or(0, |process| process.start);
                self.check_lease_loss(&message.id, (host, start));
            }
        }
    }

    fn deliver_messages(
        &mut self,
        host: Host,
        source: &SourceName,
        queue: usize,
        delivery: u64,
        messages: &[Arc<Message>],
    ) {
        let Some(poller) = self.poller(host, source) else {
            return;
        };

        poller.deliveries.insert(delivery);
        let count = poller.deliveries.len();
        if count > CONCURRENCY.get() as usize {
            let text = format!("host {host} has {count} messages of {source} at the component");
            self.fail("a poller keeps to the concurrency of its source", text);
        }

        // Some deliveries outlast the visibility timeout, except in the final phase, where draining
        // the queue through a single permit would take too long.
        let is_slow = self.rng.below(12) == 0 && !self.is_fault_free;
        let duration = Duration::from_millis(self.rng.below(if is_slow { 12_000 } else { 400 }));
        let kind = RequestKind::Delivery(source.clone(), delivery);
        let request = self.request(host, source, duration, kind);
        let id = request.as_ref().map(|request| request.id);
        self.oracle.delivered(queue, messages, id);

        match request {
            Some(mut request) => {
                let seqs = messages
                    .iter()
                    .filter_map(|message| message.id.parse().ok());
                request.messages = seqs.collect();
                self.later(host, self.net.now(), SimTask::RequestArrival(request));
            }
            None => self.handle_delivery_outcome(host, source, delivery, &Outcome::Unserved),
        }
    }

    pub fn receive_messages(
        &mut self,
        host: Host,
        source: &SourceName,
        call: u64,
        max: usize,
        until: Mono,
        attempt: u64,
    ) {
        let now = self.net.now();
        let Some(at) = index(source) else { return };

        let response = if self.queues[at].outage_until > now {
            // The receive may have succeeded although its response was lost.
            if self.rng.below(2) == 0 {
                let lost = self.queues[at].receive(now, position(call), max, &mut self.rng);
                let of = lost
                    .iter()
                    .filter_map(|message| message.id.parse().ok())
                    .collect();
                let me = self.process(host).map_or(0, |process| process.start);
                self.queues[at]
                    .attempts
                    .insert((source.clone(), me, attempt), of);
                self.coverage.note("answer of the queue lost");
            }
            Err(ReceiveError::NoResponse)
        } else {
            let me = self.process(host).map_or(0, |process| process.start);
            let again = self.queues[at]
                .attempts
                .remove(&(source.clone(), me, attempt))
                .unwrap_or_default();

            let queue = &mut self.queues[at];
            let again = queue.stored.iter().filter(|message| {
                again.contains(&message.seq) && message.visible > now && queue.fifo
            });
            let mut messages: Vec<Message> = again.map(message).collect();
            if messages.is_empty() {
                messages = queue.receive(now, position(call), max, &mut self.rng);
            }

            if messages.is_empty() && now < until {
                let task = SimTask::QueueReceive {
                    source: source.clone(),
                    call,
                    max,
                    until,
                    attempt,
                };
                return self.later(host, now.after(POLL_INTERVAL), task);
            }
            Ok(messages)
        };

        if let Some(poller) = self.poller(host, source) {
            let (name, call) = poller.split(call);
            poller.core.handle_received(now, name, call, response);
        }
        self.run_poller(host, source);
    }

    pub fn handle_queue_response(
        &mut self,
        host: Host,
        source: &SourceName,
        call: u64,
        results: &[EntryResult],
    ) {
        let now = self.net.now();
        if let Some(poller) = self.poller(host, source) {
            let (name, call) = poller.split(call);
            poller.core.handle_called(now, name, call, results);
        }
        self.run_poller(host, source);
    }

    pub fn handle_delivery_outcome(
        &mut self,
        host: Host,
        source: &SourceName,
        delivery: u64,
        outcome: &Outcome,
    ) {
        let now = self.net.now();
        if let Some(poller) = self.poller(host, source) {
            poller.deliveries.remove(&delivery);
            let (name, delivery) = poller.split(delivery);
            poller
                .core
                .handle_delivery_outcome(now, name, delivery, outcome, None);
        }
        self.run_poller(host, source);
    }

    pub fn tick_poller(&mut self, host: Host, source: &SourceName) {
        let now = self.net.now();
        if let Some(poller) = self.poller(host, source)
            && poller.wakes_at.take_if(|at| *at <= now).is_some()
        {
            poller.core.handle_tick(now);
            self.run_poller(host, source);
        }
    }
}

/// Maps a request outcome to a message outcome.
pub fn outcome(end: &RequestOutcome) -> Outcome {
    match end {
        RequestOutcome::Responded { is_good: true, .. } => Outcome::Done(BatchReport::Good),
        RequestOutcome::Responded { is_good: false, .. }
        | RequestOutcome::Broken
        | RequestOutcome::Lost => Outcome::Failed,
        RequestOutcome::Rejected => Outcome::Unserved,
    }
}
