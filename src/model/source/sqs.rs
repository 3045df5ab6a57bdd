//! The `sqs` source: messages from a queue.

use std::num::NonZeroU32;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use serde_json::json;
use strum::{IntoStaticStr, VariantArray};

use crate::address;
use crate::cfg::CfgName;
use crate::component::REQUEST_TIMEOUTS;
use crate::fields::{NamedEnum, fields};
use crate::reader::{Errors, Object};
use crate::source::TriggerSection;
use crate::source::access_policy::setting;
use crate::source::queue::{component_of, parse_queue, parse_url, region_of};
use crate::validation::ValueError;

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
    /// The cluster-wide limit on running deliveries. A batch counts once.
    pub concurrency: NonZeroU32,
    /// Messages per request, 1 to 10. Multi-message batches are sent as JSON.
    pub batch: u8,
    /// Batching window: the maximum time a partial batch waits for more messages.
    pub window: Duration,
    /// Long polling wait time.
    pub wait: Duration,
    /// Visibility timeout: the time until redelivery if the receiving node fails.
    pub visibility: Duration,
    /// Initial retry backoff of a message; doubles with each failure.
    pub backoff: Duration,
    pub refused: RejectionPolicy,
    /// The region from the queue URL, or else the configured one. `None` uses the environment's
    /// default.
    pub region: Option<String>,
    /// An endpoint URL to use instead of the provider's.
    pub endpoint: Option<String>,
    /// The secret that holds `ACCESS_KEY_ID:SECRET_ACCESS_KEY`.
    pub credentials: Option<CfgName>,
    /// Time from the request to the end of its response; `None` for the component's
    /// `request_timeout`.
    pub timeout: Option<Duration>,
}

impl Sqs {
    /// The component and port that `endpoint` names, if the queue server runs in the cluster.
    pub fn server(&self) -> Option<(ComponentName, Option<u16>)> {
        component_of(self.endpoint.as_deref()?)
    }

    /// Says which `endpoint` to add, if the queue's URL is outside AWS. Calls go to the endpoint, never to
    /// the host in that URL.
    pub fn missing_endpoint(&self) -> Option<String> {
        let (scheme, rest) = self.queue.split_once("://")?;
        let authority = rest.split('/').next()?;
        let host = authority.split(':').next()?;
        let is_aws = host.contains(".amazonaws.") || host.ends_with(".aws");

        (self.endpoint.is_none() && !is_aws).then(|| {
            format!(
                "sqs.endpoint is required for a queue outside AWS; set it to {scheme}://{authority}"
            )
        })
    }

    /// The queue's name or prefix, without the rest of a URL.
    pub fn name(&self) -> &str {
        self.queue.rsplit('/').next().unwrap_or_default()
    }

    /// Whether both sources may receive from one queue. An account or a region that is left to the
    /// credentials or the node could be any.
    pub fn may_share_queue(&self, other: &Self) -> bool {
        let covers = |one: &Self, other: &Self| {
            one.name() == other.name() || (one.prefix && other.name().starts_with(one.name()))
        };
        let are_urls = self.queue.contains('/') && other.queue.contains('/');
        let regions = self.region.as_ref().zip(other.region.as_ref());

        self.endpoint == other.endpoint
            && (covers(self, other) || covers(other, self))
            && (!are_urls || self.queue == other.queue)
            && regions.is_none_or(|(one, other)| one == other)
    }

    /// Whether calls use the AWS credentials and configuration of the node.
    pub fn uses_node_credentials(&self) -> bool {
        self.credentials.is_none() && self.server().is_none()
    }
}

/// Policy for messages that the component rejects with a 4xx other than 408, 425 and 429.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum RejectionPolicy {
    /// Retry like any other failure, until the queue's redrive policy dead-letters the message.
    Retry,
    /// Move the message to the dead-letter queue immediately.
    DeadLetter,
}

impl NamedEnum for RejectionPolicy {}

/// Default long polling wait time. It is the SQS maximum, so an idle queue costs three calls a
/// minute.
pub const WAIT: Duration = Duration::from_secs(20);

