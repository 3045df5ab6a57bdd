//! Data connections: byte streams between nodes, separate from the control connection so that large
//! responses never delay probes. They close when idle, which implies nothing about peer health.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use maelstrom_base::id::NodeId;
use maelstrom_gossip::relay_policy::RelayPolicy;
use maelstrom_io::{telemetry, workers};
use quinn::{ConnectionError, RecvStream, SendStream, VarInt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::io::{InspectReader, InspectWriter};
use tokio_util::task::AbortOnDropHandle;

use super::close::DialError;
use super::hello::PeerConnection;
use super::usage::{self, LinkActivity};
use super::{ConnectionKind, Inner, relay, settings};

/// A bidirectional stream.
#[derive(Debug)]
pub struct DataStream {
    pub(super) send: SendStream,
    pub(super) receive: RecvStream,
    pub(super) usage: Arc<LinkActivity>,
}

/// Read half of a data stream.
pub type DataReader = Box<dyn AsyncRead + Send + Unpin>;

impl DataStream {
    fn new((send, receive): (SendStream, RecvStream), usage: &Arc<LinkActivity>) -> Self {
        Self {
            send,
            receive,
            usage: usage.begin(),
        }
    }

    /// Splits the stream. Dropping one half, or `shutdown` of the writing one, ends only that
    /// direction.
    #[must_use]
    pub fn into_halves(self) -> (DataReader, Box<dyn AsyncWrite + Send + Unpin>) {
        // The closures only keep the usage guard alive while either half exists.
        let read_guard = Arc::clone(&self.usage);
        let write_guard = self.usage;
        (
            Box::new(InspectReader::new(self.receive, move |_: &[u8]| {
                _ = &read_guard;
            })),
            Box::new(InspectWriter::new(self.send, move |_: &[u8]| {
                _ = &write_guard;
            })),
        )
    }

    /// Completes when the peer no longer reads what this side writes: it has dropped its reading
    /// half or is gone.
    pub fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.send.stopped();
        async move { drop(stopped.await) }
    }

    /// Watches whether the peer has stopped acknowledging packets. It may recover; after a few
    /// seconds of silence the connection and its streams close.
    #[must_use]
    pub fn silence(&self) -> watch::Receiver<bool> {
        self.usage.silence()
    }
}

/// An open data connection. Either side opens streams on it, whoever dialed.
#[derive(Debug)]
pub(super) struct DataLink {
    pub(super) node: NodeId,
    /// The connection's kind: never `Control`.
    pub(super) kind: ConnectionKind,
    pub(super) connection: PeerConnection,
    usage: Arc<LinkActivity>,
}

/// Opens a request stream, directly or via a relay.
pub(super) async fn open(
    inner: &Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
    deadline: Duration,
) -> Result<DataStream, DialError> {
    if let Some((connection, usage)) = find(inner, node, ConnectionKind::Data)
        && !usage.is_silent()
        && let Some(Ok(halves)) = connection.open_bi().now_or_never()
    {
        return Ok(DataStream::new(halves, &usage));
    }

    // Boxed, or every request would allocate and copy the state of a dial and a relay search.
    Box::pin(open_slow(inner, node, address, deadline)).await
}

/// Opens a stream with a large window if the node has a direct link, or else like [`open`].
pub(super) async fn open_bulk(
    inner: &Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
    deadline: Duration,
) -> Result<DataStream, DialError> {
    let is_direct = inner.table.lock().current(node).is_some();
    let opened = Box::pin(open_direct(inner, node, ConnectionKind::Bulk, address));
    if is_direct && let Ok(Ok(stream)) = tokio::time::timeout(deadline, opened).await {
        return Ok(stream);
    }
    open(inner, node, address, deadline).await
}

async fn open_slow(
    inner: &Arc<Inner>,
    node: NodeId,
    address: SocketAddr,
    deadline: Duration,
) -> Result<DataStream, DialError> {
    let opened = async {
        match open_direct(inner, node, ConnectionKind::Data, address).await {
            Err(error) if error.is_path_failure() => {
                let relayed = relay::open(inner, node, address).await;
                relayed.ok_or(error)
            }
            opened => opened,
        }
    };
    tokio::time::timeout(deadline, opened)
        .await
        .unwrap_or_else(|_| {
            // Make later callers fail fast so that they can try another node. If a connection
            // exists, it merely hit its stream limit.
            if find(inner, node, ConnectionKind::Data).is_none() {
                dials(inner, node, ConnectionKind::Data)
                    .is_unreachable
                    .store(true, Ordering::Relaxed);
            }
            Err(DialError::TimedOut)
        })
}

