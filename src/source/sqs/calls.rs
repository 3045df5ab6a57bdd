//! Executes consumer effects as SQS API calls and converts the responses.

use std::sync::Arc;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::SdkError;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry,
    DeleteMessageBatchRequestEntry, MessageAttributeValue, MessageSystemAttributeName,
};
use bytes::Bytes;
use maelstrom_base::time::Wall;
use maelstrom_consumer::{Attribute, EntryResult, Message, ReceiveError};

use super::error::{SqsError, SqsErrorKind};
use super::inspect::{self, Redrive, ResolvedQueue};

/// Minimum duration of an empty receive. A server that ignores the wait time would otherwise be
/// polled in a busy loop.
const EMPTY_RECEIVE_MIN: Duration = Duration::from_millis(250);

/// The parameters of a `ReceiveMessage` call.
pub(super) struct ReceiveParams {
    pub(super) max: usize,
    pub(super) wait: Duration,
    pub(super) visibility: Duration,
    /// The attempt ID that makes retrying a FIFO receive idempotent.
    pub(super) attempt: Option<String>,
}

pub(super) async fn receive(
    client: &Client,
    queue: &ResolvedQueue,
    receive: ReceiveParams,
) -> Result<Vec<Message>, (ReceiveError, SqsError)> {
    let call = client
        .receive_message()
        .queue_url(&queue.url)
        .max_number_of_messages(i32::try_from(receive.max).unwrap_or(1))
        .wait_time_seconds(seconds(receive.wait))
        .visibility_timeout(seconds(receive.visibility))
        .set_receive_request_attempt_id(receive.attempt)
        .message_system_attribute_names(MessageSystemAttributeName::All)
        .message_attribute_names("All");

    let pace = tokio::time::sleep(EMPTY_RECEIVE_MIN);
    match call.send().await {
        Ok(answer) => {
            let messages = answer.messages.unwrap_or_default();
            if messages.is_empty() {
                pace.await;
            }
            Ok(messages
                .into_iter()
                .take(receive.max)
                .filter_map(message)
                .collect())
        }
        Err(error) => {
            // Only these two errors are definite rejections. All others mean a missing, partial or
            // unreadable response.
            let is_rejected = matches!(
                error,
                SdkError::ServiceError(_) | SdkError::ConstructionFailure(_)
            );
            let reason = if is_rejected {
                ReceiveError::Rejected
            } else {
                ReceiveError::NoResponse
            };
            let error = SqsError::of("ReceiveMessage", &queue.name, &error);
            Err((reason, error))
        }
    }
}

/// Converts an SDK message. Returns `None` if the ID or receipt handle is missing, since the
/// message could be neither identified nor deleted. SQS always sends both.
fn message(raw: aws_sdk_sqs::types::Message) -> Option<Message> {
    let system: std::collections::BTreeMap<String, String> = raw
        .attributes
        .unwrap_or_default()
        .into_iter()
        .map(|(name, value)| (name.as_str().to_owned(), value))
        .collect();
    let attributes = raw
        .message_attributes
        .unwrap_or_default()
        .into_iter()
        .map(|(name, value)| {
            let bytes = value
                .binary_value
                .map(|blob| Bytes::from(blob.into_inner()));
            (
                name,
                Attribute {
                    kind: value.data_type,
                    text: value.string_value,
                    bytes,
                },
            )
        });

    Some(Message {
        id: raw.message_id?,
        receipt: Arc::from(raw.receipt_handle?),
        receives: system
            .get("ApproximateReceiveCount")
            .and_then(|text| text.parse().ok())
            .unwrap_or(1),
        group: system
            .get("MessageGroupId")
            .map(|group| Arc::from(group.as_str())),
        sent: system
            .get("SentTimestamp")
            .and_then(|text| text.parse().ok())
            .map(Wall),
        body: Bytes::from(raw.body.unwrap_or_default()),
        md5: raw.md5_of_body.unwrap_or_default(),
        attributes_md5: raw.md5_of_message_attributes,
        attributes: attributes.collect(),
        system,
    })
}

pub(super) async fn delete(
    client: &Client,
    queue: &ResolvedQueue,
    receipts: &[Arc<str>],
) -> Result<Vec<EntryResult>, SqsError> {
    let entries = receipts.iter().enumerate().filter_map(|(index, receipt)| {
        let entry = DeleteMessageBatchRequestEntry::builder().id(index.to_string());
        // Cannot fail, because both required fields are set.
        entry.receipt_handle(&**receipt).build().ok()
    });

    let call = client.delete_message_batch().queue_url(&queue.url);
    let response = call
        .set_entries(Some(entries.collect()))
        .send()
        .await
        .map_err(|error| SqsError::of("DeleteMessage", &queue.name, &error))?;
    Ok(results(receipts.len(), &response.failed))
}

