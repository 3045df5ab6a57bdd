//! Connection establishment: dials, accepts, deduplicates per node pair, and reports peer connects
//! and disconnects to the daemon.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_io::connections::Quota;
use maelstrom_io::{telemetry, workers};
use quinn::crypto::rustls::HandshakeData;
use tokio::sync::mpsc::Permit;
use tokio::sync::watch;

use super::close::{CloseCode, CloseReason, DialError};
use super::hello::{self, PeerConnection, PeerInfo};
use super::link::{self, Link};
use super::table::DialWatch;
use super::trust::{ALPN_DATA, ALPN_JOIN, ALPN_RELAY, SERVER_NAME};
use super::{ConnectionKind, Inner, Transport, TransportEvent, data, join, settings};

/// The time limit for a background dial, and for an accepted connection until its hello is
/// complete. A handshake takes two round trips; a lost first packet is sent again after 0.3 s, then
/// 0.6 s, then 1.2 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum concurrent inbound handshakes, at about 50 KiB each. If 1,000 nodes start at once, all
/// connect within a few retries.
const HANDSHAKES_MAX: u64 = 256;

/// Delay before the first closed-port probe of an unresponsive address; longer than any LAN round
/// trip.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(60);

/// Interval between closed-port probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a redundant connection stays open for messages in transit. Only the slowest messages
/// take longer; they are sent again.
const LINGER: Duration = Duration::from_secs(5);

/// Time for an existing member to respond when another process claims its node ID. Just under the
/// failure detection timeout, and shorter than a starting node's wait for its peers.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Broadcasts a dial's result to all waiters.
type DialResultSender = watch::Sender<Option<Result<(), DialError>>>;

impl Inner {
    /// The connection to a node; dials if there is none.
    pub(super) async fn link(
        self: &Arc<Self>,
        node: NodeId,
        address: SocketAddr,
    ) -> Result<Arc<Link>, DialError> {
        let mut dial = {
            let mut table = self.table.lock();
            if let Some(link) = table.current(node) {
                return Ok(Arc::clone(link));
            }
            self.start_dial(&mut table, node, address)?
        };

        let outcome = dial
            .wait_for(Option::is_some)
            .await
            .map_err(|_| DialError::Stopping)?
            .clone();
        outcome.unwrap_or(Err(DialError::Stopping))?;
        self.table.lock().current(node).cloned().ok_or_else(|| {
            DialError::Failed(
                "the connection was closed immediately after the handshake".to_owned(),
            )
        })
    }

    /// Dials in the background, unless a dial is in progress or backing off.
    pub(super) fn start_dial(
        self: &Arc<Self>,
        table: &mut super::PeerTable,
        node: NodeId,
        address: SocketAddr,
    ) -> Result<DialWatch, DialError> {
        if table.stopping {
            return Err(DialError::Stopping);
        }
        if node == self.node {
            return Err(DialError::SelfConnection);
        }
        if table.banned.contains(&node) {
            return Err(DialError::BannedByPeer(node));
        }

        let peer = table.peer(node);
        if let Some(dial) = &peer.dial {
            return Ok(dial.clone());
        }
        if peer.backing_off {
            return Err(DialError::Backoff);
        }

        let (sender, receiver) = watch::channel(None);
        peer.dial = Some(receiver.clone());
        // The caller may be a request on a worker.
        let _runtime = self.control_plane.enter();
        telemetry::spawn(
            "peer dial",
            Arc::clone(self).dial_in_background(node, address, sender),
        );
        Ok(receiver)
    }

    async fn dial_in_background(
        self: Arc<Self>,
        node: NodeId,
        address: SocketAddr,
        outcome: DialResultSender,
    ) {
        let dialled = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.dial(address, Some(node))).await;
        let result = dialled.unwrap_or(Err(DialError::TimedOut)).map(|_| ());