/// Opens a stream; dials if there is no connection of this kind to the node.
pub(super) async fn open_direct(
    inner: &Arc<Inner>,
    node: NodeId,
    kind: ConnectionKind,
    address: SocketAddr,
) -> Result<DataStream, DialError> {
    if let Some((connection, usage)) = find(inner, node, kind) {
        if usage.is_silent() {
            return Err(DialError::Silent);
        }
        match connection.open_bi().await {
            Ok(halves) => return Ok(DataStream::new(halves, &usage)),
            Err(error @ ConnectionError::LocallyClosed) => return Err(DialError::of(&error)),
            // The connection has just closed, for example after its idle timeout. Fall through and
            // redial.
            Err(_) => {}
        }
    }

    let dials = dials(inner, node, kind);
    if dials.is_unreachable.load(Ordering::Relaxed) {
        dial_in_background(inner, &dials, node, kind, address);
        return Err(DialError::Backoff);
    }

    let dialled = dial_unless_gone(inner, &dials, node, kind, address).await;
    // The handshake has a timeout of its own, which may expire before the caller's deadline.
    if matches!(dialled, Err(DialError::TimedOut)) {
        dials.is_unreachable.store(true, Ordering::Relaxed);
    }
    let (connection, usage) = dialled?;
    let halves = connection
        .open_bi()
        .await
        .map_err(|error| DialError::of(&error))?;
    Ok(DataStream::new(halves, &usage))
}

/// Redials in the background. Triggered by each stream request to an unreachable node.
fn dial_in_background(
    inner: &Arc<Inner>,
    dials: &Arc<DialState>,
    node: NodeId,
    kind: ConnectionKind,
    address: SocketAddr,
) {
    if dials.is_dialling.swap(true, Ordering::AcqRel) {
        return;
    }

    let inner = Arc::clone(inner);
    let dials = Arc::clone(dials);
    telemetry::spawn("peer data dial", async move {
        let dialled = tokio::time::timeout(
            settings::DATA_LIVENESS_TIMEOUT,
            dial_unless_gone(&inner, &dials, node, kind, address),
        );
        // Discard the result: on success the connection is registered, and on failure the next
        // caller redials.
        drop(dialled.await);
        dials.is_dialling.store(false, Ordering::Release);
    });
}

/// Dial state for one node and connection kind.
#[derive(Debug, Default)]
pub(super) struct DialState {
    lock: Mutex<()>,
    /// The last attempt timed out.
    is_unreachable: AtomicBool,
    /// A background dial is running.
    is_dialling: AtomicBool,
    /// Notified when the node is known to be gone.
    gone: Notify,
    /// Relay policy, used when the node is not directly reachable.
    pub(super) relay_policy: Arc<Mutex<RelayPolicy>>,
}

pub(super) fn dials(inner: &Inner, node: NodeId, kind: ConnectionKind) -> Arc<DialState> {
    let mut all = inner.data_dials.lock();
    Arc::clone(all.entry((node, kind)).or_default())
}

/// Cancels all dials to a node that is known to be gone.
pub(super) fn cancel_dials(inner: &Inner, node: NodeId) {
    for kind in [
        ConnectionKind::Data,
        ConnectionKind::Bulk,
        ConnectionKind::Relay,
    ] {
        let dials = dials(inner, node, kind);
        // Clear the unreachable flag: if the node returns, it is a new process or on a different
        // network.
        dials.is_unreachable.store(false, Ordering::Relaxed);
        dials.gone.notify_waiters();
    }
}

async fn dial_unless_gone(
    inner: &Arc<Inner>,
    dials: &DialState,
    node: NodeId,
    kind: ConnectionKind,
    address: SocketAddr,
) -> Result<(PeerConnection, Arc<LinkActivity>), DialError> {
    tokio::select! {
        biased;
        () = dials.gone.notified() => Err(DialError::Failed("the node is down or has left the cluster".to_owned())),
        dialled = dial(inner, &dials.lock, node, kind, address) => dialled,
    }
}

