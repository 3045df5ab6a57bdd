//! `maelctl queue ls`: lists queues.

use crate::context::Context;
use crate::exit::Failure;
use crate::output::{age, optional};

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let list = context.client.queues().await?;
    for queue in &list.items {
        if let Some(problem) = &queue.problem {
            context.print_status(&format!("warning: {problem}"));
        }
    }

    let table = context
        .table(&list.items, |queue| &queue.name)
        .column("QUEUE", |queue| &queue.name)
        .column("SOURCE", |queue| &queue.source)
        .wide("COMPONENT", |queue| &queue.component)
        .column("MESSAGES", |queue| queue.messages)
        .column("IN FLIGHT", |queue| queue.in_flight)
        .column("OLDEST", |queue| optional(queue.oldest_ms.map(age)))
        .column("DELAYED", |queue| queue.delayed)
        .column("DLQ", |queue| &queue.dlq)
        .column("DEAD", |queue| queue.dlq_messages);
    let empty = "no queues; to enqueue an event, run `maelctl invoke NAME --async`";
    context.list(&list, &table, empty)
}
