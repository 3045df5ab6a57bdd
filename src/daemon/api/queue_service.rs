//! Looks up and inspects the queues of event sources.

use std::collections::BTreeSet;
use std::time::Duration;

use aws_sdk_sqs::Client;

use super::ApiContext;
use crate::admin::api::{ApiError, ErrorCode, QueueView};
use crate::base::id::NodeId;
use crate::base::id::SourceName;
use crate::model::Source;
use crate::model::source::{RejectionPolicy, Sqs, Trigger};
use crate::registry::catalog::Catalog;
use crate::source::sqs::advice::advice;
use crate::source::sqs::error::{SqsError, SqsErrorKind};
use crate::source::sqs::inspect::SqsClientCache;
use crate::source::sqs::inspect::{self, QueueAttributes, ResolvedQueue};

/// Total timeout for the read-only calls about one source or queue. A third of the request
/// deadline, which leaves time for mutations.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the advisory queue check when a source is written. Short, because the user is
/// waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum queues checked when a source is written. Others with the same prefix are assumed to be
/// similar.
const MAX_CHECKED: usize = 5;

/// Maximum queues listed per event source.
const MAX_LISTED: usize = 200;

/// The SQS limit on queue name length, in bytes.
const NAME_MAX: usize = 80;

/// An SQS queue and its dead-letter queue, with the attributes that SQS reports.
pub(super) struct InspectedQueue {
    pub(super) client: Client,
    pub(super) found: ResolvedQueue,
    pub(super) attributes: QueueAttributes,
    dead: Option<Result<ResolvedQueue, SqsError>>,
    pub(super) dlq_attributes: Option<QueueAttributes>,
    /// Whether an event source sends messages to the dead-letter queue directly.
    pub(super) has_direct_dead_letters: bool,
}

impl InspectedQueue {
    async fn describe(client: &Client, found: ResolvedQueue) -> Result<Self, SqsError> {
        let attributes = inspect::attributes(client, &found).await?;
        let mut dead = None;
        let mut dlq_attributes = None;
        if let Some(redrive) = &attributes.redrive {
            let mut at = inspect::dead_letters(client, redrive).await;
            if let Ok(queue) = &at {
                match inspect::attributes(client, queue).await {
                    Ok(attributes) => dlq_attributes = Some(attributes),
                    Err(error) => at = Err(error),
                }
            }
            dead = Some(at);
        }
        Ok(Self {
            client: client.clone(),
            found,
            attributes,
            dead,
            dlq_attributes,
            has_direct_dead_letters: false,
        })
    }

    /// Returns the queue's dead-letter queue.
    pub(super) fn dead(&self) -> Result<&ResolvedQueue, ApiError> {
        match &self.dead {
            Some(dead) => dead.as_ref().map_err(sqs_api_error),
            None => Err(ApiError::new(
                ErrorCode::NotFound,
                format!("queue {} has no dead-letter queue", self.found.name),
            )
            .hint("add a redrive policy to the queue")),
        }
    }

    fn view(self, base: QueueView) -> QueueView {
        let redrive = self.attributes.redrive.as_ref();
        let problem = self.dead.and_then(|dead| dead.err());
        QueueView {
            name: self.found.name,
            url: Some(self.found.url),
            messages: Some(self.attributes.visible),
            in_flight: Some(self.attributes.in_flight),
            delayed: Some(self.attributes.delayed),
            dlq: redrive.map(|redrive| redrive.name().to_owned()),
            dlq_messages: self
                .dlq_attributes
                .map(|attributes| attributes.visible + attributes.in_flight),
            max_receives: redrive.map(|redrive| redrive.max_receives),
            problem: problem.as_ref().map(SqsError::with_hint),
            ..base
        }
    }
}

/// The event sources that read queues.
pub(super) fn queue_sources(catalog: &Catalog) -> Vec<Source> {
    let definitions = catalog.read();
    let sources = definitions.sources.values().map(|entry| &*entry.value);
    sources
        .filter(|source| matches!(source.trigger, Trigger::Sqs(_)))
        .cloned()
        .collect()
}

