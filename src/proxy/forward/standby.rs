//! Proxy support for a revision's bake time: identifies request origins, and retries failed
//! requests on the standby.
//!
//! `deploy::analysis` evaluates the revision.

use std::time::Duration;

use http::header::HeaderName;
use http::{HeaderMap, Method, Request, StatusCode};

use super::response::LocalResponse;
use super::sender::HttpSender;
use crate::base::hash::hash64;
use crate::observe::metrics::{Meter, RequestOrigin, StatusClass};
use crate::proxy::body::Payload;
use crate::proxy::deliver::Delivery;
use crate::proxy::headers::{self, EVENT, FORWARDED_FOR, RUN_ID};

/// Timeout for the standby retry, which may exceed the request deadline since the request has
/// already failed.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);

const MESSAGE_ID: HeaderName = HeaderName::from_static("maelstrom-message-id");
const CALLER: HeaderName = HeaderName::from_static("maelstrom-caller");

/// Identifies a request's origin. `None` for manual and SDK invocations, whose errors do not count
/// against the revision.
pub(super) fn sender(
    headers: &HeaderMap,
    is_event: bool,
    random: impl FnOnce() -> u64,
) -> Option<RequestOrigin> {
    let hash = |name| headers.get(name).map(|value| hash64(value.as_bytes()));
    if !is_event {
        return Some(RequestOrigin::Client(
            hash(FORWARDED_FOR)
                .or_else(|| hash(CALLER))
                .unwrap_or_default(),
        ));
    }
    let id = || {
        hash(RUN_ID)
            .or_else(|| hash(MESSAGE_ID))
            .unwrap_or_else(random)
    };
    (headers.get(EVENT)? != "call").then(|| RequestOrigin::Event(id()))
}

impl HttpSender<'_> {
    /// Retries a request on the standby, if that is safe and a permit is free. `failed` is the
    /// meter of the revision that failed it. Returns the response unless it is an error.
    pub(super) async fn retry_on_standby(
        &mut self,
        delivery: &Delivery<'_>,
        failed: &Meter,
    ) -> Option<LocalResponse> {
        let is_read =
            |head: &&http::request::Parts| matches!(head.method, Method::GET | Method::HEAD);
        let head = self
            .retries
            .head()
            .filter(is_read)
            .filter(|_| !self.is_upgrade)?;
        let permit = delivery.try_standby()?;
        let meter = &permit.endpoint().meter;
        if meter.fingerprint == failed.fingerprint {
            return None;
        }
        let mut request = Request::from_parts(head.clone(), Payload::default());
        let (component, attempt) = (delivery.component, failed.retry_on_standby());
        let limit = component.request_timeout.min(STANDBY_TIMEOUT);
        headers::set_remaining(request.headers_mut(), limit);
        let result = tokio::time::timeout(limit, self.exchange(component, &permit, request)).await;
        let result = result.ok().and_then(Result::ok);
        let is_unknown = |status| {
            matches!(
                status,
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED
            )
        };
        if result
            .as_ref()
            .is_some_and(|(response, _)| is_unknown(response.status()))
        {
            // Discard the attempt: the old revision does not serve this path or method, so the two
            // revisions cannot be compared.
            return None;
        }
        let good = result.filter(|(response, _)| !response.status().is_server_error());
        attempt.end(good.is_some());
        let (response, link) = good?;
        // Reject server-sent event streams, which would keep the standby instance running
        // indefinitely.
        if headers::is_event_stream(response.headers()) {
            return None;
        }
        let timing = self.timing(delivery, &permit);
        meter.count(
            StatusClass::of(response.status().as_u16()),
            self.took(delivery),
        );
        Some(LocalResponse {
            is_events: false,
            response,
            link,
            permit,
            timing,
        })
    }
}
