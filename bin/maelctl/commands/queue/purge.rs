//! `maelctl queue purge`: deletes all messages of a queue.

use maelstrom::admin::api::PurgeQuery;

use super::{QueueSelector, messages};
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue purge jobs\n  maelctl queue purge jobs --dlq --yes\n"
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Purge the dead-letter queue instead
    #[arg(long)]
    dlq: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let QueueSelector { queue, source } = &args.which;
    let what = if args.dlq {
        "the dead-letter queue of"
    } else {
        "queue"
    };
    context.require_confirmation(
        &format!("Delete all messages in {what} {queue}? This cannot be undone."),
        args.yes,
    )?;
    let query = PurgeQuery {
        source: source.clone(),
        dlq: args.dlq,
    };
    let purged = context.client.purge_queue(queue, &query).await?;
    let (queue, count) = (&purged.queue, messages(purged.messages));
    context.show(
        &purged,
        queue,
        format!("queue {queue} purged (about {count})"),
    )
}
