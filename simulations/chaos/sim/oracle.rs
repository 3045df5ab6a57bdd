//! Test oracle: records each request, where and how often it was handled, and the client's result.
//! Deliberately just lists and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::SourceName;
use maelstrom_base::time::Mono;
use maelstrom_consumer::Message;
use maelstrom_cron::history::{Run, RunId};
use maelstrom_model::component::Kind as ComponentKind;

use super::coverage::Coverage;
use super::machine::Instance;
use super::request::{Request, RequestKind, RequestOutcome};
use crate::net::Host;

#[derive(Debug, Default)]
pub struct Oracle {
    /// The first violated property.
    pub fault: Option<(&'static str, String)>,
    pub coverage: Coverage,
    /// In-flight client requests.
    pub open: BTreeSet<u64>,
    /// Non-idempotent requests that have been handled.
    once: BTreeSet<u64>,
    /// Delivery count of each scheduled run.
    pub fired: BTreeMap<(SourceName, RunId), u32>,
    /// Time of each schedule's last dispatch.
    pub sent: BTreeMap<SourceName, Mono>,
    /// Started run attempts, with the process that started each.
    attempts: BTreeSet<(SourceName, RunId, u32, (Host, u64))>,
    /// Whether a clock was off by hours. After correction, scheduled times in that period are
    /// re-evaluated.
    pub has_clock_skew: bool,
    /// Schedules with at-most-once delivery.
    pub at_most_once: BTreeSet<SourceName>,
    /// Number of successful deliveries per message.
    pub handled: BTreeMap<(usize, u64), u32>,
    /// For each message group, the latest delivery and its message.
    groups: BTreeMap<(usize, Arc<str>), (u64, u64)>,
    deliveries: BTreeMap<u64, (usize, Option<Arc<str>>)>,
    /// Owners of each source's partition, with acquisition times.
    pub holders: BTreeMap<SourceName, BTreeMap<Host, Mono>>,
    /// Outcome of each probe request.
    pub probes: BTreeMap<u64, RequestOutcome>,
}

impl Oracle {
    fn fail(&mut self, property: &'static str, text: String) {
        self.fault.get_or_insert((property, text));
    }

    /// Records that an instance started handling a request.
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
            RequestKind::Client { once: false } => {}
            RequestKind::Client { once: true } => {
                if !self.once.insert(request.id) {
                    self.fail(
                        "a POST is handled once",
                        format!("request {} is handled again", request.id),
                    );
                }
            }
            RequestKind::Run(source, run) => {
                let is_new =
                    self.attempts
                        .insert((source.clone(), run.id(), run.attempt, request.ingress));
                if !is_new && !self.has_clock_skew {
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
                self.coverage.note(if *times == 1 {
                    "planned time fired"
                } else {
                    "planned time fired again"
                });
                if *times > 1 && self.at_most_once.contains(source) {
                    self.fail("at most once is not twice", text);
                }
            }
            RequestKind::Delivery(..) => {
                let Some((queue, Some(group))) = self.deliveries.get(&request.id).cloned() else {
                    return;
                };

                let message = request.messages.first().copied().unwrap_or_default();
                // An earlier message that was never handled successfully must not follow a later
                // one of its group.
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

    pub fn record_request(&mut self, request: &Request) {
        self.open.insert(request.id);
    }

    /// Records the outcome reported to the sender.
    pub fn ended(&mut self, request: &Request, end: &RequestOutcome) {
        let is_good = matches!(end, RequestOutcome::Responded { is_good: true, .. });
        self.coverage.note(if is_good {
            "answered"
        } else {
            "a request failed"
        });

        match &request.kind {
            RequestKind::Client { .. } => {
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
            RequestKind::Run(..) => {}
            RequestKind::Delivery(..) => {
                let Some((queue, _)) = self.deliveries.remove(&request.id) else {
                    return;
                };
                for message in request.messages.iter().filter(|_| is_good) {
                    let times = self.handled.entry((queue, *message)).or_default();
                    *times += 1;
                    if *times == 2 {
                        self.coverage.note("message handled again");
                    }
                }
            }
        }
    }

    /// Forgets a request whose ingress process died; its outcome is never reported.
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
            self.coverage.note("partition held twice for a moment");
        }
    }

    /// Releases the partitions of a daemon that exited.
    pub fn left(&mut self, host: Host) {
        for holders in self.holders.values_mut() {
            holders.remove(&host);
        }
    }
}

/// Maximum dual ownership of a partition between connected nodes: view convergence plus handover,
/// under simulated packet loss. `simulations/assignments.rs` measures the lossless case.
pub const OWNERSHIP_OVERLAP_MAX: Duration = Duration::from_secs(8);
