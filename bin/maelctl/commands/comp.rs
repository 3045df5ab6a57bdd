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
pub(crate) enum Comp {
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
    #[command(alias = "get")]
    Show(show::Args),
    /// Remove components and their event sources
    #[command(alias = "delete")]
    Rm(rm::Args),
    /// Follow a deploy, list earlier revisions, roll back
    #[command(subcommand)]
    Rollout(rollout::Rollout),
}

pub(crate) async fn run(command: Comp, context: &Context) -> Result<(), Failure> {
    match command {
        Comp::Put(args) => put::run(*args, context).await,
        Comp::Set(args) => put::set(*args, context).await,
        Comp::Ls => ls::run(context).await,
        Comp::Show(args) => show::run(&args, context).await,
        Comp::Rm(args) => rm::run(&args, context).await,
        Comp::Rollout(command) => rollout::run(command, context).await,
    }
}
