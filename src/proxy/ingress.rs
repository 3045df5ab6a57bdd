//! HTTP ingress: accepts connections, routes each request and passes it to the proxy.
//!
//! HTTP/1.0, HTTP/1.1 and HTTP/2 share one plaintext port and one TLS port.
//! `GET /.well-known/maelstrom/health` is handled for any host before routing, so load balancer
//! health checks start no instance. It returns 200, or 503 while the node is draining.
//! [`super::ingress::error_response`] converts failures to responses.

mod access_log;
mod buffers;
mod compression;
mod connection;
mod cors;
mod enqueue;
mod error_page;
pub(crate) mod error_response;
mod forward_auth;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod htpasswd;
pub mod log_sink;
pub mod login_file;
pub(crate) mod meter;
mod policy;
mod redirect;
mod request;
mod spool;
mod stream;
mod tls;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use http::Response;
use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_io::connections::{
    self, Admission, Admitted, ClientKey, ConnectionActivity, ConnectionSlots, Connections,
    DescriptorClass, Limits,
};
use maelstrom_io::workers::WorkerStream;
use maelstrom_model::failure::Failure;
use maelstrom_router::{RouteTarget, Table};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::components::ComponentLookup;
use crate::deferred::Enqueue;
use crate::ingress::log_sink::LogSink;
use crate::{Body, ConnectionInfo, Forwarder, Scheme, TrustedProxies};
use buffers::BodyBuffers;
use error_response::ErrorFormat;
use policy::RateLimiter;
pub use stream::Stream;
pub use tls::{CHALLENGE, Tls, TlsKeys};

/// Path of the node's own health endpoint.
pub const HEALTH: &str = "/.well-known/maelstrom/health";

/// The response to `?tag` at [`HEALTH`], by which `maelctl doctor` recognizes a node.
pub fn node_tag(node: NodeId) -> String {
    format!("{:08x}\n", hash64(&node.0.to_le_bytes()) >> 32)
}

/// Maximum connections accepted from the backlog at shutdown, matching `net.core.somaxconn`.
const BACKLOG_MAX: usize = 4096;

/// HTTP listener options.
#[derive(Debug, Clone)]
pub struct Options {
    /// Maximum open connections. At the limit, a new connection evicts an idle one. At about 20 KiB
    /// per idle connection, the default takes 200 MiB.
    pub connections: usize,
    /// Slots of about 20 KiB each for HTTP/2 streams, large request heads and unread bodies. At the
    /// limit, the client with the most loses a connection.
    pub request_slots: usize,
    /// Timeout for reading a request head, from its first byte. A head is a few packets at most; 10
    /// s allows for very slow links.
    pub head_timeout: Duration,
    /// Timeout between reads of a buffered body, like nginx's `client_body_timeout`.
    pub body_timeout: Duration,
    /// Directory for buffered bodies; defaults to the system's temporary directory.
    pub buffer_dir: Option<Arc<Path>>,
    /// Disk budget for buffered bodies, in bytes.
    pub buffer_max: u64,
    /// Connection idle timeout. Longer than a load balancer's usual 60 s, because closing first
    /// could race with its next request.
    pub idle_timeout: Duration,
    /// Maximum request head size in bytes. Twice the largest default of common servers (Jetty and
    /// Node.js 8 to 16 KiB, nginx 32 KiB), so that anything they accept passes.
    pub head_max: usize,
    /// HTTP/2 streams per connection; a usual value (nginx 128, h2 in Go 250).
    pub streams: u32,
    /// Drain timeout for requests and upgraded connections at shutdown.
    pub drain: Duration,
    /// Time idle connections stay open after shutdown begins, so that requests in transit are not
    /// lost. Their responses announce the close. A global round trip takes a third of a second, and
    /// busy clients reuse each connection within a second.
    pub linger: Duration,
    /// Proxies whose forwarding headers are trusted.
    pub trusted_proxies: TrustedProxies,
    /// Whether connections of trusted proxies may begin with a PROXY protocol header, version 1 or
    /// 2.
    pub proxy_protocol: bool,
    /// Sink for access logs, failure reasons and limit events.
    pub logs: Option<Arc<dyn LogSink>>,
    /// Lookup for the credentials and forward auth components of event sources.
    pub settings: Option<Arc<dyn ComponentLookup>>,
    /// Receives the requests of asynchronous routes.
    pub queue: Option<Arc<dyn Enqueue>>,
    /// TLS configuration for [`ListenerRole::Https`].
    pub tls: Option<Arc<Tls>>,
    /// The local node, for [`node_tag`].
    pub node: Option<NodeId>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connections: 10_000,
            request_slots: 12_000,
            head_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            buffer_dir: None,
            buffer_max: 4 << 30,
            idle_timeout: Duration::from_secs(75),
            head_max: 64 * 1024,
            streams: 200,
            drain: Duration::from_secs(30),
            linger: Duration::from_secs(1),
            trusted_proxies: TrustedProxies::default(),
            proxy_protocol: false,
            logs: None,
            settings: None,
            queue: None,
            tls: None,
            node: None,
        }
    }
}

