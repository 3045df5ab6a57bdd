//! Daemon startup and shutdown.
//!
//! `Daemon::build` initializes, in dependency order: ports, data directory, cluster transport,
//! runtime, registry, node agent, admin API and request servers.

mod agent;
mod api;
mod blobs;
mod cluster;
pub mod config;
mod context;
mod deadline;
mod error;
mod lifecycle;
mod monitor;
mod network;
mod pki;
mod releases;
mod shutdown;
mod sources;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use crate::admin::server as admin;
use crate::base::connections::Server;
use crate::base::disk::on_disk;
use crate::base::rng::Rng;
use crate::base::telemetry;
use crate::daemon::config::{Config, OnShutdown};
use crate::node::status::NodeInfo;
use crate::registry;
use crate::runtime::InstanceOwner;

pub use crate::transport::join::AnyToken;
pub use agent::fencing;
pub use cluster::identity::IdentityError;
pub use cluster::join::join;
pub use cluster::join_token::{new_token, token};
pub use error::DaemonError;
pub use lifecycle::check::check;
pub use lifecycle::serve::{ServeError, serve, start_detached};
pub use lifecycle::signals::Signals;
pub use lifecycle::successor::DrainingDaemon;
#[cfg(feature = "fuzz")]
pub(crate) use network::mesh::fuzz as fuzz_mesh;
pub use volumes::backup::{RestoreSummary, restore};
pub use volumes::offsite::recovery::restore_offsite;

use crate::base::clock::Clock;
use agent::task::{Message, NodeInfoUpdate, StopScope};
use cluster::saved_state::SavedState;
use lifecycle::servers::{MeshServer, ServerSockets, Servers};
use lifecycle::stop_order;
use network::listeners::Sockets;
use shutdown::Shutdown;

/// Grace period for remaining service mesh connections when leaving the cluster and when exiting.
/// Kept short: database queries finish in milliseconds, and a worker's blocking wait for its next
/// message would never finish.
const FINAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running daemon.
#[derive(Debug)]
pub struct Daemon {
    config: Config,
    shutdown: Shutdown,
    registry: cluster::replica::RegistryHandle,
    node: agent::AgentHandle,
    servers: Servers,
    calls: MeshServer,
    admin_api: Server,
}

