//! Maps dispatch failures to HTTP responses: status, `Retry-After`, and a JSON, HTML or text body.
//! Admin API errors are in `admin/api/error.rs`.
//!
//! hyper itself rejects unparsable requests with an empty 400, 414 or 431.

use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode};
use maelstrom_base::id::ComponentName;
use maelstrom_model::failure::{Failure, Phase};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::Serialize;

use super::error_page;
use crate::deferred::EnqueueError;
use crate::{Body, headers};

/// `Retry-After` when out of memory. Long enough to limit retries, each of which queries all nodes;
/// short enough for auto-reloading pages.
const NO_CAPACITY_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Reason for rejecting a request before dispatch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestRejection {
    /// Ambiguous message framing.
    #[error(
        "the request has conflicting length headers (Content-Length twice, or with \
         Transfer-Encoding); send only one"
    )]
    AmbiguousLength,
    /// Missing, duplicate or invalid `Host` header.
    #[error("the request must have exactly one valid Host header")]
    Host,
    /// Path traversal could escape the source's prefix.
    #[error("the path contains a `..` segment; normalize the path before sending the request")]
    Path,
    #[error("the request has too many header fields")]
    TooManyFields,
    /// Unsupported transfer coding.
    #[error("unsupported Transfer-Encoding; use chunked")]
    Coding,
    /// `CONNECT` is unsupported: this is not a forward proxy.
    #[error("CONNECT is not supported")]
    Connect,
    #[error("method not allowed for this path; see the Allow header")]
    Method,
    /// The source does not allow the client's network.
    #[error("access denied for this IP address")]
    Forbidden,
    /// Authentication required. Holds the `WWW-Authenticate` value.
    #[error("authentication required")]
    Unauthorized(&'static str),
    /// Rate limited. Holds the retry delay.
    #[error("too many requests; try again later")]
    RateLimited(Duration),
    /// The source was on hold for the whole request timeout.
    #[error("the service is being updated; try again later")]
    Held,
    #[error("timed out reading the request body")]
    BodyTimeout,
    #[error("the request body is incomplete or invalid")]
    BrokenBody,
    #[error("the request body exceeds the limit of {0} bytes (`max_body`)")]
    BodyTooLarge(u64),
    #[error(transparent)]
    Enqueue(#[from] EnqueueError),
}

/// The failure detail disclosed to the client.
#[derive(Debug)]
pub(crate) enum ErrorDisclosure {
    Reason(String),
    /// Error ID for `maelctl explain`, if the reason was logged.
    Id(Option<String>),
}

impl RequestRejection {
    pub(super) fn status(self) -> (StatusCode, &'static str) {
        match self {
            Self::AmbiguousLength | Self::Host | Self::Path => {
                (StatusCode::BAD_REQUEST, "bad_request")
            }
            Self::TooManyFields => (
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "too_many_headers",
            ),
            Self::Coding => (StatusCode::NOT_IMPLEMENTED, "not_implemented"),
            Self::Connect | Self::Method => (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed"),
            Self::Forbidden => (StatusCode::FORBIDDEN, "forbidden"),
            Self::Unauthorized(_) => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Self::RateLimited(_) => (StatusCode::TOO_MANY_REQUESTS, "too_many_requests"),
            Self::Held => (StatusCode::SERVICE_UNAVAILABLE, "held"),
            Self::BodyTimeout => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            Self::BrokenBody => (StatusCode::BAD_REQUEST, "broken_body"),
            Self::Enqueue(EnqueueError::Full | EnqueueError::Throttled) => {
                (StatusCode::TOO_MANY_REQUESTS, "queue_full")
            }
            Self::Enqueue(EnqueueError::Unavailable | EnqueueError::Unreplicated) => {
                (StatusCode::SERVICE_UNAVAILABLE, "queue_unavailable")
            }
            Self::BodyTooLarge(_) | Self::Enqueue(EnqueueError::TooLarge) => {
                (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large")
            }
        }
    }
}

/// Negotiated error response format, captured before the request is forwarded.
#[derive(Debug, Clone)]
pub(crate) struct ErrorFormat {
    accept: Option<HeaderValue>,
    grpc: bool,
}

impl ErrorFormat {
    /// Reads `Accept` and `Content-Type`.
    pub(crate) fn of(request: &HeaderMap) -> Self {
        Self {
            accept: request.get(header::ACCEPT).cloned(),
            grpc: headers::is_grpc(request),
        }
    }

    /// Whether the request is a gRPC call.
    pub(crate) fn is_grpc(&self) -> bool {
        self.grpc
    }

    /// Whether the client accepts `media_type` but not JSON.
    pub(super) fn prefers(&self, media_type: &str) -> bool {
        let accept = self
            .accept
            .as_ref()
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        accept.contains(media_type) && !accept.contains("application/json")
    }
}

#[derive(Serialize)]
struct ErrorResponseBody<'a> {
    error: String,
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    phase: Option<Phase>,
    #[serde(skip_serializing_if = "Option::is_none")]
    component: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

/// Builds the response for a failed request. For server-side failures, `show` decides how much of
/// the reason to disclose.
pub(crate) fn failed(
    failure: &Failure,
    format: &ErrorFormat,
    show: impl FnOnce(&ComponentName, String) -> ErrorDisclosure,
) -> Response<Body> {
    let Some((status, code, phase, component)) = classify(failure) else {
        return starting();
    };

    let (error, id) = client_message(failure, component, show);
    let problem = ErrorResponseBody {
        error,
        code,
        phase,
        component: component.map(|name| name.as_str()),
        id,
    };
    let mut response = build(status, problem, format);
    if let Some(after) = retry_after(failure) {
        set_retry_after(&mut response, after);
    }
    response
}

/// The status and the error code that the client gets for a failure.
pub(crate) fn status_of(failure: &Failure) -> (StatusCode, &'static str) {
    let starting = (StatusCode::SERVICE_UNAVAILABLE, "starting");
    classify(failure).map_or(starting, |(status, code, ..)| (status, code))
}

/// Returns the status, error code, phase and component of a failure. `None` if the client gets the
/// [`starting`] page instead of an error.
fn classify(
    failure: &Failure,
) -> Option<(
    StatusCode,
    &'static str,
    Option<Phase>,
    Option<&ComponentName>,
)> {
    use Failure as F;
    Some(match failure {
        F::Waking => return None,
        F::NoRoute => (StatusCode::NOT_FOUND, "no_route", None, None),
        F::NoComponent(name) => (StatusCode::NOT_FOUND, "no_component", None, Some(name)),
        F::QueueFull { component, .. } => (
            StatusCode::SERVICE_UNAVAILABLE,
            "queue_full",
            Some(Phase::Queue),
            Some(component),
        ),
        F::Deadline {
            component, phase, ..
        } => (
            StatusCode::GATEWAY_TIMEOUT,
            "deadline",
            Some(*phase),
            Some(component),
        ),
        F::NotStarted {
            component, phase, ..
        } => (
            StatusCode::SERVICE_UNAVAILABLE,
            "not_started",
            Some(*phase),
            Some(component),
        ),
        F::NoRoom { component, .. } => (
            StatusCode::SERVICE_UNAVAILABLE,
            "no_capacity",
            Some(Phase::Start),
            Some(component),
        ),
        F::Nowhere { component, .. } => (
            StatusCode::SERVICE_UNAVAILABLE,
            "unavailable",
            Some(Phase::Start),
            Some(component),
        ),
        F::Draining => (StatusCode::SERVICE_UNAVAILABLE, "draining", None, None),
        F::Stopped(name) => (StatusCode::SERVICE_UNAVAILABLE, "stopped", None, Some(name)),
        F::Asleep { component, .. } => (
            StatusCode::SERVICE_UNAVAILABLE,
            "asleep",
            None,
            Some(component),
        ),
        F::Upstream { component, .. } | F::NodeLost { component, .. } | F::Ended(component) => (
            StatusCode::BAD_GATEWAY,
            "upstream",
            Some(Phase::Handler),
            Some(component),
        ),
        F::BodyTooLarge { component, .. } => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "body_too_large",
            None,
            Some(component),
        ),
        F::BrokenBody(component) => (
            StatusCode::BAD_REQUEST,
            "broken_body",
            None,
            Some(component),
        ),
    })
}

fn retry_after(failure: &Failure) -> Option<Duration> {
    use Failure as F;
    match failure {
        F::QueueFull { retry_after, .. } | F::NotStarted { retry_after, .. } => Some(*retry_after),
        // Another node can serve the retry immediately, so use the minimum `Retry-After` of one
        // second.
        F::Draining | F::Waking => Some(Duration::from_secs(1)),
        // Use a fixed delay, because the time at which an idle instance will free its memory is
        // unknown.
        F::NoRoom { .. } | F::Nowhere { .. } | F::Asleep { .. } => Some(NO_CAPACITY_RETRY_AFTER),
        F::NoRoute
        | F::NoComponent(_)
        | F::Deadline { .. }
        | F::Upstream { .. }
        | F::NodeLost { .. }
        | F::BodyTooLarge { .. }
        | F::BrokenBody(_)
        | F::Stopped(_)
        | F::Ended(_) => None,
    }
}

/// The page that a browser shows until a project is awake.
fn starting() -> Response<Body> {
    let page = error_page::starting().into();
    let mut response = plain(
        StatusCode::SERVICE_UNAVAILABLE,
        "text/html; charset=utf-8",
        page,
    );
    set_retry_after(&mut response, Duration::from_secs(1));
    response
}

/// Returns the client-facing message, plus an error ID if the reason is withheld.
fn client_message(
    failure: &Failure,
    component: Option<&ComponentName>,
    show: impl FnOnce(&ComponentName, String) -> ErrorDisclosure,
) -> (String, Option<String>) {
    use Failure as F;
    let general = match failure {
        F::NoRoute => {
            return ("no route matches this host and path".to_owned(), None);
        }
        F::Draining | F::Waking | F::BodyTooLarge { .. } | F::BrokenBody(_) => {
            return (failure.to_string(), None);
        }
        F::NoComponent(_) => "the service does not exist",
        F::QueueFull { .. } | F::NoRoom { .. } => "the service has no capacity; try again later",
        F::Nowhere { .. } => "the service is unavailable; try again later",
        F::Deadline { .. } => "timed out waiting for the service to respond",
        F::NotStarted { .. } | F::Asleep { .. } => "the service could not be started",
        F::Stopped(_) => "the service is stopped",
        F::Upstream { .. } | F::NodeLost { .. } | F::Ended(_) => {
            "the service failed while handling the request"
        }
    };

    // Omit the instance's output from the error, because it may contain passwords that only
    // operators may read.
    let mut reason = failure.to_string();
    if let F::NotStarted { component, log, .. } = failure
        && !log.is_empty()
    {
        reason.push_str(&format!("; check the logs with `maelctl logs {component}`"));
    }

    match component.map(|component| show(component, reason)) {
        Some(ErrorDisclosure::Reason(reason)) => (reason, None),
        Some(ErrorDisclosure::Id(id)) => (general.to_owned(), id),
        None => (general.to_owned(), None),
    }
}

/// Sets `Retry-After` in whole seconds, never 0, which would make clients retry in a tight loop.
fn set_retry_after(response: &mut Response<Body>, after: Duration) {
    let seconds = after.as_secs() + u64::from(after.subsec_nanos() > 0);
    response
        .headers_mut()
        .insert(header::RETRY_AFTER, HeaderValue::from(seconds.max(1)));
}

/// The response to a request that is rejected. With `close` an HTTP/1 connection ends after it,
/// because the bytes that follow cannot be trusted. HTTP/2 separates requests reliably and has no
/// such header.
pub(crate) fn rejected(
    rejection: RequestRejection,
    format: &ErrorFormat,
    close: bool,
) -> Response<Body> {
    let (status, code) = rejection.status();
    let problem = ErrorResponseBody {
        error: rejection.to_string(),
        code,
        phase: None,
        component: None,
        id: None,
    };
    let mut response = build(status, problem, format);

    if let RequestRejection::Unauthorized(scheme) = rejection {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
    } else if let RequestRejection::RateLimited(after) = rejection {
        set_retry_after(&mut response, after);
    } else if status == StatusCode::TOO_MANY_REQUESTS {
        set_retry_after(&mut response, Duration::from_secs(1));
    }

    if close {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// The response to a load balancer's health check. `problem` is a line that says why the node should
/// get no traffic.
pub(crate) fn health(problem: Option<&'static str>) -> Response<Body> {
    let (status, text) = match problem {
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem),
        None => (StatusCode::OK, "ok\n"),
    };
    plain(
        status,
        "text/plain; charset=utf-8",
        Bytes::from_static(text.as_bytes()),
    )
}

/// Builds a plain-text 200 response.
pub(crate) fn text(text: String) -> Response<Body> {
    plain(StatusCode::OK, "text/plain", text.into())
}

/// Builds a 308 redirect, which preserves method and body. `None` if the URL is not a valid header
/// value.
pub(crate) fn redirect(url: &str) -> Option<Response<Body>> {
    let mut response = plain(StatusCode::PERMANENT_REDIRECT, "text/plain", Bytes::new());
    response
        .headers_mut()
        .insert(header::LOCATION, HeaderValue::try_from(url).ok()?);
    Some(response)
}

fn build(
    status: StatusCode,
    mut problem: ErrorResponseBody<'_>,
    format: &ErrorFormat,
) -> Response<Body> {
    if !format.grpc && format.prefers("text/html") {
        let page = error_page::render(status, &problem.error, problem.id.as_deref());
        return plain(status, "text/html; charset=utf-8", page.into());
    }

    if let Some(id) = &problem.id {
        problem.error = format!("{} (error ID {id})", problem.error);
    }
    if format.grpc {
        return grpc(status, &problem.error);
    }
    if format.prefers("text/") {
        return plain(
            status,
            "text/plain; charset=utf-8",
            format!("{}\n", problem.error).into(),
        );
    }
    let json = serde_json::to_vec(&problem).unwrap_or_default();
    plain(status, "application/json", json.into())
}

/// Builds a gRPC error response. The status is carried in the headers of a bodyless HTTP 200
/// response ("trailers-only").
fn grpc(status: StatusCode, message: &str) -> Response<Body> {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    // gRPC status codes. Retryable errors map to UNAVAILABLE.
    let code = match status {
        StatusCode::NOT_FOUND => 12,
        StatusCode::GATEWAY_TIMEOUT => 4,
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::TOO_MANY_REQUESTS => 8,
        StatusCode::FORBIDDEN => 7,
        StatusCode::UNAUTHORIZED => 16,
        StatusCode::BAD_REQUEST | StatusCode::METHOD_NOT_ALLOWED => 13,
        _ => 14,
    };

    let text = utf8_percent_encode(message, ESCAPED).to_string();
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    headers.insert("grpc-status", HeaderValue::from(code));
    if let Ok(text) = HeaderValue::try_from(text) {
        headers.insert("grpc-message", text);
    }
    response
}

fn plain(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(failure: &Failure, format: &ErrorFormat) -> Response<Body> {
        super::failed(failure, format, |_, reason| ErrorDisclosure::Reason(reason))
    }

    fn format(accept: &'static str) -> ErrorFormat {
        ErrorFormat {
            accept: Some(HeaderValue::from_static(accept)),
            grpc: false,
        }
    }

    #[test]
    fn failures_map_to_documented_status_codes() {
        let component = || "api".parse().expect("a name");
        let second = Duration::from_millis(1500);
        for (failure, status, retry) in [
            (Failure::NoRoute, 404, None),
            (Failure::NoComponent(component()), 404, None),
            (
                Failure::QueueFull {
                    component: component(),
                    what: "10 events".into(),
                    retry_after: second,
                    is_shed: false,
                },
                503,
                Some("2"),
            ),
            (
                Failure::Deadline {
                    component: component(),
                    phase: Phase::Pull,
                    limit: second,
                },
                504,
                None,
            ),
            (
                Failure::NotStarted {
                    component: component(),
                    phase: Phase::Start,
                    reason: "no".into(),
                    log: vec![],
                    retry_after: Duration::ZERO,
                },
                503,
                Some("1"),
            ),
            (Failure::Draining, 503, Some("1")),
            (Failure::Stopped(component()), 503, None),
            (
                Failure::Nowhere {
                    component: component(),
                    reason: "node n1 is draining".into(),
                },
                503,
                Some("5"),
            ),
            (
                Failure::NoRoom {
                    component: component(),
                    reserve: "1GiB".into(),
                    left: "0".into(),
                    capacity: "1GiB".into(),
                },
                503,
                Some("5"),
            ),
            (
                Failure::Upstream {
                    component: component(),
                    sent: true,
                    reason: "reset".into(),
                },
                502,
                None,
            ),
            (
                Failure::BodyTooLarge {
                    component: component(),
                    limit: 1,
                },
                413,
                None,
            ),
            (Failure::BrokenBody(component()), 400, None),
        ] {
            let response = failed(&failure, &format("*/*"));
            assert_eq!(response.status().as_u16(), status, "{failure}");
            assert_eq!(
                response
                    .headers()
                    .get("retry-after")
                    .map(|value| value.to_str().expect("valid text")),
                retry
            );
        }
    }

    #[tokio::test]
    async fn a_dead_node_is_not_reported_as_a_lack_of_capacity() {
        let failure = Failure::Nowhere {
            component: "db".parse().expect("a name"),
            reason: "its node n1 is unavailable".into(),
        };
        let response = super::failed(&failure, &format("*/*"), |_, _| ErrorDisclosure::Id(None));
        let body = http_body_util::BodyExt::collect(response.into_body()).await;
        let body: serde_json::Value =
            serde_json::from_slice(&body.expect("a body").to_bytes()).expect("JSON");
        assert_eq!(body["code"], "unavailable");
        assert_eq!(body["error"], "the service is unavailable; try again later");
    }

    #[test]
    fn browsers_get_html_and_other_clients_json() {
        for (accept, text) in [
            ("text/html,application/xhtml+xml,*/*;q=0.8", true),
            ("*/*", false),
            ("application/json, text/plain, */*", false),
        ] {
            assert_eq!(format(accept).prefers("text/html"), text, "{accept}");
        }
    }

    #[test]
    fn grpc_clients_get_grpc_status() {
        let format = ErrorFormat {
            accept: None,
            grpc: true,
        };
        let response = failed(&Failure::Draining, &format);
        assert_eq!(
            (
                response.status().as_u16(),
                &response.headers()["grpc-status"]
            ),
            (200, &HeaderValue::from(14))
        );
    }
}
