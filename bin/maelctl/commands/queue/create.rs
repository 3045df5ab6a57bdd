//! `maelctl queue create`: creates the queue of an event source.

use maelstrom::admin::api::CreateQueueQuery;

use super::QueueSelector;
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue create jobs\n  maelctl queue create orders.fifo --max-receives 10\n",
    after_help = "Create the event source first, because it defines the server and the credentials. \
                  An existing queue is not changed."
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Delivery attempts before a message moves to QUEUE-dlq, or 0 for no dead-letter queue
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(..=1000))]
    max_receives: u32,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let QueueSelector { queue, source } = args.which;
    let query = CreateQueueQuery {
        source,
        max_receives: args.max_receives,
    };
    let response = context.client.create_queue(&queue, &query).await?;
    let text = match &response.dlq {
        Some(dlq) => format!("queue {queue} created, with dead-letter queue {dlq}"),
        None if response.created => format!("queue {queue} created"),
        None => format!("queue {queue} already exists"),
    };
    context.show(&response, &queue, text)
}
