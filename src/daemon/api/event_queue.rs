//! The queue endpoints' implementation for embedded queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::try_join_all;

use super::ApiContext;
use crate::admin::api::{
    ApiError, ErrorCode, MessageView, PEEK_BODY_MAX, PeekResponse, PurgeResponse, QueueView,
    RedriveResponse, rfc3339,
};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId};
use crate::base::time::millis;
use crate::daemon::sources::event_queue::rpc::CountDeliveries;
use crate::daemon::sources::event_queue::{BATCH_MAX, QUEUE_SUFFIX};
use crate::model::source::Trigger;
use crate::proxy::deferred::EnqueueError;
use crate::registry::rows::queued_events::{EventState, QueuedEvent};

const DLQ_SUFFIX: &str = "-dlq";

/// The embedded queue of one component.
pub(super) struct EmbeddedQueue<'a> {
    context: &'a ApiContext,
    component: ComponentName,
    /// Whether it was addressed by the name of its dead-letter queue.
    is_dlq: bool,
}

impl<'a> EmbeddedQueue<'a> {
    /// Fails if `name` is not of the form `COMPONENT.async` or `COMPONENT.async-dlq`.
    pub(super) fn find(context: &'a ApiContext, name: &str) -> Result<Self, ApiError> {
        let parent = name.strip_suffix(DLQ_SUFFIX);
        let Some(Ok(component)) = parent
            .unwrap_or(name)
            .strip_suffix(QUEUE_SUFFIX)
            .map(str::parse::<ComponentName>)
        else {
            let message = format!("queue {name} not found: expected COMPONENT{QUEUE_SUFFIX}");
            return Err(ApiError::new(ErrorCode::NotFound, message)
                .hint("run `maelctl queue ls`; for an SQS queue, use `aws sqs`"));
        };
        let has_events =
            (context.catalog.read().queued_events.components()).any(|one| *one == component);
        if !has_events && context.event_sender.component(&component).is_none() {
            return Err(context.unknown_component(&component));
        }
        Ok(Self {
            context,
            component,
            is_dlq: parent.is_some(),
        })
    }

    /// Lists the queues that have events or an asynchronous route, and the nodes that did not respond.
    pub(super) async fn list(context: &'a ApiContext) -> (Vec<QueueView>, BTreeSet<NodeId>) {
        let mut sources = BTreeMap::new();
        {
            let definitions = context.catalog.read();
            for component in definitions.queued_events.components() {
                sources.insert(component.clone(), "invoke".to_owned());
            }
            for source in definitions.sources.values().map(|entry| &entry.value) {
                if matches!(&source.trigger, Trigger::Http(http) if http.options.is_async) {
                    sources.insert(source.component.clone(), source.name.to_string());
                }
            }
        }
        if sources.is_empty() {
            return Default::default();
        }
        let counts = context.cluster.gather_all(&CountDeliveries).await;
        let views = sources.into_iter().map(|(component, source)| {
            let in_flight = counts
                .responses
                .values()
                .filter_map(|node| node.get(&component))
                .sum();
            Self {
                context,
                component,
                is_dlq: false,
            }
            .view(source, in_flight)
        });
        (views.collect(), counts.missing)
    }

    /// Omits headers and query strings, which often hold credentials.
    pub(super) fn peek(&self, dlq: bool, limit: usize) -> PeekResponse {
        let dlq = dlq || self.is_dlq;
        let messages = self.events(dlq).into_iter().take(limit).map(|event| {
            let request = self.context.event_queue.request(&event);
            let (path, bytes) = request.map(|one| (one.path, one.body)).unwrap_or_default();
            let path = path.split('?').next().unwrap_or_default();
            let attributes = [("path", path), ("error", event.last_error.as_str())]
                .into_iter()
                .filter(|(_, value)| !value.is_empty());
            let body = String::from_utf8_lossy(&bytes);
            MessageView {
                id: event.id.clone(),
                body: body[..body.floor_char_boundary(PEEK_BODY_MAX)].to_owned(),
                size: bytes.len() as u64,
                sent_at: rfc3339(event.enqueued_at),
                receives: event.attempts.into(),
                attributes: attributes
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect(),
            }
        });
        PeekResponse {
            queue: self.name(dlq),
            messages: messages.collect(),
        }
    }

