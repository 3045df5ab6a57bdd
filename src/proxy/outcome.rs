//! Drop guards that record the outcome of a client's request on its entry node, even if the client
//! disconnects. [`RequestOutcome`] covers the time until the response head, and [`BodyOutcome`] the
//! rest.

use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_LENGTH;
use http::uri::PathAndQuery;
use http::{Method, Request, Response};
use http_body::Body as _;

use crate::activation::endpoints::EndpointSet;
use crate::base::time::Mono;
use crate::model::component::Kind;
use crate::model::failure::Failure;
use crate::observe::metrics::StatusClass;
use crate::observe::outcomes::{Expectation, OVERDUE, OVERDUE_TICKS, UrlBucket, Wait};
use crate::proxy::admission::Admission;
use crate::proxy::body::{Body, Payload};
use crate::proxy::components::LiveComponent;
use crate::proxy::headers;

/// A client that disconnects sooner has canceled its request, and has not timed out.
pub(super) const ABANDONED_MIN: Duration = Duration::from_millis(500);

/// Size in bytes above which an upload may take long because of the client.
const LARGE_UPLOAD: u64 = 1 << 20;

/// A request or TCP connection that awaits its response. Dropping it counts it as abandoned.
pub(super) struct RequestOutcome<'a> {
    admission: &'a dyn Admission,
    endpoints: &'a Arc<EndpointSet>,
    began: Mono,
    /// `None` for a TCP connection.
    url: Option<UrlBucket>,
    /// The key for path metrics. Shares the buffer of the request head.
    target: Option<(Method, PathAndQuery)>,
    expectation: Expectation,
    wait: Option<Wait>,
}

impl<'a> RequestOutcome<'a> {
    /// Starts tracking an HTTP request, or a TCP connection if `request` is `None`.
    pub(super) fn begin(
        admission: &'a dyn Admission,
        (component, endpoints): &'a LiveComponent,
        request: Option<&Request<Payload>>,
    ) -> Self {
        let url = request.map(|request| {
            UrlBucket::of(
                request
                    .uri()
                    .path_and_query()
                    .map_or("", |url| url.as_str()),
            )
        });
        let upload = request.map_or(Some(0), |request| request.body().size_hint().exact());
        let expectation =
            if component.kind == Kind::Job || upload.is_none_or(|size| size > LARGE_UPLOAD) {
                Expectation::Slow
            } else {
                url.map_or(Expectation::Fast, |url| endpoints.outcomes.expectation(url))
            };
        Self {
            admission,
            endpoints,
            began: admission.now(),
            url,
            target: request.and_then(|request| {
                Some((
                    request.method().clone(),
                    request.uri().path_and_query()?.clone(),
                ))
            }),
            expectation,
            wait: Some(endpoints.outcomes.begin_wait(expectation)),
        }
    }

    /// Returns whether the request was still waiting.
    fn end_wait(&mut self) -> bool {
        let wait = self.wait.take();
        wait.map(|wait| self.endpoints.outcomes.end_wait(wait))
            .is_some()
    }

    fn record_path(&self, is_error: bool) {
        if let Some((method, target)) = &self.target {
            let latency = self.admission.now().since(self.began);
            self.endpoints
                .paths
                .record(method.as_str(), target.path(), latency, is_error);
        }
    }

    pub(super) fn connected(mut self) {
        self.end_wait();
        self.endpoints.outcomes.record_success();
    }

    pub(super) fn failed(mut self, failure: &Failure) {
        self.end_wait();
        self.record_path(!is_client_error(failure));
        record_failure(self.endpoints, failure);
    }

