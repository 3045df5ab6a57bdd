//! `maelctl comp`: component subcommands.

use clap::Subcommand;

use crate::context::Context;
use crate::exit::Failure;

pub(super) use put::{patch, retry_while_busy};
pub(super) use show::repin_advice;

mod flags;
mod ls;
mod metrics;
mod put;
mod rm;
mod show;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl comp put hello --image nginx:1 --port 80\n  maelctl comp ls\n",
    disable_help_subcommand = true
)]
pub(crate) enum ComponentCommand {
    /// Create or replace a component
    #[command(
        after_help = "This command replaces the whole definition, so omitted fields return to their defaults. \
                      To change individual fields, use `maelctl comp set`."
    )]
    Put(Box<put::Args>),
    /// Update individual fields of a component
    #[command(before_help = put::SET_EXAMPLES,
        after_help = "Fields that you do not specify keep their current values. Flags such as --env, --cfg \
                      and --volume add to the existing entries.")]
    Set(Box<put::SetArgs>),
    /// List components
    #[command(
        before_help = "Examples:\n  maelctl comp ls\n  maelctl comp ls -o name | xargs -n1 maelctl comp show\n"
    )]
    Ls,
    /// Show the details of a component
    Show(show::Args),
    /// Remove components and their event sources
    Rm(rm::Args),
}

pub(crate) async fn run(command: ComponentCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ComponentCommand::Put(args) => put::run(*args, context).await,
        ComponentCommand::Set(args) => put::set(*args, context).await,
        ComponentCommand::Ls => ls::run(context).await,
        ComponentCommand::Show(args) => show::run(args, context).await,
        ComponentCommand::Rm(args) => rm::run(args, context).await,
    }
}