        let delay = self
            .table
            .lock()
            .dialled(node, result.as_ref().err(), self.random());
        let _ = outcome.send(Some(result));

        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
            self.table.lock().end_backoff(node);
        }
    }

    /// Makes a control connection and registers it.
    pub(super) async fn dial(
        self: &Arc<Self>,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<PeerInfo, DialError> {
        let config = self.configs.lock().client(ConnectionKind::Control);
        let (connection, peer) = self.connect(config, address, expected).await?;
        if self.is_taken(&peer).await {
            return Err(hello::reject_duplicate(&connection));
        }
        self.register(connection, peer.clone(), true).await?;
        Ok(peer)
    }

    /// Completes the handshake and exchanges hellos. Fails early if the host reports that the port
    /// is closed.
    pub(super) async fn connect(
        &self,
        config: quinn::ClientConfig,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<(PeerConnection, PeerInfo), DialError> {
        let unusable = |error: quinn::ConnectError| match error {
            quinn::ConnectError::EndpointStopping => DialError::Stopping,
            quinn::ConnectError::InvalidRemoteAddress(_)
            | quinn::ConnectError::CidsExhausted
            | quinn::ConnectError::InvalidServerName(_)
            | quinn::ConnectError::NoDefaultClientConfig
            | quinn::ConnectError::UnsupportedVersion => DialError::Address {
                local: self.local,
                why: error.to_string(),
            },
        };

        let connected = async {
            let connecting = self
                .endpoint
                .connect_with(config, address, SERVER_NAME)
                .map_err(unusable)?;
            let connection = connecting.await.map_err(|error| DialError::of(&error))?;
            let connection = PeerConnection::authenticate(connection)?;
            match hello::greet(&connection, &self.hello(), expected, &*self.clock).await {
                // Confirm from the peer's certificates that this node's secret has expired. Unlike
                // the TLS alert, they cannot be forged by an on-path attacker.
                Err(DialError::OtherSecret) if self.is_expired_for(&connection) => {
                    Err(DialError::SecretExpired)
                }
                peer => Ok((connection, peer?)),
            }
        };

        let connected = tokio::select! {
            connected = connected => connected,
            () = self.port_prober.until_closed(address, FIRST_PROBE_DELAY, PROBE_INTERVAL) => Err(DialError::PortClosed),
        };
        connected.inspect_err(|error| {
            self.log_failure(address, "cannot connect to", error);
            self.report_rejection(error, address);
        })
    }

    fn is_expired_for(&self, connection: &PeerConnection) -> bool {
        let trust = self.trust.lock();
        trust.is_expired_for(&hello::chain(connection), (self.clock)())
    }

    /// Notifies the daemon of a rejection that may require this node to stop.
    fn report_rejection(&self, error: &DialError, by: SocketAddr) {
        let report = if *error == DialError::DuplicateNodeId {
            TransportEvent::DuplicateNodeId { by }
        } else if *error == DialError::SecretExpired {
            TransportEvent::SecretExpired { by }
        } else {
            return;
        };
        // If the queue is full, the next dial reports the rejection again.
        let _ = self.events.try_send(report);
    }

    /// Registers a control connection after its hello, and starts to serve it.
    async fn register(
        self: &Arc<Self>,
        connection: PeerConnection,
        peer: PeerInfo,
        dialled: bool,
    ) -> Result<(), DialError> {
        let link = Arc::new(Link::new(connection, peer, dialled));
        let node = link.peer.node;

        // Reserve queue capacity first, so that events are ordered like the table updates.
        let mut capacity = self.events.reserve_many(2).await.ok();
        let mut report = |incoming| {
            if let Some(permit) = capacity.as_mut().and_then(Iterator::next) {
                Permit::send(permit, incoming);
            }
        };

        {
            let mut table = self.table.lock();
            if table.banned.contains(&node) {
                link.end(
                    CloseCode::Banned,
                    CloseReason::Failed(DialError::BannedByPeer(node).to_string()),
                );
                return Err(DialError::BannedByPeer(node));
            }

            let added = table.add(&link);
            if let Some(old) = added.stale.last() {
                report(TransportEvent::Closed {
                    node,
                    address: old.peer.address,
                    how: CloseReason::Reset,
                });
            }
            for old in added.stale {
                old.end(CloseCode::Unused, CloseReason::Reset);
            }
            if added.first {
                report(TransportEvent::Connected {
                    peer: link.peer.clone(),
                });
            }

            for bytes in added.waiting {
                link.expect_ack();
                // Ignore errors: datagrams are unreliable, so one that exceeds the current size
                // limit is dropped.
                let _ = link.connection.send_datagram(bytes);
            }

            // A node closes only connections that it dialed, so neither closes the one that the other uses.
            let current = table.current(node);
            let links = table.peers.get(&node).map(|peer| &peer.links);
            for other in links.into_iter().flatten() {
                if other.dialled && !current.is_some_and(|current| Arc::ptr_eq(current, other)) {
                    telemetry::spawn("peer spare", Arc::clone(self).retire(Arc::clone(other)));
                }
            }
        }

        telemetry::spawn_supervised("peer", Arc::clone(self).serve(link));
        Ok(())
    }

    /// Closes a redundant connection after [`LINGER`], once its calls have completed.
    async fn retire(self: Arc<Self>, link: Arc<Link>) {
        tokio::time::sleep(LINGER).await;
        link.drained().await;

        let in_use = self
            .table
            .lock()
            .current(link.peer.node)
            .is_some_and(|current| Arc::ptr_eq(current, &link));
        if !in_use && link.is_open() {
            link.retire().await;
        }
    }

    async fn serve(self: Arc<Self>, link: Arc<Link>) {
        let inner = Arc::clone(&self);
        let seen = link.peer.seen;
        telemetry::spawn(
            "peer probe",
            async move { inner.port_prober.learn(seen).await },
        );

        link::serve(&link, &self.events, &self.port_prober).await;
        if let Some(reason) = link.connection.close_reason() {
            self.report_rejection(&DialError::of(&reason), link.peer.seen);
        }

        let capacity = self.events.reserve().await.ok();
        let mut table = self.table.lock();
        if table.remove(&link) {
            let how = link.ending();
            tracing::debug!(node = %link.peer.node, "peer disconnected: {how}");
            if let Some(capacity) = capacity {
                capacity.send(TransportEvent::Closed {
                    node: link.peer.node,
                    address: link.peer.address,
                    how,
                });
            }
        }
    }

    /// Accepts connections until the endpoint is closed.
    pub(super) async fn accept(self: Arc<Self>) {
        let mut guard = telemetry::TaskGuard::critical("transport");
        let capacity = Quota::new(HANDSHAKES_MAX);
        while let Some(incoming) = self.endpoint.accept().await {
            // Under load, require address validation (QUIC Retry) so that spoofed clients cannot
            // exhaust the handshake slots.
            if capacity.used() >= HANDSHAKES_MAX / 2 && incoming.may_retry() {
                // Retry is stateless, so a failed send is harmless.
                let _ = incoming.retry();
                continue;
            }

            // An unvalidated address may be spoofed, so it must not use up its owner's quota.
            let client = if incoming.remote_address_validated() {
                incoming.remote_address().ip()
            } else {
                Ipv4Addr::UNSPECIFIED.into()
            };
            let mut permit = capacity.open(client.into());
            if !permit.grow(1) {
                // The client will retransmit its Initial packet.
                incoming.ignore();
                continue;
            }

            let inner = Arc::clone(&self);
            let worker = settings::is_data_cid(&incoming.orig_dst_cid()).then(workers::runtime);
            let _runtime = worker.as_ref().map(tokio::runtime::Handle::enter);
            telemetry::spawn("peer accept", async move {
                let from = incoming.remote_address();
                let accepted =
                    tokio::time::timeout(HANDSHAKE_TIMEOUT, inner.introduce(incoming)).await;
                drop(permit);
                let result = match accepted.unwrap_or(Err(DialError::TimedOut)) {
                    Ok(None) => Ok(()),
                    Ok(Some((connection, peer, ConnectionKind::Control))) => {
                        inner.register(connection, peer, false).await
                    }
                    Ok(Some((connection, _, kind))) => {
                        data::register(&inner, kind, connection);
                        Ok(())
                    }
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    inner.log_failure(from, "refused a connection from", &error);
                }
            });
        }

        // The accept loop may exit only at shutdown. Any other exit means that quinn's driver died
        // and no peer can reach this node.
        if self.table.lock().stopping {
            guard.allow_exit();
        }
    }

    /// Whether another live process holds the claimant's node ID. A responsive incumbent keeps it,
    /// so a cloned data directory never displaces the original, while a restarted or moved node is
    /// admitted once its old process is gone.
    async fn is_taken(self: &Arc<Self>, claimant: &PeerInfo) -> bool {
        let Some(address) = self.table.lock().holder(claimant) else {
            return false;
        };

        // An empty call is a ping that every release supports.
        let request = bytes::Bytes::new();
        let transport = Transport(Arc::clone(self));
        let response = transport.call(claimant.node, address, request, HOLDER_TIMEOUT);
        let is_alive = response.await.is_ok();

        // The ping response counts only if it came from the existing process, not from the new
        // process claiming the same ID.
        let table = self.table.lock();
        let responder = table.current(claimant.node);
        is_alive && responder.is_none_or(|link| link.peer.start != claimant.start)
    }

    /// Completes the handshake of an accepted connection. `None` for a join request.
    async fn introduce(
        self: &Arc<Self>,
        incoming: quinn::Incoming,
    ) -> Result<Option<(PeerConnection, PeerInfo, ConnectionKind)>, DialError> {
        let started_at = (self.clock)();
        let is_bulk = settings::is_bulk_cid(&incoming.orig_dst_cid());
        let accepted = if is_bulk {
            let config = Arc::clone(&self.configs.lock().bulk_server);
            incoming.accept_with(config)
        } else if settings::is_data_cid(&incoming.orig_dst_cid()) {
            let config = Arc::clone(&self.configs.lock().data_server);
            incoming.accept_with(config)
        } else {
            incoming.accept()
        };
        let connecting = accepted.map_err(|error| DialError::of(&error))?;
        let connection = connecting.await.map_err(|error| DialError::of(&error))?;

        let handshake = connection
            .handshake_data()
            .and_then(|any| any.downcast::<HandshakeData>().ok());
        let protocol = handshake.and_then(|handshake| handshake.protocol);
        let kind = match protocol.as_deref() {
            Some(ALPN_DATA) if is_bulk => ConnectionKind::Bulk,
            Some(ALPN_DATA) => ConnectionKind::Data,
            Some(ALPN_RELAY) => ConnectionKind::Relay,
            Some(ALPN_JOIN) => {
                let mut permit = self.joining.open(connection.remote_address().ip().into());
                if permit.grow(1) {
                    join::handle_join(&connection, &self.joins).await;
                }
                return Ok(None);
            }
            Some(_) | None => ConnectionKind::Control,
        };

        let connection = PeerConnection::authenticate(connection)?;
        let is_banned = |node| self.table.lock().banned.contains(&node);
        let own = self.hello();
        let is_checking_identity = !self.identity_checks.is_empty();
        let received = hello::receive_hello(
            &connection,
            &own,
            is_banned,
            is_checking_identity,
            started_at,
            &*self.clock,
        );
        let (peer, mut reply) = received.await?;

        if self.is_taken(&peer).await {
            return Err(hello::reject_duplicate(&connection));
        }
        hello::write(&connection, &mut reply, &own, (self.clock)()).await?;
        Ok(Some((connection, peer, kind)))
    }
}
