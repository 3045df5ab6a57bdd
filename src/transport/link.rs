//! A control connection: receives peer messages within resource limits and detects peer crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use maelstrom_io::telemetry;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::TransportEvent;
use super::close::{CloseCode, CloseReason, is_duplicate};
use super::frame::{self, BUDGET_UNIT, FrameError, MESSAGE_MAX, MESSAGE_TIMEOUT};
use super::hello::{PeerConnection, PeerInfo};
use super::probe::PortProber;
use super::usage::LinkActivity;

/// Per-peer limit on received bytes still held by the daemon: four maximum-size messages.
pub(super) const RECEIVE_BUDGET: usize = 4 * MESSAGE_MAX;

/// Number of consecutive datagrams dropped on a full event queue after which a peer is disconnected
/// for flooding. The queue holds about 1,000 messages, and a healthy peer sends a few datagrams per
/// second.
const FLOOD_LIMIT: u32 = 10_000;

/// ACK timeout: the ACK delay (25 ms), doubled for busy hosts. Two RTTs are added.
const ACK_TIMEOUT: Duration = Duration::from_millis(50);

/// A control connection and the peer at its other end.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) connection: PeerConnection,
    pub(super) peer: PeerInfo,
    /// Whether this side dialed.
    pub(super) dialled: bool,
    /// The close reason, if this side closed the connection.
    ended: Mutex<Option<CloseReason>>,
    /// Whether this side closed the connection because another one to the same peer is in use.
    retired: AtomicBool,
    budget: Arc<Semaphore>,
    /// Whether a sent packet awaits acknowledgment.
    awaits_ack: AtomicBool,
    /// Received packet count at the time the ACK timeout was armed.
    received: AtomicU64,
    wake: Notify,
    /// The free space of the empty datagram send buffer. quinn reports less than its configured size.
    datagram_capacity: usize,
    /// Calls in flight, in both directions.
    calls: TaskTracker,
}

impl Link {
    pub(super) fn new(connection: PeerConnection, peer: PeerInfo, dialled: bool) -> Self {
        Self {
            datagram_capacity: connection.datagram_send_buffer_space(),
            connection,
            peer,
            dialled,
            ended: Mutex::new(None),
            retired: AtomicBool::new(false),
            budget: Arc::new(Semaphore::new(RECEIVE_BUDGET / BUDGET_UNIT)),
            awaits_ack: AtomicBool::new(false),
            received: AtomicU64::new(0),
            wake: Notify::new(),
            calls: TaskTracker::new(),
        }
    }

    /// Closes the connection. If called again, the first reason stays.
    pub(super) fn end(&self, code: CloseCode, ending: CloseReason) {
        let mut ended = self.ended.lock();
        let ending = ended.get_or_insert(ending);
        self.connection
            .close(code.number(), ending.to_string().as_bytes());
    }

    /// The reason why the connection ended.
    pub(super) fn ending(&self) -> CloseReason {
        let ended = self.ended.lock().clone();
        let reason = || {
            self.connection
                .close_reason()
                .map(|reason| CloseReason::of(&reason))
        };
        ended
            .or_else(reason)
            .unwrap_or_else(|| CloseReason::Failed("the connection was closed".to_owned()))
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Waits until no call is in flight, or the connection is closed.
    pub(super) async fn drained(&self) {
        self.calls.close();
        tokio::select! {
            () = self.calls.wait() => {}
            _ = self.connection.closed() => {}
        }
    }

    /// Closes the connection because another one to the same peer is in use.
    pub(super) async fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
        // Another thread may have accepted a call just before.
        self.drained().await;
        self.end(
            CloseCode::Duplicate,
            CloseReason::Failed("duplicate connection to the same peer".to_owned()),
        );
    }

