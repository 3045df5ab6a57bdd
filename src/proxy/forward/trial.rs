//! What the proxy does for the trial of a revision: it tells senders apart, and sends the standby what the
//! revision has failed.
//!
//! Decides nothing about the revision: `rollout::answers` does.

use std::time::Duration;

use http::header::HeaderName;
use http::{HeaderMap, Method, Request, StatusCode};

use super::response::LocalResponse;
use super::sender::HttpCarrier;
use crate::base::hash::hash64;
use crate::observe::metrics::{Class, Meter, Sender};
use crate::proxy::body::Payload;
use crate::proxy::deliver::Delivery;
use crate::proxy::headers::{self, EVENT, FORWARDED_FOR, RUN_ID};

/// How long the visitor waits for the standby at most, also after the deadline. An error is there already.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);

const MESSAGE_ID: HeaderName = HeaderName::from_static("maelstrom-message-id");
const CALLER: HeaderName = HeaderName::from_static("maelstrom-caller");

/// Who has sent a request. `None` for one by hand or by an SDK, whose errors are the sender's matter.
pub(super) fn sender(
    headers: &HeaderMap,
    is_event: bool,
    random: impl FnOnce() -> u64,
) -> Option<Sender> {
    let hash = |name| headers.get(name).map(|value| hash64(value.as_bytes()));
    if !is_event {
        return Some(Sender::Client(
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
    (headers.get(EVENT)? != "call").then(|| Sender::Event(id()))
}

impl HttpCarrier<'_> {
    /// Sends a request to the standby, if there is one with room and that is safe. `failed` is the meter of the
    /// revision that has failed the request. Returns the response if it is no error.
    pub(super) async fn ask_standby(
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
        let (component, question) = (delivery.component, failed.ask_standby());
        let limit = component.request_timeout.min(STANDBY_TIMEOUT);
        headers::set_remaining(request.headers_mut(), limit);
        let answered =
            tokio::time::timeout(limit, self.exchange(component, &permit, request)).await;
        let answered = answered.ok().and_then(Result::ok);
        let is_unknown = |status| {
            matches!(
                status,
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED
            )
        };
        if answered
            .as_ref()
            .is_some_and(|(response, _)| is_unknown(response.status()))
        {
            // The path is new, so the old revision can say nothing of it.
            return None;
        }
        let good = answered.filter(|(response, _)| !response.status().is_server_error());
        question.end(good.is_some());
        let (response, link) = good?;
        // It would keep the standby running.
        if headers::is_event_stream(response.headers()) {
            return None;
        }
        let timing = self.timing(delivery, &permit);
        meter.count(Class::of(response.status().as_u16()), self.took(delivery));
        Some(LocalResponse {
            is_events: false,
            response,
            link,
            permit,
            timing,
        })
    }
}