impl Options {
    /// Creates the client limits of a server with these options.
    pub fn admission(&self) -> Arc<Admission> {
        let logs = self.logs.clone();
        Admission::new(self.connections, self.request_slots, move |client, what| {
            if let Some(logs) = &logs {
                logs.limited(client, what);
            }
        })
    }
}

/// The role of a listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerRole {
    /// Redirects the hosts that have a certificate to https, unless the client seems to be a proxy.
    Http,
    Https,
    /// As `Http`, but redirects a proxy too, unless it is trusted and has terminated TLS.
    Redirect,
}

/// A running HTTP listener.
#[derive(Debug)]
pub struct HttpSource {
    shared: Arc<Server>,
    /// Handle for stopping and draining the listener.
    pub server: connections::Server,
}

impl HttpSource {
    /// Serves until `shutdown`, then drains.
    pub fn serve(
        listeners: Vec<(ListenerRole, TcpListener)>,
        table: Arc<ArcSwap<Table>>,
        forwarder: Arc<Forwarder>,
        options: Options,
        shutdown: CancellationToken,
    ) -> Self {
        let limits = Limits {
            name: "HTTP listener",
            connections: ConnectionSlots::accept_limit(options.connections),
            linger: options.linger,
            drain: options.drain,
        };
        let connections = Connections::data_plane(limits, shutdown);

        let shared = Arc::new(Server {
            routes: Routes::Table(table),
            admission: options.admission(),
            edge: Some(ClientLimits {
                buffers: BodyBuffers::new(&options),
                rates: RateLimiter::default(),
                passwords: htpasswd::Verifier::default(),
                compressor: compression::Compressor::default(),
            }),
            forwarder,
            options,
            connections: Arc::clone(&connections),
        });

        let server = connections::Server::spawn(connections, run(Arc::clone(&shared), listeners));
        Self { shared, server }
    }

    /// Serves a connection that was accepted elsewhere. It ends and drains like those of the listener;
    /// the caller limits how many there are.
    pub fn serve_stream(&self, stream: impl Stream, connection_info: ConnectionInfo) {
        let server = Arc::clone(&self.shared);
        let connection = async move {
            connection::serve(&server, stream, connection_info, ListenerRole::Http).await
        };
        self.shared.connections.serve(connection);
    }
}

/// A service mesh route for HTTP requests from one component to another.
#[derive(Debug)]
pub struct MeshRoute {
    pub caller: ComponentName,
    /// The calling instance.
    pub client: ClientKey,
    pub callee: ComponentName,
    /// The replica that the caller addressed.
    pub instance: Option<InstanceId>,
    /// See [`RouteTarget::is_own_call`].
    pub is_own_call: bool,
    pub components: Arc<dyn ComponentLookup>,
}

impl MeshRoute {
    /// Serves one of the caller's connections, draining with `connections`. All requests go to the
    /// callee, regardless of host.
    pub async fn serve(
        self,
        stream: TcpStream,
        connection_info: ConnectionInfo,
        forwarder: Arc<Forwarder>,
        options: Options,
        admission: Arc<Admission>,
        connections: Arc<Connections>,
    ) {
        let server = Arc::new(Server {
            routes: Routes::Mesh(self),
            admission,
            edge: None,
            forwarder,
            options,
            connections,
        });
        let stream = WorkerStream::new(stream);
        connection::serve(&server, stream, connection_info, ListenerRole::Http).await;
    }
}

/// The routing strategy of a server.
#[derive(Debug)]
enum Routes {
    Table(Arc<ArcSwap<Table>>),
    Mesh(MeshRoute),
}

impl Routes {
    fn lookup(
        &self,
        client: IpAddr,
        method: &str,
        host: &str,
        path: &str,
    ) -> Option<Arc<RouteTarget>> {
        match self {
            Self::Table(table) => table
                .load()
                .lookup(method, host, path)
                .filter(|target| target.is_visible_to(client))
                .map(Arc::clone),
            Self::Mesh(call) => Some(Arc::new(RouteTarget {
                is_own_call: call.is_own_call,
                ..RouteTarget::direct(call.callee.clone(), call.components.live(&call.callee))
            })),
        }
    }

    fn has_exact_route(&self, host: &str, path: &str) -> bool {
        matches!(self, Self::Table(table) if table.load().has_exact_route(host, path))
    }
}

#[derive(Debug)]
struct Server {
    routes: Routes,
    admission: Arc<Admission>,
    /// `None` for service mesh calls, to which no route's policy applies.
    edge: Option<ClientLimits>,
    forwarder: Arc<Forwarder>,
    options: Options,
    connections: Arc<Connections>,
}

