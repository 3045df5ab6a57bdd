//! Handlers to manage queues and their messages.

use std::time::Duration;

use aws_sdk_sqs::types::{Message, MessageSystemAttributeName as Attribute};
use axum::extract::State;

use super::event_queue::EmbeddedQueue;
use super::queue_service::sqs_api_error;
use super::queue_service::{find_queue, queue_client, queue_sources, queues_of};
use super::{ApiResult, Context};
use crate::admin::api::{
    ApiError, CreateQueueQuery, CreateQueueResponse, List, MESSAGE_MAX, MessageView, PEEK_BODY_MAX,
    PeekQuery, PeekResponse, PurgeQuery, PurgeResponse, QueueView, RedriveQuery, RedriveResponse,
    SendMessageQuery, SendMessageResponse, rfc3339,
};
use crate::admin::server::{Json, LimitedBody, Name, Query};
use crate::base::time::Wall;
use crate::source::sqs::error::{SqsError, SqsErrorKind};
use crate::source::sqs::inspect::{self, attribute};
use crate::source::sqs::maintenance;

/// Default number of messages to peek at, equal to one SQS receive batch.
const DEFAULT_PEEK_COUNT: u32 = 10;

/// Total timeout for the SQS receive calls of one peek; half the admin API's request deadline.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Lists the embedded queues, and the SQS queues that event sources consume.
#[utoipa::path(get, path = "/v1/queues", responses((status = 200, body = List<QueueView>)))]
pub(super) async fn list_queues(
    State(context): Context,
    _: Query<()>,
) -> ApiResult<List<QueueView>> {
    let (context, sources) = (&context, queue_sources(&context.catalog).into_iter());
    let lookups = sources.map(|source| async move { queues_of(context, &source).await });
    let mut results = inspect::run_buffered(lookups).await;
    results.push(EmbeddedQueue::list(context).await);
    let (views, missing): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    let mut views: Vec<QueueView> = views.into_iter().flatten().collect();
    views.sort_by(|a, b| (&a.name, &a.source).cmp(&(&b.name, &b.source)));
    Ok(context.partial_list(views, &missing.into_iter().flatten().collect()))
}

/// Creates a queue that an event source consumes, unless it exists.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/create",
    params(CreateQueueQuery),
    responses((status = 200, body = CreateQueueResponse))
)]
pub(super) async fn create_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<CreateQueueQuery>,
) -> ApiResult<CreateQueueResponse> {
    let (client, sources) =
        queue_client(&context.catalog, &context.queues, &name, query.source).await?;
    if sources.iter().all(|sqs| sqs.queue.contains("://")) {
        let message = format!(
            "cannot create queue {name}: the event source specifies it by URL, which could refer to another AWS account"
        );
        return Err(
            ApiError::invalid(message).hint("set `sqs.queue` to the queue name instead of the URL")
        );
    }
    let result = match inspect::by_name(&client, &name, None).await {
        Err(error) if error.cause == SqsErrorKind::NoQueue => {
            let created = maintenance::create(&client, &name, query.max_receives).await;
            created.map(|dlq| (true, dlq))
        }
        found => found.map(|_| (false, None)),
    };
    let (created, dlq) = result.map_err(|error| sqs_api_error(&error))?;
    Ok(Json(CreateQueueResponse { created, dlq }))
}

/// Sends a message to a queue.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/send",
    params(SendMessageQuery),
    request_body(content = String, description = "The message"),
    responses((status = 200, body = SendMessageResponse))
)]
pub(super) async fn send_message(
    State(context): Context,
    Name(name): Name<String>,
    Query(SendMessageQuery { source, group }): Query<SendMessageQuery>,
    LimitedBody(body): LimitedBody<MESSAGE_MAX>,
) -> ApiResult<SendMessageResponse> {
    let body = std::str::from_utf8(&body).map_err(|_| {
        ApiError::invalid("an SQS message must be UTF-8 text")
            .hint("encode the message with base64")
    })?;
    let is_fifo = name.ends_with(".fifo");
    if is_fifo && group.is_none() {
        return Err(
            ApiError::invalid("a FIFO queue requires a message group ID").hint("add `--group ID`"),
        );
    }
    let queue = find_queue(&context.catalog, &context.queues, name, source).await?;
    let call = queue
        .client
        .send_message()
        .queue_url(&queue.found.url)
        .message_body(body)
        .set_message_group_id(group)
        .set_message_deduplication_id(is_fifo.then(|| context.event_sender.random().to_string()));
    let sent = call
        .send()
        .await
        .map_err(|error| sqs_api_error(&SqsError::of("SendMessage", &queue.found.name, &error)))?;
    let id = sent.message_id.unwrap_or_default();
    Ok(Json(SendMessageResponse { id }))
}

