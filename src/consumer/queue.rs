//! SQS queue identity and attributes.

use serde::Deserialize;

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
    /// Parses the queue's `RedrivePolicy`, in which the count is a number or a string.
    pub fn parse(policy: &str) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Policy {
            dead_letter_target_arn: String,
            max_receive_count: serde_json::Value,
        }

        let policy: Policy = serde_json::from_str(policy).ok()?;
        let raw_count = &policy.max_receive_count;
        let count = raw_count
            .as_str()
            .and_then(|text| text.parse().ok())
            .or_else(|| raw_count.as_u64())
            .and_then(|count: u64| u32::try_from(count).ok());
        Some(Self {
            target: policy.dead_letter_target_arn,
            max_receives: count?,
        })
    }

    /// The name of the dead-letter queue.
    pub fn name(&self) -> &str {
        self.target.rsplit(':').next().unwrap_or_default()
    }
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
