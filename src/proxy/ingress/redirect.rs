//! Host redirects, such as from `www.example.com` to `example.com`.

use http::uri::Authority;
use http::{Response, Uri};

use super::error_response;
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
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    // A scheme-relative URL is also correct behind a proxy that terminates TLS.
    error_response::redirect(&format!("//{to}{port}{}{query}", uri.path()))
}
