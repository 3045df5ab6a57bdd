//! Ingress request handling: validation, routing, access policy and forwarding.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::uri::Authority;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
};
use http_body::Body as _;
use hyper::body::Incoming;
use maelstrom_model::failure::Failure;
use maelstrom_model::source::METHODS;
use maelstrom_observe::metrics::StatusClass;
use maelstrom_router::{RouteTarget, pattern};

use super::access_log::AccessLogEntry;
use super::connection::Connection;
use super::enqueue::enqueue;
use super::stream::{self, ClientStreamState};
use super::{
    CHALLENGE, ClientLimits, HEALTH, ListenerRole, Routes, Server, compression, cors, forward_auth,
    policy, redirect,
};
use crate::ingress::error_response::{self, ErrorFormat, RequestRejection};
use crate::{Body, Payload, Scheme, headers};

/// Interval at which a held request checks whether its event source is still on hold.
const HOLD_CHECK: Duration = Duration::from_millis(50);

/// Largest response in bytes that a connection absorbs without the client reading: for HTTP/1, and
/// for HTTP/2 (a single chunk).
const UNBUFFERED_RESPONSE_MAX: (u64, u64) = (64 << 10, 4 << 10);

/// Takes a request through all steps of the ingress. The rare asynchronous steps are boxed, so that
/// they do not enlarge the future of every request.
pub(super) async fn handle_request(
    connection: &Connection,
    request: Request<Incoming>,
) -> Response<Body> {
    let server = &*connection.server;
    let head = connection.head.as_deref();
    let format = ErrorFormat::of(request.headers());
    let mut request = track_upload(request, connection);
    let host = match check(&request, head) {
        Ok(host) => host,
        Err(rejection) => return error_response::rejected(rejection, &format, head.is_some()),
    };
    if let Some(response) = builtin_response(connection, &request, host, &format) {
        return response;
    }

    let client = connection.client(&request);
    let Some(mut target) = route(server, &request, host, client) else {
        return unrouted(server, &request, host, client, &format);
    };
    let access = begin_access_log(server, &target, &request, host, client);
    let others = other_policies(server, &target, &request, host);
    let negotiated = negotiate(&target, &others, &request);

    let is_grpc = format.is_grpc() && head.is_none();
    let is_buffered = target.live.as_ref().is_some_and(|live| live.0.buffer) && !is_grpc;
    let has_body = is_buffered && !request.body().is_end_stream();
    let lacks_slash = target.strip.as_deref() == Some(request.uri().path());
    let admitted = match &server.edge {
        Some(edge) if has_policy(&target, &others) || has_body || lacks_slash => {
            let routes = (&mut target, others);
            let request = &mut request;
            Box::pin(admit(connection, edge, routes, client, has_body, request)).await
        }
        Some(_) | None => Ok(None),
    };

    let mut response = match admitted {
        Err(rejection) => reject(rejection, &target, &format, head.is_some()),
        Ok(Some(response)) => *response,
        Ok(None) if is_async(&target, &request) => {
            let accepted = Box::pin(enqueue(connection, &target, client, request)).await;
            accepted.unwrap_or_else(|rejection| reject(rejection, &target, &format, head.is_some()))
        }
        Ok(None) => {
            name_replica(server, &mut request);
            pass_hints(connection, &mut request);
            let forwarded = server
                .forwarder
                .forward(&target, request, &connection.origin)
                .await;
            forwarded.unwrap_or_else(|failure| server.failed(&failure, &format))
        }
    };

    if let (Some(options), Some(edge)) = (&target.options, &server.edge) {
        let headers = response.headers_mut();
        set_headers(&options.response_headers, negotiated.is_aliased, headers);
        cors::apply(options, negotiated.origin, headers);
        if options.compress {
            edge.compressor
                .apply(negotiated.accepts_gzip, &mut response);
        }
    }

    if let Some(edge) = &server.edge
        && is_buffered
        && may_wait_for_client(&response, head)
    {
        edge.buffers
            .watch_response(response.body_mut(), client.into());
    }

    if connection.info.scheme == Scheme::Https {
        set_hsts(&target, response.headers_mut());
    }
    if let Some(access) = access {
        access.follow(&mut response);
    }
    response
}

