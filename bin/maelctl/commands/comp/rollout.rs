//! `maelctl comp rollout`: follows a deploy, lists earlier revisions, rolls back.

use clap::Subcommand;
use maelstrom::admin::api::{RevisionView, RolloutState, RolloutView, UndoQuery, restore_advice};

use crate::cli;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::interrupt;
use crate::names;
use crate::output::{DetailView, optional};
use crate::wait::WaitOptions;

/// Maximum width of the reason column without `-o wide`.
const REASON_MAX: usize = 60;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl comp rollout status hello --wait\n  maelctl comp rollout history hello\n  \
                   maelctl comp rollout undo hello\n",
    disable_help_subcommand = true
)]
pub(crate) enum RolloutCommand {
    /// Show the progress of the current rollout, and exit with code 1 if it failed
    Status(StatusArgs),
    /// Roll back a component to an earlier revision
    #[command(visible_alias = "rollback")]
    Undo(UndoArgs),
    /// List the revisions of a component
    History(HistoryArgs),
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl comp rollout status hello\n  maelctl comp rollout status hello --wait --timeout 2m\n"
)]
pub(crate) struct StatusArgs {
    /// Name of the component
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    /// Wait for the rollout to finish, and print its progress to stderr
    #[arg(long, visible_alias = "watch")]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl comp rollout undo hello\n  maelctl comp rollout undo hello --to 3 --wait\n",
    after_help = "A rollback creates a new revision from the complete earlier definition, \
                  including its scaling limits. Each additional rollback goes further back in the \
                  revision history."
)]
pub(crate) struct UndoArgs {
    /// Name of the component
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    /// Revision to restore [default: the most recent earlier revision that did not fail]
    #[arg(long, value_name = "REVISION")]
    to: Option<u32>,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    /// Wait for the rollout to finish, and exit with code 1 if it fails
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl comp rollout history hello\n  maelctl comp rollout history hello --revision 3\n"
)]
pub(crate) struct HistoryArgs {
    /// Name of the component
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    /// Show the details of this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u32>,
}

pub(crate) async fn run(command: RolloutCommand, context: &Context) -> Result<(), Failure> {
    match command {
        RolloutCommand::Status(args) => status(&args, context).await,
        RolloutCommand::Undo(args) => undo(&args, context).await,
        RolloutCommand::History(args) => history(&args, context).await,
    }
}

async fn status(args: &StatusArgs, context: &Context) -> Result<(), Failure> {
    if args.wait {
        return wait(&args.name, args.time, context).await;
    }
    let view = context.client.rollout(&args.name).await?;
    show(&view, context)?;
    check_outcome(&view)
}

async fn undo(args: &UndoArgs, context: &Context) -> Result<(), Failure> {
    let query = UndoQuery {
        to: args.to,
        no_snapshot: args.no_snapshot,
    };
    let response =
        super::put::with_slow_notice(context.client.undo(&args.name, &query), context).await;
    if !args.wait {
        return context.put("component", response, false);
    }
    context.print_status(&format!("component {} {}", args.name, response?.changed));
    wait(&args.name, args.time, context).await
}

/// Consecutive polls (three seconds) that must report `done`. Many processes become ready, then
/// exit on first use of a missing dependency.
const STABLE_POLLS: u32 = 15;

/// Waits until a rollout is done or has failed, and prints the result. If no instance runs, this
/// starts one to test the definition.
pub(in crate::commands) async fn wait(
    name: &str,
    time: WaitOptions,
    context: &Context,
) -> Result<(), Failure> {
    let (mut printed, mut stable_polls, mut is_start_requested) = (String::new(), 0, false);
    let mut was_ready = false;
    let problem = format!("component {name} is not ready yet");
    let hint = format!(
        "the rollout continues in the background; check its progress with `maelctl comp rollout status {name}`"
    );
    let view = time.until(&problem, &hint, async || {
        let view = context.client.rollout(name).await?;
        if matches!(view.state, RolloutState::Done | RolloutState::Rolling)
            && !view.healthy
            && view.min + view.ready + view.coming + view.old == 0
            && !std::mem::replace(&mut is_start_requested, true)
        {
            context.client.start(name).await?;
        }
        was_ready |= view.ready > 0;
        // An instance that was ready and has since been stopped as idle still counts as a success.
        let is_idle = was_ready && view.coming == 0 && view.problem.is_none();
        stable_polls = if view.state == RolloutState::Done && (view.ready > 0 || is_idle) {
            stable_polls + 1
        } else {
            0
        };
        let is_done =
            view.state == RolloutState::Done && (view.healthy || stable_polls >= STABLE_POLLS);
        let is_over = is_done
            || matches!(
                view.state,
                RolloutState::Failed | RolloutState::RolledBack | RolloutState::Stopped
            );
        if !is_over && view.message != printed {
            context.print_status(&view.message);
            printed.clone_from(&view.message);
        }
        Ok(is_over.then_some(view))
    });
    let view = interrupt::detach_on_interrupt(view, &hint).await?;
    show(&view, context)?;
    check_outcome(&view)
}

