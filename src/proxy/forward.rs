//! Forwards one request: acquires a permit and a connection, sends the request and retries where
//! safe. The response holds the permit and connection until its last byte.

mod attempt;
mod connect;
mod connection;
mod exchange;
mod invocation;
mod orphan;
mod response;
mod sender;
mod serve;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::header::HeaderValue;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Response, Uri, Version, request};
use http_body::Body as _;
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Mono;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Failure;
use maelstrom_placement::dispatch::{DispatchScope, DispatchState};
use maelstrom_router::{RouteTarget, pattern};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admission::{Admission, Purpose};
use crate::affinity::StickySession;
use crate::body::{Body, Payload};
use crate::components::LiveComponent;
use crate::deliver::DeliveryOutcome;
use crate::headers::{self, ForwardingInfo};
use crate::hop::PeerStreamOpener;
use crate::origin::{Origin, TrustedProxies};
use crate::outcome::{self, RequestOutcome};
use crate::pool::Pool;
use crate::tcp::TcpConnections;
use crate::upgrade::Tunnels;
use crate::upstream_tls;
pub(crate) use connect::AcceptedConnection;
pub use connect::UpstreamConnection;
pub(crate) use invocation::Invocation;
use response::UpstreamResponse;
pub use serve::StreamHandoff;

/// Minimum sweep interval, which prevents a busy loop with very short timeouts.
const SWEEP_MIN: Duration = Duration::from_millis(10);

/// Poll interval while waiting for upgraded connections to close at shutdown.
const TUNNEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Options for upstream connections to instances.
#[derive(Debug, Clone)]
pub struct Options {
    /// TCP connect timeout. Instances are local, so connecting takes microseconds; two seconds
    /// cover one lost SYN.
    pub connect_timeout: Duration,
    /// Idle timeout of pooled connections. They are closed after one to two such periods.
    pub idle_timeout: Duration,
    /// Maximum idle connections per instance and worker; more are rarely needed outside bursts.
    pub idle_per_instance: usize,
    /// Maximum instances tried per request.
    pub tries: u32,
    /// Delay before a retry that may reach the same instance, allowing time for a health check.
    pub backoff: Duration,
    /// The proxies to skip in `X-Forwarded-For` to find the address of a client.
    pub trusted_proxies: TrustedProxies,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            idle_timeout: Duration::from_secs(1),
            idle_per_instance: 256,
            tries: 3,
            backoff: Duration::from_millis(20),
            trusted_proxies: TrustedProxies::default(),
        }
    }
}

/// Per-phase timings of a request. [`Forwarder::call`] adds them to the response extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// Time spent waiting for a permit across all attempts, including cold starts.
    pub wait: Duration,
    /// Connect time of the last attempt; zero if a pooled connection was reused.
    pub connect: Duration,
    /// Time to first byte of the last attempt, from the start of the request to the response head.
    pub first_byte: Duration,
    /// Number of instances tried.
    pub tries: u32,
    /// The instance that responded.
    pub instance: InstanceId,
}

/// Forwards requests to instances. Shared by all event sources.
#[derive(Debug)]
pub struct Forwarder {
    admission: Arc<dyn Admission>,
    options: Options,
    pool: Pool,
    tunnels: Arc<Tunnels>,
    tcp: TcpConnections,
    /// Whether requests forwarded by peers are rejected because of shutdown.
    is_leaving: AtomicBool,
    /// Peers' requests since the last [`Self::peer_requests_ended`], except for streams.
    peer_requests: parking_lot::Mutex<TaskTracker>,
    peer_event_streams: TaskTracker,
    invocations: TaskTracker,
    peers: Arc<dyn PeerStreamOpener>,
}

impl Forwarder {
    /// Creates a forwarder. Requests that find no free local instance may be forwarded to `peers`.
    /// Connections are opened lazily.
    pub fn new(
        admission: Arc<dyn Admission>,
        peers: Arc<dyn PeerStreamOpener>,
        options: Options,
    ) -> Self {
        let pool = Pool::new(options.idle_per_instance);
        Self {
            admission,
            options,
            pool,
            tunnels: Arc::default(),
            tcp: TcpConnections::default(),
            is_leaving: AtomicBool::new(false),
            peer_requests: parking_lot::Mutex::default(),
            peer_event_streams: TaskTracker::new(),
            invocations: TaskTracker::new(),
            peers,
        }
    }

    /// Returns the admission controller.
    pub fn admission(&self) -> &Arc<dyn Admission> {
        &self.admission
    }

    /// The connections to instances; call [`Pool::forget`] when an instance is gone.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The open TCP connections.
    pub fn tcp(&self) -> &TcpConnections {
        &self.tcp
    }

