//! Queue inspection: discovery and depth.

use std::collections::BTreeMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::QueueAttributeName;
use futures_util::stream::{self, StreamExt as _};
use maelstrom_model::Source;
use maelstrom_model::source::Sqs;
use parking_lot::Mutex;

use super::client::{Clients, Location};
use super::error::SqsError;
use crate::event_sender::EventSender;
pub(crate) use maelstrom_consumer::{QueueAttributes, Redrive, ResolvedQueue};

/// Client cache capacity. Clusters use only a handful of regions.
const LOCATIONS_MAX: usize = 16;

/// Concurrent calls while many queues are inspected: SQS allows hundreds per second, and a page of
/// queues takes about one second.
const CONCURRENCY: usize = 16;

/// The SQS limit on the queues in one listing, which other servers may exceed.
const LISTED_MAX: usize = 1000;

/// Creates SQS clients, and caches those with the node's credentials by location.
#[derive(Debug)]
pub struct SqsClientCache {
    sender: EventSender,
    clients: Mutex<BTreeMap<Location, Clients>>,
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
pub(crate) fn location(source: &Sqs) -> Location {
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
            .await
            .map_err(|error| SqsError::of("ListQueues", &source.queue, &error))?;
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
async fn by_name(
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
pub(crate) async fn dead_letters(
    client: &Client,
    redrive: &Redrive,
) -> Result<ResolvedQueue, SqsError> {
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
