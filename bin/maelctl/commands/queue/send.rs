//! `maelctl queue send`: sends one message to a queue.

use maelstrom::admin::api::{InvokeRequest, MESSAGE_MAX, SendMessageQuery};

use super::QueueSelector;
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl queue send jobs hello\n  maelctl queue send orders.fifo paid --group customer-7\n"
)]
pub(crate) struct Args {
    #[command(flatten)]
    which: QueueSelector,
    /// Message body, or - to read it from stdin
    body: String,
    /// Message group ID (required for a FIFO queue)
    #[arg(long, value_name = "ID")]
    group: Option<String>,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let QueueSelector { queue, source } = args.which;
    let body = match args.body.as_str() {
        "-" => crate::input::read("-", MESSAGE_MAX)?,
        _ => args.body.into_bytes(),
    };
    if let Some(component) = queue.strip_suffix(".async") {
        if args.group.is_some() {
            return Err(Failure::usage("`--group` is only supported for SQS queues"));
        }
        let event = InvokeRequest {
            method: http::Method::POST,
            path: "/".to_owned(),
            body: body.into(),
            ..InvokeRequest::default()
        };
        let queued = context.client.enqueue(component, &event, None).await?;
        let text = format!("message {} sent to queue {queue}", queued.id);
        return context.show(&queued, &queued.id, text);
    }
    let query = SendMessageQuery {
        source,
        group: args.group,
    };
    let sent = context.client.send_message(&queue, &query, body).await?;
    context.show(
        &sent,
        &sent.id,
        format!("message {} sent to queue {queue}", sent.id),
    )
}
