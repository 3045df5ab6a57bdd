//! Cross-origin resource sharing. The route's list of origins replaces the application's policy.

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use maelstrom_model::source::RouteOptions;
use maelstrom_router::RouteTarget;

use crate::{Body, Payload, headers};

/// How long a browser may cache a preflight response, in seconds.
const MAX_AGE: u32 = 600;

/// The method that a preflight asks about, or `None` for any other request.
pub(super) fn requested_method(request: &Request<Payload>) -> Option<&HeaderValue> {
    if request.method() != Method::OPTIONS || !request.headers().contains_key(header::ORIGIN) {
        return None;
    }
    request.headers().get(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Answers the request if it is a preflight. The response grants nothing until [`apply`] adds the
/// origin.
pub(super) fn preflight(
    options: &RouteOptions,
    request: &Request<Payload>,
) -> Option<Response<Body>> {
    let asked = request.headers();
    if options.cors.is_empty() {
        return None;
    }
    let method = requested_method(request)?;

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let granted = response.headers_mut();
    granted.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    for names in asked.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        granted.append(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    granted.insert(header::ACCESS_CONTROL_MAX_AGE, MAX_AGE.into());
    headers::vary(granted, "access-control-request-method");
    headers::vary(granted, "access-control-request-headers");
    Some(response)
}

/// Whether a protected route that the path may also resolve to has the same CORS policy. Otherwise
/// an origin that may read `/` could read `/admin` as `//admin`, with the visitor's login.
pub(super) fn extends_to(options: &RouteOptions, alias: &RouteTarget) -> bool {
    alias
        .guards
        .as_ref()
        .is_none_or(|policy| !policy.restricts_access())
        || alias.options.as_ref().is_some_and(|other| {
            other.cors == options.cors && other.cors_credentials == options.cors_credentials
        })
}

/// Sets the CORS headers of the response to a request from `origin`.
pub(super) fn apply(options: &RouteOptions, origin: Option<HeaderValue>, response: &mut HeaderMap) {
    if options.cors.is_empty() {
        return;
    }

    response.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
    response.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    headers::vary(response, "origin");

    let Some(mut origin) = origin else { return };
    if options.cors.iter().any(|allowed| allowed == "*") {
        origin = HeaderValue::from_static("*");
    } else if options
        .cors
        .iter()
        .all(|allowed| allowed.as_bytes() != origin.as_bytes())
    {
        return;
    }

    // Browsers ignore a wildcard here if the request has credentials.
    let names = response
        .keys()
        .map(|name| name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    if let Ok(names) = HeaderValue::try_from(names) {
        response
            .entry(header::ACCESS_CONTROL_EXPOSE_HEADERS)
            .or_insert(names);
    }

    response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    if options.cors_credentials {
        response.insert(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
}
