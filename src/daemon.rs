//! Assembles the daemon: first the ports, then the data directory, then the other nodes, the runtime, the
//! registry and the node, then everything that serves requests. Each module has one function `start`, and
//! `Daemon::build` calls them in this order.
//!
//! The modules use each other in one direction: `clock`, `listeners`, `cluster`, `registry`, `node`,
//! `api`, `servers`, `process`. A module uses only those before it.

mod agent;
mod api;
mod cluster;
pub mod config;
mod controllers;
mod error;
mod lifecycle;
mod monitor;
mod rpc;
mod servers;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::admin::server as admin;
use crate::base::connections::Server;
use crate::base::disk::on_disk;
use crate::base::rng::Rng;
use crate::base::telemetry;
use crate::daemon::config::{Config, OnShutdown};
use crate::node::status::NodeInfo;
use crate::registry;
use crate::runtime::Owner;

pub use crate::transport::join::AnyToken;
pub use agent::fencing;
pub use cluster::identity::IdentityError;
pub use cluster::join::join;
pub use cluster::join_token::{new_token, token};
pub use error::DaemonError;
pub use lifecycle::backup::{Restored, restore};
pub use lifecycle::check::check;
pub use lifecycle::serve::{ServeError, serve, start_detached};
pub use lifecycle::signals::Signals;
pub use lifecycle::successor::Retired;

use crate::base::clock::Clock;
use agent::task::{InfoChange, Message};
use cluster::saved_state::SavedState;
use lifecycle::listeners::Sockets;
use lifecycle::shutdown::Shutdown;
use servers::{Calls, Ports, Servers};

/// How long the last calls may take when this process leaves the cluster, and when it stops. A query takes
/// milliseconds, and a worker that waits for its next message would never be done.
const LAST_CALLS: Duration = Duration::from_secs(2);

/// A running daemon.
#[derive(Debug)]
pub struct Daemon {
    config: Config,
    shutdown: Shutdown,
    registry: cluster::replica::Registry,
    node: agent::Running,
    servers: Servers,
    calls: Calls,
    admin_api: Server,
}

impl Daemon {
    /// Builds and starts everything. When it returns, requests are answered.
    ///
    /// # Errors
    /// Says what cannot be used, and the flag that changes it. Nothing is left running.
    pub(crate) async fn build(config: Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let mut config = if config.alone {
            lifecycle::standalone::prepare(config)?
        } else {
            config
        };
        // Ports first: this finds the most common mistake before anything is changed.
        let http = sockets.reserve(&config).await?;
        let peer_socket = sockets.udp(lifecycle::listeners::peers(&config)).await?;

        let seed = crate::base::clock::seed()
            .map_err(DaemonError::io("read randomness from the system"))?;
        let (mut rng, clock, shutdown) = (Rng::from_seed(seed), Clock::new(), Shutdown::default());
        let mut saved = SavedState::open(&config, &mut rng).await?;
        if let Some(change) = registry::rows::node_labels::stored(&saved.registry, saved.node) {
            let (mut name, mut labels) =
                (config.name.to_string(), config.labels.drain(..).collect());
            change.apply(&mut name, &mut labels);
            config.name = name.parse().unwrap_or(config.name);
            config.labels.extend(labels);
        }
        // Before anything else is touched: the instances on this machine may be those of the original.
        let (cluster, joining, requests) = cluster::start(
            &config,
            &mut saved,
            http,
            peer_socket,
            rng.child("discovery"),
        )
        .await?;
        let ports = Ports::open(&config, sockets).await?;

        // After the data directory, whose lock also protects the socket of the admin API.
        let admin_listener = sockets
            .tcp_if_set(lifecycle::listeners::admin_api(&config))
            .await?;
        let admin_socket = lifecycle::listeners::admin_socket(&config);
        let admin_socket = sockets.unix(admin_socket, config.socket_group).await?;

        let owner = Owner {
            node: saved.node,
            cluster: saved.cluster,
        };
        let runtime = agent::open_runtime(&config, owner, sockets.has_predecessor()).await?;
        let registry = cluster::replica::start(saved, &cluster, clock, rng.child("replica"));
        let is_newcomer = joining.is_newcomer;
        let mut node = agent::start(
            &config,
            (cluster, joining),
            &registry,
            runtime,
            &shutdown,
            clock,
            rng,
        );
        let services = Arc::clone(&node.services);
        lifecycle::systemd::start_watchdog(services.messages.clone());
        let monitor = monitor::Monitor::start(&config, &services, &shutdown.sources);
        let local = rpc::nodes::LocalNode::new(&config, &services, &monitor, http);
        let rpc = rpc::router(&services, &monitor, local);
        telemetry::spawn_critical("rpc server", rpc.serve(requests));
        controllers::start(&config, &services, &monitor, &shutdown);
        servers::join::start(&config, &services, shutdown.sources.clone());
        let routers = api::routers(&config, &services, &monitor);
        let api = admin_listener
            .as_ref()
            .and_then(|tcp| tcp.local_addr().ok());
        let admin_api = admin::serve(
            admin_listener,
            Some(admin_socket),
            routers.admin,
            admin::Options::admin(routers.admin_tls),
            shutdown.api.clone(),
        );

        // Serving earlier would start what runs elsewhere. A node that was removed must never get there:
        // it is stopped at once.
        tokio::select! {
            _ = &mut node.is_planned => {}
            _ = node.fatal.wait_for(Option::is_some) => {}
        }
        if is_newcomer {
            registry.first_copy(&services.cluster).await;
        }
        let (servers, calls) =
            servers::start(&config, ports, &services, monitor, &shutdown.servers);
        let api = api.map_or_else(|| "none".to_owned(), |address| address.to_string());
        let (me, runtime) = (services.me, services.runtime.name());
        tracing::info!(
            node = %me.node, name = %config.name, cluster = %owner.cluster, %http, %api, peer = %me.address,
            runtime, data_dir = %config.data_dir.display(), epoch = me.start, "serving"
        );
        Ok(Self {
            config,
            shutdown,
            registry,
            node,
            servers,
            calls,
            admin_api,
        })
    }

