//! `maelctl queue purge`: deletes all messages of a queue.

use maelstrom_admin::api::PurgeQuery;

use super::messages;
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue purge mailer.async\n  maelctl queue purge mailer.async --dlq --yes\n"
)]
pub(crate) struct Args {
    /// Queue name (COMPONENT.async)
    #[arg(value_name = "QUEUE", add = names::queues())]
    queue: String,
    /// Purge the dead-letter queue instead
    #[arg(long)]
    dlq: bool,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.queue], context).await?;
    let queue = &args.queue;
    let what = if args.dlq {
        "the dead-letter queue of"
    } else {
        "queue"
    };
    context.require_confirmation(
        &format!("Delete all messages in {what} {queue}? This cannot be undone."),
        args.confirm.yes,
    )?;

    let query = PurgeQuery { dlq: args.dlq };
    let purged = context.client.purge_queue(queue, &query).await?;
    let queue = &purged.queue;
    let count = messages(purged.messages);
    context.show(&purged, queue, format!("queue {queue} purged ({count})"))
}
