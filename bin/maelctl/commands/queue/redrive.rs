//! `maelctl queue redrive`: moves dead letters back to their queue.

use maelstrom::admin::api::{RedriveQuery, RedriveResponse};

use super::{QueueSelector, messages};
use crate::context::Context;
use crate::exit::Failure;

const AFTER_HELP: &str = "\
    If the queue service supports native redrive, as Amazon SQS does, the messages move in the \
    background. If the queue service has no native redrive, or if you pass --max, the node moves \
    the messages one at a time and preserves their order and attributes. An interrupted redrive \
    can leave a message in both queues, but never loses a message. A redrive resets the receive \
    count of each message.";

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue redrive jobs\n  maelctl queue redrive jobs --max 10 --yes\n",
    after_help = AFTER_HELP
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Maximum number of messages to move
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let QueueSelector { queue, source } = &args.which;
    let amount = args
        .max
        .map_or_else(|| "all".to_owned(), |max| format!("up to {max}"));
    context.require_confirmation(
        &format!("Move {amount} messages from the dead-letter queue back to queue {queue}?"),
        args.yes,
    )?;
    let mut moved = 0;
    let redriven = loop {
        let query = RedriveQuery {
            source: source.clone(),
            max: args.max.map(|max| max.saturating_sub(moved)),
        };
        let part = context
            .client
            .redrive_queue(queue, &query)
            .await
            .inspect_err(|_| {
                if moved > 0 {
                    context.print_status(&format!("{} moved before the failure", messages(moved)));
                }
            })?;
        moved += part.moved;
        // Stop if there was no progress, to avoid looping forever.
        if !part.more || part.moved == 0 || args.max.is_some_and(|max| moved >= max) {
            break RedriveResponse { moved, ..part };
        }
        context.print_status(&format!("{} moved so far", messages(moved)));
    };
    let RedriveResponse { queue, dlq, .. } = &redriven;
    let text = if redriven.started {
        format!("redrive of {dlq} started; check its progress with `maelctl queue ls`")
    } else {
        format!("{} moved from {dlq} to {queue}", messages(moved))
    };
    context.show(&redriven, queue, text)
}
