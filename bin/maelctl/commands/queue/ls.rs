//! `maelctl queue ls`: lists queues.

use crate::context::Context;
use crate::exit::Failure;
use crate::output::{age, optional};

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let list = context.client.queues().await?;
    for queue in &list.items {
        if let Some(problem) = &queue.problem {
            context.print_status(&format!(
                "warning: event source {}: {problem}",
                queue.source
            ));
        }
    }
    let table = context
        .table(&list.items, |queue| &queue.name)
        .column("QUEUE", |queue| &queue.name)
        .column("SOURCE", |queue| &queue.source)
        .wide("COMPONENT", |queue| &queue.component)
        .column("MESSAGES", |queue| optional(queue.messages))
        .column("IN FLIGHT", |queue| optional(queue.in_flight))
        .column("OLDEST", |queue| optional(queue.oldest_ms.map(age)))
        .column("DELAYED", |queue| optional(queue.delayed))
        .column("DLQ", |queue| optional(queue.dlq.as_ref()))
        .column("DEAD", |queue| optional(queue.dlq_messages))
        .wide("RECEIVES", |queue| optional(queue.max_receives))
        .wide("URL", |queue| optional(queue.url.as_ref()));
    let empty = "no queues; to consume an SQS queue, run `maelctl es put NAME --sqs QUEUE ...`";
    context.list(&list, &table, empty)
}