    /// Starts rejecting requests forwarded by peers, which could not be completed before shutdown.
    pub fn reject_peer_requests(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Waits for the requests that peers forwarded between the previous call and this one. Event
    /// streams and upgraded connections do not count.
    pub async fn peer_requests_ended(&self) {
        let requests = std::mem::take(&mut *self.peer_requests.lock());
        requests.close();
        requests.wait().await;
    }

    /// Waits until no event stream to a peer is open.
    pub async fn peer_event_streams_ended(&self) {
        self.peer_event_streams.close();
        self.peer_event_streams.wait().await;
    }

    /// Waits until no function on this node works on an invocation.
    pub async fn invocations_ended(&self) {
        self.invocations.close();
        self.invocations.wait().await;
    }

    /// The number of open upgraded connections, such as WebSockets.
    pub fn tunnels(&self) -> usize {
        self.tunnels.open()
    }

    /// Waits until no upgraded connection is open.
    pub async fn tunnels_ended(&self) {
        while self.tunnels() > 0 {
            tokio::time::sleep(TUNNEL_POLL_INTERVAL).await;
        }
    }

    /// Closes all current and future upgraded connections.
    pub(crate) fn close_tunnels(&self) {
        self.tunnels.close();
    }

    /// Until `shutdown`, closes idle connections, and long-lived ones that would keep a stopping
    /// instance alive. Run it once per forwarder.
    pub async fn maintain(self: Arc<Self>, shutdown: CancellationToken) {
        let period = self.options.idle_timeout.max(SWEEP_MIN);
        let mut tick = tokio::time::interval(period);
        let mut now = Mono::default();
        while shutdown.run_until_cancelled(tick.tick()).await.is_some() {
            self.pool.sweep();
            now = now.after(period);
            self.tunnels.long_lived.sweep(now);
        }
    }

    /// Forwards a request that came from `origin`. The response's body holds the permit until its
    /// last byte or until it is dropped.
    ///
    /// # Errors
    /// Any reason why the component did not respond, see [`Failure`]. Dropping the future cancels
    /// the request: the connection to the instance is closed and the permit released. Under an
    /// adaptive limit, the permit is held while the request may still be queued in the instance,
    /// and a function's until its invocation is over.
    pub(crate) async fn forward(
        &self,
        target: &RouteTarget,
        request: Request<Payload>,
        origin: &Origin,
    ) -> Result<Response<Body>, Failure> {
        self.run(target, request, origin, None)
            .await
            .map(|(response, _)| response)
    }

    /// Calls a component on behalf of an invocation, a schedule or a queue. `event_headers` are the
    /// `maelstrom-*` headers that describe the event. `limit` is the time until the head of the
    /// response, by default the component's `request_timeout`. [`Timing`] is in the extensions of
    /// the response.
    ///
    /// # Errors
    /// As [`Forwarder::forward`].
    pub async fn call(
        &self,
        target: &RouteTarget,
        request: Request<Payload>,
        event_headers: HeaderMap,
        limit: Option<Duration>,
    ) -> Result<Response<Body>, Failure> {
        let (mut response, timing) = self
            .run(target, request, &Origin::internal(event_headers), limit)
            .await?;
        response.extensions_mut().insert(timing);
        Ok(response)
    }

    async fn run(
        &self,
        target: &RouteTarget,
        mut request: Request<Payload>,
        origin: &Origin,
        limit: Option<Duration>,
    ) -> Result<(Response<Body>, Timing), Failure> {
        let live = live_component(target, origin)?;
        let component = &live.0;

        // Exempt gRPC from the body size limit: streams may have any length, and gRPC servers limit
        // each message instead.
        let is_grpc = request.version() == Version::HTTP_2 && headers::is_grpc(request.headers());
        let max_body = if is_grpc { None } else { component.max_body };
        let too_large = |limit| {
            let component = component.name.clone();
            self.admission.too_large(&component);
            Failure::BodyTooLarge { component, limit }
        };
        if let Some(limit) = max_body
            && !request.body_mut().limit(limit)
        {
            return Err(too_large(limit));
        }

        let on_upgrade = hyper::upgrade::on(&mut request);
        let (mut parts, payload) = request.into_parts();
        let protocol = headers::upgrade(&parts);
        let upgrade = protocol.is_some().then_some(on_upgrade);
        let request_id = self.rewrite_headers(&mut parts, target, component, origin, protocol);
        let mut sticky = StickySession::of(&mut parts, component);
        // A session must not keep its client on a broken instance.
        sticky.instance.take_if(|id| {
            let outliers = live.1.outliers();
            outliers.iter().any(|outlier| outlier.instance == *id)
        });
        address(&mut parts, target.strip.as_deref(), is_grpc);
        if !is_grpc {
            declare_chunked(&mut parts.headers, &payload);
        }

        let request = Request::from_parts(parts, payload);
        let limit = limit.unwrap_or(component.request_timeout);
        let dispatch = &mut dispatch_state(component, origin, &request, &sticky);
        let (mut delivery, mut sender) = self.prepare(live, target.port, limit, &request, dispatch);
        if target.is_own_call {
            delivery.purpose = Purpose::Own;
            delivery.is_own_call = true;
        }

        let is_client_request =
            component.kind == Kind::Service && !is_grpc && !origin.is_internal();
        let tracked = (!origin.is_internal())
            .then(|| RequestOutcome::begin(&*self.admission, &live.1, Some((target, &request))));
        let departure = delivery.departure_guard();
        let outcome = delivery.run(&mut sender, dispatch, request).await;
        departure.end(&outcome);

        let result = match outcome {
            Ok(DeliveryOutcome::Responded(UpstreamResponse::Local(local))) => {
                self.local_response(local, upgrade, request_id)
            }
            Ok(DeliveryOutcome::Responded(UpstreamResponse::Remote(head, rest))) => {
                self.peer_response(head, rest, upgrade, request_id)
            }
            Ok(DeliveryOutcome::Redirect(_)) => {
                unreachable!("external requests are never redirected")
            }
            Err(failure) => Err(match (sender.progress.as_deref(), max_body) {
                (Some(progress), Some(limit)) if progress.is_too_large() => too_large(limit),
                // Attribute the failure to the client, whose body never arrived.
                (Some(progress), _) if progress.is_broken() => {
                    Failure::BrokenBody(component.name.clone())
                }
                _ => failure,
            }),
        };

        match (tracked, &result) {
            (Some(tracked), Ok((response, timing))) => {
                tracked.responded(response.status(), &timing.instance)
            }
            (Some(tracked), Err(failure)) => tracked.failed(failure),
            (None, _) => {}
        }
        let (mut response, timing) = result.inspect_err(|failure| {
            outcome::count_failure(&live.1, failure, limit.saturating_sub(delivery.remaining()));
        })?;

        if is_client_request {
            sticky.mark(&mut response, &timing.instance);
        }
        Ok((response, timing))
    }

    /// Turns the client's headers into those for the instance. Returns the new request ID.
    fn rewrite_headers(
        &self,
        parts: &mut request::Parts,
        target: &RouteTarget,
        component: &Component,
        origin: &Origin,
        upgrade: Option<HeaderValue>,
    ) -> HeaderValue {
        let (request_id, trace) = headers::ids(self.admission.random());
        let info = ForwardingInfo {
            origin,
            component: &component.name,
            request_id,
            upgrade,
        };

        headers::to_instance(parts, &info);
        headers::set_route(parts, target);
        if component.kind == Kind::Function {
            headers::set_client_ip(&mut parts.headers, &self.options.trusted_proxies);
        }
        headers::trace(&mut parts.headers, trace);
        info.request_id
    }
}

/// The target's component, unless it is missing or stopped.
fn live_component<'a>(
    target: &'a RouteTarget,
    origin: &Origin,
) -> Result<&'a LiveComponent, Failure> {
    let Some(live) = &target.live else {
        return Err(Failure::NoComponent(target.component.clone()));
    };
    if live.0.overrides.is_stopped {
        let failure = Failure::Stopped(live.0.name.clone());
        if !origin.is_internal() {
            outcome::record_failure(&live.1, &failure);
            outcome::count_failure(&live.1, &failure, Duration::ZERO);
        }
        return Err(failure);
    }
    Ok(live)
}

