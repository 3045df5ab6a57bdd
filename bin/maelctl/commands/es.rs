//! `maelctl es`: event source subcommands.

use clap::Subcommand;

use crate::context::Context;
use crate::exit::Failure;

mod ls;
mod put;
mod rm;
mod run;
mod show;
mod switch;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl es put hello --component hello --http-path /hello\n  maelctl es ls\n",
    disable_help_subcommand = true
)]
pub(crate) enum EventSourceCommand {
    /// Create or replace an event source
    Put(Box<put::Args>),
    /// List event sources
    #[command(
        before_help = "Examples:\n  maelctl es ls\n  maelctl es ls -o json | jq '.items[].name'\n"
    )]
    Ls,
    /// Show the details of an event source, and the runs of a schedule
    Show(show::Args),
    /// Remove event sources
    Rm(rm::Args),
    /// Pause event sources without removing them
    Pause(switch::PauseArgs),
    /// Resume paused event sources, and deliver the requests that a route has held
    #[command(before_help = "Examples:\n  maelctl es resume nightly\n")]
    Resume(switch::SourceNames),
    /// Trigger a run of a schedule immediately
    Run(run::Args),
}

pub(crate) async fn run(command: EventSourceCommand, context: &Context) -> Result<(), Failure> {
    match command {
        EventSourceCommand::Put(args) => put::run(*args, context).await,
        EventSourceCommand::Ls => ls::run(context).await,
        EventSourceCommand::Show(args) => show::run(args, context).await,
        EventSourceCommand::Rm(args) => rm::run(args, context).await,
        EventSourceCommand::Pause(args) => switch::pause(args, context).await,
        EventSourceCommand::Resume(args) => switch::resume(args, context).await,
        EventSourceCommand::Run(args) => run::run(args, context).await,
    }
}
