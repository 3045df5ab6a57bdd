//! Client-facing servers: HTTP and TCP ingress, and the Invoke API. They start once the node can
//! serve, and drain the same way on stop and upgrade. The admin API is separate, because it starts
//! earlier and stops later. The service mesh also stops later.

use std::sync::Arc;

use futures_util::future::join_all;
use maelstrom_admin::server as admin;
use maelstrom_io::connections::{Server, proxied_connections_max};
use maelstrom_io::telemetry;
use maelstrom_proxy::ingress::{HttpSource, ListenerRole, Options, Tls};
use maelstrom_registry::access::Caller;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::agent::source_logs::SourceLogs;
use crate::api::Features;
use crate::config::Config;
use crate::error::DaemonError;
use crate::monitor::prometheus;
use crate::network::listeners::{self, Sockets, SourcePorts};
use crate::network::mesh::MeshServer;
use crate::network::tcp;
use crate::pki::tls;
use crate::sources::lambda;

/// The servers' listening sockets. Connections queue until [`start`].
pub(super) struct ServerSockets {
    http: Vec<(ListenerRole, TcpListener)>,
    tls: Option<Arc<Tls>>,
    invoke_api: Option<TcpListener>,
    metrics: Option<TcpListener>,
    sources: SourcePorts,
}

impl ServerSockets {
    /// Opens the listening sockets of all client-facing servers.
    ///
    /// # Errors
    /// An address is in use, or permission to bind it was denied.
    pub(super) async fn open(config: &Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let http = sockets.tcp(listeners::http(config)).await?;
        let redirects = config
            .redirect()
            .is_some_and(|address| address.port() == config.http.port());
        let mut all = vec![(
            if redirects {
                ListenerRole::Redirect
            } else {
                ListenerRole::Http
            },
            http,
        )];

        for (port, listener) in [
            (ListenerRole::Https, listeners::https(config)),
            (ListenerRole::Redirect, listeners::redirect(config)),
        ] {
            all.extend(
                sockets
                    .tcp_if_set(listener)
                    .await?
                    .map(|socket| (port, socket)),
            );
        }

        let tls = config
            .https
            .map(|address| Tls::new(address.port()).map_err(std::io::Error::other));
        Ok(Self {
            http: all,
            tls: tls.transpose().map_err(DaemonError::io("set up TLS"))?,
            sources: sockets.sources.clone(),
            invoke_api: sockets.tcp_if_set(listeners::invoke_api(config)).await?,
            metrics: sockets.tcp_if_set(listeners::metrics(config)).await?,
        })
    }
}

/// Starts the client-facing servers, which run until `stop` is cancelled.
pub(super) fn start(
    config: &Config,
    ports: ServerSockets,
    features: &Features,
    stop: &CancellationToken,
) -> (Servers, MeshServer) {
    let agent = &features.agent;
    let context = &features.agent.context;
    let forwarder = || Arc::clone(&agent.forwarder);
    telemetry::spawn_critical("pool", forwarder().maintain(stop.clone()));

    let options = Options {
        // Evict idle connections before file descriptors run out.
        connections: proxied_connections_max().min(Options::default().connections),
        drain: config.drain_timeout,
        trusted_proxies: config.trusted_proxies.clone(),
        proxy_protocol: config.proxy_protocol,
        logs: Some(SourceLogs::sink(context, &agent.logs)),
        settings: Some(Arc::clone(&context.catalog) as _),
        queue: Some(Arc::clone(&features.sources.event_queue) as _),
        tls: ports.tls.clone(),
        node: Some(context.me.node),
        buffer_dir: Some(config.data_dir.as_path().into()),
        buffer_max: buffer_max(config),
        ..Options::default()
    };
    if let Some(tls) = ports.tls {
        tls::follow(tls, Arc::clone(&context.catalog), stop.clone());
    }

    let table = Arc::clone(&context.catalog.table);
    let http = HttpSource::serve(ports.http, table, forwarder(), options, stop.clone());

    let invoke = lambda::router(Arc::clone(&features.sources));
    let options = admin::Options::public("Invoke API", config.drain_timeout);
    let invoke_api = admin::serve(
        ports.invoke_api,
        None,
        invoke.clone().layer(axum::Extension(Caller::Listener)),
        options,
        stop.clone(),
    );

    let options = admin::Options::public("metrics", config.drain_timeout);
    let metrics = prometheus::router(Arc::clone(&features.monitor));
    let metrics = admin::serve(ports.metrics, None, metrics, options, stop.clone());

    let sources = tcp::serve(
        Arc::clone(agent),
        ports.sources,
        Arc::clone(&features.tcp_problems),
        stop.clone(),
    );
    telemetry::spawn_critical("tcp sources", sources);

    let mesh_server = MeshServer::start(Arc::clone(agent), invoke, config.drain_timeout);
    (Servers(vec![http.server, invoke_api, metrics]), mesh_server)
}

/// Caps buffered bodies at a quarter of the disk space free at startup, because the registry shares
/// the disk.
fn buffer_max(config: &Config) -> u64 {
    let free = rustix::fs::statvfs(&config.data_dir)
        .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    Options::default().buffer_max.min(free / 4)
}

/// The running servers. Each method delegates to every [`Server`].
#[derive(Debug)]
pub(super) struct Servers(Vec<Server>);

impl Servers {
    pub(super) async fn close_connections(&self) {
        join_all(self.0.iter().map(Server::close_connections)).await;
    }

    pub(super) fn forget_successor(&self) {
        self.0.iter().for_each(Server::forget_successor);
    }

    pub(super) async fn old_connections_closed(&self) {
        join_all(self.0.iter().map(Server::old_connections_closed)).await;
    }

    pub(super) async fn drained(&mut self) {
        join_all(self.0.iter_mut().map(Server::drained)).await;
    }
}