pub(super) async fn change(
    client: &Client,
    queue: &ResolvedQueue,
    changes: &[(Arc<str>, Duration)],
) -> Result<Vec<EntryResult>, SqsError> {
    let entries = changes
        .iter()
        .enumerate()
        .filter_map(|(index, (receipt, after))| {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder().id(index.to_string());
            // Cannot fail, because both required fields are set.
            entry
                .receipt_handle(&**receipt)
                .visibility_timeout(seconds(*after))
                .build()
                .ok()
        });

    let call = client
        .change_message_visibility_batch()
        .queue_url(&queue.url);
    let response = call
        .set_entries(Some(entries.collect()))
        .send()
        .await
        .map_err(|error| SqsError::of("ChangeMessageVisibility", &queue.name, &error))?;
    Ok(results(changes.len(), &response.failed))
}

/// Sends a copy of the message to the dead-letter queue, with its attributes.
pub(super) async fn send_to_dead_letter_queue(
    client: &Client,
    queue: &ResolvedQueue,
    redrive: Option<&Redrive>,
    message: &Message,
) -> Result<Vec<EntryResult>, SqsError> {
    let Some(redrive) = redrive else {
        return Ok(Vec::new());
    };

    let target = inspect::dead_letters(client, redrive).await?;
    let text = String::from_utf8_lossy(&message.body).into_owned();
    let mut call = client
        .send_message()
        .queue_url(&target.url)
        .message_body(text);

    for (name, attribute) in &message.attributes {
        let value = MessageAttributeValue::builder()
            .data_type(&attribute.kind)
            .set_string_value(attribute.text.clone())
            .set_binary_value(
                attribute
                    .bytes
                    .clone()
                    .map(|bytes| aws_sdk_sqs::primitives::Blob::new(bytes.to_vec())),
            );
        // Cannot fail, because the required data type is set.
        if let Ok(value) = value.build() {
            call = call.message_attributes(name, value);
        }
    }

    if queue.name.ends_with(".fifo") {
        // Let the queue deduplicate a retry after a lost response.
        call = call
            .set_message_group_id(message.group.as_deref().map(str::to_owned))
            .message_deduplication_id(&message.id);
    }

    let sent = call.send().await;
    sent.map_err(|error| SqsError::of("SendMessage", &target.name, &error))?;
    Ok(vec![EntryResult::Done])
}

/// Returns the result of each batch entry in request order. Entry IDs are their indexes in the
/// request.
fn results(count: usize, failed: &[BatchResultErrorEntry]) -> Vec<EntryResult> {
    let mut results = vec![EntryResult::Done; count];
    for entry in failed {
        if let Some(result) = entry
            .id()
            .parse::<usize>()
            .ok()
            .and_then(|index| results.get_mut(index))
        {
            *result = result_of(entry.code());
        }
    }
    results
}

/// Maps a batch entry's error code to a result, detecting invalid receipt handles. SQS returns
/// `InvalidParameterValue` for an expired one.
fn result_of(code: &str) -> EntryResult {
    let gone = [
        "ReceiptHandleIsInvalid",
        "MessageNotInflight",
        "InvalidParameterValue",
    ];
    if gone.iter().any(|word| code.ends_with(word)) {
        EntryResult::Gone
    } else {
        EntryResult::Failed
    }
}

/// Whole seconds, rounded up, so that no message becomes visible too early.
fn seconds(time: Duration) -> i32 {
    i32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(i32::MAX)
}

/// Whether the error is likely persistent and thus worth reporting.
pub(super) fn is_persistent(error: &SqsError) -> bool {
    !matches!(
        error.cause,
        SqsErrorKind::Busy | SqsErrorKind::Timeout | SqsErrorKind::InvalidResponse
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_receipt_differs_from_a_failure_that_may_be_retried() {
        for (code, result) in [
            ("ReceiptHandleIsInvalid", EntryResult::Gone),
            (
                "AWS.SimpleQueueService.MessageNotInflight",
                EntryResult::Gone,
            ),
            ("InvalidParameterValue", EntryResult::Gone),
            ("InternalError", EntryResult::Failed),
            ("RequestThrottled", EntryResult::Failed),
        ] {
            assert_eq!(result_of(code), result, "{code}");
        }
        let entry = |id: &str, code: &str| {
            let entry = BatchResultErrorEntry::builder()
                .id(id)
                .code(code)
                .sender_fault(true);
            entry.build().expect("all required fields are set")
        };
        let failed = [
            entry("1", "InternalError"),
            entry("9", "InternalError"),
            entry("x", "InternalError"),
        ];
        assert_eq!(
            results(3, &failed),
            [EntryResult::Done, EntryResult::Failed, EntryResult::Done]
        );
    }

    #[test]
    fn a_wait_is_rounded_up_to_whole_seconds() {
        assert_eq!(
            [0, 1, 1000, 1001].map(|ms| seconds(Duration::from_millis(ms))),
            [0, 1, 1, 2]
        );
    }
}