/// Returns views of an event source's queues, with lookup errors reported in the views. Also
/// returns the nodes that did not report their pollers.
pub(super) async fn queues_of(
    context: &ApiContext,
    source: &Source,
) -> (Vec<QueueView>, BTreeSet<NodeId>) {
    let Trigger::Sqs(sqs) = &source.trigger else {
        return Default::default();
    };
    let base = || QueueView {
        source: source.name.to_string(),
        component: source.component.to_string(),
        ..QueueView::default()
    };
    let failed = |name: &str, error: &SqsError| QueueView {
        name: name.to_owned(),
        problem: Some(error.with_hint()),
        ..base()
    };
    let lookup = async {
        let client = &context.queues.clients(source, sqs).await.calls;
        let found = inspect::find(client, sqs).await?;
        let lookups = found.into_iter().take(MAX_LISTED).map(|found| async move {
            let result = InspectedQueue::describe(client, found.clone()).await;
            result.map_err(|error| (found.name, error))
        });
        let queues = inspect::run_buffered(lookups).await.into_iter();
        let views = queues.map(|queue| match queue {
            Ok(queue) => queue.view(base()),
            Err((name, error)) => failed(&name, &error),
        });
        Ok(views.collect::<Vec<_>>())
    };
    // SQS does not report message age, so also query the pollers for the age of their in-flight
    // messages.
    let (result, (pollers, missing)) = tokio::join!(
        tokio::time::timeout(INSPECT_TIMEOUT, lookup),
        super::pollers::list(context, &source.name)
    );
    let name = last(&sqs.queue);
    let mut views = result
        .unwrap_or_else(|_| Err(SqsError::late("GetQueueAttributes", name)))
        .unwrap_or_else(|error| vec![failed(name, &error)]);
    for view in &mut views {
        let pollers = pollers.iter().filter(|poller| poller.queue == view.name);
        view.oldest_ms = pollers.filter_map(|poller| poller.oldest_ms).max();
    }
    (views, missing)
}

/// Returns a client for the named queue, and the settings of the event sources that consume it.
pub(super) async fn queue_client(
    catalog: &Catalog,
    queues: &SqsClientCache,
    name: &str,
    source: Option<SourceName>,
) -> Result<(Client, Vec<Sqs>), ApiError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"_-.".contains(&b);
    if name.is_empty() || name.len() > NAME_MAX || !name.bytes().all(is_allowed) {
        return Err(ApiError::invalid(format!(
            "invalid queue name {name:?}: expected at most {NAME_MAX} characters from \
             [A-Za-z0-9_-], ending in .fifo for a FIFO queue"
        )));
    }
    let sources = queue_sources(catalog);
    let sources = sources
        .iter()
        .filter(|one| source.as_ref().is_none_or(|name| *name == one.name));
    let (mut matching, mut known) = (Vec::new(), Vec::new());
    for source in sources {
        let Trigger::Sqs(sqs) = &source.trigger else {
            continue;
        };
        let is_match = if sqs.prefix {
            name.starts_with(&sqs.queue)
        } else {
            last(&sqs.queue) == name
        };
        if is_match {
            matching.push((source, sqs));
        } else if !sqs.prefix {
            known.push(last(&sqs.queue).to_owned());
        }
    }
    let Some(&(source, sqs)) = matching.first() else {
        let mut error = ApiError::not_found("queue", name, known.iter().map(String::as_str));
        error.message = format!("no event source consumes queue {name}");
        error
            .hint
            .get_or_insert_with(|| "list the configured queues with `maelctl queue ls`".to_owned());
        return Err(error);
    };
    let location = inspect::location(sqs);
    if matching
        .iter()
        .any(|(_, other)| inspect::location(other) != location)
    {
        let message = format!(
            "queue name {name} is ambiguous: it is configured in multiple regions or endpoints"
        );
        return Err(ApiError::new(ErrorCode::Conflict, message)
            .hint("select the event source with `--source`"));
    }
    let client = queues.clients(source, sqs).await.calls;
    Ok((
        client,
        matching.into_iter().map(|(_, sqs)| sqs.clone()).collect(),
    ))
}

