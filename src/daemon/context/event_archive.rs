//! Persists event log entries as JSON lines in three logs of the log store, which bounds their age
//! and size.
//!
//! A node stores its own entries and its peers' low-volume entries, so that the latter survive the
//! loss of the node that wrote them.

use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::{EventRecord, Filter};
use maelstrom_runtime::logs::{LogFilter, LogKind, LogStore};

/// Persists local and replicated event log entries.
#[derive(Debug)]
pub(crate) struct EventArchive {
    pub(crate) logs: Arc<LogStore>,
    pub(crate) me: NodeId,
    /// Daemon start time. Earlier entries that peers resend are already stored.
    pub(crate) started: Wall,
}

impl EventArchive {
    /// Persists a record without blocking.
    pub(crate) fn store(&self, record: &EventRecord) {
        let log = log_of(record.entry.what);
        if record.node != self.me && (log == INSTANCE_LOG || record.entry.at < self.started) {
            return;
        }

        if let (Ok(name), Ok(text)) = (log.parse::<ComponentName>(), serde_json::to_string(record))
        {
            self.logs
                .record(LogKind::Events, &name, record.entry.at, text);
        }
    }
}

const INSTANCE_LOG: &str = "instances";

/// Selects the log for an event kind. Each log has its own size limit, so instance churn or a crash
/// loop cannot evict release events.
fn log_of(kind: EventKind) -> &'static str {
    use EventKind::{Adopted, Crashed, Draining, Failed, Kept, Moved, Ready, Starting, Stopped};
    if matches!(
        kind,
        Starting | Ready | Adopted | Draining | Moved | Kept | Stopped
    ) {
        INSTANCE_LOG
    } else if matches!(kind, Crashed | Failed) {
        "failures"
    } else {
        "changes"
    }
}

/// Builds a log selection that includes the last `tail` entries matching the filter.
pub(crate) fn selection(filter: &Filter, tail: usize) -> LogFilter {
    LogFilter {
        kind: LogKind::Events,
        since: filter.since,
        until: filter.until,
        // Component names need no JSON or regex escaping.
        grep: filter
            .component
            .as_ref()
            .map(|name| format!("\"component\":\"{name}\"")),
        tail,
        ..LogFilter::default()
    }
}

/// Parses a stored line. Returns `None` if it is not an event record.
pub(crate) fn parse(line: &str) -> Option<EventRecord> {
    serde_json::from_str(line).ok()
}

#[cfg(test)]
mod tests {
    use maelstrom_gossip::Peer;
    use maelstrom_observe::events::Subject;
    use maelstrom_runtime::logs::Search;

    use super::*;
    use crate::context::event_log::EventLog;

    #[tokio::test]
    async fn burst_of_ten_thousand_starts_is_stored_without_evicting_a_release() {
        let dir = tempfile::tempdir().expect("a directory");
        let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
        let address = ([127, 0, 0, 1], 1).into();
        let me = Peer {
            node: NodeId(1),
            address,
            start: 1,
            incarnation: 0,
        };
        let log = EventLog::new(me, "n1", &logs);
        let web: ComponentName = "web".parse().expect("a name");
        log.note(
            EventKind::Put,
            Subject::Component("web".into()),
            Some(&web),
            "changed",
        );
        for number in 0..10_000 {
            log.note(
                EventKind::Starting,
                Subject::Instance(format!("api-{number}")),
                None,
                "",
            );
        }
        let stored = |filter: &Filter| {
            let search = Search::new(selection(filter, usize::MAX)).expect("a search");
            let lines = logs.search(&search, || true).lines;
            lines.iter().filter_map(|line| parse(&line.text)).count()
        };
        let of_web = Filter {
            component: Some("web".into()),
            ..Filter::default()
        };
        assert_eq!((log.read(&of_web).len(), stored(&of_web)), (0, 1));
        assert_eq!(stored(&Filter::default()), 10_001);
    }
}