/// Wraps the body, so that an HTTP/1 connection knows whether all of it was read.
fn track_upload(request: Request<Incoming>, connection: &Connection) -> Request<Payload> {
    let (parts, body) = request.into_parts();
    let payload = Payload::incoming(body, &parts, &connection.meter.unread);
    if let Some(activity) = &connection.head {
        let length = if headers::expects_continue(&parts.headers) {
            None
        } else {
            payload.size_hint().exact()
        };
        activity.uploads(payload.progress(), length);
    }
    Request::from_parts(parts, payload)
}

/// The entry is boxed, so that it does not enlarge the future of every request.
fn begin_access_log(
    server: &Server,
    target: &RouteTarget,
    request: &Request<Payload>,
    host: &str,
    client: IpAddr,
) -> Option<Box<AccessLogEntry>> {
    let log = (&target.component, target.live.as_ref()?.0.access_log?);
    let client = server.edge.as_ref().map(|_| client);
    AccessLogEntry::begin(&server.options, log, client, request, host)
}

/// What a route's options need from the request in order to change its response.
#[derive(Default)]
struct Negotiated {
    /// The `Origin` header, if the route's CORS policy decides about it.
    origin: Option<HeaderValue>,
    accepts_gzip: bool,
    /// Whether the policy of another route also covers the request.
    is_aliased: bool,
}

fn negotiate(
    target: &RouteTarget,
    others: &[Arc<RouteTarget>],
    request: &Request<Payload>,
) -> Negotiated {
    let Some(options) = &target.options else {
        return Negotiated::default();
    };
    let has_same_cors = others.iter().all(|alias| cors::extends_to(options, alias));
    let origin = request.headers().get(header::ORIGIN);
    Negotiated {
        origin: if has_same_cors { origin.cloned() } else { None },
        accepts_gzip: options.compress && compression::is_accepted(request),
        is_aliased: !others.is_empty(),
    }
}

fn has_policy(target: &RouteTarget, others: &[Arc<RouteTarget>]) -> bool {
    target.guards.is_some()
        || target.options.is_some()
        || target.identity_headers.is_some()
        || !others.is_empty()
}

fn is_async(target: &RouteTarget, request: &Request<Payload>) -> bool {
    target.options.as_ref().is_some_and(|route| route.is_async)
        && target.live.is_some()
        && !target.is_probe(request.method().as_str(), request.uri().path())
}

/// Tells the forwarder which replica a service mesh call addressed.
fn name_replica(server: &Server, request: &mut Request<Payload>) {
    if let Routes::Mesh(route) = &server.routes
        && let Some(instance) = &route.instance
    {
        request.extensions_mut().insert(instance.clone());
    }
}

fn set_hsts(target: &RouteTarget, headers: &mut HeaderMap) {
    if let Some(age) = target.guards.as_ref().and_then(|guards| guards.hsts)
        && let Ok(value) = HeaderValue::try_from(format!("max-age={}", age.as_secs()))
    {
        headers
            .entry(header::STRICT_TRANSPORT_SECURITY)
            .or_insert(value);
    }
}

/// Applies a route's `response_headers`. If the policy of another route also covers the request
/// (`is_aliased`), they must not open its response to other origins.
fn set_headers(lines: &[String], is_aliased: bool, headers: &mut HeaderMap) {
    for (name, value) in lines.iter().filter_map(|line| line.split_once(": ")) {
        if value.is_empty() {
            headers.remove(name);
        } else if !(is_aliased && name.starts_with("access-control-"))
            && let (Ok(name), Ok(value)) =
                (HeaderName::try_from(name), HeaderValue::try_from(value))
        {
            headers.insert(name, value);
        }
    }
}

/// Finds the route of a request. A preflight belongs to the route of the method that it asks about,
/// if that route has the ingress answer it.
fn route(
    server: &Server,
    request: &Request<Payload>,
    host: &str,
    client: IpAddr,
) -> Option<Arc<RouteTarget>> {
    let path = request.uri().path();
    let lookup = |method: &str| server.routes.lookup(client, method, host, path);
    cors::requested_method(request)
        .and_then(|method| lookup(method.to_str().ok()?))
        .filter(|target| {
            target
                .options
                .as_ref()
                .is_some_and(|options| !options.cors.is_empty())
        })
        .or_else(|| lookup(request.method().as_str()))
}

