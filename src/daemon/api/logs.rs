//! Handlers for reading and following the logs of components.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use maelstrom_admin::api::{ApiError, ErrorCode, LogLine, LogQuery, TAIL_MAX};
use maelstrom_admin::server::{Name, Query, StreamPermit};
use maelstrom_base::id::{ComponentName, InstanceId, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_model::component::Kind;
use maelstrom_runtime::logs::{LogFilter, LogKind, LogTimeRange, Search, Stream};
use tokio::sync::mpsc;

use super::schedules::run_views;
use super::{ApiContext, ApiState, STREAM_QUEUE_CAPACITY};
use crate::agent::source_logs::{duration_of_run, end_of_run};
use crate::monitor::cluster_logs::gather;
use crate::monitor::logs;

mod release;

/// Default number of lines; fits a large terminal.
const DEFAULT_TAIL: u32 = 100;

/// Maximum `grep` pattern length in bytes, which bounds the search cost.
const GREP_MAX: usize = 1024;

/// Maximum number of attempts per run whose lines are shown.
const ATTEMPTS_MAX: usize = 100;

/// Slack after a run ends, because lines are timestamped when the node reads them.
const READ_DELAY: Duration = Duration::from_secs(1);

/// Streams a component's log as JSON Lines, oldest first.
#[utoipa::path(
    get,
    path = "/v1/logs/{name}",
    params(LogQuery),
    responses((status = 200, body = LogLine, content_type = "application/jsonl"))
)]
pub(super) async fn get_logs(
    State(context): ApiState,
    permit: StreamPermit,
    Name(component): Name<ComponentName>,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    if query.components.is_some() {
        let error = ApiError::invalid(
            "query parameter `components` is not allowed when the URL path specifies a component",
        );
        return Err(error.hint("use `/v1/logs` for several components"));
    }
    send(&context, permit, [component].into(), query).await
}

/// Streams the logs of several or all components as JSON Lines, oldest first.
#[utoipa::path(
    get,
    path = "/v1/logs",
    params(LogQuery),
    responses((status = 200, body = LogLine, content_type = "application/jsonl"))
)]
pub(super) async fn get_all_logs(
    State(context): ApiState,
    permit: StreamPermit,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    let name = |name: &str| {
        let invalid =
            |error| ApiError::invalid(format!("query parameter `components`: {name:?} {error}"));
        name.parse::<ComponentName>().map_err(invalid)
    };
    let names = query
        .components
        .iter()
        .flat_map(|names| names.split(','))
        .map(name)
        .collect::<Result<_, _>>()?;
    send(&context, permit, names, query).await
}

async fn send(
    context: &ApiContext,
    permit: StreamPermit,
    names: BTreeSet<ComponentName>,
    query: LogQuery,
) -> Result<Response, ApiError> {
    let mut selection = selection(names.clone(), &query)?;
    match (&query.run, &query.release) {
        (Some(run), None) => select_run(context, run, &mut selection).await?,
        (None, Some(release)) => release::select(context, release, &mut selection).await?,
        (None, None) => {}
        (Some(_), Some(_)) => {
            return Err(ApiError::invalid(
                "query parameters `run` and `release` exclude each other",
            ));
        }
    }

    let follow = query.follow && query.until.is_none();
    let tail = selection.tail;
    let mut found = gather(&context.agent, selection, follow).await;

    for name in names
        .iter()
        .filter(|name| !found.seen.contains(name.as_str()))
    {
        let is_known = context.catalog.read().component(name).is_some();
        if !is_known && !has_lines(context, name).await {
            return Err(context.unknown_component(name));
        }
    }

    found.notes.extend(retired_nodes(context, query.since));
    // A caller that has asked for some lines knows that there may be more.
    if found.lines.len() >= tail && query.tail.is_none_or(|tail| tail == TAIL_MAX) {
        let remedy = if tail < TAIL_MAX as usize {
            "--tail all"
        } else {
            "--until"
        };
        let text = format!("showing only the last {tail} lines; use `{remedy}` for earlier ones");
        found
            .notes
            .push(logs::diagnostic_line(context.name.as_str(), text));
    }

    let (sender, receiver) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    maelstrom_io::telemetry::spawn("logs", found.send(sender));
    Ok(permit.lines(receiver))
}

/// Notices about stopped and removed nodes, whose logs may be missing.
fn retired_nodes(context: &ApiContext, since: Option<Wall>) -> Vec<LogLine> {
    let stopped = context.cluster.names(&context.cluster.stopped_nodes());
    let mut notes: Vec<_> = stopped
        .iter()
        .map(|name| {
            logs::missing(
                name,
                format!("node {name} is stopped; its logs are unavailable"),
            )
        })
        .collect();

    let removal = context.catalog.read().nodes.last_removal();
    if since.is_some_and(|since| since < removal) {
        let text = format!(
            "a node was removed at {removal}; its logs are missing from this output unless the node was drained and then shut down"
        );
        notes.push(logs::diagnostic_line(context.name.as_str(), text));
    }
    notes
}

/// Whether any node has logs for a (possibly removed) component.
async fn has_lines(context: &ApiContext, name: &ComponentName) -> bool {
    let last = LogFilter {
        names: [name.clone()].into(),
        tail: 1,
        ..LogFilter::default()
    };
    !gather(&context.agent, last, false).await.lines.is_empty()
}