    /// Records the response, or leaves that to its body. `first_byte` excludes queueing and cold
    /// starts, which say nothing about the URL.
    pub(super) fn responded(mut self, response: &mut Response<Body>, first_byte: Duration) {
        self.end_wait();
        let (outcomes, status) = (&self.endpoints.outcomes, response.status());
        self.record_path(status.is_server_error());
        if status.is_server_error() {
            return outcomes.record_failure(|| format!("HTTP {status}"));
        }
        // Responses from peers have no size hint.
        let has_length = response.body().size_hint().exact().is_some()
            || response.headers().contains_key(CONTENT_LENGTH);
        if !has_length && headers::is_event_stream(response.headers()) {
            return outcomes.record_success();
        }
        response.body_mut().track(BodyOutcome {
            endpoints: Arc::clone(self.endpoints),
            url: self.url.unwrap_or_default(),
            began: outcomes.tick(),
            is_slow: first_byte >= OVERDUE,
            is_finite: has_length,
            can_stall: has_length || self.expectation == Expectation::Fast,
            is_broken: false,
            wait: None,
        });
    }
}

impl Drop for RequestOutcome<'_> {
    fn drop(&mut self) {
        if self.end_wait() && self.admission.now().since(self.began) >= ABANDONED_MIN {
            self.endpoints.outcomes.record_abandoned(self.expectation);
            self.record_path(true);
            if self.url.is_some() {
                self.endpoints.meter("").count_dropped();
            }
        }
    }
}

/// Records a delivery failure, unless the client caused it.
pub(super) fn record_failure(endpoints: &EndpointSet, failure: &Failure) {
    if let Failure::QueueFull { what, .. } = failure {
        endpoints.outcomes.record_shed(what);
    } else if !is_client_error(failure) {
        endpoints.outcomes.record_failure(|| failure.to_string());
    }
}

/// Adds a delivery failure to the entry node's metrics. Requests that got a response are counted on
/// the instance's node.
pub(super) fn count_failure(endpoints: &EndpointSet, failure: &Failure, latency: Duration) {
    let meter = endpoints.meter("");
    if matches!(failure, Failure::QueueFull { .. } | Failure::Stopped(_)) {
        meter.count_dropped();
    } else if is_client_error(failure) {
        meter.count(StatusClass::ClientError, latency);
    } else {
        meter.count(StatusClass::Unanswered, latency);
    }
}

fn is_client_error(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::BodyTooLarge { .. } | Failure::BrokenBody(_)
    )
}

/// A response body in transfer. Dropping it records the outcome of the request.
pub(super) struct BodyOutcome {
    endpoints: Arc<EndpointSet>,
    url: UrlBucket,
    /// The tick of the response head.
    began: u32,
    is_slow: bool,
    /// Whether the body has a declared length or has ended, unlike a stream that its client closes.
    is_finite: bool,
    /// Whether a pause is a stall. A stream may be idle for any time.
    can_stall: bool,
    is_broken: bool,
    /// Set while the client waits for the instance, but not while the instance waits for the client.
    wait: Option<Wait>,
}

impl BodyOutcome {
    /// Records whether polling the body made progress.
    pub(super) fn polled(&mut self, is_ready: bool) {
        if is_ready {
            self.end_wait();
        } else if self.can_stall && self.wait.is_none() {
            self.wait = Some(self.endpoints.outcomes.begin_wait(Expectation::Fast));
        }
    }

    pub(super) fn completed(mut self) {
        self.is_finite = true;
    }

    pub(super) fn broke(mut self) {
        self.is_broken = true;
    }

    /// Returns the length of the wait in ticks.
    fn end_wait(&mut self) -> u32 {
        let wait = self.wait.take();
        wait.map_or(0, |wait| self.endpoints.outcomes.end_wait(wait))
    }
}

impl Drop for BodyOutcome {
    fn drop(&mut self) {
        let waited = self.end_wait();
        let outcomes = &self.endpoints.outcomes;
        let ticks = outcomes.tick().saturating_sub(self.began);
        // A client that closes a slow but steady download has also been waiting for the next chunk.
        let is_stalled = waited > ticks / 2 || waited >= OVERDUE_TICKS;
        if self.is_broken {
            outcomes.record_failure(|| "the response body was truncated".to_owned());
        } else if is_stalled {
            outcomes.record_abandoned(Expectation::Fast);
        } else {
            outcomes.record_success();
            if self.is_finite {
                outcomes.learn(self.url, self.is_slow || ticks >= OVERDUE_TICKS);
            }
        }
    }
}