/// Dials a data or relay connection. Dials to the same node are serialized, and waiting callers
/// reuse the resulting connection.
async fn dial(
    inner: &Arc<Inner>,
    lock: &Mutex<()>,
    node: NodeId,
    kind: ConnectionKind,
    address: SocketAddr,
) -> Result<(PeerConnection, Arc<LinkActivity>), DialError> {
    let _lock = lock.lock().await;
    if let Some(found) =
        find(inner, node, kind).filter(|(connection, _)| connection.close_reason().is_none())
    {
        return Ok(found);
    }

    {
        let table = inner.table.lock();
        if table.stopping {
            return Err(DialError::Stopping);
        }
        if table.banned.contains(&node) {
            return Err(DialError::BannedByPeer(node));
        }
    }
    if inner.is_cut_off(node, address) {
        // Fail fast so that the caller can try another node. The background redial may succeed for
        // later callers.
        return Err(DialError::Backoff);
    }

    // Prefer the control connection's address, which is known to work even through NAT. The
    // advertised one may be wrong or unreachable.
    let proven = inner
        .table
        .lock()
        .current(node)
        .map(|link| link.connection.remote_address());
    let config = inner.configs.lock().client(kind);
    let inner = Arc::clone(inner);
    let connect = async move {
        let address = proven.unwrap_or(address);
        let (connection, _) = inner.connect(config, address, Some(node)).await?;
        let usage = register(&inner, kind, connection.clone());
        Ok((connection, usage))
    };

    // A connection stays on the runtime that dialed it.
    let task = {
        let worker = workers::runtime();
        let _runtime = worker.enter();
        AbortOnDropHandle::new(telemetry::spawn("peer data dial", connect))
    };
    task.await.unwrap_or(Err(DialError::Stopping))
}

/// Returns the latest connection of `kind` to a node. Skips the liveness check to avoid contending
/// on the connection's lock.
fn find(
    inner: &Inner,
    node: NodeId,
    kind: ConnectionKind,
) -> Option<(PeerConnection, Arc<LinkActivity>)> {
    let links = inner.data_links.lock();
    links
        .iter()
        .rev()
        .find(|link| (link.node, link.kind) == (node, kind))
        .map(|link| (link.connection.clone(), Arc::clone(&link.usage)))
}

/// Registers a data or relay connection and accepts its streams.
pub(super) fn register(
    inner: &Arc<Inner>,
    kind: ConnectionKind,
    connection: PeerConnection,
) -> Arc<LinkActivity> {
    let node = connection.node();
    // Set the stream limit here, because the accepting side learns the connection kind only from
    // the handshake.
    let mut streams = match kind {
        ConnectionKind::Control | ConnectionKind::Data | ConnectionKind::Bulk => {
            settings::DATA_STREAMS_OPEN
        }
        ConnectionKind::Relay => settings::RELAYED_OPEN,
    };
    let max = streams * settings::STREAMS_GROWTH;
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(streams));
    connection.set_receive_window(VarInt::from_u32(settings::DATA_WINDOW));

    dials(inner, node, kind)
        .is_unreachable
        .store(false, Ordering::Relaxed);
    let usage = Arc::<LinkActivity>::default();
    inner.data_links.lock().push(DataLink {
        node,
        kind,
        connection: connection.clone(),
        usage: Arc::clone(&usage),
    });

    telemetry::spawn(
        "peer data usage",
        usage::monitor(
            connection.clone(),
            Arc::clone(&usage),
            Weak::clone(&inner.reader),
        ),
    );

    let inner = Arc::clone(inner);
    let own = Arc::clone(&usage);
    telemetry::spawn("peer data", async move {
        while let Ok(halves) = connection.accept_bi().await {
            let stream = DataStream::new(halves, &own);
            // Double the stream limit once about half is in use. The reference count approximates
            // usage, since each open stream holds one or two references.
            if Arc::strong_count(&own) > streams as usize / 2 && streams < max {
                streams *= 2;
                connection.set_max_concurrent_bi_streams(VarInt::from_u32(streams));
            }
            if kind == ConnectionKind::Relay {
                relay::serve(&inner, node, stream);
            } else if let Some(handler) = inner.data_handler.get().and_then(Weak::upgrade) {
                handler(stream);
            } else if inner.data_streams.send((node, stream)).await.is_err() {
                break;
            }
        }

        // Do not mark the node unreachable if we closed the connection: the node was known to be
        // gone, and must be dialed normally if it returns.
        let is_ours = matches!(
            connection.close_reason(),
            Some(ConnectionError::LocallyClosed)
        );
        if own.is_silent() && !is_ours {
            dials(&inner, node, kind)
                .is_unreachable
                .store(true, Ordering::Relaxed);
        }
        inner
            .data_links
            .lock()
            .retain(|link| link.connection.stable_id() != connection.stable_id());
    });
    usage
}
