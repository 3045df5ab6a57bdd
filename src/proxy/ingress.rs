//! The HTTP listener: accepts connections, looks up the route of each request and hands it to the
//! proxy.
//!
//! HTTP/1.0, HTTP/1.1 and HTTP/2 share one port, and with TLS another one. `GET
//! /.well-known/maelstrom/health` is answered here on any host, before the routes are consulted, so
//! that a load balancer's health check starts no instance: 200, or 503 once the node is draining.
//! Knows nothing of instances; [`super::ingress::error_response`] turns failures into responses.

mod access_log;
mod buffers;
mod connection;
pub mod error_response;
pub mod log_sink;
mod policy;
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
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::base::connections::{self, Client, Connections, Limits, Seat, Seats, Usage};
use crate::base::id::ComponentName;
use crate::model::failure::Failure;
use crate::proxy::components::Components;
use crate::proxy::ingress::log_sink::LogSink;
use crate::proxy::router::{Table, Target};
use crate::proxy::{Body, Ends, Forwarder, Scheme, TrustedProxies};
use buffers::Buffers;
use error_response::ErrorFormat;
use policy::Rates;
pub use stream::Stream;
pub use tls::{CHALLENGE, Keys, Tls};

/// The path of the health check, which the node itself answers.
pub const HEALTH: &str = "/.well-known/maelstrom/health";

/// The most connections that are accepted at shutdown: the system's backlog holds as many
/// (`net.core.somaxconn`).
const BACKLOG_MAX: usize = 4096;

/// Settings of the listener. Each default is explained.
#[derive(Debug, Clone)]
pub struct Options {
    /// The most open connections; another one takes the place of an idle one. An idle connection takes about
    /// 20 KiB, so this is 200 MiB.
    pub connections: usize,
    /// From the first to the last byte of a request's head. A head is one packet or a few; 10 s is
    /// for the worst of links.
    pub head_timeout: Duration,
    /// Between two reads of a body that is buffered, as `client_body_timeout` in nginx.
    pub body_timeout: Duration,
    /// Where bodies are buffered; by default in the folder for temporary files.
    pub buffer_folder: Option<Arc<Path>>,
    /// The most bytes there.
    pub buffer_max: u64,
    /// How long a connection may be idle. Longer than the usual 60 s of a load balancer in front:
    /// the side that closes first may cut off a request.
    pub idle_timeout: Duration,
    /// The longest head of a request in bytes. Twice the largest default of common servers (Jetty
    /// and Node.js 8 to 16 KiB, nginx 32 KiB): what they accept must be accepted here.
    pub head_max: usize,
    /// HTTP/2 streams per connection; a usual value (nginx 128, h2 in Go 250).
    pub streams: u32,
    /// How long requests and upgraded connections may go on after the shutdown began.
    pub drain: Duration,
    /// How long an idle connection stays open after the shutdown began. If a request arrives in
    /// that time, its response announces the end of the connection. Closing at once would cut off
    /// requests that are on their way. A round trip around the world takes a third of a second, and
    /// busy clients use each of their connections within one second.
    pub linger: Duration,
    /// The proxies whose forwarding headers are believed.
    pub trusted_proxies: TrustedProxies,
    /// Whether connections of trusted proxies may begin with a PROXY protocol header, version 1 or
    /// 2.
    pub proxy_protocol: bool,
    /// Takes the lines of access logs, and the reasons of failures and limits.
    pub logs: Option<Arc<dyn LogSink>>,
    /// Has the settings with the logins of sources.
    pub settings: Option<Arc<dyn Components>>,
    /// For [`Port::Https`].
    pub tls: Option<Arc<Tls>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connections: 10_000,
            head_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            buffer_folder: None,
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
            tls: None,
        }
    }
}

/// What a listening socket is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Http,
    Https,
    /// As `Http`, but hosts that have a certificate are redirected to https.
    Redirect,
}

/// A running listener.
#[derive(Debug)]
pub struct HttpSource {
    shared: Arc<Server>,
    /// Stops and drains it.
    pub server: connections::Server,
}

