//! The reference model of all work: what was requested, what was handled where and how often, and
//! which result each client got. It is far simpler than the system: only lists and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom::base::id::SourceName;
use maelstrom::base::time::Mono;
use maelstrom::model::component::Kind as ComponentKind;
use maelstrom::source::cron::history::{Run, RunId};
use maelstrom::source::sqs::consumer::Message;

use super::machine::Instance;
use super::request::{End, Kind, Request};
use super::seen::Seen;
use crate::net::Host;

#[derive(Debug, Default)]
pub struct Book {
    /// The first property that failed.
    pub fault: Option<(&'static str, String)>,
    pub seen: Seen,
    /// Client requests that have not ended.
    pub open: BTreeSet<u64>,
    /// Requests that may be handled only once, and were handled.
    once: BTreeSet<u64>,
    /// How often each planned time was handled.
    pub fired: BTreeMap<(SourceName, RunId), u32>,
    /// When each schedule last sent a run.
    pub sent: BTreeMap<SourceName, Mono>,
    /// Attempts of runs that have begun, and the process that began each.
    attempts: BTreeSet<(SourceName, RunId, u32, (Host, u64))>,
    /// A clock was wrong by hours. After it is corrected, planned times of that period are decided
    /// again.
    pub has_wrong_clock: bool,
    /// Schedules that fire each planned time at most once.
    pub at_most_once: BTreeSet<SourceName>,
    /// How often each message was handled successfully.
    pub handled: BTreeMap<(usize, u64), u32>,
    /// For each message group, the latest delivery and its message.
    groups: BTreeMap<(usize, Arc<str>), (u64, u64)>,
    deliveries: BTreeMap<u64, (usize, Option<Arc<str>>)>,
    /// The nodes that work the partition of each source, and since when.
    pub holders: BTreeMap<SourceName, BTreeMap<Host, Mono>>,
    /// How each probe ended.
    pub probes: BTreeMap<u64, End>,
}

impl Book {
    fn fail(&mut self, property: &'static str, text: String) {
        self.fault.get_or_insert((property, text));
    }

    /// An instance starts to handle a request.
    pub fn handles(&mut self, request: &Request, instance: &Instance, now: Mono) {
        if instance.is_frozen {
            self.fail(
                "what is frozen gets no request",
                format!("{} got {}", instance.id, request.id),
            );
        }
        if instance.kind == ComponentKind::Job && instance.handled > 1 {
            self.fail(
                "a job handles one event",
                format!("{} got {} as well", instance.id, request.id),
            );
        }
        match &request.kind {
            Kind::Client { once: false } => {}
            Kind::Client { once: true } => {
                if !self.once.insert(request.id) {
                    self.fail(
                        "a POST is handled once",
                        format!("request {} is handled again", request.id),
                    );
                }
            }
            Kind::Run(source, run) => {
                let is_new =
                    self.attempts
                        .insert((source.clone(), run.id(), run.attempt, request.entrance));
                if !is_new && !self.has_wrong_clock {
                    let text = format!(
                        "{} of {source}, attempt {}, begins again",
                        run.id(),
                        run.attempt
                    );
                    self.fail("a planned time is decided once", text);
                }
                let times = self.fired.entry((source.clone(), run.id())).or_default();
                *times += 1;
                let text = format!("{} of {source} is handled {times} times", run.id());
                self.seen.note(if *times == 1 {
                    "planned time fired"
                } else {
                    "planned time fired again"
                });
                if *times > 1 && self.at_most_once.contains(source) {
                    self.fail("at most once is not twice", text);
                }
            }
            Kind::Delivery(..) => {
                let Some((queue, Some(group))) = self.deliveries.get(&request.id).cloned() else {
                    return;
                };
                let message = request.messages.first().copied().unwrap_or_default();
                // An earlier message of the group may only come now if it has not been handled
                // successfully. Otherwise it must have been deleted from the queue.
                if let Some((other, last)) = self
                    .groups
                    .insert((queue, group.clone()), (request.id, message))
                    && last > message
                    && self
                        .handled
                        .get(&(queue, message))
                        .is_none_or(|times| *times == 0)
                    && other != request.id
                {
                    let text = format!(
                        "message {message} of group {group} comes after {last}, {:?}",
                        now
                    );
                    self.fail("a group stays in order", text);
                }
            }
        }
    }

    /// Whether a process on another host has begun this attempt of a run.
    pub fn is_begun_elsewhere(&self, source: &SourceName, run: &Run, host: Host) -> bool {
        self.attempts.iter().any(|(of, id, attempt, (by, _))| {
            (of, *id, *attempt) == (source, run.id(), run.attempt) && *by != host
        })
    }

    pub fn asked(&mut self, request: &Request) {
        self.open.insert(request.id);
    }

    /// The sender learns how its request ended.
    pub fn ended(&mut self, request: &Request, end: &End) {
        let is_good = matches!(end, End::Answered { is_good: true, .. });
        self.seen.note(if is_good {
            "answered"
        } else {
            "a request failed"
        });
        match &request.kind {
            Kind::Client { .. } => {
                if !self.open.remove(&request.id) {
                    self.fail(
                        "each request ends once",
                        format!("request {} ended again", request.id),
                    );
                }
                if let Some(probe) = self.probes.get_mut(&request.id) {
                    *probe = end.clone();
                }
            }
            Kind::Run(..) => {}
            Kind::Delivery(..) => {
                let Some((queue, _)) = self.deliveries.remove(&request.id) else {
                    return;
                };
                for message in request.messages.iter().filter(|_| is_good) {
                    let times = self.handled.entry((queue, *message)).or_default();
                    *times += 1;
                    if *times == 2 {
                        self.seen.note("message handled again");
                    }
                }
            }
        }
    }

    /// The process that received the request died, so nobody learns how it ended.
    pub fn gone(&mut self, request: &Request) {
        self.deliveries.remove(&request.id);
        self.open.remove(&request.id);
    }

    pub fn delivered(&mut self, queue: usize, messages: &[Arc<Message>], request: Option<u64>) {
        if let Some(id) = request {
            self.deliveries.insert(
                id,
                (
                    queue,
                    messages.first().and_then(|message| message.group.clone()),
                ),
            );
        }
    }

    pub fn partition(&mut self, host: Host, source: &SourceName, is_held: bool, now: Mono) {
        let holders = self.holders.entry(source.clone()).or_default();
        if is_held {
            _ = holders.insert(host, now)
        } else {
            _ = holders.remove(&host)
        }
        if holders.len() > 1 {
            self.seen.note("partition held twice for a moment");
        }
    }

    /// A daemon is gone, and with it its partitions.
    pub fn left(&mut self, host: Host) {
        for holders in self.holders.values_mut() {
            holders.remove(&host);
        }
    }
}

/// How long two nodes that see each other may work the same partition: until their views agree and
/// the handover is known, with the message loss of this simulation. `simulations/assignments.rs` measures
/// it without loss.
pub const TOGETHER: Duration = Duration::from_secs(8);
