//! Queue maintenance for users: creates and purges queues, and moves dead letters back.
//!
//! A message is only deleted after its copy was accepted.

use std::pin::pin;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{
    Message, MessageSystemAttributeName, MessageSystemAttributeNameForSends,
    MessageSystemAttributeValue, QueueAttributeName,
};
use futures_util::FutureExt as _;

use super::error::{SqsError, SqsErrorKind};
use super::inspect::{ResolvedQueue, attribute, attributes, receive, release};

/// Time budget of one redrive request; the caller gets the count moved and repeats the request. A
/// third of the API request timeout, leaving time for setup and the message in progress.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Visibility timeout of messages being redriven, in seconds. Ample for a batch of ten, since each
/// message takes two calls of tens of milliseconds.
const VISIBILITY_TIMEOUT_SECS: i32 = 120;

/// Maximum number of skipped messages from other source queues. They are held until the end to
/// avoid receiving them repeatedly.
const SKIPPED_MAX: usize = 100;

/// Creates a queue and, unless `max_receives` is 0, its dead-letter queue, whose name is returned.
///
/// # Errors
/// The service did not respond, or rejected a call. It is safe to try again.
pub async fn create(
    client: &Client,
    name: &str,
    max_receives: u32,
) -> Result<Option<String>, SqsError> {
    if max_receives == 0 {
        return create_one(client, name, None).await.map(|_| None);
    }
    let dlq = match name.strip_suffix(".fifo") {
        Some(stem) => format!("{stem}-dlq.fifo"),
        None => format!("{name}-dlq"),
    };
    let target = create_one(client, &dlq, None).await?;
    let arn = attributes(client, &target).await?.arn;
    let policy = serde_json::json!({"deadLetterTargetArn": arn, "maxReceiveCount": max_receives});
    create_one(client, name, Some(policy.to_string())).await?;
    Ok(Some(dlq))
}

async fn create_one(
    client: &Client,
    name: &str,
    redrive_policy: Option<String>,
) -> Result<ResolvedQueue, SqsError> {
    let mut call = client.create_queue().queue_name(name);
    if name.ends_with(".fifo") {
        call = call.attributes(QueueAttributeName::FifoQueue, "true");
    }
    if let Some(policy) = redrive_policy {
        call = call.attributes(QueueAttributeName::RedrivePolicy, policy);
    }
    let created = call.send().await;
    let created = created.map_err(|error| SqsError::of("CreateQueue", name, &error))?;
    Ok(ResolvedQueue {
        name: name.to_owned(),
        url: created.queue_url.unwrap_or_default(),
    })
}

/// Starts a server-side redrive of a dead-letter queue to the source queues. Returns false if the
/// service does not support it.
///
/// # Errors
/// The service did not respond, or rejected the call.
pub async fn start_move(
    client: &Client,
    dead_letter_queue: &ResolvedQueue,
    arn: &str,
) -> Result<bool, SqsError> {
    let started = client
        .start_message_move_task()
        .source_arn(arn)
        .send()
        .await;
    match started
        .map_err(|error| SqsError::of("StartMessageMoveTask", &dead_letter_queue.name, &error))
    {
        Ok(_) => Ok(true),
        Err(error)
            if matches!(
                error.cause,
                SqsErrorKind::Unsupported | SqsErrorKind::InvalidResponse
            ) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Redrives up to `limit` messages from a dead-letter queue, preserving their attributes and order.
/// Each message is sent before it is deleted, so a failure may duplicate but never lose it.
/// Messages from source queues other than `arn` are skipped. Returns the number moved and whether
/// the time limit was reached.
///
/// # Errors
/// SQS did not respond or rejected a call. The error includes the number moved; the message in
/// progress may also have been moved. The other received messages are released.
pub async fn move_back(
    client: &Client,
    dead_letter_queue: &ResolvedQueue,
    target: &ResolvedQueue,
    arn: &str,
    limit: u64,
) -> Result<(u64, bool), (u64, SqsError)> {
    let mut time_limit = pin!(tokio::time::sleep(TIME_LIMIT));
    let (mut count, mut skipped) = (0, Vec::new());
    let ended = loop {
        if count >= limit || skipped.len() >= SKIPPED_MAX {
            break Ok(false);
        }
        if (&mut time_limit).now_or_never().is_some() {
            break Ok(true);
        }
        let wanted = usize::try_from(limit - count).unwrap_or(usize::MAX).min(10);
        let received =
            match receive(client, dead_letter_queue, wanted, VISIBILITY_TIMEOUT_SECS).await {
                Ok(received) if received.is_empty() => break Ok(false),
                Ok(received) => received,
                Err(error) => break Err(error),
            };
        let is_other = |message: &Message| {
            attribute(
                message,
                &MessageSystemAttributeName::DeadLetterQueueSourceArn,
            )
            .is_some_and(|from| from != arn)
        };
        let (foreign, own): (Vec<_>, Vec<_>) = received.into_iter().partition(is_other);
        skipped.extend(foreign);
        let mut failed = None;
        for (index, message) in own.iter().enumerate() {
            if let Err(error) = move_one(client, dead_letter_queue, target, message).await {
                skipped.extend_from_slice(&own[index..]);
                failed = Some(error);
                break;
            }
            count += 1;
        }
        if let Some(error) = failed {
            break Err(error);
        }
    };
    // Ignore errors: unreleased messages reappear when their visibility timeout expires.
    let _ = release(client, dead_letter_queue, &skipped).await;
    ended
        .map(|timed_out| (count, timed_out))
        .map_err(|error| (count, error))
}

async fn move_one(
    client: &Client,
    dead_letter_queue: &ResolvedQueue,
    target: &ResolvedQueue,
    message: &Message,
) -> Result<(), SqsError> {
    let mut send = client
        .send_message()
        .queue_url(&target.url)
        .message_body(message.body().unwrap_or_default())
        .set_message_attributes(message.message_attributes.clone());
    if let Some(trace) = attribute(message, &MessageSystemAttributeName::AwsTraceHeader) {
        let value = MessageSystemAttributeValue::builder()
            .data_type("String")
            .string_value(trace);
        if let Ok(value) = value.build() {
            send = send.message_system_attributes(
                MessageSystemAttributeNameForSends::AwsTraceHeader,
                value,
            );
        }
    }
    if let Some(group) = attribute(message, &MessageSystemAttributeName::MessageGroupId) {
        send = send.message_group_id(group);
        if target.name.ends_with(".fifo") {
            // Deduplicate by message ID, which is stable if the redrive is retried. With the
            // original deduplication ID, SQS would drop a message first sent less than five minutes
            // ago.
            send = send.message_deduplication_id(message.message_id().unwrap_or_default());
        }
    }
    send.send()
        .await
        .map_err(|error| SqsError::of("SendMessage", &target.name, &error))?;
    let handle = message.receipt_handle().unwrap_or_default();
    let delete = client
        .delete_message()
        .queue_url(&dead_letter_queue.url)
        .receipt_handle(handle)
        .send()
        .await;
    delete
        .map(|_| ())
        .map_err(|error| SqsError::of("DeleteMessage", &dead_letter_queue.name, &error))
}

/// Deletes all messages of a queue.
///
/// # Errors
/// The service did not respond, or rejected the call: SQS allows one purge per minute.
pub async fn purge(client: &Client, queue: &ResolvedQueue) -> Result<(), SqsError> {
    let purged = client.purge_queue().queue_url(&queue.url).send().await;
    purged
        .map(|_| ())
        .map_err(|error| SqsError::of("PurgeQueue", &queue.name, &error))
}
