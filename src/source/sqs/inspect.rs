//! Queue inspection for the admin API: discovery, depth and message peeking.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{Message, MessageSystemAttributeName, QueueAttributeName};
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use serde::Deserialize;

use super::calls;
use super::client::{Clients, Location};
use super::error::SqsError;
use crate::model::Source;
use crate::model::source::Sqs;
use crate::source::event_sender::EventSender;
pub use crate::source::sqs::consumer::{QueueAttributes, Redrive, ResolvedQueue};

/// Client cache capacity. Clusters use only a handful of regions.
const LOCATIONS_MAX: usize = 16;

/// Concurrent calls while many queues are inspected: SQS allows hundreds per second, and a page of
/// queues takes about one second.
const CONCURRENCY: usize = 16;

/// The visibility timeout for inspected messages in seconds: how long they stay hidden if this node
/// dies before it releases them.
const VISIBILITY_TIMEOUT_SECS: i32 = 30;

/// Long-poll wait for inspection, in seconds. Short polling samples only some SQS servers and may
/// miss messages.
pub(super) const RECEIVE_WAIT: i32 = 1;

/// Maximum messages per receive call.
const RECEIVE_MAX: usize = 10;

/// The SQS limit on the queues in one listing, which other servers may exceed.
const LISTED_MAX: usize = 1000;

/// Creates SQS clients, and caches those with the node's credentials by location.
#[derive(Debug)]
pub struct SqsClientCache {
    sender: EventSender,
    clients: Mutex<BTreeMap<Location, Clients>>,
}

impl Redrive {
    /// Parses the queue's `RedrivePolicy`, in which the count is a number or a string.
    fn parse(policy: &str) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Policy {
            dead_letter_target_arn: String,
            max_receive_count: serde_json::Value,
        }
        let policy: Policy = serde_json::from_str(policy).ok()?;
        let count = &policy.max_receive_count;
        let count = count
            .as_str()
            .and_then(|text| text.parse().ok())
            .or_else(|| count.as_u64());
        let count = count.and_then(|count: u64| u32::try_from(count).ok());
        Some(Self {
            target: policy.dead_letter_target_arn,
            max_receives: count?,
        })
    }
}

impl SqsClientCache {
    pub fn new(sender: EventSender) -> Self {
        Self {
            sender,
            clients: Mutex::default(),
        }
    }

    /// Returns the clients for a source, whose trigger is `sqs`.
    pub async fn clients(&self, source: &Source, sqs: &Sqs) -> Clients {
        if !sqs.uses_node_credentials() {
            return Clients::for_source(source, sqs, &self.sender);
        }
        let location = &location(sqs);
        let known = |cache: &BTreeMap<Location, Clients>| cache.get(location).cloned();
        if let Some(clients) = known(&self.clients.lock()) {
            return clients;
        }
        self.renew(location).await
    }

    /// Replaces the clients for a location, to load credentials again after the old ones were
    /// rejected.
    pub(super) async fn renew(&self, location: &Location) -> Clients {
        // Concurrent callers may both create clients; that is harmless.
        let created = Clients::new(location).await;
        let mut cache = self.clients.lock();
        if cache.len() >= LOCATIONS_MAX {
            cache.clear();
        }
        cache.insert(location.clone(), created.clone());
        created
    }
}

/// The location of a source's queues.
pub fn location(source: &Sqs) -> Location {
    Location {
        region: source.region.clone(),
        endpoint: source.endpoint.clone(),
    }
}

/// Resolves a source's queues, sorted by name. A prefix matches at most 1,000 queues (an SQS
/// limit).
///
/// # Errors
/// SQS did not respond, or the queue does not exist.
pub async fn find(client: &Client, source: &Sqs) -> Result<Vec<ResolvedQueue>, SqsError> {
    if source.prefix {
        let list = client
            .list_queues()
            .queue_name_prefix(&source.queue)
            .send()
            .await;
        let list = list.map_err(|error| SqsError::of("ListQueues", &source.queue, &error))?;
        let mut found: Vec<ResolvedQueue> = list
            .queue_urls()
            .iter()
            .take(LISTED_MAX)
            .map(|url| named(url))
            .collect();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        return Ok(found);
    }
    if source.queue.contains("://") {
        return Ok(vec![named(&source.queue)]);
    }
    Ok(vec![by_name(client, &source.queue, None).await?])
}

/// Finds a queue by its name. `account` is the owner, if that is another account.
///
/// # Errors
/// The service did not respond, or has no queue of this name.
pub async fn by_name(
    client: &Client,
    name: &str,
    account: Option<&str>,
) -> Result<ResolvedQueue, SqsError> {
    let call = client
        .get_queue_url()
        .queue_name(name)
        .set_queue_owner_aws_account_id(account.map(str::to_owned));
    let response = call
        .send()
        .await
        .map_err(|error| SqsError::of("GetQueueUrl", name, &error))?;
    Ok(ResolvedQueue {
        name: name.to_owned(),
        url: response.queue_url.unwrap_or_default(),
    })
}

fn named(url: &str) -> ResolvedQueue {
    ResolvedQueue {
        name: url.rsplit('/').next().unwrap_or_default().to_owned(),
        url: url.to_owned(),
    }
}