    /// Whether this connection was closed as a duplicate, so unfinished messages may be resent on
    /// the surviving connection.
    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
            || self
                .connection
                .close_reason()
                .as_ref()
                .is_some_and(is_duplicate)
    }

    /// Arms the ACK timeout. Must be called before sending.
    pub(super) fn expect_ack(&self) {
        if !self.awaits_ack.swap(true, Ordering::AcqRel) {
            self.received.store(self.packets(), Ordering::Release);
            self.wake.notify_one();
        }
    }

    /// Sends a message on its own stream and waits until the peer has received all of it.
    pub(super) async fn push(&self, bytes: &Bytes) -> Result<(), FrameError> {
        self.expect_ack();
        let opened = tokio::time::timeout(MESSAGE_TIMEOUT, self.connection.open_uni()).await;
        let mut stream = opened
            .map_err(|_| FrameError::Stalled)?
            .map_err(|_| FrameError::Ended)?;
        frame::write(&mut stream, bytes).await?;
        match tokio::time::timeout(MESSAGE_TIMEOUT, stream.stopped()).await {
            Ok(Ok(None)) => Ok(()),
            Ok(Ok(Some(_)) | Err(_)) => Err(FrameError::Ended),
            Err(_) => Err(FrameError::Stalled),
        }
    }

    /// Sends a request and reads the response. The timeout bounds the wait for the response to
    /// start.
    pub(super) async fn call(&self, bytes: &Bytes, timeout: Duration) -> Result<Bytes, FrameError> {
        self.expect_ack();
        let _in_flight = self.calls.token();
        let (mut send, mut receive) = self
            .connection
            .open_bi()
            .await
            .map_err(|_| FrameError::Ended)?;
        frame::write(&mut send, bytes).await?;
        // Use a separate memory budget, so that responses to this node's requests do not count
        // against the peer's budget.
        frame::read_unshared(&mut receive, MESSAGE_MAX, timeout).await
    }

    /// Closes the connection if the peer is at fault.
    pub(super) fn close_if_at_fault(&self, error: &FrameError) {
        let code = match error {
            FrameError::TooLong(_) | FrameError::Malformed | FrameError::TooSlow => {
                CloseCode::ProtocolViolation
            }
            FrameError::Stalled => CloseCode::Stalled,
            FrameError::Ended => return,
        };
        tracing::warn!(node = %self.peer.node, seen = %self.peer.seen, "connection to a peer closed: {error}");
        self.end(code, CloseReason::Failed(error.to_string()));
    }

    /// Whether all datagrams have been put into packets.
    pub(super) fn has_sent_datagrams(&self) -> bool {
        self.connection.datagram_send_buffer_space() >= self.datagram_capacity
    }

    fn packets(&self) -> u64 {
        self.connection.stats().udp_rx.datagrams
    }

    /// Checks whether the peer's port is closed whenever a packet goes unacknowledged. So the next
    /// packet to a dead process reveals the crash, and an idle connection costs nothing.
    async fn watch(&self, port_prober: &PortProber) {
        loop {
            self.wake.notified().await;
            tokio::time::sleep(ACK_TIMEOUT + 2 * self.connection.rtt().min(Duration::from_secs(1)))
                .await;
            let silent = self.packets() == self.received.load(Ordering::Acquire);
            self.awaits_ack.store(false, Ordering::Release);
            if silent && port_prober.is_closed(self.peer.seen).await {
                self.end(CloseCode::Unused, CloseReason::Reset);
                return;
            }
        }
    }
}

/// Receives everything that the peer sends until the connection ends.
pub(super) async fn serve(
    link: &Arc<Link>,
    events: &Sender<TransportEvent>,
    port_prober: &PortProber,
) {
    let work = async {
        tokio::join!(
            datagrams(link, events),
            pushes(link, events),
            calls(link, events),
            link.watch(port_prober)
        );
    };
    tokio::select! {
        _ = link.connection.closed() => {}
        () = work => {}
    }
}

async fn datagrams(link: &Link, events: &Sender<TransportEvent>) {
    let mut dropped = 0;
    while let Ok(bytes) = link.connection.read_datagram().await {
        match events.try_send(TransportEvent::Datagram {
            from: link.peer.node,
            bytes,
        }) {
            Ok(()) => dropped = 0,
            Err(TrySendError::Full(_)) => dropped += 1,
            Err(TrySendError::Closed(_)) => return,
        }

        if dropped > FLOOD_LIMIT {
            tracing::warn!(node = %link.peer.node, seen = %link.peer.seen, "connection to a peer closed: too many incoming datagrams");
            link.end(
                CloseCode::ProtocolViolation,
                CloseReason::Failed(
                    "the peer is sending datagrams faster than they can be read".to_owned(),
                ),
            );
        }
    }
}