impl HttpSource {
    /// Serves until `shutdown`, then drains.
    pub fn serve(
        listeners: Vec<(Port, TcpListener)>,
        table: Arc<ArcSwap<Table>>,
        forwarder: Arc<Forwarder>,
        options: Options,
        shutdown: CancellationToken,
    ) -> Self {
        let limits = Limits {
            name: "HTTP listener",
            connections: Seats::room(options.connections),
            linger: options.linger,
            drain: options.drain,
        };
        let connections = Connections::new(limits, shutdown);
        let shared = Arc::new(Server {
            routes: Routes::Table(table),
            edge: Some(Edge {
                seats: Seats::new(options.connections),
                buffers: Buffers::new(&options),
                rates: Rates::default(),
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
    pub fn serve_stream(&self, stream: impl Stream, ends: Ends) {
        let server = Arc::clone(&self.shared);
        let connection = async move { connection::serve(&server, stream, ends, Port::Http).await };
        self.shared.connections.serve(connection);
    }
}

/// The requests that one component sends to another one.
#[derive(Debug)]
pub struct Call {
    pub caller: ComponentName,
    pub callee: ComponentName,
    pub components: Arc<dyn Components>,
}

impl Call {
    /// Serves a connection of the caller, which ends when `connections` must. All its requests go to the
    /// callee, whatever host they name.
    pub async fn serve(
        self,
        stream: TcpStream,
        ends: Ends,
        forwarder: Arc<Forwarder>,
        options: Options,
        connections: Arc<Connections>,
    ) {
        let server = Arc::new(Server {
            routes: Routes::Call(self),
            edge: None,
            forwarder,
            options,
            connections,
        });
        connection::serve(&server, stream, ends, Port::Http).await;
    }
}

/// What decides which component gets a request.
#[derive(Debug)]
enum Routes {
    Table(Arc<ArcSwap<Table>>),
    Call(Call),
}

impl Routes {
    fn lookup(&self, host: &str, path: &str) -> Option<Arc<Target>> {
        match self {
            Self::Table(table) => table.load().lookup(host, path).map(Arc::clone),
            Self::Call(call) => Some(Arc::new(Target {
                component: call.callee.clone(),
                live: call.components.live(&call.callee),
                strip: None,
                port: None,
                source: None,
                guards: None,
            })),
        }
    }

    /// As [`Table::guarded_alike`].
    fn guarded_alike(&self, host: &str, path: &str) -> Vec<Arc<Target>> {
        match self {
            Self::Table(table) => table.load().guarded_alike(host, path),
            Self::Call(_) => Vec::new(),
        }
    }
}

#[derive(Debug)]
struct Server {
    routes: Routes,
    /// `None` for the calls of a component, which pass as on a Docker network.
    edge: Option<Edge>,
    forwarder: Arc<Forwarder>,
    options: Options,
    connections: Arc<Connections>,
}

/// What keeps the clients from outside from harming each other.
#[derive(Debug)]
struct Edge {
    seats: Arc<Seats>,
    buffers: Buffers,
    rates: Rates,
}

impl Server {
    fn seat(&self, address: IpAddr, usage: &Arc<Usage>) -> Option<Seat> {
        let is_proxy = self.options.trusted_proxies.contains(address);
        let seat = self
            .edge
            .as_ref()?
            .seats
            .take(address.into(), is_proxy, usage);
        if let Some(client) = seat.displaced {
            self.limited(client, "has the most connections, and the node is at its limit; its idlest ones are closed");
        }
        Some(seat)
    }

    fn limited(&self, client: Client, what: &'static str) {
        if let Some(logs) = &self.options.logs {
            logs.limited(client, what);
        }
    }

    /// The reason may name paths, settings and nodes. So a client from outside gets only an ID for it.
    #[cold]
    fn failed(&self, failure: &Failure, format: &ErrorFormat) -> Response<Body> {
        tracing::debug!(%failure, "a request failed before a component answered it");
        let logs = self.options.logs.as_ref();
        error_response::failed(failure, format, |component, reason| {
            match (&self.edge, logs) {
                (None, _) => error_response::Shown::Reason(reason),
                (Some(_), logs) => {
                    error_response::Shown::Id(logs.and_then(|logs| logs.failed(component, reason)))
                }
            }
        })
    }
}

async fn run(server: Arc<Server>, listeners: Vec<(Port, TcpListener)>) {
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

async fn accept(server: &Arc<Server>, port: Port, listener: TcpListener) {
    let serve = |(stream, client)| serve_tcp(Arc::clone(server), stream, client, port);
    let connections = &server.connections;
    connections.accept(|| listener.accept(), serve).await;
    // A successor accepts the others. Without one, the system has accepted them for us and would reset them.
    if !connections.has_successor() {
        for accepted in backlog(listener) {
            connections.serve(serve(accepted));
        }
    }
}

async fn serve_tcp(server: Arc<Server>, stream: TcpStream, client: SocketAddr, port: Port) {
    if let (Ok(local), Ok(())) = (stream.local_addr(), stream.set_nodelay(true)) {
        watch(&stream);
        // A socket on `[::]` gives IPv4 addresses in the form of IPv6.
        let plain = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
        let ends = Ends {
            client: plain(client),
            local: plain(local),
            scheme: if port == Port::Https {
                Scheme::Https
            } else {
                Scheme::Http
            },
        };
        connection::serve(&server, stream, ends, port).await;
    }
}

/// The connections that wait to be accepted. Closes the listener.
fn backlog(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    // Not through tokio, which may not have been notified of them yet.
    let Ok(listener) = listener.into_std() else {
        return Vec::new();
    };
    let accepted = std::iter::from_fn(|| listener.accept().ok());
    let usable = |(stream, peer): (std::net::TcpStream, SocketAddr)| {
        stream.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(stream).ok()?, peer))
    };
    accepted.take(BACKLOG_MAX).filter_map(usable).collect()
}

/// A connection is closed if its client acknowledges or reads nothing for this long, as in nginx
/// (`send_timeout`).
const STALLED: Duration = Duration::from_secs(60);

/// Detects clients that are gone without closing the connection or that read nothing: they must not
/// hold a permit forever.
fn watch(stream: &TcpStream) {
    use rustix::net::sockopt;
    // Ignore options that the system does not support; requests are served without them.
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, STALLED);
    let _ = sockopt::set_tcp_user_timeout(
        stream,
        u32::try_from(STALLED.as_millis()).unwrap_or(u32::MAX),
    );
}
