//! A drop guard that records the outcome of a client's request on its entry node, even if the client
//! disconnects.

use std::time::Duration;

use http::uri::PathAndQuery;
use http::{Method, Request, StatusCode};
use maelstrom_activation::endpoints::EndpointSet;
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Mono;
use maelstrom_model::failure::Failure;
use maelstrom_observe::metrics::StatusClass;
use maelstrom_observe::outliers::Outcome;
use maelstrom_router::RouteTarget;

use crate::admission::{Admission, NotableRequest};
use crate::body::Payload;
use crate::ingress::error_response;

/// The time from which a request is kept as slow.
const SLOW: Duration = Duration::from_secs(1);

/// Status logged if the client disconnects before the response begins, as in nginx.
pub(crate) const CLIENT_LEFT: u16 = 499;

/// A client that disconnects sooner has canceled its request, and has not timed out.
pub(super) const ABANDONED_MIN: Duration = Duration::from_millis(500);

/// A request or TCP connection that awaits its response. Dropping it counts it as abandoned.
pub(super) struct RequestOutcome<'a> {
    admission: &'a dyn Admission,
    endpoints: &'a EndpointSet,
    began: Mono,
    /// The key for path metrics. Shares the buffer of the request head. `None` for a TCP
    /// connection.
    target: Option<(&'a RouteTarget, Method, PathAndQuery)>,
    is_waiting: bool,
}

impl<'a> RequestOutcome<'a> {
    /// Starts tracking an HTTP request, or a TCP connection if `request` is `None`.
    pub(super) fn begin(
        admission: &'a dyn Admission,
        endpoints: &'a EndpointSet,
        request: Option<(&'a RouteTarget, &Request<Payload>)>,
    ) -> Self {
        Self {
            admission,
            endpoints,
            began: admission.now(),
            target: request.and_then(|(route, request)| {
                Some((
                    route,
                    request.method().clone(),
                    request.uri().path_and_query()?.clone(),
                ))
            }),
            is_waiting: true,
        }
    }

    /// `instance` is the one that responded, or else the error code.
    fn record_path(
        &self,
        status: u16,
        instance: Result<&InstanceId, &'static str>,
        is_error: bool,
    ) {
        let Some((route, method, target)) = &self.target else {
            return;
        };
        let took = self.admission.now().since(self.began);
        let path = target.path();
        self.endpoints
            .paths
            .record(method.as_str(), path, took, is_error);

        if is_error || took >= SLOW {
            self.admission.notable(&NotableRequest {
                route,
                method,
                path,
                status,
                took,
                is_error,
                instance: instance.ok(),
                error: instance.err(),
            });
        }
    }

    pub(super) fn connected(mut self) {
        self.is_waiting = false;
        self.endpoints.outcomes.record_success();
    }

    pub(super) fn failed(mut self, failure: &Failure) {
        self.is_waiting = false;
        if !failure.is_healthy_sleep() {
            let (status, code) = error_response::status_of(failure);
            self.record_path(status.as_u16(), Err(code), !is_client_error(failure));
            record_failure(self.endpoints, failure);
        }
    }

    pub(super) fn responded(mut self, status: StatusCode, instance: &InstanceId) {
        self.is_waiting = false;
        self.record_path(status.as_u16(), Ok(instance), status.is_server_error());
        let outcomes = &self.endpoints.outcomes;
        if Outcome::of(status.as_u16()) == Outcome::Success {
            outcomes.record_success();
        } else {
            outcomes.record_failure(false, || format!("HTTP {status}"));
        }
    }
}

impl Drop for RequestOutcome<'_> {
    fn drop(&mut self) {
        if self.is_waiting && self.admission.now().since(self.began) >= ABANDONED_MIN {
            let reason = || "the client gave up before the response began".to_owned();
            self.endpoints.outcomes.record_failure(false, reason);
            self.record_path(CLIENT_LEFT, Err("client_left"), true);
            if self.target.is_some() {
                self.endpoints.meter("").count_dropped();
            }
        }
    }
}

/// Records a delivery failure, unless the client caused it.
pub(super) fn record_failure(endpoints: &EndpointSet, failure: &Failure) {
    if let Failure::QueueFull { what, .. } = failure {
        endpoints.outcomes.record_failure(true, || what.clone());
    } else if !is_client_error(failure) {
        let reason = || failure.to_string();
        endpoints.outcomes.record_failure(false, reason);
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
    } else if !failure.is_healthy_sleep() {
        meter.count(StatusClass::Unanswered, latency);
    }
}

fn is_client_error(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::BodyTooLarge { .. } | Failure::BrokenBody(_)
    )
}