/// Returns an error if the rollout failed or was rolled back.
fn check_outcome(view: &RolloutView) -> Result<(), Failure> {
    match view.state {
        RolloutState::Failed | RolloutState::RolledBack => Err(Failure::new(
            Exit::Failure,
            format!("component {}: {}", view.name, view.message),
        )
        .hint(format!("check the logs with `maelctl logs {}`", view.name))),
        RolloutState::Done
        | RolloutState::Rolling
        | RolloutState::Failing
        | RolloutState::Stopped => Ok(()),
    }
}

fn show(view: &RolloutView, context: &Context) -> Result<(), Failure> {
    for command in &view.restore_commands {
        context.print_status(&format!("note: {}", restore_advice(command)));
    }
    let updated = context.ago(&view.updated_at);
    let instances = |ready: u32, starting: u32, old: u32| {
        format!("new instances: {ready} ready, {starting} starting; old instances: {old} running")
    };
    let nodes = view.nodes.iter().map(|node| {
        let problem = node.problem.as_ref();
        let problem = optional(problem.map(|problem| format!(": {problem}")));
        let instances = instances(node.ready, node.coming, node.old);
        format!("{}: {instances}{problem}", node.node)
    });
    let bake = view.bake.map(|bake| match bake.answers {
        0 => "no requests yet".to_owned(),
        responses => format!("{} of {responses} requests failed", bake.failed),
    });
    let mut details = DetailView::default();
    details
        .field("name", &view.name)
        .field("state", view.state)
        .field(
            "revision",
            format!("{} ({}), {updated} ago", view.revision, view.reason),
        )
        .field("instances", instances(view.ready, view.coming, view.old))
        .field("nodes", Vec::from_iter(nodes).join("\n"))
        .field("bake time", optional(bake))
        .field("problem", optional(view.problem.as_ref()));
    context.show(view, &view.name, details)
}

async fn history(args: &HistoryArgs, context: &Context) -> Result<(), Failure> {
    let list = context.client.revisions(&args.name).await?;
    if let Some(wanted) = args.revision {
        let Some(revision) = list.items.iter().find(|item| item.revision == wanted) else {
            let kept = list.items.iter().map(|item| item.revision.to_string());
            let text = format!(
                "component {} has no revision {wanted}; available revisions: {}",
                args.name,
                Vec::from_iter(kept).join(", ")
            );
            return Err(Failure::new(Exit::NotFound, text));
        };
        return show_revision(revision, context);
    }
    let table = context
        .table(&list.items, |item| item.revision)
        .column("REVISION", |item| item.revision)
        .column("STATE", state)
        .column("AGE", |item| context.ago(&item.at))
        .long("REASON", REASON_MAX, |item| &item.reason)
        .wide("VERSION", |item| &item.version)
        .column("IMAGE/COMMAND", |item| {
            super::ls::workload_summary(&item.definition)
        });
    context.list(&list, &table, "no revisions")
}

fn state(item: &RevisionView) -> String {
    match (item.in_force, item.outcome) {
        (true, None) => "current".to_owned(),
        (true, Some(outcome)) => format!("current, {outcome}"),
        (false, outcome) => optional(outcome),
    }
}

fn show_revision(item: &RevisionView, context: &Context) -> Result<(), Failure> {
    let mut details = DetailView::default();
    details
        .field("revision", item.revision)
        .field("state", state(item))
        .field("created", format!("{} ago", context.ago(&item.at)))
        .field("reason", &item.reason)
        .field("problem", optional(item.problem.as_ref()))
        .definition(&item.definition);
    context.show(item, item.revision, details)
}
