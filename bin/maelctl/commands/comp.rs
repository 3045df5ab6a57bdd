//! `maelctl comp`: component subcommands.

use clap::Subcommand;

use crate::context::Context;
use crate::exit::Failure;

pub(super) use put::change;
pub(super) use rollout::wait;

mod flags;
mod ls;
mod put;
mod rm;
mod rollout;
mod show;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl comp put hello --image nginx:1 --port 80\n  maelctl comp ls\n",
    disable_help_subcommand = true
)]
pub(crate) enum ComponentCommand {
    /// Create or replace a component
    Put(Box<put::Args>),
    /// Change some values of a component and keep the rest
    #[command(before_help = put::SET_EXAMPLES)]
    Set(Box<put::Args>),
    /// List components
    #[command(
        alias = "list",
        before_help = "Examples:\n  maelctl comp ls\n  maelctl comp ls -o name | xargs -n1 maelctl comp show\n"
    )]
    Ls,
    /// Show a component in full
    #[command(aliases = ["get", "inspect", "describe"])]
    Show(show::Args),
    /// Remove components and their event sources
    #[command(aliases = ["delete", "remove"])]
    Rm(rm::Args),
    /// Follow a deploy, list earlier revisions, roll back
    #[command(subcommand)]
    Rollout(rollout::Rollout),
}

pub(crate) async fn run(command: ComponentCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ComponentCommand::Put(args) => put::run(*args, context).await,
        ComponentCommand::Set(args) => put::set(*args, context).await,
        ComponentCommand::Ls => ls::run(context).await,
        ComponentCommand::Show(args) => show::run(&args, context).await,
        ComponentCommand::Rm(args) => rm::run(&args, context).await,
        ComponentCommand::Rollout(command) => rollout::run(command, context).await,
    }
}
