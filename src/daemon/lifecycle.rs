//! The daemon process: builds the features, handles signals, upgrades in place and shuts down.

pub(super) mod check;
#[cfg(test)]
mod compatibility;
mod connections;
mod controllers;
mod rpc;
pub(super) mod serve;
mod servers;
pub(super) mod signals;
mod start;
mod stop_order;
mod streams;
mod successor;
mod systemd;

use std::sync::Arc;
use std::time::Duration;

use maelstrom_io::connections::Server;
use maelstrom_io::disk::on_disk;
use tokio::sync::RwLock;
use tokio_util::task::TaskTracker;

use crate::agent::Agent;
use crate::agent::sessions::ExecSessions;
use crate::agent::source_workers::SourceDrainHandle;
use crate::agent::task::{Message, NodeHandle, StopScope};
use crate::cluster::replica::RegistryHandle;
use crate::config::{Config, OnShutdown};
use crate::network::mesh::MeshServer;
use crate::shutdown::Shutdown;
use crate::volumes::VolumeManager;
use servers::Servers;

/// Grace period for remaining service mesh connections when leaving the cluster and when exiting.
/// Kept short: database queries finish in milliseconds, and a worker's blocking wait for its next
/// message would never finish.
const FINAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running daemon.
#[derive(Debug)]
struct Daemon {
    config: Config,
    shutdown: Shutdown,
    registry: RegistryHandle,
    agent: Arc<Agent>,
    node: NodeHandle,
    volumes: Arc<VolumeManager>,
    sessions: Arc<ExecSessions>,
    source_workers: SourceDrainHandle,
    /// Tracks the in-flight requests that other nodes have forwarded to this one.
    peer_requests: TaskTracker,
    /// Lock held in shared mode by deploys that run a job, and exclusively by a daemon upgrade.
    deploys: Arc<RwLock<()>>,
    servers: Servers,
    calls: MeshServer,
    admin_api: Server,
}

impl Daemon {
    /// Waits for a fatal condition and returns its reason. The caller must then stop the daemon.
    async fn failed(&self) -> String {
        let mut fatal = self.node.fatal.clone();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Shuts down gracefully: stops accepting connections, drains requests up to the drain timeout,
    /// stops or detaches the instances, and closes the store.
    async fn stop(mut self) {
        tracing::info!(
            timeout = ?self.config.drain_timeout,
            "stopping: refusing new connections, waiting for in-flight requests"
        );

        self.volumes.withdraw_offers().await;
        self.agent.update_info(|info| info.draining = true).await;
        self.shutdown.sources.cancel();
        // Clear the successor flag that `prepare_handover` may have set: no new daemon takes over
        // the sockets after a normal stop.
        self.servers.forget_successor();
        self.shutdown.servers.cancel();

        let drain_end = tokio::time::sleep(self.config.drain_timeout);
        // `drained` needs no timeout here, because the servers enforce the drain timeout
        // themselves.
        tokio::join!(
            self.servers.drained(),
            self.source_workers.wait(self.config.drain_timeout)
        );
        self.finish_peer_requests().await;
        tokio::select! {
            () = self.agent.forwarder.invocations_ended() => {}
            () = drain_end => {}
        }

        self.end(self.config.on_shutdown, false).await;
        let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, self.calls.drained()).await;
        tracing::info!("stopped");
    }

    /// Drains requests that peers forwarded before learning of this node's shutdown.
    async fn finish_peer_requests(&self) {
        self.peer_requests.close();
        if tokio::time::timeout(self.config.drain_timeout, self.peer_requests.wait())
            .await
            .is_err()
        {
            tracing::info!(
                open = self.peer_requests.len(),
                "timed out waiting for in-flight peer requests; shutting down anyway"
            );
        }
    }

    /// Shuts down everything except the external servers: stops or detaches the instances, leaves
    /// the cluster and closes the store.
    async fn end(&mut self, instances: OnShutdown, has_successor: bool) {
        let parked = self.agent.context.runtime.parked();
        if let Some(parked) = &parked {
            parked.close();
        }
        self.sessions.close().await;

        let scope = if instances == OnShutdown::Stop {
            stop_order::stop_in_order(&self.agent).await;
            // Others may have started meanwhile.
            StopScope::All
        } else {
            // No daemon would renew their leases.
            StopScope::StrictSingletons
        };
        self.agent.send(Message::Drain).await;
        stop_order::stop(&self.agent, scope).await;

        // Reject peer requests only now, because instances may use the service mesh until they
        // stop.
        self.agent.forwarder.reject_peer_requests();
        self.calls.stop_accepting();
        if self.has_peers() {
            self.peer_requests.close();
            let ended = async { tokio::join!(self.calls.drained(), self.peer_requests.wait()) };
            let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, ended).await;
        }

        if !has_successor {
            self.agent.forwarder.tcp().close(FINAL_DRAIN_TIMEOUT).await;
        }

        // A successor removes the remaining ones, and must not be kept waiting.
        if let Some(parked) = parked
            && !has_successor
        {
            parked.removed().await;
        }

        // Detach from the instances that keep running, so that the next daemon can adopt them.
        self.agent.context.runtime.detach();
        self.shutdown.tasks.cancel();
        self.end_api().await;

        // Leave gracefully, so peers need not wait for failure detection.
        self.agent.send(Message::Leave).await;
        let _ = (&mut self.node.task).await;

        self.shutdown.jobs.cancel();
        self.registry.close().await;
        let logs = Arc::clone(&self.agent.logs);
        let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, on_disk(move || logs.flush())).await;
    }

    async fn end_api(&mut self) {
        self.shutdown.api.cancel();
        self.admin_api.drained().await;
    }
}
