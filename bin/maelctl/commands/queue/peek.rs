//! `maelctl queue peek`: shows messages.

use maelstrom_admin::api::{MessageView, PEEK_MAX, PeekQuery};
use maelstrom_base::text::Join;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::bytes;
use crate::targets;

/// Maximum width of the body column without `-o wide`.
const BODY_WIDTH: usize = 60;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue peek mailer.async\n  maelctl queue peek mailer.async --dlq -n 50 -o json\n"
)]
pub(crate) struct Args {
    /// Queue name (COMPONENT.async)
    #[arg(value_name = "QUEUE", add = names::queues())]
    queue: String,
    /// Maximum number of messages
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=PEEK_MAX as i64))]
    limit: u32,
    /// Show messages from the dead-letter queue instead
    #[arg(long)]
    dlq: bool,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.queue], context).await?;
    let query = PeekQuery {
        dlq: args.dlq,
        limit: Some(args.limit),
    };
    let peeked = context.client.peek_queue(&args.queue, &query).await?;

    let one_line = |text: &str| text.replace(['\n', '\r', '\t'], " ");
    let attributes = |message: &MessageView| {
        let pairs = message.attributes.iter();
        pairs
            .map(|(name, value)| format!("{name}={value}"))
            .join(",")
    };
    let table = context
        .table(&peeked.messages, |message| &message.id)
        .column("ID", |message| &message.id)
        .column("AGE", |message| context.ago(&message.sent_at))
        .column("RECEIVES", |message| message.receives)
        .column("SIZE", |message| bytes(message.size))
        .wide("ATTRIBUTES", attributes)
        .long("BODY", BODY_WIDTH, |message| one_line(&message.body));
    let empty = format!("queue {} returned no messages", peeked.queue);
    context.show_table(&peeked, &table, &empty)
}
