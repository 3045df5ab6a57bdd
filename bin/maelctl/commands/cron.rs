//! `maelctl cron`: lists, starts and pauses schedules, and shows their runs.

use clap::Subcommand;
use maelstrom::admin::api::{RunView, SourceView};
use maelstrom::base::time::Wall;
use maelstrom::model::terminal::sanitized;
use serde_json::Value;

use crate::cli::{self, Format};
use crate::commands::es::{ls, switch};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::optional;

/// Maximum width of the problem column without `-o wide`.
const PROBLEM_MAX: usize = 60;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl cron ls\n  maelctl cron next nightly\n  maelctl cron history nightly\n  maelctl cron run nightly\n",
    disable_help_subcommand = true
)]
pub(crate) enum CronCommand {
    /// List schedules with their last and next run
    #[command(alias = "list", before_help = "Examples:\n  maelctl cron ls\n")]
    Ls,
    /// List the upcoming run times of a schedule
    Next(NextRunsArgs),
    /// List the past runs of a schedule, newest first
    History(HistoryArgs),
    /// Trigger a run of a schedule immediately
    Run(RunArgs),
    /// Pause schedules. Runs that are due while a schedule is paused are skipped
    #[command(before_help = "Examples:\n  maelctl cron pause nightly\n")]
    Pause(switch::Args),
    /// Resume paused schedules
    #[command(before_help = "Examples:\n  maelctl cron resume nightly\n")]
    Resume(switch::Args),
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cron next nightly\n  maelctl cron next nightly -n 20\n"
)]
pub(crate) struct NextRunsArgs {
    /// Name of the schedule
    #[arg(value_parser = cli::name, add = names::sources())]
    name: String,
    /// Number of run times to show, up to 100
    #[arg(short = 'n', long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cron history nightly\n  maelctl cron history nightly --show-output\n"
)]
pub(crate) struct HistoryArgs {
    /// Name of the schedule
    #[arg(value_parser = cli::name, add = names::sources())]
    name: String,
    /// Include the last part of each run's output
    #[arg(long)]
    show_output: bool,
}

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl cron run nightly\n")]
pub(crate) struct RunArgs {
    /// Name of the schedule
    #[arg(value_parser = cli::name, add = names::sources())]
    name: String,
}

pub(crate) async fn run(command: CronCommand, context: &Context) -> Result<(), Failure> {
    match command {
        CronCommand::Ls => list(context).await,
        CronCommand::Next(args) => next(&args, context).await,
        CronCommand::History(args) => history(&args, context).await,
        CronCommand::Run(args) => trigger_run(&args, context).await,
        CronCommand::Pause(args) => switch::run(&args, false, context).await,
        CronCommand::Resume(args) => switch::run(&args, true, context).await,
    }
}

async fn list(context: &Context) -> Result<(), Failure> {
    let mut schedules = context.client.sources().await?;
    schedules.items.retain(|source| source.kind == "cron");
    let field = |source: &SourceView, pointer| {
        let field = source.definition.pointer(pointer).and_then(Value::as_str);
        field.unwrap_or_default().to_owned()
    };
    let last = |source: &SourceView| {
        let run = source.last_run.as_ref();
        optional(run.map(|run| format!("{} {} ago", run.status, context.ago(&run.planned_at))))
    };
    let next = |source: &SourceView| {
        let at = source.next_at.as_ref();
        optional(at.map(|at| format!("in {}", context.until(at))))
    };
    let table = context
        .table(&schedules.items, |source| &source.name)
        .column("NAME", |source| &source.name)
        .column("SCHEDULE", |source| field(source, "/cron/schedule"))
        .column("TIMEZONE", |source| field(source, "/cron/timezone"))
        .column("COMPONENT", |source| &source.component)
        .column("STATE", ls::state)
        .column("LAST RUN", last)
        .column("NEXT RUN", next)
        .wide("PROBLEM", |source| optional(source.problem.as_ref()));
    let empty = "no schedules; create one with `maelctl es put NAME --component COMPONENT --cron '0 3 * * *' --path /PATH`";
    context.list(&schedules, &table, empty)
}

async fn next(args: &NextRunsArgs, context: &Context) -> Result<(), Failure> {
    let view = context.client.next_runs(&args.name, args.count).await?;
    if !view.enabled {
        context.print_status(&format!(
            "schedule {} is paused; resume it with `maelctl cron resume {}`",
            args.name, args.name
        ));
    }
    if view.times.is_empty() && !context.format.is_for_scripts() {
        context.print_status("this schedule has no upcoming runs");
        return Ok(());
    }
    let times = view.times.iter();
    let times = times.map(|at| format!("{at}  in {}", context.until(at)));
    let text = Vec::from_iter(times).join("\n");
    context.show(&view, view.times.join("\n"), text)
}

async fn history(args: &HistoryArgs, context: &Context) -> Result<(), Failure> {
    let list = context.client.runs(&args.name).await?;
    let table = context
        .table(&list.items, |run| &run.run)
        .column("SCHEDULED", |run| &run.planned_at)
        .column("STATUS", |run| &run.status)
        .column("ATTEMPT", |run| run.attempt)
        .column("CAUSE", |run| &run.cause)
        .wide("STARTED", |run| optional(run.started_at.as_ref()))
        .column("DURATION", run_duration)
        .column("NODE", |run| optional(run.node.as_ref()))
        .wide("INSTANCE", |run| optional(run.instance.as_ref()))
        .column("HTTP", |run| optional(run.http_status))
        .long("PROBLEM", PROBLEM_MAX, |run| optional(run.problem.as_ref()));
    context.list(&list, &table, "no runs")?;
    if args.show_output && matches!(context.format, Format::Table | Format::Wide) {
        for run in &list.items {
            let Some(output) = &run.output else { continue };
            let lines = output.lines().map(|line| format!("\n{}", sanitized(line)));
            let lines: String = lines.collect();
            context.print(format!("\n{} attempt {}:{lines}", run.run, run.attempt))?;
        }
    }
    Ok(())
}

/// Formats a run's duration in seconds. Empty if the run has not finished.
fn run_duration(run: &RunView) -> String {
    let at = |moment: &Option<String>| moment.as_deref().and_then(Wall::parse);
    match (at(&run.started_at), at(&run.ended_at)) {
        (Some(started), Some(ended)) => {
            format!("{:.3}s", ended.since(started).as_secs_f64())
        }
        _ => String::new(),
    }
}

async fn trigger_run(args: &RunArgs, context: &Context) -> Result<(), Failure> {
    let run = context.client.trigger_run(&args.name).await?;
    let text = format!(
        "run {} triggered; check its result with `maelctl cron history {}`",
        run.run, args.name
    );
    context.show(&run, &run.run, text)
}
