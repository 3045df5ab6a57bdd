//! Redirects to another host, such as from `www.example.com` to `example.com`, and to a trailing slash.

use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Uri};

use super::error_response::{self, ErrorFormat};
use crate::Body;

/// Redirects a request for `host` to the same URL on `to`. Returns `None` if that would loop, which
/// is possible on a wildcard route.
pub(super) fn response(to: &str, host: &str, uri: &Uri) -> Option<Response<Body>> {
    let from: Authority = host.parse().ok()?;
    if from.host().trim_end_matches('.').eq_ignore_ascii_case(to) {
        return None;
    }

    let port = from
        .port_u16()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    // A scheme-relative URL is also correct behind a proxy that terminates TLS.
    error_response::redirect(&format!("//{to}{port}{}{}", uri.path(), query(uri)))
}

/// Redirects a browser from a stripped `prefix` to `prefix/`, as nginx does, so that the relative links
/// of the page stay under it. The application cannot, because it sees `/` for both.
pub(super) fn to_slash<B>(prefix: &str, request: &Request<B>) -> Option<Response<Body>> {
    let is_page = request.uri().path() == prefix
        && matches!(*request.method(), Method::GET | Method::HEAD)
        && ErrorFormat::of(request.headers()).prefers("text/html");
    if !is_page {
        return None;
    }

    let mut response = error_response::redirect(&format!("{prefix}/{}", query(request.uri())))?;
    // A browser would remember a permanent redirect after the route has changed.
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    Some(response)
}

fn query(uri: &Uri) -> String {
    let query = uri.query().map(|query| format!("?{query}"));
    query.unwrap_or_default()
}
