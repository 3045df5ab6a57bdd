//! `maelctl queue`: subcommands for the embedded queues.

use clap::Subcommand;

use crate::context::Context;
use crate::exit::Failure;

mod ls;
mod peek;
mod purge;
mod redrive;

const AFTER_HELP: &str = "\
    Queue commands work on the embedded queues of asynchronous events, named COMPONENT.async. For \
    SQS queues, use `maelctl es show` and `aws sqs`.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl queue ls\n  maelctl queue peek mailer.async --dlq\n  maelctl queue redrive mailer.async\n",
    after_help = AFTER_HELP,
    disable_help_subcommand = true
)]
pub(crate) enum QueueCommand {
    /// List queues and their message counts
    #[command(before_help = "Examples:\n  maelctl queue ls\n  maelctl queue ls -o wide\n")]
    Ls,
    /// Show messages without removing them
    Peek(peek::Args),
    /// Move messages from a dead-letter queue back to the source queue
    Redrive(redrive::Args),
    /// Delete all messages in a queue
    Purge(purge::Args),
}

pub(crate) async fn run(command: QueueCommand, context: &Context) -> Result<(), Failure> {
    match command {
        QueueCommand::Ls => ls::run(context).await,
        QueueCommand::Peek(args) => peek::run(args, context).await,
        QueueCommand::Redrive(args) => redrive::run(args, context).await,
        QueueCommand::Purge(args) => purge::run(args, context).await,
    }
}

/// Pluralizes a count: `1 message`, `2 messages`.
fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}
