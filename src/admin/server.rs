//! HTTP server that serves a given router on listening sockets.
//!
//! Handlers use the extractors [`Name`], [`Query`], [`LimitedBody`], [`JsonBody`], [`StreamPermit`],
//! [`Upgrade`] and [`crate::api::VersionPrecondition`].

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use http::header::{ALLOW, CACHE_CONTROL, CONNECTION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use maelstrom_io::connections::{
    Admission, Admitted, ClientKey, ConnectionSlots, Connections, DescriptorClass, Limits,
    SLOT_BYTES, Server, proxied_connections_max,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::api::{ApiError, ErrorCode};
use crate::origin_check;

mod query;
mod remote;
mod request;
mod response;
mod streaming;
mod upgrade;

pub use query::Query;
pub use remote::{ConnectionInfo, Origin};
pub use request::{JsonBody, LimitedBody, Name};
pub use response::{Json, etag};
pub use streaming::{StreamOwner, StreamPermit};
pub use upgrade::{PendingUpgrade, Upgrade};

use remote::AbortableStream;
use streaming::StreamLimit;

/// Timeout from request head to response head, including reading the request body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for reading a request head, which is also the keep-alive idle timeout.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);

/// Connection limit per socket. Over TCP, a new connection evicts an idle one; otherwise it waits
/// in the listen backlog. Enough that a hundred hostile addresses each hold more than a client needs.
const CONNECTIONS_MAX: usize = 1024;

/// The connections to the admin API that are allowed however low the limit on open files is.
const CONNECTIONS_MIN: usize = 64;

/// Limit on a connection's read buffer, and so on a request head, in bytes.
const BUFFER_MAX: usize = 64 << 10;

/// Limit on all request bodies that are being read into memory, in bytes.
const BODIES_MAX: usize = 128 << 20;

/// Limit on concurrent long-running requests: `invoke`, `exec`, port forwarding, and log and event
/// streams. Leaves at least a quarter of the connections for troubleshooting.
const MAX_STREAMS: usize = CONNECTIONS_MIN / 4 * 3;

/// Server configuration.
#[derive(Debug, Clone)]
pub struct Options {
    limits: Limits,
    /// Whether remote clients are allowed.
    is_public: bool,
    /// TLS configuration for TCP connections.
    tls: Option<Arc<rustls::ServerConfig>>,
}

impl Options {
    /// Options for the admin API. The drain timeout is short because requests take milliseconds;
    /// only an `invoke` may be cut off.
    pub fn admin(tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        Self {
            limits: Limits {
                name: "admin API",
                connections: (proxied_connections_max() / 4)
                    .clamp(CONNECTIONS_MIN, CONNECTIONS_MAX),
                linger: Duration::from_millis(100),
                drain: Duration::from_secs(5),
            },
            is_public: false,
            tls,
        }
    }

    /// Options for a network-facing API with long-running requests. Remote clients are allowed, so
    /// use this only for APIs that can invoke no components other than those explicitly exposed
    /// through them.
    #[must_use]
    pub const fn public(name: &'static str, drain: Duration) -> Self {
        Self {
            limits: Limits {
                name,
                connections: CONNECTIONS_MAX,
                // Keep idle connections open during shutdown for as long as the HTTP proxy does.
                linger: Duration::from_secs(1),
                drain,
            },
            is_public: true,
            tls: None,
        }
    }
}

/// Serves until `stop`, then closes the sockets, ends log streams, and finishes running requests within
/// the drain timeout.
pub fn serve(
    tcp: Option<TcpListener>,
    unix: Option<UnixListener>,
    router: Router,
    options: Options,
    stop: CancellationToken,
) -> Server {
    let limits = Limits {
        connections: ConnectionSlots::accept_limit(options.limits.connections),
        ..options.limits
    };
    let connections = Connections::new(limits, stop.clone());
    let shared = ServerContext {
        admission: admission(options.limits.name, options.limits.connections),
        options,
        router: router.layer(Extension(StreamLimit::new(stop))),
        connections: Arc::clone(&connections),
    };
    Server::spawn(connections, run(Arc::new(shared), tcp, unix))
}

/// Creates the client limits of a server.
pub fn admission(server: &'static str, connections: usize) -> Arc<Admission> {
    let log = move |client: ClientKey, what| tracing::debug!(server, "client {client} {what}");
    Admission::new(connections, BODIES_MAX / SLOT_BYTES, log)
}

/// Serves one connection of `client` with [`Options::public`]. The connection closes when
/// `connections` shuts down.
pub async fn serve_public(
    stream: TcpStream,
    client: ClientKey,
    router: Router,
    admission: Arc<Admission>,
    connections: Arc<Connections>,
) {
    let admitted = admission.admit(client, false, &Arc::default());
    let shared = ServerContext {
        options: Options::public("API", Duration::ZERO),
        router,
        admission,
        connections,
    };
    tcp_connection(Arc::new(shared), stream, admitted).await;
}

async fn run(shared: Arc<ServerContext>, tcp: Option<TcpListener>, unix: Option<UnixListener>) {
    // Close each listener on shutdown, without waiting for its requests to drain.
    let tcp = async {
        if let Some(tcp) = tcp {
            let serve = |(stream, peer): (TcpStream, SocketAddr)| {
                // Disable Nagle's algorithm: terminals send single keystrokes.
                let _ = stream.set_nodelay(true);
                // All local users share the loopback address, so treat it as a proxy address, whose
                // active requests are never evicted.
                let is_proxy = peer.ip().to_canonical().is_loopback();
                let admitted = shared
                    .admission
                    .admit(peer.ip().into(), is_proxy, &Arc::default());
                tcp_connection(Arc::clone(&shared), stream, admitted)
            };
            let class = if shared.options.is_public {
                DescriptorClass::Client
            } else {
                DescriptorClass::Admin
            };
            shared
                .connections
                .accept(|| class.accept(&tcp), serve)
                .await;
        }
    };
    let unix = async {
        if let Some(unix) = unix {
            let serve = |(stream, _): (UnixStream, _)| {
                let origin = Origin::Socket(stream.peer_cred().ok().map(|peer| peer.uid()));
                connection(Arc::clone(&shared), stream, origin, None)
            };
            shared.connections.accept(|| unix.accept(), serve).await;
        }
    };

    tokio::join!(tcp, unix);
    shared.connections.drain(async {}).await;
}

#[derive(Debug)]
struct ServerContext {
    options: Options,
    router: Router,
    admission: Arc<Admission>,
    connections: Arc<Connections>,
}

/// Serves a connection until it closes or is evicted.
async fn tcp_connection(shared: Arc<ServerContext>, stream: TcpStream, admitted: Admitted) {
    let activity = Arc::clone(&admitted.activity);
    let served = handshake_and_serve(shared, stream, Arc::new(admitted));
    activity.unless_closed(pin!(served)).await;
}

async fn handshake_and_serve(
    shared: Arc<ServerContext>,
    stream: TcpStream,
    admitted: Arc<Admitted>,
) {
    let (Ok(peer), Ok(local)) = (stream.peer_addr(), stream.local_addr()) else {
        return;
    };

    let Some(tls) = shared.options.tls.clone() else {
        return connection(shared, stream, Origin::Tcp { peer, local }, Some(admitted)).await;
    };

    let handshake = tokio::time::timeout(
        HEAD_TIMEOUT,
        tokio_rustls::TlsAcceptor::from(tls).accept(stream),
    );
    if let Some(Ok(Ok(stream))) = shared
        .connections
        .closing()
        .run_until_cancelled(handshake)
        .await
    {
        connection(shared, stream, Origin::Tls(peer), Some(admitted)).await;
    }
}

/// `admitted` is `None` for the Unix socket, which only administrators can open.
async fn connection<S>(
    shared: Arc<ServerContext>,
    stream: S,
    origin: Origin,
    admitted: Option<Arc<Admitted>>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let router = TowerToHyperService::new(shared.router.clone());
    let remote = ConnectionInfo {
        origin,
        end: CancellationToken::new(),
    };
    let stream = AbortableStream::new(stream, &remote.end);
    let is_public = shared.options.is_public || matches!(origin, Origin::Tls(_));

    let service = service_fn(|mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(remote.clone());
        let active = admitted.as_ref().map(|admitted| {
            request.extensions_mut().insert(Arc::downgrade(admitted));
            admitted.activity.begin()
        });
        let outcome = handle_request(request, router.clone(), is_public);
        async {
            let mut response = outcome.await;
            let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            if shared.connections.closing().is_cancelled() && !is_upgraded {
                let headers = response.headers_mut();
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }

            // Capture the activity guard in this closure, so that the request counts as active
            // until the response body is dropped.
            let keep = move |error| {
                let _ = &active;
                error
            };
            Ok::<_, Infallible>(response.map(|body| body.map_err(keep)))
        }
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_MAX);
    let serving = http.serve_connection(TokioIo::new(stream), service);
    let mut serving = pin!(serving.with_upgrades());

    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        () = shared.connections.lingered() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };

    if let Err(error) = ended {
        tracing::debug!(%error, "{} connection closed with an error", shared.options.limits.name);
    }
}

/// Handles a request, converting errors to responses. Not a middleware, because the router sets the
/// `Allow` header after all middleware has run.
async fn handle_request(
    request: http::Request<Incoming>,
    router: TowerToHyperService<Router>,
    is_public: bool,
) -> Response {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let checked = if is_public {
        origin_check::check_public(&method, request.headers())
    } else {
        origin_check::check(request.headers())
    };

    let mut response = match checked {
        Err(rejection) => rejection.into_response(),
        Ok(()) => {
            let Ok(response) = router.call(request).await;
            response
        }
    };
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response = wrong_method(&method, &path, response.headers().get(ALLOW));
    }

    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Prevent browsers from sniffing log or error text as HTML.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn wrong_method(method: &Method, path: &str, allowed: Option<&HeaderValue>) -> Response {
    let allowed = allowed
        .and_then(|allowed| allowed.to_str().ok())
        .unwrap_or_default()
        .replace(',', ", ");
    let message = format!("method {method} is not allowed for {path}; use {allowed}");
    let rejection = ApiError::new(ErrorCode::MethodNotAllowed, message);
    ([(ALLOW, allowed)], rejection).into_response()
}

/// Middleware that fails a request if no response head is produced within 30 s.
pub async fn deadline(request: Request, next: Next) -> Result<Response, ApiError> {
    let outcome = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    outcome.map_err(|_| {
        let message = format!("the request timed out after {REQUEST_TIMEOUT:?}");
        ApiError::new(ErrorCode::Timeout, message)
    })
}
