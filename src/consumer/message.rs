//! SQS message types.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use maelstrom_base::time::Wall;

/// A message as received from the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Message ID, stable across receives.
    pub id: String,
    /// The handle for deleting the message; new for each receive.
    pub receipt: Arc<str>,
    /// The message's receive count, including this receive.
    pub receives: u32,
    pub group: Option<Arc<str>>,
    /// Time the message was sent, by the queue's clock.
    pub sent: Option<Wall>,
    pub body: Bytes,
    /// The MD5 of the body, as reported by the queue.
    pub md5: String,
    /// The MD5 sum of the message attributes, if there are any.
    pub attributes_md5: Option<String>,
    /// System attributes, by their SQS names.
    pub system: BTreeMap<String, String>,
    /// Attributes that the sender set.
    pub attributes: BTreeMap<String, Attribute>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attribute {
    /// The attribute's data type: `String`, `Number` or `Binary`, with an optional custom suffix.
    pub kind: String,
    /// The value of a `String` or `Number`.
    pub text: Option<String>,
    /// The value of a `Binary`.
    pub bytes: Option<Bytes>,
}
