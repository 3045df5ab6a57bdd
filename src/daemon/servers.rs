//! The servers that clients reach: requests to components, and calls of the Invoke API. All of them begin
//! when the node can serve, and end in the same way at a stop or an upgrade. The admin API is not among
//! them, because it begins earlier and ends later.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::DaemonError;
use super::listeners::{self, Sockets};
use super::node::Services;
use crate::admin::server as admin;
use crate::config::Config;
use crate::connections::Server;
use crate::source::{HttpSource, Options};
use crate::telemetry;

/// The sockets of the servers. Connections wait there until [`start`].
pub(crate) struct Ports {
    http: TcpListener,
    /// The address that `http` got.
    pub(crate) http_address: SocketAddr,
    invoke_api: Option<TcpListener>,
}

impl Ports {
    /// # Errors
    /// An address is in use, or this process may not open it.
    pub(crate) async fn open(config: &Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let http = sockets.tcp(listeners::http(config)).await?;
        Ok(Self {
            http_address: http.local_addr().unwrap_or(config.http),
            http,
            invoke_api: sockets.tcp_if_set(listeners::invoke_api(config)).await?,
        })
    }
}

/// Serves until `stop`. `invoke` has the handlers of the Invoke API.
pub(crate) fn start(
    config: &Config,
    ports: Ports,
    services: &Services,
    invoke: Router,
    stop: &CancellationToken,
) -> Servers {
    let forwarder = || Arc::clone(&services.forwarder);
    telemetry::spawn("pool", forwarder().maintain(stop.clone()));
    let options = Options {
        drain: config.drain_timeout,
        trusted_proxies: config.trusted_proxies.clone(),
        proxy_protocol: config.proxy_protocol,
        ..Options::default()
    };
    let table = Arc::clone(&services.catalog.table);
    let http = HttpSource::serve(ports.http, table, forwarder(), options, stop.clone());
    let options = admin::Options::public("Invoke API", config.drain_timeout);
    let invoke_api = admin::serve(ports.invoke_api, None, invoke, options, stop.clone());
    Servers(vec![http.server, invoke_api])
}

/// The running servers. Each method calls that of [`Server`] for all of them.
#[derive(Debug)]
pub(crate) struct Servers(Vec<Server>);

impl Servers {
    pub(crate) async fn close_connections(&self) {
        join_all(self.0.iter().map(Server::close_connections)).await;
    }

    pub(crate) fn forget_successor(&self) {
        self.0.iter().for_each(Server::forget_successor);
    }

    pub(crate) async fn early_ended(&self) {
        join_all(self.0.iter().map(Server::early_ended)).await;
    }

    pub(crate) async fn drained(&mut self) {
        join_all(self.0.iter_mut().map(Server::drained)).await;
    }
}
