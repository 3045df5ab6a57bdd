//! `maelctl queue redrive`: moves dead letters back to their queue.

use maelstrom::admin::api::{RedriveQuery, RedriveResponse};

use super::{QueueSelector, confirm, messages};
use crate::context::Context;
use crate::exit::Failure;

const AFTER: &str = "\
    If the queue service can move messages by itself (AWS can), it does so in the background. Otherwise, and with \
    --max, the node moves them one by one, in order and with their attributes. It sends each message before it deletes \
    the original, so after a failure a message may be in both queues, but is never lost. The receive count of moved \
    messages starts again at zero.";

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue redrive jobs\n  maelctl queue redrive jobs --max 10 --yes\n",
    after_help = AFTER
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Maximum number of messages to move
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let QueueSelector { queue, source } = &args.which;
    let most = args
        .max
        .map_or_else(|| "all".to_owned(), |max| format!("up to {max}"));
    confirm(
        &format!("Move {most} dead letters back to queue {queue}?"),
        args.yes,
        context,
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
        format!(
            "the queue service now moves the messages of {dlq} back; `maelctl queue ls` shows the \
             progress"
        )
    } else {
        format!("{} moved from {dlq} to {queue}", messages(moved))
    };
    context.show(&redriven, queue, text)
}
