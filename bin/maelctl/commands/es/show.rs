//! `maelctl es show`: prints the details of an event source, and the runs of a schedule.

use maelstrom_admin::api::{RunView, SourceView};
use maelstrom_base::time::Wall;
use maelstrom_model::terminal::sanitized;
use serde::Serialize;

use crate::commands::es::ls;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{DetailView, optional};
use crate::targets;

/// Number of runs, and maximum width of their problem column, without `-o wide`.
const RUNS_MAX: usize = 10;
const PROBLEM_MAX: usize = 60;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl es show web\n  maelctl es show nightly --show-output\n  maelctl es show web -o yaml\n",
    after_help = "For a schedule, the output has the next five times and the last ten runs, newest \
                  first. Add `-o wide` for all recorded runs."
)]
pub(crate) struct Args {
    /// Name of the event source
    #[arg(value_parser = targets::name, add = names::sources())]
    name: String,
    /// Include the last part of each run's output
    #[arg(long)]
    show_output: bool,
}

#[derive(Serialize)]
struct SourceDetails {
    #[serde(flatten)]
    source: SourceView,
    /// Present for a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    runs: Option<Vec<RunView>>,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand_sources([&mut args.name], |_| true, context).await?;
    let source = context.client.source(&args.name).await?;
    let mut text = describe(&source, context).to_string();

    let runs = match source.kind.as_str() {
        "cron" => Some(context.client.runs(&args.name).await?.items),
        _ => None,
    };
    if let Some(runs) = runs.as_deref().filter(|runs| !runs.is_empty()) {
        text += &format!("\n\n{}", describe_runs(runs, args.show_output, context));
    }
    context.show(&SourceDetails { source, runs }, &args.name, text)
}

fn describe(source: &SourceView, context: &Context) -> DetailView {
    let updated = context.ago(&source.updated_at);
    let mut details = DetailView::default();
    details
        .field("name", &source.name)
        .field("version", &source.version)
        .field("updated", format!("{updated} ago"))
        .field("state", ls::state(source));

    if let Some(at) = &source.next_at {
        let more: String = source
            .next
            .iter()
            .skip(1)
            .map(|at| format!("\n{at}"))
            .collect();
        details.field("next", format!("{at} (in {}){more}", context.until(at)));
    }
    details.field("problem", optional(source.problem.as_ref()));
    if let Some(conflict) = &source.conflict {
        let others = conflict.others.join(", ");
        details.conflict("definition", &format!("Conflicting versions: {others}"));
    }

    context.warn_missing(&source.missing_nodes);
    for poller in &source.pollers {
        let mut line = format!(
            "{} polled by node {} (partition {}): {} messages in flight (concurrency limit {}), {} received, {} deleted, {} failed",
            poller.queue,
            poller.node,
            poller.partition,
            poller.in_flight,
            poller.allowed,
            poller.received,
            poller.deleted,
            poller.failed,
        );

        let rare = [
            (poller.released, "returned to the queue"),
            (poller.buried, "moved to the dead-letter queue"),
            (poller.lease_lost, "exceeded the visibility timeout"),
        ];
        for (count, what) in rare.into_iter().filter(|(count, _)| *count > 0) {
            line.push_str(&format!(", {count} {what}"));
        }
        if let Some(oldest) = poller.oldest_ms {
            line.push_str(&format!(", oldest message {}s old", oldest / 1000));
        }
        if let Some(oldest) = poller.oldest_run_ms {
            line.push_str(&format!(", oldest run {}s old", oldest / 1000));
        }
        if let Some(backlog) = poller.backlog {
            line.push_str(&format!(", about {backlog} messages in the queue"));
        }
        line.push_str(&format!("; {} API calls", poller.api_calls));
        details.field("queue", line);
    }

    details.definition(&source.definition);
    details
}

fn describe_runs(mut runs: &[RunView], show_output: bool, context: &Context) -> String {
    if !context.style.wide {
        runs = &runs[..runs.len().min(RUNS_MAX)];
    }

    let mut text = context
        .table(runs, |run| &run.run)
        .column("RUN", |run| &run.run)
        .column("STATUS", |run| &run.status)
        .column("ATTEMPT", |run| run.attempt)
        .column("CAUSE", |run| &run.cause)
        .wide("STARTED", |run| optional(run.started_at.as_ref()))
        .column("DURATION", |run| optional(duration(run)))
        .column("NODE", |run| optional(run.node.as_ref()))
        .wide("INSTANCE", |run| optional(run.instance.as_ref()))
        .column("HTTP", |run| optional(run.http_status))
        .long("PROBLEM", PROBLEM_MAX, |run| optional(run.problem.as_ref()))
        .to_string();

    for run in runs {
        if show_output && let Some(output) = &run.output {
            text += &format!("\n\n{} attempt {}:", run.run, run.attempt);
            text.extend(output.lines().map(|line| format!("\n{}", sanitized(line))));
        }
    }
    text
}

/// Formats the duration of a finished run in seconds.
fn duration(run: &RunView) -> Option<String> {
    let started = Wall::parse(run.started_at.as_deref()?)?;
    let ended = Wall::parse(run.ended_at.as_deref()?)?;
    Some(format!("{:.3}s", ended.since(started).as_secs_f64()))
}