/// Default wait time for a server in the cluster. Calls are free, and open polls delay its
/// replacement, during which it is unavailable.
const COMPONENT_WAIT: Duration = Duration::from_secs(2);

fields! { Sqs {
    prefix: "prefix" flag() = false,
    queue: "queue" required("the name or URL of a queue", |text| parse_queue(text, prefix))
        = String::new(),
    // Defaults to `/`: jobs ignore the path, and many handlers serve only one.
    path: "path" parsed(address::target) = "/".to_owned(),
    // One receive call returns at most 10 messages, so the default keeps one poller busy. SQS
    // allows 120,000 in-flight messages per queue.
    concurrency: "concurrency" whole(1..=120_000) = NonZeroU32::MIN.saturating_add(9),
    // Defaults to 1, so that the response status applies to a single message.
    batch: "batch" whole(1..=10) = 1,
    // The default batch of one needs no window. Lambda's maximum is five minutes.
    window: "window" duration(Duration::ZERO..=Duration::from_secs(300)) = Duration::ZERO,
    endpoint: "endpoint" parsed(parse_url),
    // The minimum of 1 s rules out short polling, which samples only some SQS servers and may miss
    // messages.
    wait: "wait" duration(Duration::from_secs(1)..=WAIT)
        = endpoint.as_deref().and_then(component_of).map_or(WAIT, |_| COMPONENT_WAIT),
    // The visibility timeout is how long a dead node's messages wait for redelivery. A shorter
    // default would cost more in extension calls than it saves, and the timeout must leave time for
    // one extension call and its retry. SQS allows up to 12 hours.
    visibility: "visibility" duration(Duration::from_secs(10)..=Duration::from_secs(12 * 3600))
        = Duration::from_secs(30),
    // The default backoff outlasts brief failures, so that a queue allowing three receives does not
    // exhaust them while a dependency restarts. The maximum also caps later backoffs.
    backoff: "backoff" duration(Duration::ZERO..=Duration::from_secs(900))
        = Duration::from_secs(10),
    refused: "refused" choice() = RejectionPolicy::Retry,
    credentials: "credentials" parsed(setting) => json!(credentials.as_ref().map(CfgName::as_str)),
    region: "region" parsed(|text| parse_region(text).map(Some))
        = region_of(&queue).or_else(|| region_of(endpoint.as_deref()?)).map(str::to_owned),
    timeout: "timeout" duration(REQUEST_TIMEOUTS),
}}

impl TriggerSection for Sqs {
    const NAME: &'static str = "sqs";

    /// The region must match the queue URL, or a same-named queue in another region would be
    /// consumed. The endpoint's region must match too.
    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        if self.queue.ends_with(".fifo") && !self.window.is_zero() {
            let window = object.get("window");
            window.reject(e, "does not apply to a FIFO queue", "omit this field");
        } else if self.batch == 1 && !self.window.is_zero() {
            let allowed = "omit this field, or set `sqs.batch`";
            object
                .get("window")
                .reject(e, "has no effect without batches", allowed);
        }

        if self.credentials.is_some() && self.endpoint.is_none() && self.region.is_none() {
            let problem = "is required if `sqs.credentials` is set";
            object
                .get("region")
                .reject(e, problem, "a region such as eu-central-1");
        }

        let differs = |region: &&str| self.region.as_deref() != Some(*region);
        if let Some(region) = region_of(&self.queue).filter(differs) {
            let problem = format!("does not match the region in the queue URL ({region})");
            object
                .get("region")
                .reject(e, problem, format!("{region}, or omit this field"));
        } else if let Some(region) = &self.region
            && self
                .endpoint
                .as_deref()
                .and_then(region_of)
                .is_some_and(|at| differs(&at))
        {
            let problem = format!("is in a different region from the queue, which is in {region}");
            object
                .get("endpoint")
                .reject(e, problem, "an endpoint in the queue's region");
        }
    }
}

fn parse_region(text: &str) -> Result<String, ValueError> {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let is_valid =
        (1..=32).contains(&text.len()) && text.bytes().all(inner) && !text.starts_with('-');
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        ValueError::new(
            "is not a valid AWS region name",
            "a region such as eu-central-1",
        )
    })
}