/// Responds with 405 if the path has routes for other methods, and otherwise with 404.
#[cold]
fn unrouted(
    server: &Server,
    request: &Request<Payload>,
    host: &str,
    client: IpAddr,
    format: &ErrorFormat,
) -> Response<Body> {
    let path = request.uri().path();
    let allowed = METHODS
        .into_iter()
        .filter(|method| server.routes.lookup(client, method, host, path).is_some());
    match HeaderValue::try_from(allowed.collect::<Vec<_>>().join(", ")) {
        Ok(allowed) if !allowed.is_empty() => {
            let mut response = error_response::rejected(RequestRejection::Method, format, false);
            response.headers_mut().insert(header::ALLOW, allowed);
            response
        }
        Ok(_) | Err(_) => server.failed(&Failure::NoRoute, format),
    }
}

/// See `Table::other_policies`. Service mesh routes have no policies.
fn other_policies(
    server: &Server,
    target: &RouteTarget,
    request: &Request<Payload>,
    host: &str,
) -> Vec<Arc<RouteTarget>> {
    let Routes::Table(table) = &server.routes else {
        return Vec::new();
    };

    // Frameworks take `delete`, or a `POST` with an override header, for `DELETE`.
    let is_overridden = request.headers().keys().any(|name| {
        // CGI servers do not distinguish punctuation in header names.
        let letters = || name.as_str().bytes().filter(u8::is_ascii_alphanumeric);
        name.as_str().starts_with('x')
            && ["xhttpmethodoverride", "xhttpmethod", "xmethodoverride"]
                .iter()
                .any(|known| letters().eq(known.bytes()))
    });

    let method = request.method().as_str();
    let is_certain = !is_overridden && !method.bytes().any(|byte| byte.is_ascii_lowercase());
    let method = is_certain.then_some(method);
    let path = request.uri().path();
    table.load().other_policies(target, method, host, path)
}

impl Connection {
    /// Resolves the client address, skipping trusted proxies.
    fn client(&self, request: &Request<Payload>) -> IpAddr {
        let peer = self.info.client.ip();
        let trusted = &self.server.options.trusted_proxies;
        if self.is_trusted {
            trusted.client_behind(peer, request.headers())
        } else {
            peer
        }
    }
}

/// Handles built-in routes: health check, ACME challenge and HTTPS redirect.
fn builtin_response(
    connection: &Connection,
    request: &Request<Payload>,
    host: &str,
    format: &ErrorFormat,
) -> Option<Response<Body>> {
    let server = &connection.server;
    let path = request.uri().path();
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if path == HEALTH && is_read {
        return Some(health(server, request.uri().query()));
    }

    let tls = server.options.tls.as_ref()?;
    if let Some(proof) = tls.challenge(host, path)
        && is_read
    {
        return Some(error_response::text(proof));
    }

    // Whoever answers a challenge can obtain a certificate for the host, so it must not fall through
    // to a wildcard or hostless route, which may belong to another project.
    if path.starts_with(CHALLENGE) && !server.routes.has_exact_route(host, path) {
        return Some(server.failed(&Failure::NoRoute, format));
    }

    if !must_use_https(connection, request) {
        return None;
    }

    let target = request
        .uri()
        .path_and_query()
        .map(|target| target.as_str())
        .filter(|target| target.starts_with('/'))?;
    error_response::redirect(&tls.secure_url(host, target)?)
}

/// Whether a request is redirected if its host has a certificate.
fn must_use_https(connection: &Connection, request: &Request<Payload>) -> bool {
    if connection.info.scheme == Scheme::Https {
        return false;
    }

    let was_secure = headers::has_token(request.headers(), &headers::FORWARDED_PROTO, "https");
    if connection.role == ListenerRole::Http {
        // An unlisted proxy would loop. A client that forges the header exposes only its own request.
        return !connection.is_trusted && !was_secure;
    }

    if was_secure && !connection.is_trusted {
        let what = "was redirected to HTTPS, because X-Forwarded-Proto is ignored from untrusted \
                    clients; if the client is your proxy, add its address to `--trusted-proxies`";
        let client = connection.info.client.ip();
        connection.server.limited(client.into(), what);
    }
    !(was_secure && connection.is_trusted)
}

fn health(server: &Server, query: Option<&str>) -> Response<Body> {
    if let (Some("tag"), Some(node)) = (query, server.options.node) {
        return error_response::text(super::node_tag(node));
    }

    let is_draining = server.connections.closing().is_cancelled();
    let admission = server.forwarder.admission();
    let mut parameters = query.unwrap_or_default().split('&');
    let checks_cluster = parameters.any(|pair| pair.split('=').next() == Some("cluster"));
    let problem = if is_draining || admission.is_drained() {
        Some("draining\n")
    } else if admission.is_joining() {
        Some("joining\n")
    } else if checks_cluster && admission.is_isolated() {
        Some("isolated\n")
    } else {
        None
    };
    error_response::health(problem)
}

