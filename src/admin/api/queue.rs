//! Queues and their messages in the admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Message bodies are truncated to this many bytes, so 100 messages total about 6 MiB.
pub const PEEK_BODY_MAX: usize = 64 * 1024;

/// The SQS limit on the size of a message.
pub const MESSAGE_MAX: usize = 1 << 20;

/// A queue consumed by an event source. Counts are the queue service's approximations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueView {
    pub name: String,
    /// The name of the event source that consumes the queue.
    pub source: String,
    /// The name of the component that handles the queue's messages.
    pub component: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Messages that can be received.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<u64>,
    /// Messages that were received and not deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_flight: Option<u64>,
    /// Age of the oldest message held by the event source. The queue service does not report the
    /// age of others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ms: Option<u64>,
    /// Messages whose delay has not passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed: Option<u64>,
    /// The name of the dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dlq: Option<String>,
    /// Messages in the dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dlq_messages: Option<u64>,
    /// Number of receives before a message moves to the dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_receives: Option<u32>,
    /// The reason that some of the queue's details could not be fetched, with a suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The result of creating a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateQueueResponse {
    /// False if the queue already existed, in which case it is unchanged.
    pub created: bool,
    /// The name of the new dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dlq: Option<String>,
}

/// The result of sending a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SendMessageResponse {
    /// The ID assigned by the queue service.
    pub id: String,
}

/// The result of peeking at a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PeekResponse {
    /// The name of the queue.
    pub queue: String,
    /// The messages, in the order received.
    pub messages: Vec<MessageView>,
    /// Describes the peek's side effects on the messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// An SQS message, read without deleting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MessageView {
    /// The id assigned by the queue service.
    pub id: String,
    /// The first 64 KiB of the body.
    pub body: String,
    /// The size of the whole body in bytes.
    pub size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_at: Option<String>,
    /// The receive count, including this receive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receives: Option<u64>,
    /// The message group ID, for a FIFO queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The message attributes. Binary values are shown as their size.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
}

/// The result of redriving a dead-letter queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RedriveResponse {
    /// The name of the destination queue.
    pub queue: String,
    /// The name of the dead-letter queue.
    pub dlq: String,
    /// Whether the queue service redrives the messages asynchronously, in which case `moved` is 0.
    pub started: bool,
    /// Number of messages moved by this request.
    pub moved: u64,
    /// Whether messages may remain; repeat the request to move them.
    pub more: bool,
}

/// The result of purging a queue. Some messages may still be received for up to a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PurgeResponse {
    /// The name of the queue.
    pub queue: String,
    /// Approximate number of messages before the purge.
    pub messages: u64,
}