/// Returns messages from a queue without deleting them, which increments their receive count.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/peek",
    params(PeekQuery),
    responses((status = 200, body = PeekResponse))
)]
pub(super) async fn peek_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(PeekQuery { source, dlq, limit }): Query<PeekQuery>,
) -> ApiResult<PeekResponse> {
    let limit = limit.unwrap_or(DEFAULT_PEEK_COUNT).max(1) as usize;
    if let Some(queue) = EmbeddedQueue::find(&context, &name)? {
        return Ok(Json(queue.peek(dlq, limit)));
    }
    let queue = find_queue(&context.catalog, &context.queues, name, source).await?;
    let (found, redrive) = if dlq {
        (queue.dead()?.clone(), None)
    } else {
        (queue.found, queue.attributes.redrive)
    };
    let messages =
        tokio::time::timeout(RECEIVE_TIMEOUT, inspect::peek(&queue.client, &found, limit)).await;
    let messages = messages
        .unwrap_or_else(|_| Err(SqsError::late("ReceiveMessage", &found.name)))
        .map_err(|error| sqs_api_error(&error))?;
    let redrive = redrive.filter(|_| !messages.is_empty());
    let note = redrive.map(|redrive| {
        format!(
            "peeking incremented the receive count of these messages; after {} receives, a message moves to dead-letter queue {}",
            redrive.max_receives,
            redrive.name()
        )
    });
    Ok(Json(PeekResponse {
        queue: found.name,
        messages: messages.iter().map(message).collect(),
        note,
    }))
}

/// Moves messages from a dead-letter queue back to the source queue. If the queue service has no
/// native redrive, each API call moves messages for only a few seconds, so repeat the call until
/// the dead-letter queue is empty. An interrupted redrive can leave one message in both queues.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/redrive",
    params(RedriveQuery),
    responses((status = 200, body = RedriveResponse))
)]
pub(super) async fn redrive_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(RedriveQuery { source, max }): Query<RedriveQuery>,
) -> ApiResult<RedriveResponse> {
    if let Some(queue) = EmbeddedQueue::find(&context, &name)? {
        return Ok(Json(queue.redrive(max).await?));
    }
    let queue = find_queue(&context.catalog, &context.queues, name, source).await?;
    let (client, dead, source_queue) = (&queue.client, queue.dead()?, &queue.found);
    // Use SQS's native redrive only where it works: it cannot limit the message count, and it fails
    // for messages that the event source dead-lettered directly, which lack a source queue
    // attribute.
    let started = match &queue.attributes.redrive {
        Some(redrive) if max.is_none() && !queue.has_direct_dead_letters => {
            let started = maintenance::start_move(client, dead, &redrive.target).await;
            started.map_err(|error| sqs_api_error(&error))?
        }
        _ => false,
    };
    let (moved, more) = if started {
        (0, false)
    } else {
        let max = max.unwrap_or(u64::MAX);
        let moved =
            maintenance::move_back(client, dead, source_queue, &queue.attributes.arn, max).await;
        moved.map_err(|(count, error)| {
            let mut error = sqs_api_error(&error);
            if count > 0 {
                error.message = format!(
                    "{count} messages were moved before the error: {}",
                    error.message
                );
            }
            error
        })?
    };
    let (queue, dlq) = (source_queue.name.clone(), dead.name.clone());
    tracing::info!(queue, dlq, started, moved, "redrove dead-lettered messages");
    Ok(Json(RedriveResponse {
        queue,
        dlq,
        started,
        moved,
        more,
    }))
}

/// Deletes all messages in a queue.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/purge",
    params(PurgeQuery),
    responses((status = 200, body = PurgeResponse))
)]
pub(super) async fn purge_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(PurgeQuery { source, dlq }): Query<PurgeQuery>,
) -> ApiResult<PurgeResponse> {
    if let Some(queue) = EmbeddedQueue::find(&context, &name)? {
        return Ok(Json(queue.purge(dlq).await?));
    }
    let queue = find_queue(&context.catalog, &context.queues, name, source).await?;
    let (found, attributes) = if dlq {
        (queue.dead()?, queue.dlq_attributes.as_ref())
    } else {
        (&queue.found, Some(&queue.attributes))
    };
    let messages = attributes.map_or(0, |attributes| attributes.visible);
    let purged = maintenance::purge(&queue.client, found).await;
    purged.map_err(|error| sqs_api_error(&error))?;
    tracing::info!(queue = found.name, messages, "purged a queue");
    Ok(Json(PurgeResponse {
        queue: found.name.clone(),
        messages,
    }))
}

fn message(message: &Message) -> MessageView {
    let body = message.body().unwrap_or_default();
    let number = |name| attribute(message, &name).and_then(|text| text.parse::<u64>().ok());
    let attributes = message.message_attributes().into_iter().flatten();
    let shown = attributes.map(|(name, value)| {
        let bytes = || {
            value
                .binary_value()
                .map(|bytes| format!("({} bytes)", bytes.as_ref().len()))
        };
        let text = value
            .string_value()
            .map(|text| text[..text.floor_char_boundary(PEEK_BODY_MAX)].to_owned());
        (name.clone(), text.or_else(bytes).unwrap_or_default())
    });
    MessageView {
        id: message.message_id().unwrap_or_default().to_owned(),
        body: body[..body.floor_char_boundary(PEEK_BODY_MAX)].to_owned(),
        size: body.len() as u64,
        sent_at: number(Attribute::SentTimestamp).map(|at| rfc3339(Wall(at))),
        receives: number(Attribute::ApproximateReceiveCount),
        group: attribute(message, &Attribute::MessageGroupId).map(str::to_owned),
        attributes: shown.collect(),
    }
}
