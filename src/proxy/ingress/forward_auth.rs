//! Forward auth, as in Traefik and Caddy: another component authorizes each request from its
//! headers. Anything but a timely 2xx response denies the request.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response, header};
use http_body_util::{BodyExt as _, Limited};
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::source::ForwardAuth;
use maelstrom_router::{RouteTarget, pattern};

use super::connection::Connection;
use super::error_response::ErrorFormat;
use super::request::host;
use crate::headers::{self, IdentityHeaders};
use crate::{Body, Payload};

/// Includes a cold start and the response body. A shorter `request_timeout` takes precedence.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response body, such as a login page.
const BODY_MAX: usize = 256 << 10;

/// Headers that concern the original body or resource, or could contradict `X-Forwarded-*`.
const OMITTED: [&str; 11] = [
    "content-encoding",
    "content-length",
    "content-type",
    "forwarded",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-unmodified-since",
    "range",
    "trailer",
    "x-original-method",
];

/// Asks the auth components of `routes`, which include `target`. Returns the response for the
/// client if the request is denied.
pub(super) async fn check(
    connection: &Connection,
    target: &RouteTarget,
    routes: &[&RouteTarget],
    client: IpAddr,
    request: &mut Request<Payload>,
) -> Option<Response<Body>> {
    // The component cannot tell its routes apart, so a client may set these on none of them.
    let trusted = target
        .identity_headers
        .iter()
        .flat_map(|names| names.iter());
    let mut identity: Vec<_> = trusted
        .flat_map(HeaderName::try_from)
        .map(|name| (name, Vec::new()))
        .collect();

    let is_probe = target.is_probe(request.method().as_str(), request.uri().path());
    for route in routes {
        let Some(policy) = &route.guards else {
            continue;
        };
        let Some(auth) = &policy.forward_auth else {
            continue;
        };

        let subrequest = subrequest(connection, auth, client, request);
        let response = match ask(connection, route, auth, subrequest, is_probe).await {
            Ok(response) if response.status().is_success() => response,
            Ok(response) => return Some(response.map(Body::from)),
            Err(failure) => {
                let format = ErrorFormat::of(request.headers());
                return Some(connection.server.failed(&failure, &format));
            }
        };

        // A route that matches only ambiguously may have another owner.
        if route.component != target.component
            && !pattern::covers(&route.prefix, request.uri().path())
        {
            continue;
        }
        for name in policy
            .forward_auth_headers
            .iter()
            .flat_map(HeaderName::try_from)
        {
            let values: Vec<_> = response.headers().get_all(&name).iter().cloned().collect();
            identity.push((name, values));
        }
    }

    if !identity.is_empty() {
        request.extensions_mut().insert(IdentityHeaders(identity));
    }
    None
}

fn subrequest(
    connection: &Connection,
    auth: &ForwardAuth,
    client: IpAddr,
    request: &Request<Payload>,
) -> http::Result<Request<Payload>> {
    let mut subrequest = Request::get(auth.path.as_str()).body(Payload::default())?;
    let head = subrequest.headers_mut();
    head.clone_from(request.headers());
    headers::strip_request(head, Some(&connection.origin));
    headers::join_cookies(head);

    // Another spelling of the host must not select another rule of the auth server.
    let host = host(request)
        .unwrap_or_default()
        .trim_end_matches('.')
        .replace(".:", ":")
        .to_ascii_lowercase();
    let value = http::HeaderValue::from_str(&host)?;
    connection.origin.mark(head, Some(&value));
    head.insert(header::HOST, value);

    for name in OMITTED {
        head.remove(name);
    }
    // Overwritten even behind a trusted proxy, which may pass them on from its client.
    let uri = request
        .uri()
        .path_and_query()
        .map_or("/", |uri| uri.as_str());
    let client = client.to_string();
    for (name, value) in [
        ("x-forwarded-for", client.as_str()),
        ("x-forwarded-host", host.as_str()),
        ("x-forwarded-method", request.method().as_str()),
        ("x-forwarded-uri", uri),
    ] {
        head.insert(name, http::HeaderValue::from_str(value)?);
    }
    Ok(subrequest)
}

async fn ask(
    connection: &Connection,
    route: &RouteTarget,
    auth: &ForwardAuth,
    subrequest: http::Result<Request<Payload>>,
    is_probe: bool,
) -> Result<Response<Bytes>, Failure> {
    let server = &connection.server;
    let component = &auth.component;
    let components = if route.live.is_some() {
        server.options.settings.as_ref()
    } else {
        None
    };
    let live = components
        .and_then(|all| all.live(component))
        .ok_or_else(|| Failure::NoComponent(component.clone()))?;

    let wake = live.0.sleeps_with().map(|_| live.0.start_timeout);
    let limit = live
        .0
        .request_timeout
        .min(TIMEOUT + wake.unwrap_or_default());

    // A probe must not wake the project of its auth service either.
    let probe = is_probe.then(|| (headers::PROBE, http::HeaderValue::from_static("1")));
    let target = RouteTarget {
        port: auth.port.map(u16::from),
        ..RouteTarget::direct(component.clone(), Some(live))
    };

    let failed = |reason: String| Failure::Upstream {
        component: component.clone(),
        sent: true,
        reason: format!("forward auth: {reason}"),
    };
    let subrequest = subrequest.map_err(|error| failed(error.to_string()))?;

    // Boxed, so that routes without forward auth do not allocate for it.
    let exchange = Box::pin(async {
        let response = server
            .forwarder
            .call(
                &target,
                subrequest,
                HeaderMap::from_iter(probe),
                Some(limit),
            )
            .await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, BODY_MAX)
            .collect()
            .await
            .map_err(|error| failed(error.to_string()))?;
        Ok::<_, Failure>(Response::from_parts(head, body.to_bytes()))
    });

    tokio::time::timeout(limit, exchange)
        .await
        .map_err(|_| Failure::Deadline {
            component: component.clone(),
            phase: Phase::Handler,
            limit,
        })?
}