    pub(super) async fn redrive(&self, max: Option<u64>) -> Result<RedriveResponse, ApiError> {
        let (mut events, now) = (self.events(true), Clock::wall());
        events.truncate(
            max.and_then(|max| max.try_into().ok())
                .unwrap_or(usize::MAX),
        );
        let reset = |event: &QueuedEvent| {
            Some(QueuedEvent {
                state: EventState::Ready,
                enqueued_at: now,
                at: now,
                attempts: 0,
                ..event.clone()
            })
        };
        Ok(RedriveResponse {
            moved: self.update(&events, reset).await?,
            queue: self.name(false),
            dlq: self.name(true),
        })
    }

    pub(super) async fn purge(&self, dlq: bool) -> Result<PurgeResponse, ApiError> {
        let dlq = dlq || self.is_dlq;
        let messages = self.update(&self.events(dlq), |_| None).await?;
        Ok(PurgeResponse {
            queue: self.name(dlq),
            messages,
        })
    }

    async fn update(
        &self,
        events: &[Arc<QueuedEvent>],
        next: impl Fn(&QueuedEvent) -> Option<QueuedEvent>,
    ) -> Result<u64, ApiError> {
        for batch in events.chunks(BATCH_MAX.0) {
            let writes = Vec::from_iter(
                batch
                    .iter()
                    .map(|event| self.context.event_queue.update(event.key, next(event))),
            );
            try_join_all(writes).await.map_err(api_error)?;
        }
        Ok(events.len() as u64)
    }

    fn name(&self, dlq: bool) -> String {
        format!(
            "{}{QUEUE_SUFFIX}{}",
            self.component,
            if dlq { DLQ_SUFFIX } else { "" }
        )
    }

    fn events(&self, dlq: bool) -> Vec<Arc<QueuedEvent>> {
        let definitions = self.context.catalog.read();
        let list = |state| {
            definitions
                .queued_events
                .list(&self.component, state)
                .cloned()
        };
        if dlq {
            list(EventState::Dead).collect()
        } else {
            list(EventState::Delayed)
                .chain(list(EventState::Ready))
                .collect()
        }
    }

    fn view(&self, source: String, in_flight: u64) -> QueueView {
        let (name, events, now) = (self.name(false), self.events(false), Clock::wall());
        let delayed = events
            .iter()
            .filter(|event| event.state == EventState::Delayed && event.at > now)
            .count();
        let problem = self.context.event_queue.is_full(&self.component).then(|| {
            format!("queue {name} is full and is rejecting new messages; fix or scale up the component, or purge the queue")
        });
        QueueView {
            name,
            source,
            component: self.component.to_string(),
            messages: ((events.len() - delayed) as u64).saturating_sub(in_flight),
            in_flight,
            oldest_ms: events
                .iter()
                .map(|event| millis(now.since(event.enqueued_at)))
                .max(),
            delayed: delayed as u64,
            dlq: self.name(true),
            dlq_messages: self.events(true).len() as u64,
            problem,
        }
    }
}

pub(super) fn api_error(error: EnqueueError) -> ApiError {
    let (code, hint) = match error {
        EnqueueError::TooLarge => (
            ErrorCode::TooLarge,
            "put the payload in external storage, and send a reference instead",
        ),
        EnqueueError::Full | EnqueueError::Throttled => (
            ErrorCode::TooManyRequests,
            "check the backlog with `maelctl queue ls`",
        ),
        EnqueueError::Unavailable => (ErrorCode::Unavailable, "check `maelctl status`"),
        EnqueueError::Unreplicated => (ErrorCode::Timeout, "check `maelctl status`"),
    };
    ApiError::new(code, error.to_string()).hint(hint)
}