async fn pushes(link: &Arc<Link>, events: &Sender<TransportEvent>) {
    while let Ok(stream) = link.connection.accept_uni().await {
        telemetry::spawn(
            "peer push",
            take_push(Arc::clone(link), stream, events.clone()),
        );
    }
}

async fn take_push(link: Arc<Link>, mut stream: RecvStream, events: Sender<TransportEvent>) {
    match frame::read(&mut stream, MESSAGE_MAX, &link.budget, MESSAGE_TIMEOUT).await {
        // Fails only if the daemon has dropped the receiver.
        Ok(bytes) => drop(
            events
                .send(TransportEvent::Push {
                    from: link.peer.node,
                    bytes,
                })
                .await,
        ),
        Err(error) => link.close_if_at_fault(&error),
    }
}

async fn calls(link: &Arc<Link>, events: &Sender<TransportEvent>) {
    while let Ok((send, receive)) = link.connection.accept_bi().await {
        telemetry::spawn(
            "peer call",
            take_call(Arc::clone(link), send, receive, events.clone()),
        );
    }
}

async fn take_call(
    link: Arc<Link>,
    send: SendStream,
    mut receive: RecvStream,
    events: Sender<TransportEvent>,
) {
    let reply = Reply {
        stream: Some(send),
        carrier: ReplyPath::Link(Arc::clone(&link), link.calls.token()),
    };

    match frame::read(&mut receive, MESSAGE_MAX, &link.budget, MESSAGE_TIMEOUT).await {
        // The caller sends the request again on the surviving connection.
        Ok(_) if link.is_retired() => {}
        Ok(bytes) => drop(
            events
                .send(TransportEvent::Call {
                    from: link.peer.node,
                    bytes,
                    reply,
                })
                .await,
        ),
        Err(error) => link.close_if_at_fault(&error),
    }
}

/// Reply handle for a call. Dropping it resets the stream, failing the call.
#[derive(Debug)]
pub struct Reply {
    stream: Option<SendStream>,
    carrier: ReplyPath,
}

/// The connection that a call came on.
#[derive(Debug)]
enum ReplyPath {
    Link(
        Arc<Link>,
        #[expect(dead_code, reason = "held, so that the call is in flight")] TaskTrackerToken,
    ),
    /// A relay connection.
    Relay(
        #[expect(dead_code, reason = "held, so that the connection is in use")] Arc<LinkActivity>,
    ),
}

impl Reply {
    /// Creates the reply handle for a relayed call.
    pub(super) fn relayed(stream: SendStream, usage: Arc<LinkActivity>) -> Self {
        Self {
            stream: Some(stream),
            carrier: ReplyPath::Relay(usage),
        }
    }

    /// Sends the response in the background. A response longer than [`MESSAGE_MAX`] fails the call.
    pub fn send(mut self, bytes: Bytes) {
        if bytes.len() > MESSAGE_MAX {
            return;
        }
        let Some(mut stream) = self.stream.take() else {
            return;
        };

        telemetry::spawn("peer reply", async move {
            if let ReplyPath::Link(link, _) = &self.carrier {
                link.expect_ack();
            }
            let written = frame::write(&mut stream, &bytes).await;
            if let ReplyPath::Link(link, _) = &self.carrier {
                match written {
                    // Closing the connection would discard an unacknowledged response.
                    Ok(()) => drop(tokio::time::timeout(MESSAGE_TIMEOUT, stream.stopped()).await),
                    Err(error) => link.close_if_at_fault(&error),
                }
            }
        });
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(mut stream) = self.stream.take() {
            // Fails only if the stream has already ended.
            let _ = stream.reset(CloseCode::Unused.number());
        }
    }
}
