//! The source worker for one-off events: waits until the scheduled time, retries the event until it
//! succeeds or is abandoned, and reports the source as finished. Delivery is at least once: after a
//! crash, the next node resends the event with the same `idempotency-key`.
//!
//! Recurring sources are in `cron`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use serde_json::Value;

use crate::base::time::{Backoff, Wall};
use crate::model::Source;
use crate::model::failure::Failure;
use crate::model::source::{Once, Trigger};
use crate::proxy::RUN_ID;
use crate::source::dead_letter::{DeadLetter, RESPONSE_MAX, last_response};
use crate::source::event_sender::{Event, EventSender};
use crate::source::worker::{Partition, SourceWorker};

/// The longest wait before the clock is read again, as it may be set forward or back.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Poll interval while the cluster view is stale.
const STALE_VIEW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum delay for a first attempt to count as new. A longer delay implies a restart or failover,
/// so a job may already be handling the event.
const ON_TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// Retry backoff: spares a failing component, yet resumes soon after it recovers.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Slower backoff for limited retries, so that a one-minute outage does not exhaust them.
pub(crate) const LIMITED_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(90), Duration::from_secs(3600));

/// Retry period for dead-letter delivery; matches the maximum SQS retention.
const DEAD_LETTER_RETRY_PERIOD: Duration = Duration::from_secs(14 * 24 * 3600);

/// Source worker for one-off events.
#[derive(Debug)]
pub struct OneShotWorker {
    event_sender: EventSender,
    wall: fn() -> Wall,
}

impl OneShotWorker {
    pub fn new(event_sender: EventSender, wall: fn() -> Wall) -> Self {
        Self { event_sender, wall }
    }

    async fn work(self: Arc<Self>, mut partition: Partition) {
        let mut failures = 0;
        loop {
            let source = Arc::clone(&partition.source.borrow_and_update());
            let Trigger::Once(once) = &source.trigger else {
                return;
            };
            let mut left = once.at.since((self.wall)());
            if left == Duration::ZERO && self.event_sender.current_since().is_none() {
                // Wait for a current cluster view: after a stall, another node may already have
                // sent the event.
                left = STALE_VIEW_POLL_INTERVAL;
            }
            if left > Duration::ZERO {
                tokio::select! {
                    () = partition.stop.cancelled() => return,
                    _ = partition.source.changed() => {}
                    () = tokio::time::sleep(left.min(CLOCK_INTERVAL)) => {}
                }
                continue;
            }
            if partition.stop.is_cancelled() {
                return;
            }
            let is_new = failures > 0 || (self.wall)() <= once.at.after(ON_TIME_TOLERANCE);
            let sent = self.send(&source, once, is_new).await;
            let Err(AttemptFailure {
                problem,
                response,
                is_last,
            }) = sent
            else {
                let _ = partition.finished.set(source);
                return;
            };
            let is_last = is_last || once.retries.is_some_and(|retries| failures >= retries);
            if is_last || once.at.after(once.give_up_after) <= (self.wall)() {
                tracing::warn!(source = %source.name, component = %source.component, problem, "event delivery failed permanently");
                partition.reporter.failed(&format!(
                    "event delivery to {} failed permanently: {problem}",
                    source.component
                ));
                let delivered = self.send_dead_letter(&source, once, response, failures + 1);
                if let Some(()) = partition.stop.run_until_cancelled(delivered).await {
                    let _ = partition.finished.set(source);
                }
                return;
            }
            failures += 1;
            let backoff = if once.retries.is_some() {
                LIMITED_RETRY_BACKOFF
            } else {
                RETRY
            };
            let pause = backoff.pause(failures, self.event_sender.random());
            tracing::info!(
                source = %source.name, component = %source.component, problem, again_in = ?pause,
                "event delivery failed and will be retried"
            );
            if failures == 1 {
                partition.reporter.failed(&format!(
                    "event delivery failed and will be retried: {problem}"
                ));
            }
            tokio::select! {
                () = partition.stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Delivers a failed event to the dead-letter component. If this node stops meanwhile, the next
    /// owner retries the original event.
    async fn send_dead_letter(&self, source: &Source, once: &Once, response: Value, attempts: u32) {
        let failed = self.event_sender.component(&source.component);
        let default_target = failed.and_then(|component| component.dead_letter.clone());
        let Some(component) = once.dead_letter.clone().or(default_target) else {
            return;
        };
        let dead_letter = DeadLetter {
            id: source.name.as_str(),
            component: &source.component,
            body: once.request.body.as_deref(),
            response,
            attempts,
        };
        let request = dead_letter.request((self.wall)());
        let to = Source {
            component: component.clone(),
            ..source.clone()
        };
        let (mut failures, until) = (0, (self.wall)().after(DEAD_LETTER_RETRY_PERIOD));
        while (self.wall)() < until {
            let event = Event::of(&to, &request, source.name.as_str(), HeaderMap::new());
            let problem = match self.event_sender.send(event, 0).await {
                Ok(response) => response.problem(),
                Err(failure) => Some(failure.to_string()),
            };
            let Some(problem) = problem else {
                return;
            };
            tracing::warn!(source = %source.name, %component, problem, "cannot deliver a failed event to the dead-letter target");
            failures += 1;
            tokio::time::sleep(RETRY.pause(failures, self.event_sender.random())).await;
        }
    }

    /// Makes one attempt. Unless `is_new`, the event may already be in flight.
    async fn send(&self, source: &Source, once: &Once, is_new: bool) -> Result<(), AttemptFailure> {
        let mut event_headers = HeaderMap::new();
        if let Ok(at) = HeaderValue::try_from(once.at.to_string()) {
            event_headers.insert("maelstrom-planned-at", at);
        }
        event_headers.extend(
            HeaderValue::from_str(source.name.as_str())
                .ok()
                .map(|name| (RUN_ID, name)),
        );
        let event = Event::of(
            source,
            &once.request,
            &format!("{}-{}", source.name, once.at.0),
            event_headers,
        );
        let result = if is_new {
            self.event_sender.send(event, RESPONSE_MAX).await
        } else {
            self.event_sender.send_again(event, RESPONSE_MAX).await
        };
        let problem = match &result {
            Ok(response) => response.problem(),
            Err(failure) => Some(failure.to_string()),
        };
        let Some(problem) = problem else {
            return Ok(());
        };
        let response = last_response(&result, &problem);
        Err(AttemptFailure {
            problem,
            response,
            is_last: matches!(result, Err(Failure::Ended(_))),
        })
    }
}

/// The cause of a failed attempt.
struct AttemptFailure {
    /// Human-readable reason.
    problem: String,
    /// The component's response, for the dead letter.
    response: Value,
    /// Whether an operator stopped the attempt, which disables retries.
    is_last: bool,
}

impl SourceWorker for OneShotWorker {
    fn takes(&self, source: &Source) -> bool {
        matches!(source.trigger, Trigger::Once(_))
    }

    fn run(self: Arc<Self>, partition: Partition) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(self.work(partition))
    }
}
