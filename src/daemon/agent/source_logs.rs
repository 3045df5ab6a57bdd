//! Writes the log lines of event sources to this node's log store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::error_line;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_io::connections::ClientKey;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::units::{format_duration, parse_duration};
use maelstrom_proxy::ingress::log_sink::LogSink;
use maelstrom_runtime::logs::{LogKind, LogStore};
use parking_lot::Mutex;

use crate::context::Context;

/// The log sink used by event sources.
#[derive(Debug)]
pub(crate) struct SourceLogs {
    context: Arc<Context>,
    logs: Arc<LogStore>,
    /// Error IDs by failure reason in the current window, and the window's start.
    failures: Mutex<(BTreeMap<String, String>, Mono)>,
    /// The last time each limit violation was logged.
    limits: Mutex<BTreeMap<&'static str, Mono>>,
}

/// Deduplication window for request failures with the same reason. At most `FAILURES_MAX` reasons
/// are logged per window.
const FAILURE_PERIOD: Duration = Duration::from_secs(10);
const FAILURES_MAX: usize = 100;

/// Minimum interval between log entries for each limit, so an attack cannot flood the event log.
const LIMIT_PERIOD: Duration = Duration::from_secs(60);

impl SourceLogs {
    pub(crate) fn sink(context: &Arc<Context>, logs: &Arc<LogStore>) -> Arc<dyn LogSink> {
        Arc::new(Self {
            context: Arc::clone(context),
            logs: Arc::clone(logs),
            failures: Mutex::default(),
            limits: Mutex::default(),
        })
    }
}

impl LogSink for SourceLogs {
    fn now(&self) -> Now {
        self.context.clock.now()
    }

    fn access(&self, component: &ComponentName, at: Wall, line: String) {
        self.logs.record(LogKind::Access, component, at, line);
    }

    fn failed(&self, component: &ComponentName, reason: String) -> Option<String> {
        let mut failures = self.failures.lock();
        let now = self.context.clock.now();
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

    fn limited(&self, client: ClientKey, what: &'static str) {
        let mut reported = self.limits.lock();
        let now = self.context.clock.mono();
        if reported
            .get(what)
            .is_none_or(|at| now.since(*at) > LIMIT_PERIOD)
        {
            reported.insert(what, now);
            tracing::warn!(%client, "a client {what}");
            let text = format!("client {client} {what}");
            self.context.note_node_event(EventKind::Refused, &text);
        }
    }

    fn run(&self, id: &str, instance: &InstanceId, took: Duration) {
        let text = format!("{}{}", end_of_run(id), format_duration(took));
        self.logs.system(Clock::wall(), instance, text);
    }
}

/// Prefix of a run's completion log line. The duration follows it.
pub(crate) fn end_of_run(id: &str) -> String {
    format!("run {id} ended after ")
}

/// Parses the duration from a run's completion log line.
pub(crate) fn duration_of_run(id: &str, line: &str) -> Option<Duration> {
    parse_duration(line.strip_prefix(&end_of_run(id))?).ok()
}
