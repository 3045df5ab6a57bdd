//! Zero-downtime reload: replaces this process with the currently installed binary and
//! configuration.
//!
//! The successor inherits all listening sockets
//! ([`Sockets`](crate::network::listeners::Sockets)), where connections and packets queue
//! until it accepts them. It starts once this process has released its exclusive resources: the
//! store and the read side of the UDP socket. This process then drains its remaining requests.
//! Instances keep running and are adopted, and so are proxied TCP connections.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_gossip::State;
use maelstrom_model::source::{DeliveryGuarantee, Trigger};
use maelstrom_proxy::Forwarder;

use super::Daemon;
use super::servers::Servers;
use crate::agent::task::Message;
use crate::cluster::restarts::AnnounceRestart;
use crate::config::OnShutdown;
use crate::network::mesh::MeshServer;

/// How often to check whether requests still wait for an instance.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Final grace period, after accepting has stopped, for requests that are queued for an instance or
/// forwarded to or from peers. Usually there are none. New connections are delayed meanwhile, which
/// is better than failing a request.
const FINAL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Time for the draining state to propagate to peers, which normally takes milliseconds.
const DRAIN_PROPAGATION_DELAY: Duration = Duration::from_millis(200);

/// Maximum wait for peers to finish their restarts: half of systemd's default reload timeout.
const TURN_TIMEOUT: Duration = Duration::from_secs(45);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A daemon that has released its resources and only drains in-flight requests.
#[derive(Debug)]
pub(super) struct DrainingDaemon {
    servers: Servers,
    calls: MeshServer,
    forwarder: Arc<Forwarder>,
    drain_timeout: Duration,
}

impl DrainingDaemon {
    /// Hands TCP connections to the successor, and waits up to the drain timeout for in-flight
    /// requests. If the successor fails to start, local connections get that long to end too.
    pub(super) async fn finished(mut self, successor: OwnedFd) {
        let connections = self.forwarder.tcp();
        if let Err(error) = super::connections::send(successor, connections).await {
            tracing::error!(%error, "cannot hand over TCP connections to the new daemon; the connections will be reset");
        }

        let ended = async {
            tokio::join!(
                self.servers.drained(),
                self.calls.drained(),
                connections.close(self.drain_timeout)
            );
        };
        let _ = tokio::time::timeout(self.drain_timeout, ended).await;
    }
}

impl Daemon {
    /// Prepares for [`Daemon::retire`] while still accepting requests: closes connections as they
    /// become idle, releases event sources and stops the admin API. Usually takes a second; each
    /// step is bounded by the drain timeout. A normal stop remains possible.
    pub(super) async fn prepare_handover(&mut self) {
        // Wait for deploys that are running a job, because their clients are connected to this
        // process. The job's timeout bounds the wait.
        let deploys = Arc::clone(&self.deploys);
        if deploys.try_write().is_err() {
            tracing::info!("delaying the upgrade until a pre-deploy job finishes");
        }
        let _no_deploys = deploys.write().await;

        // The handover would abort a move or a restore, and drain the requests that wait for it.
        let _no_moves = match self.agent.acquire_move_lock().await {
            Ok(lock) => lock,
            Err(_) => {
                tracing::info!("delaying the upgrade until a volume move or restore finishes");
                Arc::clone(&self.agent.move_lock).lock_owned().await
            }
        };

        if tokio::time::timeout(TURN_TIMEOUT, self.wait_for_turn())
            .await
            .is_err()
        {
            tracing::warn!("another node is still restarting; upgrading anyway");
        }

        self.volumes.withdraw_offers().await;
        tracing::info!(
            "preparing the handover to the new binary: closing idle connections; instances keep \
             running"
        );
        let limit = self.config.drain_timeout;
        tokio::join!(
            self.servers.close_connections(),
            self.calls.close_connections()
        );

        let forwarder = Arc::clone(&self.agent.forwarder);
        if self.has_peers() {
            // Streams may never end, so wait for them before draining, during which peers hold the
            // requests that only this node can serve.
            let ended = async {
                tokio::join!(
                    self.servers.old_connections_closed(),
                    self.calls.old_connections_closed(),
                    forwarder.peer_requests_ended()
                );
                forwarder.peer_event_streams_ended().await;
                forwarder.tunnels_ended().await;
            };
            let _ = tokio::time::timeout(limit, ended).await;
        }

        self.agent.send(Message::KeepInstances).await;
        // Repeated for the peers that have restarted or joined in the meantime.
        self.announce_restart(true).await;
        let has_peers = self.has_peers();
        // Without peers this node must still start instances for requests, so it only gives up the
        // event sources.
        self.agent
            .update_info(move |info| {
                if has_peers {
                    info.draining = true
                } else {
                    info.serves_sources = false;
                    info.lacks_disk = false;
                }
            })
            .await;

        self.shutdown.sources.cancel();
        self.source_workers.wait(limit).await;
        if has_peers {
            // Let peers learn of the drain and finish their requests first, because leaving the
            // cluster closes peer connections and aborts in-flight requests.
            tokio::time::sleep(DRAIN_PROPAGATION_DELAY).await;
            let _ = tokio::time::timeout(limit, forwarder.peer_requests_ended()).await;
        }

        self.wait_for_queued_requests(limit).await;
        // Stop the admin API last, because its clients then block until the successor is up.
        self.end_api().await;
    }

