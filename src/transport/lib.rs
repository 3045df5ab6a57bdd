//! QUIC transport between cluster nodes, on a single UDP port.
//!
//! Probes are datagrams, other messages get a stream each, and forwarded requests use separate data
//! connections. Each pair of nodes shares one control connection. Inbound messages are delivered
//! through one bounded queue. Payloads are opaque, and membership is up to the daemon.
//!
//! Control connections run on the runtime that started the transport. Each data connection is
//! pinned to a worker of the data plane, which also serves its inbound streams.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ring::rand::SecureRandom as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::TaskTracker;

mod close;
mod data;
mod dial;
mod frame;
mod hello;
pub mod join;
mod link;
mod probe;
mod relay;
mod report;
mod settings;
mod socket;
mod table;
pub mod token;
pub mod trust;
mod usage;
mod watcher;

pub use self::close::{CloseReason, DialError};
pub use self::data::{DataReader, DataStream};
pub use self::frame::MESSAGE_MAX;
pub use self::hello::{Hello, PeerInfo};
pub use self::link::Reply;
pub use self::report::{
    CallError, ConnectionKind, ConnectionView, PushError, StartError, TransportEvent,
};

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_io::connections::Quota;
use maelstrom_io::telemetry;

use self::close::CloseCode;
use self::data::DataLink;
use self::frame::FrameError;
use self::settings::{LogRateLimiter, QuicConfigs};
use self::table::PeerTable;
use self::trust::{TlsIdentity, TrustError};

/// Inbound queue capacity: one second of probes in a 1,000-node cluster.
const EVENT_QUEUE_CAPACITY: usize = 1024;

/// Flush poll interval during shutdown; longer than a LAN round trip.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A handle to the transport; clones share it. The transport runs until [`Transport::goodbye`] or
/// the end of the process.
#[derive(Clone)]
pub struct Transport(Arc<Inner>);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("node", &self.0.node)
            .field("local", &self.0.local)
            .finish_non_exhaustive()
    }
}

type StreamHandler = dyn Fn(DataStream) + Send + Sync;

struct Inner {
    node: NodeId,
    local: SocketAddr,
    endpoint: quinn::Endpoint,
    reader: Weak<socket::SocketReader>,
    reader_task: tokio::task::JoinHandle<()>,
    control_plane: tokio::runtime::Handle,
    trust: Mutex<TlsIdentity>,
    configs: Mutex<QuicConfigs>,
    hello: Mutex<Hello>,
    clock: Arc<dyn Fn() -> Wall + Send + Sync>,
    /// When this process started.
    started_at: tokio::time::Instant,
    events: mpsc::Sender<TransportEvent>,
    /// Number of in-flight handshakes that check whether this node's ID is already in use. Until
    /// they complete, this node must not reject another process with the same ID as a duplicate.
    identity_checks: TaskTracker,
    table: Mutex<PeerTable>,
    data_links: Mutex<Vec<DataLink>>,
    data_dials: Mutex<BTreeMap<(NodeId, ConnectionKind), Arc<data::DialState>>>,
    data_streams: mpsc::Sender<(NodeId, DataStream)>,
    data_arrived: tokio::sync::Mutex<mpsc::Receiver<(NodeId, DataStream)>>,
    data_handler: OnceLock<Weak<StreamHandler>>,
    peer_streams: TaskTracker,
    joins: mpsc::Sender<join::JoinRequest>,
    joins_arrived: tokio::sync::Mutex<mpsc::Receiver<join::JoinRequest>>,
    /// Limits concurrent join requests.
    joining: Arc<Quota>,
    /// Memory budget for relayed calls, shared by all peers.
    relayed: Arc<Semaphore>,
    /// Serializes relay discovery.
    searching: tokio::sync::Mutex<()>,
    limiter: LogRateLimiter,
    port_prober: probe::PortProber,
    watches: Mutex<BTreeMap<NodeId, tokio::task::JoinHandle<()>>>,
    watch_path: &'static str,
}

impl Inner {
    fn hello(&self) -> Hello {
        self.hello.lock().clone()
    }

    /// Logs a connection failure, at most once a minute per distinct message.
    fn log_failure(&self, address: SocketAddr, what: &str, error: &DialError) {
        let line = format!("{what} {address}: {error}");
        if self.limiter.allows((self.clock)(), &line) {
            if error.is_rejection() {
                tracing::warn!("{line}");
            } else {
                tracing::debug!("{line}");
            }
        }
    }

