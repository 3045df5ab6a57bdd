//! Handler for reading and following the event log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use maelstrom_admin::api::{ApiError, EVENTS_MAX, EventQuery, EventView, LogLine, rfc3339};
use maelstrom_admin::server::{Query, StreamPermit};
use maelstrom_base::id::{ComponentName, NodeId, NodeName};
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_model::reason::ProgramOutput;
use maelstrom_observe::events::{EventRecord, Filter};
use maelstrom_runtime::logs::LogFilter;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;

use super::logs::check_range;
use super::nodes::ambiguous;
use super::{ApiContext, ApiState, STREAM_QUEUE_CAPACITY};
use crate::cluster::rpc::stream::LogRequest;
use crate::context::{Context, event_archive};
use crate::monitor::cluster_logs::gather;
use crate::monitor::logs;

/// Number of recent events in a component's view; chosen to fit on a screen.
const COMPONENT_VIEW_EVENTS: usize = 8;

/// Timeout for reading archived events, so a hung disk does not hide the recent ones.
const ARCHIVE_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Streams cluster events as JSON Lines, oldest first. If the request specifies a time range, the
/// stored event history of all nodes is searched. If some events cannot be returned, the stream
/// contains a placeholder event of kind `gap`.
#[utoipa::path(
    get,
    path = "/v1/events",
    params(EventQuery),
    responses((status = 200, body = EventView, content_type = "application/jsonl"))
)]
pub(super) async fn get_events(
    State(context): ApiState,
    permit: StreamPermit,
    Query(query): Query<EventQuery>,
) -> Result<Response, ApiError> {
    let now = Clock::wall().0;
    let shared = context.view.status().shared_names();
    let nodes = query
        .node
        .map(|name| names_of(&context, &name))
        .transpose()?;
    let filter = Filter {
        component: query.component.map(|name| name.to_string()),
        nodes: nodes.unwrap_or_default(),
        since: query
            .since
            .max(query.since_ms.map(|since| Wall(now.saturating_sub(since)))),
        until: query.until,
    };
    check_range(query.since, query.until)?;

    let tail = query.tail.unwrap_or(EVENTS_MAX) as usize;
    let (recent, mut live_events) = context.event_log.follow(&filter);
    let (all, mut views) = with_stored(&context, &filter, tail, recent).await;
    let sent: BTreeSet<_> = all.iter().map(|record| key(record)).collect();
    let last = &all[all.len().saturating_sub(tail)..];
    views.extend(last.iter().map(|record| view(record, &shared)));

    let (sender, receiver) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    maelstrom_io::telemetry::spawn("events", async move {
        for view in views {
            if sender.send(view).await.is_err() {
                return;
            }
        }

        if !query.follow || query.until.is_some() {
            return;
        }
        loop {
            let next = tokio::select! {
                () = sender.closed() => return,
                next = live_events.recv() => next,
            };
            let view = match next {
                // Skip live entries that were already sent from the archive.
                Ok(record) if filter.takes(&record) && !sent.contains(&key(&record)) => {
                    view(&record, &shared)
                }
                Ok(_) => continue,
                Err(RecvError::Lagged(count)) => {
                    let text = format!(
                        "{count} events were skipped because the client is reading too slowly"
                    );
                    gap(rfc3339(Clock::wall()), String::new(), text)
                }
                Err(RecvError::Closed) => return,
            };
            if sender.send(view).await.is_err() {
                return;
            }
        }
    });
    Ok(permit.lines(receiver))
}

/// Adds the archived events to `all` that are in memory. Returns them oldest first, and the notices of gaps.
async fn with_stored(
    context: &ApiContext,
    filter: &Filter,
    tail: usize,
    mut all: Vec<Arc<EventRecord>>,
) -> (Vec<Arc<EventRecord>>, Vec<EventView>) {
    let mut gaps = Vec::new();
    for line in stored_events(context, filter, tail, all.len()).await {
        match event_archive::parse(&line.text) {
            Some(record) => all.extend(filter.takes(&record).then(|| Arc::new(record))),
            None => gaps.push(gap(line.at, line.node, line.text)),
        }
    }

    // Deduplicate: several nodes may store the same entry, or report the same occurrence.
    all.sort_by_key(|record| (record.entry.at, identity(record)));
    let mut seen = BTreeSet::new();
    all.retain(|record| seen.insert(key(record)));
    (all, gaps)
}

