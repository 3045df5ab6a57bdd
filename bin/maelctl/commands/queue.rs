//! `maelctl queue`: subcommands for the queues that event sources consume, with the shared selector
//! flags.

use clap::Subcommand;
use maelstrom::base::id::SourceName;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;

mod create;
mod ls;
mod peek;
mod purge;
mod redrive;
mod send;

const AFTER_HELP: &str = "\
    Queue commands work on embedded queues, named COMPONENT.async, and on SQS queues that an event \
    source consumes. The node calls SQS with the endpoint and credentials that the event source uses.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl queue ls\n  maelctl queue peek jobs --dlq\n  maelctl queue redrive jobs\n",
    after_help = AFTER_HELP,
    disable_help_subcommand = true
)]
pub(crate) enum QueueCommand {
    /// List queues and their message counts
    #[command(
        alias = "list",
        before_help = "Examples:\n  maelctl queue ls\n  maelctl queue ls -o wide\n"
    )]
    Ls,
    /// Create the queue of an event source, with a dead-letter queue
    Create(create::Args),
    /// Send a message to a queue
    Send(send::Args),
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
        QueueCommand::Create(args) => create::run(args, context).await,
        QueueCommand::Send(args) => send::run(args, context).await,
        QueueCommand::Peek(args) => peek::run(&args, context).await,
        QueueCommand::Redrive(args) => redrive::run(&args, context).await,
        QueueCommand::Purge(args) => purge::run(&args, context).await,
    }
}

/// The flags that select a queue.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct QueueSelector {
    /// Name of a queue that an event source consumes, or COMPONENT.async for an embedded queue
    #[arg(value_name = "QUEUE", add = names::queues())]
    queue: String,
    /// Event source that consumes the queue (required if the queue name is ambiguous)
    #[arg(long, value_name = "NAME", add = names::sources())]
    source: Option<SourceName>,
}

/// Pluralizes a count: `1 message`, `2 messages`.
fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}