/// Runs the pre-dispatch steps: checks the access policies of `target` and `others`, buffers the
/// body, and waits out any hold. Returns a response if the request must not be forwarded.
async fn admit(
    connection: &Connection,
    edge: &ClientLimits,
    (target, others): (&mut Arc<RouteTarget>, Vec<Arc<RouteTarget>>),
    client: IpAddr,
    has_body: bool,
    request: &mut Request<Payload>,
) -> Result<Option<Box<Response<Body>>>, RequestRejection> {
    let server = &connection.server;
    let rates = Some(&edge.rates);
    if let Some(response) = intercept(
        connection,
        edge,
        rates,
        (&**target, &others[..]),
        client,
        request,
    )
    .await?
    {
        return Ok(Some(Box::new(response)));
    }

    let Some((component, _)) = &target.live else {
        return Ok(None);
    };
    let max_body = component.max_body.unwrap_or(u64::MAX);
    let hold_timeout = component.request_timeout;

    if has_body {
        let taken = edge
            .buffers
            .take_request(request, client.into(), max_body)
            .await;
        if let Err(RequestRejection::BodyTooLarge(_)) = taken {
            server.forwarder.admission().too_large(&component.name);
        }
        taken?;
    }

    let is_held = |target: &RouteTarget| target.guards.as_ref().is_some_and(|guards| guards.hold);
    if is_held(target) {
        let _permit = edge.buffers.wait(client.into())?;
        let host = host(request).unwrap_or_default().to_owned();
        let method = request.method().clone();
        let uri = request.uri().clone();

        let released = async {
            while is_held(target) {
                tokio::time::sleep(HOLD_CHECK).await;
                let current = server
                    .routes
                    .lookup(client, method.as_str(), &host, uri.path());
                *target = current?;
            }
            Some(())
        };
        let released = tokio::time::timeout(hold_timeout, released).await;
        released.ok().flatten().ok_or(RequestRejection::Held)?;

        // Check the access policy again, since it may have changed while the request was on hold.
        // The request has already counted against the rate limits.
        let others = other_policies(server, target, request, &host);
        let response = intercept(
            connection,
            edge,
            None,
            (&**target, &others[..]),
            client,
            request,
        )
        .await?;
        return Ok(response.map(Box::new));
    }
    Ok(None)
}

/// Applies the access policies, and answers CORS preflights and redirects.
async fn intercept(
    connection: &Connection,
    edge: &ClientLimits,
    rates: Option<&policy::RateLimiter>,
    (target, others): (&RouteTarget, &[Arc<RouteTarget>]),
    client: IpAddr,
    request: &mut Request<Payload>,
) -> Result<Option<Response<Body>>, RequestRejection> {
    let server = &connection.server;
    let options = target.options.as_deref();
    let routes: Vec<_> = others
        .iter()
        .map(|other| &**other)
        .chain([target])
        .collect();

    for route in &routes {
        policy::check_client(server, rates, route, client)?;
    }

    // Browsers send preflights without credentials.
    if let Some(response) = options.and_then(|options| cors::preflight(options, request)) {
        return Ok(Some(response));
    }

    for route in &routes {
        policy::check_credentials(server, &edge.passwords, route, client, request.headers())
            .await?;
    }
    if let Some(denial) = forward_auth::check(connection, target, &routes, client, request).await {
        return Ok(Some(denial));
    }

    if let Some(to) = options.and_then(|options| options.redirect.as_ref()) {
        let host = host(request).unwrap_or_default();
        let would_loop = || server.failed(&Failure::NoRoute, &ErrorFormat::of(request.headers()));
        let response = redirect::response(to, host, request.uri());
        return Ok(Some(response.unwrap_or_else(would_loop)));
    }
    let stripped = target.strip.as_deref();
    Ok(stripped.and_then(|prefix| redirect::to_slash(prefix, request)))
}

