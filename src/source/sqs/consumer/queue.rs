//! SQS queue identity and attributes.

/// Number of in-flight messages at which receiving stops: 90% of the SQS limit. A FIFO queue at the
/// limit returns no messages instead of an error.
const IN_FLIGHT_MAX: u64 = 120_000 * 9 / 10;

/// A queue's name and resolved URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedQueue {
    pub name: String,
    pub url: String,
}

/// The attributes of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueAttributes {
    /// Messages that can be received now; approximate.
    pub visible: u64,
    /// Messages that were received and not deleted yet; approximate.
    pub in_flight: u64,
    /// The dead-letter queue, if there is one.
    pub redrive: Option<Redrive>,
    pub arn: String,
}

impl QueueAttributes {
    /// Whether the queue has so many messages in flight that it may return no more.
    pub fn is_at_limit(&self) -> bool {
        self.in_flight >= IN_FLIGHT_MAX
    }
}

/// The redrive policy, which sends repeatedly failing messages to a dead-letter queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redrive {
    /// The ARN of the dead-letter queue.
    pub target: String,
    /// The maximum receive count before a message is dead-lettered.
    pub max_receives: u32,
}

impl Redrive {
    /// The name of the dead-letter queue.
    pub fn name(&self) -> &str {
        self.target.rsplit(':').next().unwrap_or_default()
    }
}
