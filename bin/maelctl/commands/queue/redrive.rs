//! `maelctl queue redrive`: moves dead letters back to their queue.

use maelstrom_admin::api::{RedriveQuery, RedriveResponse};

use super::messages;
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue redrive mailer.async\n  maelctl queue redrive mailer.async --max 10 --yes\n",
    after_help = "A redrive resets the receive count of each message."
)]
pub(crate) struct Args {
    /// Queue name (COMPONENT.async)
    #[arg(value_name = "QUEUE", add = names::queues())]
    queue: String,
    /// Maximum number of messages to move
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.queue], context).await?;
    let queue = &args.queue;
    let amount = args
        .max
        .map_or_else(|| "all".to_owned(), |max| format!("up to {max}"));
    context.require_confirmation(
        &format!("Move {amount} messages from the dead-letter queue back to queue {queue}?"),
        args.confirm.yes,
    )?;

    let query = RedriveQuery { max: args.max };
    let redriven = context.client.redrive_queue(queue, &query).await?;
    let RedriveResponse { queue, dlq, moved } = &redriven;
    let text = format!("{} moved from {dlq} to {queue}", messages(*moved));
    context.show(&redriven, queue, text)
}
