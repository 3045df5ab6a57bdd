//! Maps a run to the instances and time ranges of its log lines.

use std::time::Duration;

use super::gather;
use crate::admin::api::{ApiError, ErrorCode};
use crate::base::id::{InstanceId, SourceName};
use crate::base::time::Wall;
use crate::daemon::agent::source_logs::{duration_of_run, end_of_run};
use crate::daemon::api::ApiContext;
use crate::daemon::api::schedules::run_views;
use crate::model::component::Kind;
use crate::runtime::logs::{LogFilter, LogTimeRange, Stream};

/// Maximum number of attempts per run whose lines are shown.
const ATTEMPTS_MAX: usize = 100;

/// Slack after a run ends, because lines are timestamped when the node reads them.
const READ_DELAY: Duration = Duration::from_secs(1);

/// Narrows a selection to the lines of a run, with all its attempts.
pub(super) async fn select(
    context: &ApiContext,
    id: &str,
    selection: &mut LogFilter,
) -> Result<(), ApiError> {
    let schedule = id
        .split_once('/')
        .and_then(|(name, _)| name.parse::<SourceName>().ok());
    if let Some(name) = &schedule {
        let definitions = context.catalog.read();
        if let Some(source) = definitions
            .sources
            .get(name)
            .filter(|_| selection.names.is_empty())
        {
            selection.names.insert(source.value.component.clone());
        }
    }
    // First look up attempts in the run history, which covers recent runs, including those in
    // progress or without a response.
    let runs = schedule.and_then(|name| run_views(&context.catalog, &context.view, &name).ok());
    let attempts = runs.into_iter().flatten().filter(|run| run.run == id);
    let (mut is_known, mut spans) = (false, Vec::new());
    for attempt in attempts {
        is_known = true;
        let at = |time: &Option<String>| time.as_deref().and_then(Wall::parse);
        if let Some(since) = at(&attempt.started_at) {
            let instance = attempt.instance.and_then(|id| id.parse().ok());
            spans.push(span(context, instance, since, at(&attempt.ended_at)));
        }
    }
    // Also search the logs for each attempt's completion line, which is retained as long as the
    // attempt's output.
    let ends = LogFilter {
        names: selection.names.clone(),
        stream: Some(Stream::System),
        grep: Some(regex_lite::escape(&end_of_run(id)).replace(r"\-", "-")),
        tail: ATTEMPTS_MAX,
        ..LogFilter::default()
    };
    let ends = gather(context, ends, false).await;
    for line in &ends.lines {
        if let (Some(took), Some(at)) = (duration_of_run(id, &line.text), Wall::parse(&line.at)) {
            let since = Wall(at.0.saturating_sub(took.as_millis() as u64 + 1));
            spans.push(span(context, line.instance.parse().ok(), since, Some(at)));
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
fn span(
    context: &ApiContext,
    instance: Option<InstanceId>,
    since: Wall,
    ended: Option<Wall>,
) -> LogTimeRange {
    let component = instance
        .as_ref()
        .and_then(|id| context.event_sender.component(&id.component()));
    let is_job = component.is_some_and(|component| component.kind == Kind::Job);
    let until = ended
        .filter(|_| !is_job)
        .map(|ended| ended.after(READ_DELAY));
    LogTimeRange {
        instance,
        since: if is_job { Wall(0) } else { since },
        until: until.unwrap_or(Wall(u64::MAX)),
    }
}
