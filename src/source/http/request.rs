//! One request of a client: checks it, looks up its route and hands it to the proxy.
//!
//! Knows nothing of how the connection is carried or when it ends.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use hyper::body::Incoming;

use super::access::Access;
use super::stream::{self, Activity};
use super::{HEALTH, Server};
use crate::failure::Failure;
use crate::proxy::{Body, Origin, Payload, headers};
use crate::source::respond::{self, ErrorFormat, Refusal};

/// `head` is the activity of an HTTP/1 connection.
pub(super) async fn answer(
    server: &Server,
    origin: &Origin,
    head: Option<&Arc<Activity>>,
    request: Request<Incoming>,
) -> Response<Body> {
    let format = ErrorFormat::of(request.headers());
    let version = request.version();
    let (parts, body) = request.into_parts();
    let payload = Payload::incoming(body, &parts);
    let mut request = Request::from_parts(parts, payload);
    if let Some(activity) = head {
        let length = request.body().size_hint().exact();
        let length = length.filter(|_| !headers::expects_continue(request.headers()));
        activity.uploads(request.body().progress(), length);
    }
    if let Err(refusal) = check(&request, head.map(|activity| &**activity)) {
        return respond::refused(refusal, &format, head.is_some());
    }
    let path = request.uri().path();
    if path == HEALTH && matches!(*request.method(), Method::GET | Method::HEAD) {
        return respond::health(
            server.connections.closing().is_cancelled()
                || server.forwarder.admission().is_drained(),
        );
    }
    let target = server.routes.lookup(host(&request), path);
    // Boxed, so that it does not enlarge the future of every request.
    let mut access = None;
    let result = match target {
        Some(target) => {
            if let Some(format) = target.live.as_ref().and_then(|live| live.0.access_log) {
                let log = (&target.component, format);
                access = Access::begin(&server.options, log, origin, &request, host(&request));
            }
            if let Some(activity) = head.filter(|_| version == Version::HTTP_11) {
                let activity = Arc::clone(activity);
                hyper::ext::on_informational(&mut request, move |hints| {
                    if hints.status() == StatusCode::EARLY_HINTS {
                        let mut headers = hints.headers().clone();
                        headers::strip_response(&mut headers);
                        activity.hint(&headers);
                    }
                });
            }
            server.forwarder.forward(&target, request, origin).await
        }
        None => Err(Failure::NoRoute),
    };
    let mut response = result.unwrap_or_else(|failure| {
        tracing::debug!(%failure, "a request failed before a component answered it");
        respond::failed(&failure, &format)
    });
    if let Some(access) = access {
        access.follow(&mut response);
    }
    response
}

/// The host as the client wrote it. The authority in the request target takes precedence over the
/// `Host` header.
fn host(request: &Request<Payload>) -> &str {
    let named = request
        .headers()
        .get(header::HOST)
        .and_then(|value| value.to_str().ok());
    request
        .uri()
        .authority()
        .map_or_else(|| named.unwrap_or_default(), |authority| authority.as_str())
}

fn check(request: &Request<Payload>, head: Option<&Activity>) -> Result<(), Refusal> {
    let headers = request.headers();
    // hyper decodes `chunked` and removes the header. With any other coding, the instance would get
    // a coded body without the header that says so.
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_chunked = codings
        .next()
        .is_none_or(|value| value.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if !is_chunked || codings.next().is_some() {
        return Err(Refusal::Coding);
    }
    if headers.get_all(header::CONTENT_LENGTH).iter().count() > 1 {
        return Err(Refusal::TwoLengths);
    }
    if let Some(activity) = head {
        let chunked = headers.contains_key(header::TRANSFER_ENCODING);
        if activity.take_head(|head| chunked && stream::has_two_lengths(head)) {
            return Err(Refusal::TwoLengths);
        }
    }
    if *request.method() == Method::CONNECT {
        return Err(Refusal::Connect);
    }
    if leaves_prefix(request.uri().path()) {
        return Err(Refusal::Path);
    }
    if request
        .uri()
        .authority()
        .is_some_and(|authority| !valid_host(authority.as_str().as_bytes()))
    {
        return Err(Refusal::Host);
    }
    let mut hosts = headers.get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (_, Some(_)) => Err(Refusal::Host),
        (Some(host), None) if !valid_host(host.as_bytes()) => Err(Refusal::Host),
        (None, None) if request.version() == Version::HTTP_11 => Err(Refusal::Host),
        _ => Ok(()),
    }
}

/// Whether a component that resolves the path would leave the prefix of its source. Servers differ
/// in what they decode and treat as a separator, so every interpretation counts.
fn leaves_prefix(path: &str) -> bool {
    let may = path.contains("..") || path.contains("%2e") || path.contains("%2E");
    let plain = || {
        path.to_ascii_lowercase()
            .replace("%2e", ".")
            .replace("%2f", "/")
            .replace("%5c", "/")
            .replace('\\', "/")
    };
    may && plain()
        .split('/')
        .any(|segment| segment.split(';').next() == Some(".."))
}

/// A name or an address, and optionally a port. Anything else could be read differently by the next
/// server.
fn valid_host(host: &[u8]) -> bool {
    let end = host
        .iter()
        .rposition(|&byte| byte == b']')
        .map_or(0, |end| end + 1);
    let colon = host[end..]
        .iter()
        .position(|&byte| byte == b':')
        .map_or(host.len(), |colon| end + colon);
    let (address, port) = host.split_at(colon);
    let is_part = |byte: &u8| {
        byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_' | b':' | b'[' | b']')
    };
    address.iter().all(is_part) && port.iter().skip(1).all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_some_server_resolves_to_outside_of_its_prefix_is_refused() {
        for path in [
            "/pub/../x",
            "/pub/%2e%2E/x",
            "/pub/.%2e%2fx",
            "/pub/..%5Cx",
            "/pub/..;a=1/x",
            "/..",
            "/pub\\..\\x",
        ] {
            assert!(leaves_prefix(path), "{path}");
        }
        for path in ["/", "/a..b/..c/d..", "/...", "/v1.2/%2e", "/a%2fb"] {
            assert!(!leaves_prefix(path), "{path}");
        }
    }

    #[test]
    fn a_host_has_a_name_or_an_address_and_perhaps_a_port() {
        for host in [
            "a.example",
            "a_b-c:80",
            "[fd00::5]:8080",
            "[::1]",
            "10.0.0.1",
            "",
        ] {
            assert!(valid_host(host.as_bytes()), "{host}");
        }
        for host in ["a:x@evil", "a:evil.com", "a@b", "a b", "[::1]:x", "a/b"] {
            assert!(!valid_host(host.as_bytes()), "{host}");
        }
    }
}