/// Sets `Transfer-Encoding: chunked` for a body of unknown length, or hyper's client would drop the
/// body of a GET.
fn declare_chunked(headers: &mut HeaderMap, payload: &Payload) {
    if !payload.is_end_stream() && payload.size_hint().exact().is_none() {
        headers.insert(
            http::header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        );
    }
}

fn dispatch_state(
    component: &Component,
    origin: &Origin,
    request: &Request<Payload>,
    sticky: &StickySession,
) -> DispatchState {
    if origin.is_call() {
        // The service mesh names the replica whose address the caller used.
        let replica = request.extensions().get::<InstanceId>();
        DispatchState::call(component).returning_to(replica.or(sticky.instance.as_ref()).cloned())
    } else {
        DispatchState::new(DispatchScope::Cluster, sticky.instance.clone())
    }
}

/// Rewrites the URI for the instance: origin form over HTTP/1.1, with scheme and authority over
/// HTTP/2.
pub(super) fn address(parts: &mut request::Parts, prefix: Option<&str>, http2: bool) {
    parts.version = if http2 {
        Version::HTTP_2
    } else {
        Version::HTTP_11
    };

    let asterisk = parts.method == Method::OPTIONS && parts.uri.path() == "*";
    let origin_form = parts.uri.authority().is_none() && !asterisk;
    if origin_form && prefix.is_none() && !http2 {
        return;
    }

    let whole = parts
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    let path = match prefix {
        None => Some(whole),
        Some(prefix) => {
            let path = pattern::strip(prefix, whole.path());
            match whole.query() {
                None => PathAndQuery::try_from(path).ok(),
                Some(query) => PathAndQuery::try_from(format!("{path}?{query}")).ok(),
            }
        }
    };

    let mut uri = http::uri::Parts::default();
    uri.path_and_query = path.or_else(|| Some(PathAndQuery::from_static("/")));
    if http2 {
        let host = parts.headers.remove(http::header::HOST);
        let authority = host.and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
        uri.authority = authority.or_else(|| parts.uri.authority().cloned());
        let scheme = if parts.headers.contains_key(upstream_tls::HEADER) {
            http::uri::Scheme::HTTPS
        } else {
            http::uri::Scheme::HTTP
        };
        uri.scheme = uri.authority.is_some().then_some(scheme);
    }

    if let Ok(uri) = Uri::from_parts(uri) {
        parts.uri = uri;
    }
}
