//! Embedded queues and their messages in the admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Message bodies are truncated to this many bytes, so 100 messages total about 6 MiB.
pub const PEEK_BODY_MAX: usize = 64 * 1024;

/// The embedded queue of a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueView {
    pub name: String,
    /// The name of an asynchronous route that fills the queue, or `invoke`.
    pub source: String,
    /// The name of the component that handles the queue's messages.
    pub component: String,
    /// Messages that are due and not being delivered.
    pub messages: u64,
    /// Messages that are being delivered.
    pub in_flight: u64,
    /// Age of the oldest message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ms: Option<u64>,
    /// Messages whose delay has not passed.
    pub delayed: u64,
    /// The name of the dead-letter queue.
    pub dlq: String,
    /// Messages in the dead-letter queue.
    pub dlq_messages: u64,
    /// Why the queue rejects new messages, with a suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The result of peeking at a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PeekResponse {
    /// The name of the queue.
    pub queue: String,
    /// The messages, in the order received.
    pub messages: Vec<MessageView>,
}

/// A message, read without deleting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MessageView {
    pub id: String,
    /// The first 64 KiB of the body.
    pub body: String,
    /// The size of the whole body in bytes.
    pub size: u64,
    /// When the message was sent or, if it was sent with a delay, when it is first due.
    pub sent_at: String,
    /// The number of failed delivery attempts.
    pub receives: u64,
    /// The request's `path` and the last `error`.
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
    /// Number of messages moved.
    pub moved: u64,
}

/// The result of purging a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PurgeResponse {
    /// The name of the queue.
    pub queue: String,
    /// Number of messages deleted.
    pub messages: u64,
}