fn selection(names: BTreeSet<ComponentName>, query: &LogQuery) -> Result<LogFilter, ApiError> {
    check_range(query.since, query.until)?;
    let is_range = query.since.is_some() || query.run.is_some() || query.release.is_some();
    let stream = query.stream.as_deref();
    let streams = [Stream::Stdout, Stream::Stderr, Stream::System];
    let selection = LogFilter {
        kind: match stream {
            Some("access") => LogKind::Access,
            Some("requests") => LogKind::Requests,
            _ => LogKind::Output,
        },
        is_page: query.page,
        names,
        instance: query.instance.clone(),
        stream: streams
            .into_iter()
            .find(|known| stream == Some(known.to_string().as_str())),
        since: query.since,
        until: query.until,
        grep: query.grep.clone(),
        before: query.before.unwrap_or_default() as usize,
        after: query.after.unwrap_or_default() as usize,
        tail: query
            .tail
            .unwrap_or(if is_range { TAIL_MAX } else { DEFAULT_TAIL }) as usize,
        ..LogFilter::default()
    };

    let grep = query.grep.as_deref().unwrap_or_default();
    if grep.len() > GREP_MAX {
        return Err(ApiError::invalid(format!(
            "the `grep` pattern must not exceed {GREP_MAX} bytes"
        )));
    }
    match Search::new(selection.clone()) {
        Ok(_) => Ok(selection),
        Err(error) => Err(ApiError::invalid(format!(
            "the `grep` pattern {grep:?} is not a valid regular expression: {error}"
        ))
        .hint("escape special characters such as `(` or `[` with a backslash")),
    }
}

pub(super) fn check_range(since: Option<Wall>, until: Option<Wall>) -> Result<(), ApiError> {
    match since.zip(until).filter(|(since, until)| since > until) {
        Some((since, until)) => Err(ApiError::invalid(format!(
            "query parameter `since` ({since}) must not be later than `until` ({until})"
        ))),
        None => Ok(()),
    }
}

/// Narrows a selection to the lines of a run, with all its attempts.
async fn select_run(
    context: &ApiContext,
    id: &str,
    selection: &mut LogFilter,
) -> Result<(), ApiError> {
    let schedule = id
        .split_once('/')
        .and_then(|(name, _)| name.parse::<SourceName>().ok());
    if let Some(name) = &schedule {
        let definitions = context.catalog.read();
        if let Some(source) = definitions.sources.get(name)
            && selection.names.is_empty()
        {
            selection.names.insert(source.value.component.clone());
        }
    }

    // First look up attempts in the run history, which covers recent runs, including those in
    // progress or without a response.
    let runs = schedule.and_then(|name| run_views(context, &name).ok());
    let attempts = runs.into_iter().flatten().filter(|run| run.run == id);
    let mut is_known = false;
    let mut spans = Vec::new();
    for attempt in attempts {
        is_known = true;
        let at = |time: &Option<String>| time.as_deref().and_then(Wall::parse);
        if let Some(since) = at(&attempt.started_at) {
            let instance = attempt.instance.and_then(|id| id.parse().ok());
            spans.push(attempt_span(
                context,
                instance,
                since,
                at(&attempt.ended_at),
            ));
        }
    }

    // Also search the logs for each attempt's completion line, which is retained as long as the
    // attempt's output.
    let ends = LogFilter {
        names: selection.names.clone(),
        stream: Some(Stream::System),
        grep: Some(regex::escape(&end_of_run(id))),
        tail: ATTEMPTS_MAX,
        ..LogFilter::default()
    };
    let ends = gather(&context.agent, ends, false).await;
    for line in &ends.lines {
        if let (Some(took), Some(at)) = (duration_of_run(id, &line.text), Wall::parse(&line.at)) {
            let since = Wall(at.0.saturating_sub(took.as_millis() as u64 + 1));
            spans.push(attempt_span(
                context,
                line.instance.parse().ok(),
                since,
                Some(at),
            ));
        }
    }

    spans.dedup();
    if spans.is_empty() {
        let missing = ends.notes.iter().find(|note| note.missing);
        let message = match (is_known, missing) {
            (true, _) => format!("run {id} has not started, so it has no logs"),
            (false, None) => format!("run {id} does not exist, or its logs have expired"),
            (false, Some(note)) => format!(
                "run {id} was not found, but some logs could not be searched ({})",
                note.text
            ),
        };
        let error = ApiError::new(ErrorCode::NotFound, message);
        return Err(error.hint("`maelctl es show NAME` lists the recent runs of a schedule"));
    }

    selection.spans = spans;
    Ok(())
}

/// The log span of an attempt: a job instance's entire log, or otherwise the attempt's time range.
fn attempt_span(
    context: &ApiContext,
    instance: Option<InstanceId>,
    since: Wall,
    ended: Option<Wall>,
) -> LogTimeRange {
    let component = instance
        .as_ref()
        .and_then(|id| context.agent.event_sender.component(&id.component()));
    let is_job = component.is_some_and(|component| component.kind == Kind::Job);
    let until = if is_job {
        None
    } else {
        ended.map(|ended| ended.after(READ_DELAY))
    };
    LogTimeRange {
        instance,
        since: if is_job { Wall(0) } else { since },
        until: until.unwrap_or(Wall(u64::MAX)),
    }
}
