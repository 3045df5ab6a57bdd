//! `maelctl queue peek`: shows messages.

use maelstrom::admin::api::{MessageView, PEEK_MAX, PeekQuery};

use super::QueueSelector;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::{bytes, optional};

/// Maximum width of the body column without `-o wide`.
const BODY_WIDTH: usize = 60;

const AFTER_HELP: &str = "\
    Peeking receives each message from SQS and immediately makes it visible to consumers again, \
    which increments the message's receive count. If the queue has a redrive policy, repeated \
    peeking can move messages to the dead-letter queue. In a FIFO queue, peeking briefly blocks \
    the message group, and does not show message groups that have messages in flight.";

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue peek jobs\n  maelctl queue peek jobs --dlq -n 50 -o json\n",
    after_help = AFTER_HELP
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Maximum number of messages
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=PEEK_MAX as i64))]
    limit: u32,
    /// Show messages from the dead-letter queue instead
    #[arg(long)]
    dlq: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let query = PeekQuery {
        source: args.which.source.clone(),
        dlq: args.dlq,
        limit: Some(args.limit),
    };
    let peeked = context.client.peek_queue(&args.which.queue, &query).await?;
    if let Some(note) = &peeked.note {
        context.print_status(&format!("note: {note}"));
    }
    let one_line = |text: &str| text.replace(['\n', '\r', '\t'], " ");
    let attributes = |message: &MessageView| {
        let pairs = message.attributes.iter();
        let pairs: Vec<_> = pairs
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        pairs.join(",")
    };
    let table = context
        .table(&peeked.messages, |message| &message.id)
        .column("ID", |message| &message.id)
        .column("AGE", |message| {
            optional(message.sent_at.as_ref().map(|at| context.ago(at)))
        })
        .column("RECEIVES", |message| optional(message.receives))
        .column("GROUP", |message| optional(message.group.as_ref()))
        .column("SIZE", |message| bytes(message.size))
        .wide("ATTRIBUTES", attributes)
        .long("BODY", BODY_WIDTH, |message| one_line(&message.body));
    let empty = format!("queue {} returned no messages", peeked.queue);
    context.show_table(&peeked, &table, &empty)
}