/// Finds the dead-letter queue.
///
/// # Errors
/// The service did not respond, or the queue is gone.
pub async fn dead_letters(client: &Client, redrive: &Redrive) -> Result<ResolvedQueue, SqsError> {
    // The ARN has the format `arn:aws:sqs:REGION:ACCOUNT:NAME`.
    let account = redrive
        .target
        .rsplit(':')
        .nth(1)
        .filter(|account| !account.is_empty());
    by_name(client, redrive.name(), account).await
}

/// Reads the attributes of a queue.
///
/// # Errors
/// The service did not respond, or denied it.
pub async fn attributes(
    client: &Client,
    queue: &ResolvedQueue,
) -> Result<QueueAttributes, SqsError> {
    let call = client
        .get_queue_attributes()
        .queue_url(&queue.url)
        .attribute_names(QueueAttributeName::All);
    let response = call
        .send()
        .await
        .map_err(|error| SqsError::of("GetQueueAttributes", &queue.name, &error))?;
    let text = |name: QueueAttributeName| {
        response
            .attributes()
            .and_then(|all| all.get(&name))
            .map(String::as_str)
    };
    let number = |name| {
        text(name)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    };
    Ok(QueueAttributes {
        visible: number(QueueAttributeName::ApproximateNumberOfMessages),
        in_flight: number(QueueAttributeName::ApproximateNumberOfMessagesNotVisible),
        delayed: number(QueueAttributeName::ApproximateNumberOfMessagesDelayed),
        visibility: Duration::from_secs(number(QueueAttributeName::VisibilityTimeout)),
        redrive: text(QueueAttributeName::RedrivePolicy).and_then(Redrive::parse),
        arn: text(QueueAttributeName::QueueArn)
            .unwrap_or_default()
            .to_owned(),
    })
}

/// Runs futures with bounded concurrency and returns their results in order.
pub async fn run_buffered<T, F: Future<Output = T>>(queues: impl IntoIterator<Item = F>) -> Vec<T> {
    stream::iter(queues).buffered(CONCURRENCY).collect().await
}

/// Returns up to `limit` messages of a queue in the order of their arrival, and releases them at
/// once. SQS has no other way to show messages than to receive them, so this counts towards their
/// receive limit.
///
/// # Errors
/// The service did not respond. Messages that were received until then become visible again after
/// half a minute.
pub async fn peek(
    client: &Client,
    queue: &ResolvedQueue,
    limit: usize,
) -> Result<Vec<Message>, SqsError> {
    let mut messages: Vec<Message> = Vec::new();
    while messages.len() < limit {
        let received = receive(
            client,
            queue,
            (limit - messages.len()).min(RECEIVE_MAX),
            VISIBILITY_TIMEOUT_SECS,
        )
        .await?;
        if received.is_empty() {
            break;
        }
        messages.extend(received);
    }
    release(client, queue, &messages).await?;
    Ok(messages)
}

/// Receives messages with all their attributes.
pub(super) async fn receive(
    client: &Client,
    queue: &ResolvedQueue,
    max: usize,
    visibility_timeout: i32,
) -> Result<Vec<Message>, SqsError> {
    let call = client
        .receive_message()
        .queue_url(&queue.url)
        .max_number_of_messages(i32::try_from(max).unwrap_or(1))
        .visibility_timeout(visibility_timeout)
        .wait_time_seconds(RECEIVE_WAIT)
        .message_system_attribute_names(MessageSystemAttributeName::All)
        .message_attribute_names("All");
    let response = call
        .send()
        .await
        .map_err(|error| SqsError::of("ReceiveMessage", &queue.name, &error))?;
    Ok(response.messages.unwrap_or_default())
}

/// Makes messages visible again, the last one first, so that groups keep their order.
pub(super) async fn release(
    client: &Client,
    queue: &ResolvedQueue,
    messages: &[Message],
) -> Result<(), SqsError> {
    for part in messages.rchunks(RECEIVE_MAX) {
        let receipts = part.iter().rev().filter_map(Message::receipt_handle);
        let changes: Vec<_> = receipts
            .map(|receipt| (receipt.into(), Duration::ZERO))
            .collect();
        // Ignore per-message failures: such messages reappear when their visibility timeout
        // expires.
        calls::change(client, queue, &changes).await?;
    }
    Ok(())
}

/// A system attribute of a message.
pub fn attribute<'a>(message: &'a Message, name: &MessageSystemAttributeName) -> Option<&'a str> {
    message
        .attributes()
        .and_then(|all| all.get(name))
        .map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redrive_policy_is_read_with_its_number_as_number_or_text() {
        let arn = "arn:aws:sqs:eu-central-1:123456789012:jobs-dead";
        for count in ["5", "\"5\""] {
            let policy =
                format!("{{\"deadLetterTargetArn\":\"{arn}\",\"maxReceiveCount\":{count}}}");
            let redrive = Redrive::parse(&policy).expect("a policy");
            assert_eq!((redrive.name(), redrive.max_receives), ("jobs-dead", 5));
        }
        for none in ["", "{}", "{\"deadLetterTargetArn\":\"a\"}"] {
            assert_eq!(Redrive::parse(none), None);
        }
    }
}
