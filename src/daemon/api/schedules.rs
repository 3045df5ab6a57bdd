//! Handlers for schedules: upcoming times, run history and manual runs.

use std::sync::Arc;

use axum::extract::State;
use maelstrom_admin::api::{ApiError, List, RunView, rfc3339};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::SourceName;
use maelstrom_catalog::Catalog;
use maelstrom_cron::FireTimes;
use maelstrom_cron::history::{
    FinishedAttempt, Run, RunHistory, RunId, RunState, RunTrigger, Status,
};
use maelstrom_cron::runs::{MANUAL_WAIT, may_request_run};
use maelstrom_io::clock::Clock;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::source::Trigger;
use maelstrom_model::{Component, Source};
use maelstrom_node::ClusterView;
use maelstrom_registry::rows::runs;
use tokio::sync::oneshot;

use super::{ApiResult, ApiState, sources};
use crate::context::Context;

/// Number of upcoming times shown with a source; enough to verify its weekday and time zone.
pub(super) const DEFAULT_NEXT_RUNS: usize = 5;

/// Lists the runs of a schedule, newest first.
#[utoipa::path(get, path = "/v1/sources/{name}/runs", responses((status = 200, body = List<RunView>)))]
pub(super) async fn list_runs(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
) -> ApiResult<List<RunView>> {
    let mut views = run_views(&context, &name)?;
    views.sort_by(|a, b| {
        (&b.planned_at, &b.run, b.attempt).cmp(&(&a.planned_at, &a.run, a.attempt))
    });
    Ok(context.list(views))
}

/// Triggers a run of a schedule immediately.
#[utoipa::path(post, path = "/v1/sources/{name}/run", responses((status = 200, body = RunView)))]
pub(super) async fn start_run(
    State(context): ApiState,
    Name(name): Name<SourceName>,
    _: Query<()>,
) -> ApiResult<RunView> {
    let (source, _) = find_schedule(&context.catalog, &name)?;
    if !source.enabled {
        let error = ApiError::conflict(format!("event source {name} is paused"));
        return Err(error.hint(format!(
            "resume the schedule with `maelctl es resume {name}`"
        )));
    }

    if context
        .catalog
        .read()
        .overrides
        .of(&source.component)
        .is_stopped
    {
        let component = &source.component;
        let error = ApiError::conflict(format!("component {component} is stopped"));
        return Err(error.hint(format!(
            "start the component with `maelctl start {component}`"
        )));
    }

    let now = Clock::wall();
    let id = RunId {
        planned: now,
        is_manual: true,
    };
    let run = Run::new(id, RunTrigger::Manual, now);
    context.may_run(&source.component)?;

    let (accepted_tx, accepted_rx) = oneshot::channel();
    let requested = run.clone();
    let update = move |history: &mut RunHistory| {
        let is_allowed = may_request_run(history, now);
        if is_allowed {
            history.set(requested);
        }
        let _ = accepted_tx.send(is_allowed);
    };
    context.edit(runs::change(name.clone(), update)).await?;

    if !accepted_rx.await.unwrap_or(false) {
        let message = format!(
            "too many runs of event source {name} were requested in the last {MANUAL_WAIT:?}"
        );
        return Err(ApiError::conflict(message).hint("try again in a minute"));
    }
    Ok(Json(open_run(&context.view, &name, &run)))
}

/// A source's upcoming run times, with their time zone offsets. Empty if it is disabled or not a
/// schedule.
pub(super) fn next_times(source: &Source, count: usize) -> Vec<String> {
    let (Trigger::Cron(cron), true) = (&source.trigger, source.enabled) else {
        return Vec::new();
    };
    let Ok(times) = FireTimes::new(cron) else {
        return Vec::new();
    };
    let following = times.following(Clock::wall()).take(count);
    following.map(|at| times.local(at)).collect()
}

/// The failure reason of the last finished run, if any.
pub(super) fn problem(history: &RunHistory) -> Option<String> {
    let last = history
        .ended()
        .last()
        .filter(|last| !matches!(last.outcome.status, Status::Ok | Status::Replaced))?;
    Some(last.outcome.describe(last.id(), last.attempt))
}