/// An entry's origin node, incarnation and sequence number.
type EventId = (NodeId, u64, u64);

fn identity(record: &EventRecord) -> EventId {
    (record.node, record.incarnation, record.number)
}

/// Deduplication key of an event.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DedupKey {
    Shared(String),
    Own(EventId),
}

fn key(record: &EventRecord) -> DedupKey {
    let once = record.entry.once.clone();
    once.map_or_else(|| DedupKey::Own(identity(record)), DedupKey::Shared)
}

impl ApiContext {
    /// The events that any live node has stored, oldest first.
    pub(super) async fn recorded_events(&self, filter: &Filter) -> Vec<Arc<EventRecord>> {
        let recent = self.event_log.read(filter);
        with_stored(self, filter, EVENTS_MAX as usize, recent)
            .await
            .0
    }

    /// The most recent events for a component.
    pub(super) fn events_of(&self, component: &ComponentName) -> Vec<EventView> {
        let filter = Filter {
            component: Some(component.to_string()),
            ..Filter::default()
        };
        let all = self.event_log.read(&filter);
        let last = &all[all.len().saturating_sub(COMPONENT_VIEW_EVENTS)..];
        let shared = self.view.status().shared_names();
        last.iter().map(|record| view(record, &shared)).collect()
    }
}

/// Returns archived entries and gap notices. A time range queries all nodes; otherwise the local
/// archive is read only if the `known` in-memory entries are too few.
async fn stored_events(
    context: &ApiContext,
    filter: &Filter,
    tail: usize,
    known: usize,
) -> Vec<LogLine> {
    // The archive search cannot filter by node, so fetch the maximum when a node filter is set.
    let max = if filter.nodes.is_empty() {
        tail
    } else {
        EVENTS_MAX as usize
    };

    let selection = event_archive::selection(filter, max);
    if filter.since.is_some() || filter.until.is_some() {
        let mut found = gather(&context.agent, selection, false).await;
        found.notes.append(&mut found.lines);
        return found.notes;
    }

    if known >= tail {
        return Vec::new();
    }

    let selection = LogFilter {
        bytes: Some(LogRequest::byte_limit(1)),
        ..selection
    };
    let request = LogRequest {
        selection,
        follow: false,
    };
    let own = tokio::time::timeout(
        ARCHIVE_READ_TIMEOUT,
        logs::read_local(&context.agent.logs, &context.name, &request),
    );
    own.await.map(|(lines, _)| lines).unwrap_or_default()
}

/// Resolves a node name or ID to all identifiers that events may use for it.
fn names_of(context: &Context, name: &NodeName) -> Result<BTreeSet<String>, ApiError> {
    let name = name.as_str();
    let found = context.node_bindings().with(|places| places.named(name));
    if found.len() > 1 {
        return Err(ambiguous(name, found.iter().map(NodeId::to_string)));
    }

    // An unknown name is not an error, because departed nodes can still have events.
    let status = context.view.status();
    let names = found
        .iter()
        .flat_map(|node| [node.to_string(), status.node_name(*node)]);
    Ok(names.chain([name.to_owned()]).collect())
}

/// Converts a record to its API view. Node names in `shared` are ambiguous and get their ID
/// appended.
fn view(record: &Arc<EventRecord>, shared: &BTreeSet<String>) -> EventView {
    let (what, subject) = record.entry.subject.parts();
    EventView {
        at: rfc3339(record.entry.at),
        node: if shared.contains(&record.name) {
            format!("{} ({})", record.name, record.node)
        } else {
            record.name.clone()
        },
        kind: record.entry.what.to_string(),
        what: what.to_owned(),
        subject: subject.to_owned(),
        component: record.entry.component.clone(),
        text: record.entry.text.clone(),
        output: record.entry.output.clone(),
        by: record.entry.by.clone(),
    }
}

/// Builds a marker for missing events.
fn gap(at: String, node: String, text: String) -> EventView {
    EventView {
        at,
        node,
        kind: "gap".to_owned(),
        what: String::new(),
        subject: String::new(),
        component: None,
        text,
        output: ProgramOutput::default(),
        by: None,
    }
}