    /// Returns a random number for backoff jitter. There is no jitter if the RNG fails.
    fn random(&self) -> u64 {
        let mut bytes = [0; 8];
        let _ = ring::rand::SystemRandom::new().fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Whether a node is unreachable directly. If so, redials it in the background.
    fn is_cut_off(self: &Arc<Self>, node: NodeId, address: SocketAddr) -> bool {
        let mut table = self.table.lock();
        let is_cut_off = table.is_unreachable(node);
        if is_cut_off {
            // If the dial fails, a later caller retries.
            let _ = self.start_dial(&mut table, node, address);
        }
        is_cut_off
    }

    fn each_link(&self, node: NodeId, mut act: impl FnMut(&link::Link)) {
        let links = self
            .table
            .lock()
            .peers
            .get(&node)
            .map(|peer| peer.links.clone())
            .unwrap_or_default();
        links.iter().for_each(|link| act(link));
    }
}

impl Transport {
    /// Starts accepting connections on a UDP socket. Must be called within a tokio runtime. The
    /// returned receiver must be drained continuously: when it is full, datagrams are dropped and
    /// other traffic is blocked. `watch_path` is the HTTP path that liveness watch connections
    /// request, which every node must serve itself.
    ///
    /// # Errors
    /// The socket is unusable, or TLS setup fails.
    pub fn start(
        socket: UdpSocket,
        trust: TlsIdentity,
        mut hello: Hello,
        watch_path: &'static str,
        clock: impl Fn() -> Wall + Send + Sync + 'static,
    ) -> Result<(Self, mpsc::Receiver<TransportEvent>), StartError> {
        let clock: Arc<dyn Fn() -> Wall + Send + Sync> = Arc::new(clock);
        let configs = QuicConfigs::new(&trust, &clock)?;
        settings::enlarge_buffers(&socket);
        let (endpoint, reader) = socket::endpoint(
            settings::endpoint(&trust.reset_key()),
            configs.server.clone(),
            socket,
        )?;

        let local = endpoint.local_addr()?;
        if hello.address.port() == 0 {
            hello.address.set_port(local.port());
        }

        let (events, incoming) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (data_streams, data_arrived) = mpsc::channel(settings::DATA_ACCEPT_BACKLOG);
        let (joins, joins_arrived) = mpsc::channel(join::JOINS_MAX);
        let inner = Arc::new(Inner {
            node: hello.node,
            local,
            endpoint,
            reader: Arc::downgrade(&reader),
            reader_task: telemetry::spawn("peer socket", reader.run()),
            control_plane: tokio::runtime::Handle::current(),
            trust: Mutex::new(trust),
            configs: Mutex::new(configs),
            table: Mutex::new(PeerTable::new(hello.node)),
            hello: Mutex::new(hello),
            #[expect(
                clippy::disallowed_methods,
                reason = "like its timers, the transport measures time that has passed"
            )]
            started_at: tokio::time::Instant::now(),
            clock,
            events,
            identity_checks: TaskTracker::new(),
            data_links: Mutex::new(Vec::new()),
            data_dials: Mutex::new(BTreeMap::new()),
            data_streams,
            data_arrived: tokio::sync::Mutex::new(data_arrived),
            data_handler: OnceLock::new(),
            peer_streams: TaskTracker::new(),
            joins,
            joins_arrived: tokio::sync::Mutex::new(joins_arrived),
            joining: Quota::new(join::JOINS_MAX as u64),
            relayed: Arc::new(Semaphore::new(link::RECEIVE_BUDGET / frame::BUDGET_UNIT)),
            searching: tokio::sync::Mutex::default(),
            limiter: LogRateLimiter::default(),
            port_prober: probe::PortProber::default(),
            watches: Mutex::default(),
            watch_path,
        });