    /// Releases everything that the successor needs. New connections wait for the successor from
    /// now on, and instances keep running.
    pub(super) async fn retire(mut self) -> DrainingDaemon {
        self.shutdown.servers.cancel();
        if self.has_peers() {
            let _ = tokio::time::timeout(FINAL_GRACE_PERIOD, self.servers.drained()).await;
            // An accepted request may still make calls, so it must end before the mesh closes.
            let forwarder = &self.agent.forwarder;
            forwarder.reject_peer_requests();
            let _ = tokio::time::timeout(FINAL_GRACE_PERIOD, forwarder.peer_requests_ended()).await;
        }

        self.calls.stop_accepting();
        self.agent.forwarder.tcp().retire();
        self.wait_for_queued_requests(FINAL_GRACE_PERIOD).await;

        self.end(OnShutdown::Leave, true).await;
        if let Err(error) = self.agent.context.cluster.transport.release_port() {
            tracing::warn!(%error, "cannot release the peer UDP port for the new daemon; packets from peers may be dropped until this process exits");
        }

        DrainingDaemon {
            drain_timeout: self.config.drain_timeout,
            servers: self.servers,
            calls: self.calls,
            forwarder: Arc::clone(&self.agent.forwarder),
        }
    }

    /// Waits until no peer is restarting, because a draining node cannot hold requests for one.
    ///
    /// This is Lamport's one-bit mutual exclusion: a node proceeds only if it sees no announcement
    /// after making its own, and withdraws its own in favor of a lower node ID.
    async fn wait_for_turn(&self) {
        let context = &self.agent.context;
        let mut is_announced = false;
        let mut is_logged = false;
        loop {
            match self.awaited_peer() {
                None if is_announced => return,
                Some(peer) if !is_announced || peer > context.me.node => {
                    if !std::mem::replace(&mut is_logged, true) {
                        let node = context.cluster.name(peer);
                        tracing::info!(%node, "delaying the upgrade while another node is restarting");
                    }
                    tokio::time::sleep(TURN_POLL_INTERVAL).await;
                }
                None | Some(_) => {
                    is_announced = !is_announced;
                    self.announce_restart(is_announced).await;
                }
            }
        }
    }

    /// The first peer whose restart has not ended. Without its vote and this node's, an at-most-once
    /// run could lack a majority.
    fn awaited_peer(&self) -> Option<NodeId> {
        let context = &self.agent.context;
        let now = context.clock.mono();
        let mut peers: Vec<_> = context.cluster.restarting(now).into_keys().collect();

        let needs_votes = context.catalog.read().sources.values().any(|entry| {
            matches!(&entry.value.trigger, Trigger::Cron(cron) if cron.delivery == DeliveryGuarantee::AtMostOnce)
        });
        if needs_votes {
            peers.extend(context.cluster.abstaining(now));
        }
        peers
            .into_iter()
            .filter(|node| *node != context.me.node)
            .min()
    }

    /// Tells the peers whether to wait for a successor. One that misses this sees an ordinary stop.
    pub(super) async fn announce_restart(&self, is_restarting: bool) {
        let context = &self.agent.context;
        let request = AnnounceRestart {
            peer: context.me,
            is_restarting,
        };
        context.cluster.gather_all(&request).await;
    }

    pub(super) fn has_peers(&self) -> bool {
        let members = self.agent.context.cluster.members.load();
        members
            .all
            .iter()
            .any(|member| member.state == State::Alive)
    }

    /// Waits up to `limit` for the admission queues to empty.
    async fn wait_for_queued_requests(&self, limit: Duration) {
        let queues_empty = async {
            while self.registry.catalog.endpoint_sets.waiting() > 0 {
                tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(limit, queues_empty).await.is_err() {
            tracing::warn!(
                waiting = self.registry.catalog.endpoint_sets.waiting(),
                "timed out waiting for queued requests to drain before the upgrade"
            );
        }
    }
}
