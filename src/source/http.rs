//! The HTTP listener: accepts connections, looks up the route of each request and hands it to the
//! proxy.
//!
//! HTTP/1.0, HTTP/1.1 and HTTP/2 without TLS (prior knowledge) share one port. `GET
//! /.well-known/maelstrom/health` is answered here on any host, before the routes are consulted, so
//! that a load balancer's health check starts no instance: 200, or 503 once the node is draining.
//! Knows nothing of instances; [`super::respond`] turns failures into responses.

mod connection;
mod request;
mod stream;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::connections::Connections;
use crate::proxy::{Ends, Forwarder, Scheme, TrustedProxies};
use crate::router::Table;
use crate::telemetry;
pub use stream::Stream;

/// The path of the health check, which the node itself answers.
pub const HEALTH: &str = "/.well-known/maelstrom/health";

/// The wait after the system refused a connection (no file descriptors, no memory): long enough not
/// to spin, short enough to go unnoticed once the cause is gone.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The most connections that are accepted at shutdown: the system's backlog holds as many
/// (`net.core.somaxconn`).
const BACKLOG_MAX: usize = 4096;

/// Settings of the listener. Each default is explained.
#[derive(Debug, Clone)]
pub struct Options {
    /// The most open connections; more wait in the system's backlog. An idle connection takes about
    /// 20 KiB, so this is 200 MiB.
    pub connections: usize,
    /// From the first to the last byte of a request's head. A head is one packet or a few; 10 s is
    /// for the worst of links.
    pub head_timeout: Duration,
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
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connections: 10_000,
            head_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(75),
            head_max: 64 * 1024,
            streams: 200,
            drain: Duration::from_secs(30),
            linger: Duration::from_secs(1),
            trusted_proxies: TrustedProxies::default(),
            proxy_protocol: false,
        }
    }
}

/// A running listener.
#[derive(Debug)]
pub struct HttpSource {
    server: Arc<Server>,
    task: JoinHandle<()>,
}

impl HttpSource {
    /// Serves until `shutdown`, then drains.
    pub fn serve(
        listener: TcpListener,
        table: Arc<ArcSwap<Table>>,
        forwarder: Arc<Forwarder>,
        options: Options,
        shutdown: CancellationToken,
    ) -> Self {
        let server = Arc::new(Server {
            table,
            forwarder,
            options,
            connections: Connections::new(&shutdown),
            shutdown,
            has_successor: AtomicBool::new(false),
        });
        Self {
            task: telemetry::spawn("http listener", run(Arc::clone(&server), listener)),
            server,
        }
    }

    /// Serves a connection that was accepted elsewhere. It ends and drains like those of the listener;
    /// the caller limits how many there are.
    pub fn serve_stream(&self, stream: impl Stream, ends: Ends) {
        self.server.serve(stream, ends, None);
    }

    /// Prepares the shutdown when another process shares the listening socket and will take over.
    /// From now on each response is the last on its connection, and idle connections are closed.
    /// Returns when the open connections have had the time for that. New connections are accepted
    /// until the shutdown; after it the successor accepts those that wait.
    pub async fn close_connections(&self) {
        self.server.has_successor.store(true, Ordering::Release);
        self.server.connections.close();
        tokio::time::sleep(self.server.options.linger).await;
    }

    /// Waits until the connections have ended that were open when [`HttpSource::close_connections`]
    /// was called, including tunnels.
    pub async fn early_ended(&self) {
        self.server.connections.early_ended().await;
        self.server.until_no_tunnel().await;
    }

    /// Withdraws [`HttpSource::close_connections`]'s announcement of a successor: connections that
    /// wait at the shutdown are accepted here.
    pub fn keep_connections(&self) {
        self.server.has_successor.store(false, Ordering::Release);
    }

    /// Waits until the listener has drained after its shutdown.
    pub async fn drained(&mut self) {
        if self.task.is_finished() {
            return;
        }
        if let Err(error) = (&mut self.task).await {
            tracing::error!(%error, "the HTTP listener failed");
        }
    }
}

#[derive(Debug)]
struct Server {
    table: Arc<ArcSwap<Table>>,
    forwarder: Arc<Forwarder>,
    options: Options,
    /// Cancelled when no more connections are accepted.
    shutdown: CancellationToken,
    connections: Connections,
    /// Whether another process accepts the connections that wait at the shutdown.
    has_successor: AtomicBool,
}

impl Server {
    /// Serves a connection in a task of its own, which holds its place among the open ones.
    fn serve(
        self: &Arc<Self>,
        stream: impl Stream,
        ends: Ends,
        place: Option<OwnedSemaphorePermit>,
    ) {
        let server = Arc::clone(self);
        self.connections.serve("http connection", async move {
            let _place = place;
            connection::serve(&server, stream, ends).await;
        });
    }

    async fn until_no_tunnel(&self) {
        while self.forwarder.tunnels() > 0 {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

async fn run(server: Arc<Server>, listener: TcpListener) {
    let room = Arc::new(Semaphore::new(server.options.connections));
    let take = |stream: TcpStream, client, permit| {
        if let (Ok(local), Ok(())) = (stream.local_addr(), stream.set_nodelay(true)) {
            watch(&stream);
            let scheme = Scheme::Http;
            server.serve(
                stream,
                Ends {
                    client,
                    local,
                    scheme,
                },
                permit,
            );
        }
    };
    loop {
        let accept = async {
            // The semaphore is never closed.
            let permit = Arc::clone(&room).acquire_owned().await.ok();
            (listener.accept().await, permit)
        };
        let Some((accepted, permit)) = server.shutdown.run_until_cancelled(accept).await else {
            break;
        };
        match accepted {
            Ok((stream, peer)) => take(stream, peer, permit),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    if server.has_successor.load(Ordering::Acquire) {
        // Otherwise this process would hold the port while it drains.
        drop(listener);
    } else {
        // The system has already accepted these for us, and would reset them.
        for (stream, peer) in backlog(listener) {
            take(stream, peer, Arc::clone(&room).try_acquire_owned().ok());
        }
    }
    let drained = async {
        server.connections.ended().await;
        server.until_no_tunnel().await;
    };
    if tokio::time::timeout(server.options.drain, drained)
        .await
        .is_err()
    {
        tracing::info!(
            open = server.connections.open(),
            tunnels = server.forwarder.tunnels(),
            "closing connections that did not end in time"
        );
        server.connections.kill();
        server.forwarder.close_tunnels();
        server.connections.ended().await;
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