        telemetry::spawn("transport", Arc::clone(&inner).accept());
        Ok((Self(inner), incoming))
    }

    /// The address that the transport is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local
    }

    /// Changes the address that is advertised on new connections.
    pub fn set_hello_address(&self, address: SocketAddr) {
        self.0.hello.lock().address = address;
    }

    /// Connects to an address whose node ID is unknown. Applies no backoff.
    ///
    /// # Errors
    /// The connection could not be established.
    pub async fn dial(
        &self,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<PeerInfo, DialError> {
        if self.0.table.lock().stopping {
            return Err(DialError::Stopping);
        }
        let dialled = tokio::time::timeout(deadline, self.0.dial(address, None)).await;
        dialled.unwrap_or(Err(DialError::TimedOut))
    }

    /// Performs only a handshake with the node at `address`. [`DialError::DuplicateNodeId`] means that
    /// another live process has this node's ID.
    ///
    /// # Errors
    /// The peer is unreachable or rejected this node.
    pub async fn introduce(
        &self,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<(), DialError> {
        let _identity_check = self.0.identity_checks.token();
        let config = self.0.configs.lock().client(ConnectionKind::Data);
        let connected = self.0.connect(config, address, None);
        let connected = tokio::time::timeout(deadline, connected).await;
        let (connection, _) = connected.unwrap_or(Err(DialError::TimedOut))?;
        connection.close(CloseCode::Unused.number(), b"");
        Ok(())
    }

    /// Sets the live members, with their incarnations and addresses. A new process claiming a
    /// member's ID is admitted only if the existing member does not respond.
    pub fn set_members(&self, members: BTreeMap<NodeId, (u64, SocketAddr)>) {
        self.0.table.lock().members = members;
    }

    /// Sends a datagram without waiting. If there is no connection, one is made, and meanwhile the
    /// last four datagrams are kept. Returns false if the datagram is certainly lost: it is too
    /// large, or no connection can be made now.
    pub fn send_datagram(&self, node: NodeId, address: SocketAddr, bytes: Bytes) -> bool {
        let mut table = self.0.table.lock();
        if let Some(link) = table.current(node).cloned() {
            drop(table);
            link.expect_ack();
            return link.connection.send_datagram(bytes).is_ok();
        }

        if self.0.start_dial(&mut table, node, address).is_err() {
            return false;
        }
        table.wait(node, bytes);
        true
    }

    /// Sends a message in the background. A later failure is reported as [`TransportEvent::PushFailed`].
    ///
    /// # Errors
    /// The message is too long, too many bytes are in flight, or no connection can be made now.
    pub fn push(&self, node: NodeId, address: SocketAddr, bytes: Bytes) -> Result<(), PushError> {
        if bytes.len() > MESSAGE_MAX {
            return Err(PushError::TooLong(bytes.len()));
        }

        let capacity = {
            let mut table = self.0.table.lock();
            if table.current(node).is_none() {
                self.0.start_dial(&mut table, node, address)?;
            }
            let capacity = Arc::clone(&table.peer(node).capacity);
            capacity
                .try_acquire_many_owned(frame::budget_units(bytes.len()))
                .map_err(|_| PushError::Full)?
        };

        let inner = Arc::clone(&self.0);
        telemetry::spawn("peer send", async move {
            let sent = push(&inner, node, address, &bytes).await;
            drop(capacity);
            if !sent {
                // Fails only if the daemon has dropped the receiver.
                let _ = inner.events.send(TransportEvent::PushFailed { node }).await;
            }
        });
        Ok(())
    }

    /// Sends a request and awaits the response, via a relay if there is no direct route.
    ///
    /// # Errors
    /// There is no connection or response, or the deadline passed.
    pub async fn call(
        &self,
        node: NodeId,
        address: SocketAddr,
        bytes: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        if bytes.len() > MESSAGE_MAX {
            return Err(CallError::TooLong(bytes.len()));
        }

        let responded = async {
            if (self.0.is_cut_off(node, address) || relay::is_in_use(&self.0, node))
                && let Some(response) = relay::call_via_relay(&self.0, node, address, &bytes).await
            {
                return Ok(response);
            }

            let mut link = self.0.link(node, address).await?;
            let mut response = link.call(&bytes, deadline).await;
            // A connection is retired only once the calls that it accepted have been answered, so
            // this one has had no effect, as after a GOAWAY (RFC 9113, section 8.7).
            if matches!(response, Err(FrameError::Ended)) && link.is_retired() {
                link = self.0.link(node, address).await?;
                response = link.call(&bytes, deadline).await;
            }

            response.map_err(|error| match error {
                FrameError::Ended if !link.is_open() => {
                    CallError::NoResponse(link.ending().to_string())
                }
                FrameError::TooSlow => CallError::Deadline,
                FrameError::Ended => {
                    CallError::NoResponse("the peer dropped the request".to_owned())
                }
                FrameError::TooLong(_) | FrameError::Malformed | FrameError::Stalled => {
                    link.close_if_at_fault(&error);
                    CallError::NoResponse(error.to_string())
                }
            })
        };

        tokio::time::timeout(deadline, responded)
            .await
            .unwrap_or(Err(CallError::Deadline))
    }

    /// Tests the direct path to a node, without relays and regardless of backoff.
    ///
    /// # Errors
    /// The node did not respond.
    pub async fn ping(
        &self,
        node: NodeId,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<(), DialError> {
        let ping = async {
            if self.rtt(node).is_none() {
                self.0.dial(address, Some(node)).await?;
            }
            let link = self.0.link(node, address).await?;
            let response = link.call(&Bytes::new(), deadline).await;
            response.map(drop).map_err(|_| DialError::Silent)
        };

        tokio::time::timeout(deadline, ping)
            .await
            .unwrap_or(Err(DialError::TimedOut))
    }

    /// Replaces the banned nodes, and closes their connections with the `Banned` close code.
    pub fn set_banned(&self, banned: BTreeSet<NodeId>) {
        self.0.table.lock().banned.clone_from(&banned);
        for node in banned {
            let reason = DialError::BannedByPeer(node).to_string();
            self.0.each_link(node, |link| {
                link.end(CloseCode::Banned, CloseReason::Failed(reason.clone()))
            });
            self.close_data(node, CloseCode::Banned);
        }
    }

    /// Whether the node's host reported, at the last dial, that no daemon listens there.
    pub fn is_port_closed(&self, node: NodeId) -> bool {
        self.0.table.lock().is_port_closed(node)
    }

    /// Closes the data connections to a node that is known to be gone, and cancels dials. Tasks
    /// that wait for a stream to it fail at once instead of after a timeout.
    pub fn abandon_data(&self, node: NodeId) {
        self.close_data(node, CloseCode::Unused);
        data::cancel_dials(&self.0, node);
    }

    fn close_data(&self, node: NodeId, code: CloseCode) {
        self.0.data_links.lock().retain(|link| {
            if link.node == node {
                link.connection.close(code.number(), b"");
            }
            link.node != node
        });
    }

    /// Closes the connections to all nodes for which `is_kept` returns false.
    pub fn close_others(&self, is_kept: impl Fn(NodeId) -> bool) {
        let mut nodes: BTreeSet<_> = self.0.table.lock().connected().into_iter().collect();
        nodes.extend(self.0.data_links.lock().iter().map(|link| link.node));
        for node in nodes {
            if !is_kept(node) {
                self.close(node);
            }
        }
    }

    /// Closes all connections to a node. It may connect again.
    pub fn close(&self, node: NodeId) {
        let why = || CloseReason::Failed("this node closed an unused connection".to_owned());
        self.0
            .each_link(node, |link| link.end(CloseCode::Unused, why()));
        self.close_data(node, CloseCode::Unused);
    }

    /// Sets the nodes to which idle TCP connections are held open, to detect their process exits
    /// immediately where the network allows. Intended for a small set.
    pub fn watch(&self, nodes: &BTreeSet<NodeId>) {
        let mut watches = self.0.watches.lock();
        watches.retain(|node, task| {
            if !nodes.contains(node) {
                task.abort();
            }
            nodes.contains(node)
        });

        for node in nodes {
            let inner = Arc::clone(&self.0);
            watches.entry(*node).or_insert_with(|| {
                telemetry::spawn_supervised("peer line", watcher::keep(inner, *node))
            });
        }
    }

    /// The measured round-trip time to a connected node.
    #[must_use]
    pub fn rtt(&self, node: NodeId) -> Option<Duration> {
        self.0
            .table
            .lock()
            .current(node)
            .map(|link| link.connection.rtt())
    }

    /// All open connections.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionView> {
        let links: Vec<_> = self
            .0
            .table
            .lock()
            .peers
            .values()
            .flat_map(|peer| peer.links.clone())
            .collect();
        let control = links.iter().filter(|link| link.is_open());
        let mut views: Vec<_> = control
            .map(|link| {
                ConnectionView::new(link.peer.node, &link.connection, ConnectionKind::Control)
            })
            .collect();

        let data_links = self.0.data_links.lock();
        let data = data_links
            .iter()
            .filter(|link| link.connection.close_reason().is_none());
        views.extend(data.map(|link| ConnectionView::new(link.node, &link.connection, link.kind)));
        views
    }

    /// Opens a stream to a node, via a relay if there is no direct route. The peer sees it only
    /// after the first write; an empty stream acts as a reachability probe.
    ///
    /// # Errors
    /// The connection could not be established.
    pub async fn open_data(
        &self,
        node: NodeId,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<DataStream, DialError> {
        data::open(&self.0, node, address, deadline).await
    }

    /// Like [`Self::open_data`], for a transfer that should fill a distant link.
    ///
    /// # Errors
    /// The connection could not be established.
    pub async fn open_bulk(
        &self,
        node: NodeId,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<DataStream, DialError> {
        data::open_bulk(&self.0, node, address, deadline).await
    }

    /// The next stream that a peer has opened, or has relayed for a third node.
    pub async fn accept_data(&self) -> Option<(NodeId, DataStream)> {
        self.0.data_arrived.lock().await.recv().await
    }

    /// Passes every inbound stream to `handler`, on the thread of its connection, instead of
    /// queueing it for [`Transport::accept_data`].
    pub async fn serve_data(&self, handler: impl Fn(DataStream) + Send + Sync + 'static) {
        let handler: Arc<StreamHandler> = Arc::new(handler);
        self.0.data_handler.get_or_init(|| Arc::downgrade(&handler));
        while let Some((_, early)) = self.accept_data().await {
            handler(early);
        }
    }

    /// Waits for the next join request.
    pub async fn accept_join(&self) -> Option<join::JoinRequest> {
        self.0.joins_arrived.lock().await.recv().await
    }

    /// Returns the tracker of tasks serving inbound streams, including relayed streams, so that the
    /// node can drain them at shutdown.
    #[must_use]
    pub fn peer_streams(&self) -> TaskTracker {
        self.0.peer_streams.clone()
    }

    /// Flushes pending messages, notifies all peers of the shutdown, and waits for acknowledgment
    /// or `deadline`. Nothing is sent afterwards.
    pub async fn goodbye(&self, deadline: Duration) {
        self.0.table.lock().stopping = true;
        let sent = async {
            while !self.0.table.lock().is_sent() {
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        // Cap the flush at half the deadline, so one stalled peer cannot block notifying the
        // others.
        let _ = tokio::time::timeout(deadline / 2, sent).await;

        self.0
            .endpoint
            .close(CloseCode::Goodbye.number(), b"goodbye");
        // Ignore a timeout: peers that miss the close frame notice the shutdown through failure
        // detection.
        let _ = tokio::time::timeout(deadline, self.0.endpoint.wait_idle()).await;
    }

    /// Stops reading the UDP socket after [`Transport::goodbye`], even while handles remain, so
    /// that another process can take it over.
    ///
    /// # Errors
    /// A placeholder socket could not be created.
    pub fn release_port(&self) -> std::io::Result<()> {
        // Rebind twice, because quinn keeps the previous socket until a packet arrives on the new
        // one.
        for _ in 0..2 {
            self.0
                .endpoint
                .rebind(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?)?;
        }
        self.0.reader_task.abort();
        Ok(())
    }

    /// Issues a new certificate, valid around `wall`, for future handshakes. Open connections are
    /// unaffected.
    ///
    /// # Errors
    /// Certificate generation fails. The previous certificate stays in use.
    pub fn renew(&self, wall: Wall) -> Result<(), TrustError> {
        let mut trust = self.0.trust.lock();
        trust.renew(wall)?;
        self.configure(&trust)
    }

    /// Replaces the TLS identity for future handshakes. Open connections and in-progress handshakes
    /// are unaffected.
    ///
    /// # Errors
    /// TLS cannot be set up. The previous identity stays in use.
    pub fn set_trust(&self, new: TlsIdentity) -> Result<(), TrustError> {
        let mut trust = self.0.trust.lock();
        self.configure(&new)?;
        *trust = new;
        Ok(())
    }

    fn configure(&self, trust: &TlsIdentity) -> Result<(), TrustError> {
        let configs = QuicConfigs::new(trust, &self.0.clock)?;
        self.0
            .endpoint
            .set_server_config(Some(configs.server.clone()));
        *self.0.configs.lock() = configs;
        Ok(())
    }
}

/// Sends a message, retrying once if the connection was replaced meanwhile.
async fn push(inner: &Arc<Inner>, node: NodeId, address: SocketAddr, bytes: &Bytes) -> bool {
    for _ in 0..2 {
        let Ok(link) = inner.link(node, address).await else {
            return false;
        };
        match link.push(bytes).await {
            Ok(()) => return true,
            Err(FrameError::Ended) if link.is_retired() => {}
            Err(error) => {
                link.close_if_at_fault(&error);
                return false;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests;
