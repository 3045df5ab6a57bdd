//! `maelctl es`: event source subcommands.

use clap::Subcommand;

use crate::context::Context;
use crate::exit::Failure;

pub(super) mod ls;
mod put;
mod rm;
mod show;
pub(super) mod switch;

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
        alias = "list",
        before_help = "Examples:\n  maelctl es ls\n  maelctl es ls -o json | jq '.items[].name'\n"
    )]
    Ls,
    /// Show the details of an event source
    #[command(aliases = ["get", "inspect", "describe"])]
    Show(show::Args),
    /// Remove event sources
    #[command(aliases = ["delete", "remove"])]
    Rm(rm::Args),
    /// Enable event sources
    #[command(before_help = "Examples:\n  maelctl es enable nightly\n")]
    Enable(switch::Args),
    /// Disable event sources without removing them
    #[command(before_help = "Examples:\n  maelctl es disable nightly\n")]
    Disable(switch::Args),
    /// Pause HTTP routes and queue their incoming requests, for example during maintenance
    #[command(
        alias = "pause",
        before_help = "Examples:\n  maelctl es hold shop && ./migrate; maelctl es resume shop\n"
    )]
    Hold(switch::Args),
    /// Resume paused HTTP routes and deliver their queued requests
    #[command(before_help = "Examples:\n  maelctl es resume shop\n")]
    Resume(switch::Args),
}

pub(crate) async fn run(command: EventSourceCommand, context: &Context) -> Result<(), Failure> {
    match command {
        EventSourceCommand::Put(args) => put::run(*args, context).await,
        EventSourceCommand::Ls => ls::run(context).await,
        EventSourceCommand::Show(args) => show::run(&args, context).await,
        EventSourceCommand::Rm(args) => rm::run(&args, context).await,
        EventSourceCommand::Enable(args) => switch::run(&args, true, context).await,
        EventSourceCommand::Disable(args) => switch::run(&args, false, context).await,
        EventSourceCommand::Hold(args) => switch::hold(&args, true, context).await,
        EventSourceCommand::Resume(args) => switch::hold(&args, false, context).await,
    }
}
