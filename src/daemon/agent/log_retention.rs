//! Looks after the logs of this node: gives them the lines of event sources, and has old lines removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::admin::api::error_line;
use crate::base::clock::Clock;
use crate::base::connections::Client;
use crate::base::disk::on_disk;
use crate::base::id::{ComponentName, InstanceId, NodeName};
use crate::base::time::{Mono, Now, Wall};
use crate::daemon::monitor::event_log::EventLog;
use crate::model::event_kind::EventKind;
use crate::model::units::{format_duration, parse_duration, round_bytes};
use crate::observe::events::Subject;
use crate::proxy::ingress::log_sink::LogSink;
use crate::registry::catalog::Catalog;
use crate::runtime::logs::{LogBook, LogKind, Pruned};
use crate::runtime::reserve::Reserve;

/// Between two looks at the free part of the disk. Nothing but a flood fills the last gigabyte faster.
const LOOK: Duration = Duration::from_secs(5);

/// Between two sweeps while the disk has room. A sweep looks at every file, and a thousand full logs have
/// 400,000.
const SWEEP: Duration = Duration::from_secs(600);

/// Between two events about a disk that stays full.
const TELL: Duration = Duration::from_secs(3600);

/// The logs, as event sources use them.
#[derive(Debug)]
pub(crate) struct SourceLogs {
    logs: Arc<LogBook>,
    event_log: Arc<EventLog>,
    node: NodeName,
    clock: Clock,
    /// The reasons of the failures in this period, each with its ID; and when the period began.
    failures: Mutex<(BTreeMap<String, String>, Mono)>,
    /// When each limit was last told.
    limits: Mutex<BTreeMap<&'static str, Mono>>,
}

/// Requests that fail for the same reason within this time have one line. So many reasons are logged in it.
const FAILURE_PERIOD: Duration = Duration::from_secs(10);
const FAILURES_MAX: usize = 100;

/// Each limit is told once in this time, so that an attack does not fill the event log.
const LIMIT_PERIOD: Duration = Duration::from_secs(60);

impl SourceLogs {
    pub(crate) fn sink(
        logs: &Arc<LogBook>,
        event_log: &Arc<EventLog>,
        node: &NodeName,
        clock: Clock,
    ) -> Arc<dyn LogSink> {
        Arc::new(Self {
            logs: Arc::clone(logs),
            event_log: Arc::clone(event_log),
            node: node.clone(),
            clock,
            failures: Mutex::default(),
            limits: Mutex::default(),
        })
    }
}

impl LogSink for SourceLogs {
    fn now(&self) -> Now {
        self.clock.now()
    }

    fn access(&self, component: &ComponentName, at: Wall, line: String) {
        self.logs.record(LogKind::Access, component, at, line);
    }

    fn failed(&self, component: &ComponentName, reason: String) -> Option<String> {
        let mut failures = self.failures.lock();
        let now = self.clock.now();
        if now.mono.since(failures.1) > FAILURE_PERIOD {
            *failures = (BTreeMap::new(), now.mono);
        }
        let known = failures.0.get(&reason).cloned();
        if known.is_some() || failures.0.len() >= FAILURES_MAX {
            return known;
        }
        let id = format!("{:016x}", fastrand::u64(..));
        let line = format!("{}{reason}", error_line(&id));
        self.logs
            .system(now.wall, &InstanceId::new(component, 0), line);
        failures.0.insert(reason, id.clone());
        Some(id)
    }

    fn limited(&self, client: Client, what: &'static str) {
        let mut told = self.limits.lock();
        let now = self.clock.mono();
        if told
            .get(what)
            .is_none_or(|at| now.since(*at) > LIMIT_PERIOD)
        {
            told.insert(what, now);
            tracing::warn!(%client, "a client {what}");
            let (node, text) = (
                Subject::Node(self.node.to_string()),
                format!("client {client} {what}"),
            );
            self.event_log.note(EventKind::Refused, node, None, &text);
        }
    }

    fn run(&self, id: &str, instance: &InstanceId, took: Duration) {
        let text = format!("{}{}", end_of_run(id), format_duration(took));
        self.logs.system(Clock::wall(), instance, text);
    }
}

/// How the line begins that says that a run has ended. Its duration follows.
pub(crate) fn end_of_run(id: &str) -> String {
    format!("run {id} ended after ")
}

/// How long a run took, if this is the line about its end.
pub(crate) fn duration_of_run(id: &str, line: &str) -> Option<Duration> {
    parse_duration(line.strip_prefix(&end_of_run(id))?).ok()
}

/// Removes old lines, and then takes the reserve of the disk again if it was used.
#[derive(Debug)]
pub(super) struct Sweeper {
    pub(super) node: NodeName,
    pub(super) logs: Arc<LogBook>,
    pub(super) reserve: Reserve,
    pub(super) catalog: Arc<Catalog>,
    pub(super) event_log: Arc<EventLog>,
    pub(super) clock: Clock,
}

impl Sweeper {
    pub(super) async fn run(self, stop: CancellationToken) {
        let period = self.logs.retention().period().min(SWEEP);
        let mut tick = tokio::time::interval(period.min(LOOK));
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut swept, mut told): (Option<Mono>, Option<Mono>) = (None, None);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            let logs = Arc::clone(&self.logs);
            let room = on_disk(move || logs.room()).await.flatten();
            let now = self.clock.mono();
            let passed = swept.map(|swept| now.since(swept));
            let has_room = room.is_none_or(|room| room.lack() == 0);
            if has_room && passed.is_some_and(|passed| passed < period) {
                continue;
            }
            swept = Some(now);
            let known = self.catalog.read().names().cloned().collect();
            let (reserve, logs) = (self.reserve.clone(), Arc::clone(&self.logs));
            let sweep = move || {
                let pruned = logs.sweep(passed.unwrap_or_default(), room, &known);
                reserve.take();
                pruned
            };
            match on_disk(sweep).await {
                Some(Ok(Some(pruned))) if told.is_none_or(|told| now.since(told) >= TELL) => {
                    told = Some(now);
                    self.tell(pruned, has_room);
                }
                Some(Err(error)) => tracing::warn!(%error, "cannot remove old logs"),
                Some(Ok(_)) | None => {}
            }
        }
    }

    fn tell(&self, pruned: Pruned, has_room: bool) {
        let why = if has_room {
            "logs take more than a tenth of the disk"
        } else {
            "the disk is nearly full"
        };
        let text = format!(
            "{why}, so {} of old logs were removed early; the logs of this node are complete since {}",
            round_bytes(pruned.bytes),
            pruned.complete_since
        );
        let subject = Subject::Node(self.node.to_string());
        self.event_log.note(EventKind::Pruned, subject, None, &text);
    }
}
