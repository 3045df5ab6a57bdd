//! Replaces this process with a new one, for an upgrade: with the program and the settings that are
//! installed now, and without refusing a connection.
//!
//! The successor gets all listening sockets ([`Sockets`](crate::daemon::lifecycle::listeners::Sockets)).
//! Connections and packets wait in their queues until the successor accepts them. It starts when this
//! process has released everything that only one process can have: the store, and the right to read
//! from the UDP socket. This process then finishes its remaining requests. Instances keep running and
//! are adopted.

use std::sync::Arc;
use std::time::Duration;

use crate::daemon::agent::task::Message;
use crate::daemon::servers::{Calls, Servers};
use crate::daemon::{Daemon, OnShutdown};
use crate::gossip::State;

/// How often to check whether requests still wait for an instance.
const WAITING_CHECK: Duration = Duration::from_millis(10);

/// How long to wait, once no connection is accepted any more, for requests that need this process
/// as a whole: those that wait for an instance, and those under way to other nodes. Nearly always
/// there are none. New connections wait as long, which is better than a request that fails.
const LAST_WAIT: Duration = Duration::from_secs(5);

/// How long the other nodes get to learn that they must send their requests elsewhere. The change
/// reaches them within some milliseconds.
const ANNOUNCE_TIME: Duration = Duration::from_millis(200);

/// The rest of a daemon that has released its resources: requests under way.
#[derive(Debug)]
pub struct Retired {
    servers: Servers,
    calls: Calls,
    drain_timeout: Duration,
}

impl Retired {
    /// Waits until the requests under way have ended, at most for the drain timeout.
    pub async fn finished(mut self) {
        let ended = async {
            // The requests first: each may be in the middle of a transaction.
            self.servers.drained().await;
            self.calls.end_local().await;
        };
        let _ = tokio::time::timeout(self.drain_timeout, ended).await;
    }
}

impl Daemon {
    /// Prepares [`Daemon::retire`] while requests are still accepted: closes connections when their
    /// requests have ended, gives up the event sources, and ends the admin API. This takes a
    /// second, or at most the drain timeout for each step. The daemon can still be stopped instead.
    pub async fn make_room(&mut self) {
        // The client of a deploy waits for its response on a connection to this process. The job has a time limit.
        let deploys = Arc::clone(&self.node.services.deploys);
        if deploys.try_write().is_err() {
            tracing::info!("the upgrade waits for a deploy whose job is running");
        }
        let _no_deploys = deploys.write().await;
        tracing::info!(
            "preparing the handover to the new program: closing idle connections; instances keep \
             running"
        );
        let limit = self.config.drain_timeout;
        self.send(Message::KeepInstances).await;
        tokio::join!(
            self.servers.close_connections(),
            self.calls.close_connections()
        );
        let has_peers = self.has_peers();
        // Without peers this node must still start instances for requests, so it only gives up the
        // event sources.
        self.update_info(move |info| {
            if has_peers {
                info.draining = true
            } else {
                (info.serves_sources, info.lacks_disk) = (false, false);
            }
        })
        .await;
        self.shutdown.sources.cancel();
        self.node.source_workers.wait(limit).await;
        if has_peers {
            // Connections to other nodes, and the requests under way over them, end when this
            // process leaves the cluster.
            tokio::time::sleep(ANNOUNCE_TIME).await;
            self.finish_peer_requests().await;
            let ended = async {
                tokio::join!(self.servers.early_ended(), self.calls.early_ended());
                self.node.services.forwarder.tunnels_ended().await;
            };
            let _ = tokio::time::timeout(limit, ended).await;
        }
        self.wait_for_queued_requests(limit).await;
        // Last, because its clients wait for the successor from now on.
        self.end_api().await;
    }

    /// Releases everything that the successor needs. New connections wait for the successor from
    /// now on, and instances keep running.
    pub async fn retire(mut self) -> Retired {
        self.shutdown.servers.cancel();
        if self.has_peers() {
            let _ = tokio::time::timeout(LAST_WAIT, self.servers.drained()).await;
        }
        self.calls.stop_accepting();
        self.wait_for_queued_requests(LAST_WAIT).await;
        self.end(OnShutdown::Leave).await;
        if let Err(error) = self.node.services.cluster.transport.release_port() {
            tracing::warn!(%error, "packets of other nodes may get lost until this process has ended");
        }
        Retired {
            drain_timeout: self.config.drain_timeout,
            servers: self.servers,
            calls: self.calls,
        }
    }

    pub(in crate::daemon) fn has_peers(&self) -> bool {
        let members = self.node.services.cluster.members.load();
        members
            .all
            .iter()
            .any(|member| member.state == State::Alive)
    }

    /// Waits until no request waits for an instance, at most for `limit`.
    async fn wait_for_queued_requests(&self, limit: Duration) {
        let nobody = async {
            while self.registry.catalog.endpoint_sets.waiting() > 0 {
                tokio::time::sleep(WAITING_CHECK).await;
            }
        };
        if tokio::time::timeout(limit, nobody).await.is_err() {
            tracing::warn!(
                waiting = self.registry.catalog.endpoint_sets.waiting(),
                "requests are still waiting for an instance"
            );
        }
    }
}