impl Daemon {
    /// Starts the daemon. It is serving requests when this returns.
    ///
    /// # Errors
    /// Names the unusable resource and the flag that configures it. Nothing is left running.
    pub(crate) async fn build(config: Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let mut config = if config.isolated {
            lifecycle::standalone::prepare(config)?
        } else {
            config
        };
        // Bind ports first, to catch the most common misconfiguration before changing any state.
        let http = sockets.reserve(&config).await?;
        let peer_socket = sockets.udp(network::listeners::peers(&config)).await?;

        let seed = crate::base::clock::seed().map_err(DaemonError::io("generate random bytes"))?;
        let (mut rng, clock, shutdown) = (Rng::from_seed(seed), Clock::new(), Shutdown::default());
        let mut saved = SavedState::open(&config, &mut rng).await?;
        if let Some(change) = registry::rows::node_labels::stored(&saved.registry, saved.node) {
            let (mut name, mut labels) =
                (config.name.to_string(), config.labels.drain(..).collect());
            change.apply(&mut name, &mut labels);
            config.name = name.parse().unwrap_or(config.name);
            config.labels.extend(labels);
        }
        // Check the node's identity with peers before opening the runtime: if this data directory
        // is a clone, the instances on this machine may belong to the original node.
        let (mut cluster, joining, requests) = cluster::start(
            &config,
            &mut saved,
            http,
            peer_socket,
            rng.child("discovery"),
        )
        .await?;
        cluster.is_successor = sockets.has_predecessor() && joining.has_peers;
        let ports = ServerSockets::open(&config, sockets).await?;

        // Bind only after locking the data directory, because that lock also guards the admin
        // socket.
        let admin_listener = sockets
            .tcp_if_set(network::listeners::admin_api(&config))
            .await?;
        let admin_socket = network::listeners::admin_socket(&config);
        let admin_socket = sockets.unix(admin_socket, config.socket_group).await?;

        let owner = InstanceOwner {
            node: saved.node,
            cluster: saved.cluster,
        };
        let runtime = agent::open_runtime(&config, owner, sockets.has_predecessor()).await?;
        let registry = cluster::replica::start(saved, &cluster, clock, rng.child("replica"));
        runtime
            .record_completions(&registry.catalog, &registry.writer)
            .await;
        let is_joining = joining.is_newcomer;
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
        let local = monitor::nodes::LocalNode::new(&config, &services, &monitor, http);
        let rpc = lifecycle::rpc::router(&services, &monitor, local);
        telemetry::spawn_critical("rpc server", rpc.serve(requests));
        lifecycle::controllers::start(&config, &services, &monitor, &shutdown);
        pki::join::start(&config, &services, shutdown.sources.clone());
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

        // Wait for the first placement plan before serving, or requests would start duplicates of
        // instances that run elsewhere. A node removed from the cluster never gets a plan, so a
        // fatal error also ends the wait.
        tokio::select! {
            _ = &mut node.is_planned => {}
            _ = node.fatal.wait_for(Option::is_some) => {}
        }
        if is_joining {
            registry.wait_for_initial_sync(&services.cluster).await;
        }
        let (servers, mesh) = lifecycle::servers::start(
            &config,
            ports,
            &services,
            Arc::clone(&monitor),
            &shutdown.servers,
        );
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
            calls: mesh,
            admin_api,
        })
    }

    /// Waits for a fatal condition and returns its reason. The caller must then stop the daemon.
    pub async fn failed(&self) -> String {
        let mut fatal = self.node.fatal.clone();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Shuts down gracefully: stops accepting connections, drains requests up to the drain timeout,
    /// stops or detaches the instances, and closes the store.
    pub async fn stop(mut self) {
        tracing::info!(
            timeout = ?self.config.drain_timeout,
            "stopping: refusing new connections, waiting for in-flight requests"
        );
        self.update_info(|info| info.draining = true).await;
        self.shutdown.sources.cancel();
        // Clear the successor flag that `prepare_handover` may have set: no new daemon takes over
        // the sockets after a normal stop.
        self.servers.forget_successor();
        self.shutdown.servers.cancel();
        // `drained` needs no timeout here, because the servers enforce the drain timeout
        // themselves.
        tokio::join!(
            self.servers.drained(),
            self.node.source_workers.wait(self.config.drain_timeout)
        );
        self.finish_peer_requests().await;
        self.end(self.config.on_shutdown, false).await;
        let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, self.calls.drained()).await;
        tracing::info!("stopped");
    }

    /// Drains requests that peers forwarded before learning of this node's shutdown.
    async fn finish_peer_requests(&self) {
        self.node.peer_requests.close();
        if tokio::time::timeout(self.config.drain_timeout, self.node.peer_requests.wait())
            .await
            .is_err()
        {
            tracing::info!(
                open = self.node.peer_requests.len(),
                "timed out waiting for in-flight peer requests; shutting down anyway"
            );
        }
    }

    /// Shuts down everything except the external servers: stops or detaches the instances, leaves
    /// the cluster and closes the store.
    async fn end(&mut self, instances: OnShutdown, has_successor: bool) {
        let parked = self.node.services.runtime.parked();
        if let Some(parked) = &parked {
            parked.close();
        }
        self.node.services.sessions.close().await;
        let scope = if instances == OnShutdown::Stop {
            stop_order::stop_in_order(&self.node.services).await;
            // Others may have started meanwhile.
            StopScope::All
        } else {
            // No daemon would renew their leases.
            StopScope::StrictSingletons
        };
        self.send(Message::Drain).await;
        stop_order::stop(&self.node.services, scope).await;
        // Reject peer requests only now, because instances may use the service mesh until they
        // stop.
        self.node.services.forwarder.reject_peer_requests();
        self.calls.stop_accepting();
        if self.has_peers() {
            self.node.peer_requests.close();
            let ended =
                async { tokio::join!(self.calls.drained(), self.node.peer_requests.wait()) };
            let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, ended).await;
        }
        if !has_successor {
            self.node
                .services
                .forwarder
                .tcp()
                .close(FINAL_DRAIN_TIMEOUT)
                .await;
        }
        // A successor removes the remaining ones, and must not be kept waiting.
        if let Some(parked) = parked.filter(|_| !has_successor) {
            parked.removed().await;
        }
        // Detach from the instances that keep running, so that the next daemon can adopt them.
        self.node.services.runtime.detach();
        self.shutdown.tasks.cancel();
        self.end_api().await;
        // Leave gracefully, so peers need not wait for failure detection.
        self.send(Message::Leave).await;
        let _ = (&mut self.node.task).await;
        self.shutdown.jobs.cancel();
        self.registry.close().await;
        let logs = Arc::clone(&self.node.services.logs);
        let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, on_disk(move || logs.flush())).await;
    }

    /// Updates this node's published info.
    async fn update_info(&self, change: impl FnOnce(&mut NodeInfo) + Send + 'static) {
        let message = Message::UpdateInfo(NodeInfoUpdate(Box::new(change)));
        self.send(message).await;
    }

    async fn send(&self, message: Message) {
        // Ignore a send error, which only occurs once the node task has exited after
        // `Message::Leave`.
        let _ = self.node.services.messages.send(message).await;
    }

    async fn end_api(&mut self) {
        self.shutdown.api.cancel();
        self.admin_api.drained().await;
    }
}
