//! The source `sqs`: messages of a queue.
//!
//! Knows nothing of which queues exist.

use std::num::NonZeroU32;
use std::time::Duration;

use strum::{IntoStaticStr, VariantArray};

use crate::model::address;
use crate::model::component::REQUEST_TIMEOUTS;
use crate::model::fields::{Choice, fields};
use crate::model::invalid::Refusal;
use crate::model::reader::{Errors, Object};
use crate::model::source::Section;
use crate::model::source::queue::{parse_queue, parse_url, region_of};

/// A queue, and how its messages are delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sqs {
    /// A name, URL or name prefix. An ARN is converted to a URL.
    pub queue: String,
    /// Whether `queue` is a prefix: then all queues that start with it are used, in the order of
    /// their names.
    pub prefix: bool,
    /// Path of the request, starts with `/`.
    pub path: String,
    /// Messages handled at once in the cluster.
    pub concurrency: NonZeroU32,
    /// Messages per request, 1 to 10. More than one are sent as JSON.
    pub batch: u8,
    /// How long a request that is not full waits for more messages.
    pub window: Duration,
    /// How long a receive call waits for a message.
    pub wait: Duration,
    /// How long a message stays hidden from other receivers after the node that has it fell silent.
    pub visibility: Duration,
    /// The wait after the first failure of a message. It doubles with each failure.
    pub backoff: Duration,
    pub refused: Refused,
    /// The region in the queue's URL if it has one, else the given one; `None` for that of the
    /// environment.
    pub region: Option<String>,
    /// An endpoint URL to use instead of the provider's.
    pub endpoint: Option<String>,
    /// Time from the request to the end of its response; `None` for the component's
    /// `request_timeout`.
    pub timeout: Option<Duration>,
}

/// What happens to a message that the component refuses: with 4xx, except 408, 425 and 429.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Refused {
    /// As after any other failure: it is received again, until the queue's own policy makes it a
    /// dead letter.
    Retry,
    /// It is moved to the dead-letter queue at once.
    DeadLetter,
}

impl Choice for Refused {}

/// How long a receive call waits: the most that SQS allows, so that an idle queue costs three calls
/// a minute.
pub const WAIT: Duration = Duration::from_secs(20);

fields! { Sqs {
    prefix: "prefix" flag() = false,
    queue: "queue" required("the name or URL of a queue", |text| parse_queue(text, prefix))
        = String::new(),
    // Jobs have no paths, and many handlers only one.
    path: "path" parsed(address::target) = "/".to_owned(),
    // One receive call returns at most 10, so this keeps one poller busy. SQS allows 120,000
    // messages of a queue in flight.
    concurrency: "concurrency" whole(1..=120_000) = NonZeroU32::MIN.saturating_add(9),
    // One, so that the status of the response applies to one message.
    batch: "batch" whole(1..=10) = 1,
    // A request with one message is full. Lambda waits for at most five minutes.
    window: "window" duration(Duration::ZERO..=Duration::from_secs(300)) = Duration::ZERO,
    // Without any wait, SQS asks only some of its servers and may find nothing although there are
    // messages.
    wait: "wait" duration(Duration::from_secs(1)..=WAIT) = WAIT,
    // If a node dies, its messages are delayed by this time. With less, the cost of the extensions
    // would outweigh the seconds saved; an extension, its deadline and a second attempt must fit
    // into it. SQS allows 12 hours.
    visibility: "visibility" duration(Duration::from_secs(10)..=Duration::from_secs(12 * 3600))
        = Duration::from_secs(30),
    // Short failures are over by then, and a queue that allows three receives does not use them up
    // while a dependency of the component restarts. The longest wait also applies to later ones.
    backoff: "backoff" duration(Duration::ZERO..=Duration::from_secs(900))
        = Duration::from_secs(10),
    refused: "refused" choice() = Refused::Retry,
    endpoint: "endpoint" parsed(parse_url),
    region: "region" parsed(|text| parse_region(text).map(Some))
        = region_of(&queue).or_else(|| region_of(endpoint.as_deref()?)).map(str::to_owned),
    timeout: "timeout" duration(REQUEST_TIMEOUTS),
}}

impl Section for Sqs {
    const NAME: &'static str = "sqs";

    /// The region must be that of the queue's URL: a queue of the same name in another region is
    /// another queue, whose messages would be read and deleted. Requests go to the endpoint, so its
    /// region must be the same too.
    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        let most = self.concurrency;
        if u32::from(self.batch) > most.get() {
            let problem = format!("is above sqs.concurrency {most}");
            (object.get("batch")).refuse(e, problem, format!("1 to {most}"));
        }
        if self.queue.ends_with(".fifo") && !self.window.is_zero() {
            let window = object.get("window");
            window.refuse(e, "does not apply to a FIFO queue", "leave it out");
        }
        let differs = |region: &&str| self.region.as_deref() != Some(*region);
        if let Some(region) = region_of(&self.queue).filter(differs) {
            let problem = format!("contradicts the queue's URL, which is in {region}");
            (object.get("region")).refuse(e, problem, format!("{region}, or leave it out"));
        } else if let Some(region) = &self.region
            && (self.endpoint.as_deref().and_then(region_of)).is_some_and(|at| differs(&at))
        {
            let problem = format!("is in another region than the queue, which is in {region}");
            (object.get("endpoint")).refuse(e, problem, "one of that region");
        }
    }
}

fn parse_region(text: &str) -> Result<String, Refusal> {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let fits = (1..=32).contains(&text.len()) && text.bytes().all(inner) && !text.starts_with('-');
    fits.then(|| text.to_owned())
        .ok_or_else(|| Refusal::new("is not a region", "a region such as eu-central-1"))
}