#[cold]
fn reject(
    rejection: RequestRejection,
    target: &RouteTarget,
    format: &ErrorFormat,
    is_http1: bool,
) -> Response<Body> {
    if let Some((_, endpoints)) = &target.live {
        let class = if rejection.status().0 == StatusCode::SERVICE_UNAVAILABLE {
            StatusClass::Unanswered
        } else {
            StatusClass::ClientError
        };
        endpoints.meter("").count(class, Duration::ZERO);
    }

    let is_unfinished = matches!(
        rejection,
        RequestRejection::BodyTimeout | RequestRejection::BrokenBody
    );
    error_response::rejected(rejection, format, is_http1 && is_unfinished)
}

/// Sends the client each `103 Early Hints` of the instance.
fn pass_hints(connection: &Connection, request: &mut Request<Payload>) {
    let (Some(head), Version::HTTP_11) = (&connection.head, request.version()) else {
        return;
    };
    let activity = Arc::clone(head);
    hyper::ext::on_informational(request, move |hints| {
        if hints.status() == StatusCode::EARLY_HINTS {
            let mut headers = hints.headers().clone();
            headers::strip_response(&mut headers);
            activity.hint(&headers);
        }
    });
}

/// Whether a slow client could tie up the instance with this response. SSE streams hold no permit.
fn may_wait_for_client(response: &Response<Body>, head: Option<&ClientStreamState>) -> bool {
    let limit = match head {
        Some(activity) if activity.is_slow.load(Ordering::Relaxed) => 0,
        Some(_) => UNBUFFERED_RESPONSE_MAX.0,
        None => UNBUFFERED_RESPONSE_MAX.1,
    };

    // Responses from peers have no size hint, only `Content-Length`.
    let declared_length = || {
        response
            .headers()
            .get(header::CONTENT_LENGTH)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    };
    let length = response.body().size_hint().exact().or_else(declared_length);
    length.is_none_or(|length| length > limit) && !headers::is_event_stream(response.headers())
}

/// The host as the client wrote it, or `None` if it is invalid. The authority in the request target
/// takes precedence over the `Host` header.
pub(super) fn host(request: &Request<Payload>) -> Option<&str> {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let named = match (hosts.next(), hosts.next()) {
        (Some(host), None) if valid_host(host.as_bytes()) => host.to_str().ok()?,
        (None, None) if request.version() != Version::HTTP_11 => "",
        _ => return None,
    };
    match request.uri().authority().map(Authority::as_str) {
        Some(authority) => valid_host(authority.as_bytes()).then_some(authority),
        None => Some(named),
    }
}

/// Rejects a malformed or ambiguous request. Returns its [`host`].
fn check<'a>(
    request: &'a Request<Payload>,
    head: Option<&ClientStreamState>,
) -> Result<&'a str, RequestRejection> {
    let headers = request.headers();
    // hyper enforces this limit only for HTTP/1.
    if headers.len() > headers::FIELDS_MAX {
        return Err(RequestRejection::TooManyFields);
    }

    // Reject transfer codings other than `chunked`, the only one that hyper decodes. The instance
    // would otherwise receive an encoded body without the header that declares the coding.
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let coding = codings.next();
    let is_chunked = coding.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if (coding.is_some() && !is_chunked) || codings.next().is_some() {
        return Err(RequestRejection::Coding);
    }

    if headers.get_all(header::CONTENT_LENGTH).iter().count() > 1 {
        return Err(RequestRejection::AmbiguousLength);
    }
    if let Some(activity) = head
        && activity.take_head(|head| is_chunked && stream::has_two_lengths(head))
    {
        return Err(RequestRejection::AmbiguousLength);
    }

    if *request.method() == Method::CONNECT {
        return Err(RequestRejection::Connect);
    }
    if pattern::has_traversal(request.uri().path()) {
        return Err(RequestRejection::Path);
    }
    host(request).ok_or(RequestRejection::Host)
}

/// Whether the host is a name or address with an optional port. Anything else could be parsed
/// differently upstream.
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

    let is_valid = if let [b'[', literal @ .., b']'] = address {
        str::from_utf8(literal).is_ok_and(|literal| literal.parse::<Ipv6Addr>().is_ok())
    } else {
        let is_part =
            |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        address.iter().all(is_part) && !address.ends_with(b"..")
    };
    is_valid && port.iter().skip(1).all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_name_or_address_with_optional_port() {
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
        for host in [
            "a:x@evil",
            "a:evil.com",
            "a@b",
            "a b",
            "[::1]:x",
            "a:1:]",
            "[a]",
            "a..",
            "a/b",
        ] {
            assert!(!valid_host(host.as_bytes()), "{host}");
        }
    }
}