/// Limits that isolate external clients from each other.
#[derive(Debug)]
struct ClientLimits {
    buffers: BodyBuffers,
    rates: RateLimiter,
    passwords: htpasswd::Verifier,
    compressor: compression::Compressor,
}

impl Server {
    /// Whether a peer is a trusted proxy. An instance is not, although it has a loopback address.
    fn is_proxy(&self, address: IpAddr) -> bool {
        matches!(self.routes, Routes::Table(_)) && self.options.trusted_proxies.contains(address)
    }

    fn admit(&self, address: IpAddr, usage: &Arc<ConnectionActivity>) -> Admitted {
        let client = match &self.routes {
            Routes::Table(_) => address.into(),
            Routes::Mesh(call) => call.client,
        };
        self.admission.admit(client, self.is_proxy(address), usage)
    }

    fn limited(&self, client: ClientKey, what: &'static str) {
        if let Some(logs) = &self.options.logs {
            logs.limited(client, what);
        }
    }

    /// Builds an error response. External clients get only an error ID, because the reason may
    /// reveal paths, settings and nodes.
    #[cold]
    fn failed(&self, failure: &Failure, format: &ErrorFormat) -> Response<Body> {
        // On a route, only a probe finds its project asleep.
        if failure.is_healthy_sleep() && *failure != Failure::Waking && self.edge.is_some() {
            return error_response::text("asleep\n".to_owned());
        }

        tracing::debug!(%failure, "a request failed before a component responded");
        let logs = self.options.logs.as_ref();
        error_response::failed(failure, format, |component, reason| {
            match (&self.edge, logs) {
                (None, _) => error_response::ErrorDisclosure::Reason(reason),
                (Some(_), logs) => error_response::ErrorDisclosure::Id(
                    logs.and_then(|logs| logs.failed(component, reason)),
                ),
            }
        })
    }
}

async fn run(server: Arc<Server>, listeners: Vec<(ListenerRole, TcpListener)>) {
    let connections = &server.connections;
    let accepting = listeners
        .into_iter()
        .map(|(port, listener)| accept(&server, port, listener));
    let served = async {
        join_all(accepting).await;
        if !connections.drain(server.forwarder.tunnels_ended()).await {
            server.forwarder.close_tunnels();
        }
    };

    let Some(edge) = &server.edge else { return };
    tokio::select! {
        () = served => {}
        () = edge.buffers.run() => {}
    }
}

async fn accept(server: &Arc<Server>, port: ListenerRole, listener: TcpListener) {
    let serve = |(stream, client)| serve_tcp(Arc::clone(server), stream, client, port);
    let connections = &server.connections;
    let next = || DescriptorClass::Client.accept(&listener);
    connections.accept(next, serve).await;

    // During an upgrade, the new daemon process inherits the listen backlog. Otherwise serve the
    // queued connections now, because closing the listener would reset them.
    if !connections.has_successor() {
        for accepted in backlog(listener) {
            connections.serve(serve(accepted));
        }
    }
}

async fn serve_tcp(server: Arc<Server>, stream: TcpStream, client: SocketAddr, port: ListenerRole) {
    if let (Ok(local), Ok(())) = (stream.local_addr(), stream.set_nodelay(true)) {
        watch(&stream);
        // Convert to plain IPv4 the IPv4-mapped addresses that a socket on `[::]` reports.
        let plain = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
        let connection_info = ConnectionInfo {
            client: plain(client),
            local: plain(local),
            scheme: if port == ListenerRole::Https {
                Scheme::Https
            } else {
                Scheme::Http
            },
        };
        connection::serve(&server, WorkerStream::new(stream), connection_info, port).await;
    }
}

/// Accepts the connections in the backlog, then closes the listener.
fn backlog(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    // Bypass tokio, whose readiness state may be stale.
    let Ok(listener) = listener.into_std() else {
        return Vec::new();
    };

    let accepted = std::iter::from_fn(|| listener.accept().ok());
    let usable = |(stream, peer): (std::net::TcpStream, SocketAddr)| {
        let stream = DescriptorClass::Client.admit(stream).ok()?;
        stream.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(stream).ok()?, peer))
    };
    accepted.take(BACKLOG_MAX).filter_map(usable).collect()
}

/// A connection is closed if its client acknowledges or reads nothing for this long, as in nginx
/// (`send_timeout`).
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Enables TCP keepalive and a user timeout, so that dead or non-reading clients cannot hold a
/// permit forever.
fn watch(stream: &TcpStream) {
    use rustix::net::sockopt;
    // Ignore options that the system does not support; requests are served without them.
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, SEND_TIMEOUT);
    let _ = sockopt::set_tcp_user_timeout(
        stream,
        u32::try_from(SEND_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
    );
}