/// Informational messages about a schedule for the put response.
pub(super) fn notes(source: &Source) -> Vec<String> {
    if !source.enabled || !matches!(source.trigger, Trigger::Cron(_)) {
        return Vec::new();
    }
    match next_times(source, DEFAULT_NEXT_RUNS) {
        times if times.is_empty() => vec!["the schedule has no future runs".to_owned()],
        times => vec![format!("next runs at {}", times.join(", "))],
    }
}

/// Looks up a schedule and its run history.
fn find_schedule(
    catalog: &Catalog,
    name: &SourceName,
) -> Result<(Arc<Source>, RunHistory), ApiError> {
    let definitions = catalog.read();
    let source = Arc::clone(&sources::source(&definitions, name)?.value);
    if !matches!(source.trigger, Trigger::Cron(_)) {
        let message = format!(
            "event source {name} is not a schedule (type: {})",
            source.trigger.name()
        );
        return Err(ApiError::invalid(message).hint("`maelctl es ls` lists the schedules"));
    }
    Ok((source, definitions.run_history(name).unwrap_or_default()))
}

/// The attempts in a schedule's run history.
pub(super) fn run_views(
    Context { catalog, view, .. }: &Context,
    name: &SourceName,
) -> Result<Vec<RunView>, ApiError> {
    let (source, history) = find_schedule(catalog, name)?;
    let component = catalog.definition(&source.component);
    let slots = component.map_or(0, |component| slots(view, &component));

    let mut open: Vec<_> = history
        .open()
        .iter()
        .map(|run| open_run(view, name, run))
        .collect();

    // The history knows only that a run was sent. Runs get an instance in that order.
    let sent = open
        .iter_mut()
        .filter(|run| run.status == RunState::Running);
    for run in sent.skip(slots) {
        run.status = RunState::Waiting.into();
        run.started_at = None;
    }

    let ended = history.ended().iter();
    Ok(open
        .into_iter()
        .chain(ended.map(|ended| ended_run(view, name, ended)))
        .collect())
}

/// How many events the started instances of a component can handle at once.
fn slots(view: &ClusterView, component: &Component) -> usize {
    let status = view.status();
    let loads = status.loads.get(&component.name).into_iter().flatten();
    let instances = loads.flat_map(|(_, load)| &load.instances);
    let started = instances.filter(|instance| instance.state != InstanceState::Starting);
    started.count() * component.max_concurrency().get() as usize
}

/// The current run, or else the last finished one, without its output.
pub(super) fn last_run(
    view: &ClusterView,
    name: &SourceName,
    history: &RunHistory,
) -> Option<RunView> {
    let mut open = history.open().iter();
    let last = match open.rfind(|run| run.held.is_some()) {
        Some(run) => open_run(view, name, run),
        None => ended_run(view, name, history.ended().last()?),
    };
    Some(RunView {
        output: None,
        ..last
    })
}

fn open_run(view: &ClusterView, name: &SourceName, run: &Run) -> RunView {
    RunView {
        run: format!("{name}/{}", run.id()),
        planned_at: rfc3339(run.id().planned),
        attempt: run.attempt,
        cause: run.cause.into(),
        status: run.state().into(),
        started_at: run.held.map(|(_, at)| rfc3339(at)),
        ended_at: None,
        node: run
            .held
            .map(|(holder, _)| view.status().node_name(holder.node)),
        instance: None,
        http_status: None,
        problem: None,
        output: None,
    }
}

fn ended_run(view: &ClusterView, name: &SourceName, ended: &FinishedAttempt) -> RunView {
    let outcome = ended.outcome.clone();
    RunView {
        run: format!("{name}/{}", ended.id()),
        planned_at: rfc3339(ended.id().planned),
        attempt: ended.attempt,
        cause: ended.cause.into(),
        status: outcome.status().into(),
        started_at: ended.held.map(|(_, at)| rfc3339(at)),
        ended_at: Some(rfc3339(ended.at)),
        node: ended
            .held
            .map(|(holder, _)| view.status().node_name(holder.node)),
        instance: outcome.instance,
        http_status: outcome.http,
        problem: outcome.problem,
        output: outcome.output,
    }
}