    /// Waits until this node must not go on, and returns the reason. The caller then stops it.
    pub async fn failed(&self) -> String {
        let mut fatal = self.node.fatal.clone();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Stops accepting connections, lets requests finish within the drain timeout, refuses the
    /// rest, stops the instances or leaves them running, and closes the store.
    pub async fn stop(mut self) {
        tracing::info!(
            timeout = ?self.config.drain_timeout,
            "stopping: refusing new connections, waiting for running requests"
        );
        self.update_info(|info| info.draining = true).await;
        self.shutdown.sources.cancel();
        // `make_room` may have begun to prepare a successor.
        self.servers.forget_successor();
        self.shutdown.servers.cancel();
        // The servers apply the drain timeout themselves.
        tokio::join!(
            self.servers.drained(),
            self.node.source_workers.wait(self.config.drain_timeout)
        );
        self.finish_peer_requests().await;
        self.end(self.config.on_shutdown).await;
        let _ = tokio::time::timeout(LAST_CALLS, self.calls.end_local()).await;
        tracing::info!("stopped");
    }

    /// Waits for requests that other nodes sent before they learned that this one leaves.
    async fn finish_peer_requests(&self) {
        self.node.peer_requests.close();
        if tokio::time::timeout(self.config.drain_timeout, self.node.peer_requests.wait())
            .await
            .is_err()
        {
            tracing::info!(
                open = self.node.peer_requests.len(),
                "requests of other nodes did not finish in time; stopping without them"
            );
        }
    }

    /// Ends everything except requests from outside: stops the instances or leaves them running,
    /// leaves the cluster, closes the store.
    async fn end(&mut self, instances: OnShutdown) {
        self.node.services.sessions.close().await;
        self.send(Message::Drain).await;
        // A strict singleton must not run without a daemon that renews its lease.
        let (done, stopped) = oneshot::channel();
        let only_strict = instances != OnShutdown::Stop;
        self.send(Message::StopAll { done, only_strict }).await;
        let _ = stopped.await;
        // Only now, because instances may call others until they have stopped.
        self.node.services.forwarder.refuse_peers();
        self.calls.stop_accepting();
        if self.has_peers() {
            self.node.peer_requests.close();
            let ended =
                async { tokio::join!(self.calls.end_remote(), self.node.peer_requests.wait()) };
            let _ = tokio::time::timeout(LAST_CALLS, ended).await;
        }
        // Instances that keep running belong to the next daemon from now on.
        self.node.services.runtime.detach();
        self.shutdown.tasks.cancel();
        self.end_api().await;
        // Peers are told before the process ends, so that they need not detect it.
        self.send(Message::Leave).await;
        let _ = (&mut self.node.task).await;
        self.shutdown.jobs.cancel();
        self.registry.close().await;
        let logs = Arc::clone(&self.node.services.logs);
        let _ = tokio::time::timeout(LAST_CALLS, on_disk(move || logs.flush())).await;
    }

    /// Changes what this node reports about itself.
    async fn update_info(&self, change: impl FnOnce(&mut NodeInfo) + Send + 'static) {
        let message = Message::UpdateInfo(InfoChange(Box::new(change)));
        self.send(message).await;
    }

    async fn send(&self, message: Message) {
        // The node task only ends with the last message.
        let _ = self.node.services.messages.send(message).await;
    }

    async fn end_api(&mut self) {
        self.shutdown.api.cancel();
        self.admin_api.drained().await;
    }
}