/// Finds a queue by name among those consumed by event sources.
pub(super) async fn find_queue(
    catalog: &Catalog,
    queues: &SqsClientCache,
    name: String,
    source: Option<SourceName>,
) -> Result<InspectedQueue, ApiError> {
    let (client, matching) = queue_client(catalog, queues, &name, source).await?;
    let lookup = async {
        let found = if let Some(sqs) = matching.first().filter(|sqs| sqs.queue.contains("://")) {
            ResolvedQueue {
                name,
                url: sqs.queue.clone(),
            }
        } else {
            inspect::by_name(&client, &name, None).await?
        };
        InspectedQueue::describe(&client, found).await
    };
    let result = tokio::time::timeout(INSPECT_TIMEOUT, lookup)
        .await
        .map_err(|_| {
            let message =
                format!("the request to the queue service timed out after {INSPECT_TIMEOUT:?}");
            ApiError::new(ErrorCode::Timeout, message).hint("try again in a moment")
        })?;
    Ok(InspectedQueue {
        has_direct_dead_letters: matching.iter().any(dead_letters_directly),
        ..result.map_err(|error| sqs_api_error(&error))?
    })
}

/// Returns warnings about likely queue misconfiguration, and notices about checks that could not
/// run.
pub(super) async fn queue_advice(
    queues: &SqsClientCache,
    source: &Source,
) -> (Vec<String>, Vec<String>) {
    let Trigger::Sqs(sqs) = &source.trigger else {
        return (Vec::new(), Vec::new());
    };
    let name = &sqs.queue;
    let problem = match tokio::time::timeout(CHECK_TIMEOUT, read_advice(queues, source, sqs)).await
    {
        Ok(Ok(warnings)) => return (warnings, Vec::new()),
        Ok(Err(error)) if error.cause == SqsErrorKind::NoQueue => {
            let warning = format!(
                "queue {name} not found; check the SQS region and credentials, or create it with `maelctl queue create {name}`"
            );
            return (vec![warning], Vec::new());
        }
        Ok(Err(error)) => error.with_hint(),
        Err(_) => format!("timed out after {CHECK_TIMEOUT:?}"),
    };
    let note = format!("could not check queue {name}: {problem}");
    (Vec::new(), vec![note])
}

async fn read_advice(
    queues: &SqsClientCache,
    source: &Source,
    sqs: &Sqs,
) -> Result<Vec<String>, SqsError> {
    let client = &queues.clients(source, sqs).await.calls;
    let mut found = inspect::find(client, sqs).await?;
    if found.is_empty() {
        let text = format!("no queue found with prefix {}", sqs.queue);
        return Ok(vec![text]);
    }
    found.truncate(MAX_CHECKED);
    let lookups = found
        .into_iter()
        .map(|queue| async move { (inspect::attributes(client, &queue).await, queue) });
    let mut warnings = Vec::new();
    for (attributes, queue) in inspect::run_buffered(lookups).await {
        warnings.extend(advice(
            &queue.name,
            &attributes?,
            dead_letters_directly(sqs),
        ));
    }
    Ok(warnings)
}

fn dead_letters_directly(sqs: &Sqs) -> bool {
    sqs.refused == RejectionPolicy::DeadLetter
}

/// Extracts the queue name from a name or URL.
fn last(queue: &str) -> &str {
    queue.rsplit('/').next().unwrap_or_default()
}

pub(super) fn sqs_api_error(error: &SqsError) -> ApiError {
    let code = match error.cause {
        SqsErrorKind::NoQueue => ErrorCode::NotFound,
        SqsErrorKind::Timeout => ErrorCode::Timeout,
        SqsErrorKind::Refused | SqsErrorKind::Unsupported => ErrorCode::Invalid,
        SqsErrorKind::NoCredentials
        | SqsErrorKind::BadCredentials
        | SqsErrorKind::Denied
        | SqsErrorKind::NoRegion
        | SqsErrorKind::Unreachable
        | SqsErrorKind::InvalidResponse
        | SqsErrorKind::Busy => ErrorCode::Unavailable,
    };
    ApiError::new(code, error.to_string()).hint(error.hint())
}
