//! A TCP connection between two nodes, which resumes after its peer stream breaks.
//!
//! The client's node opens the new stream. The server's node only asks whether the tunnel still
//! exists, so that a database soon releases the locks of a client that is gone.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Backoff;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::copy::HalfCloseCheck;
use super::session::{Link, Session, SessionEvent, WINDOW, reset_frame};
use crate::{PeerStream, PeerStreamOpener};

/// How long a tunnel waits for its peer: 30 s of packet loss, and ample time to reconnect.
pub const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Timeout for sending a reset. A peer that misses it finds the tunnel unknown when it resumes.
const RESET_TIMEOUT: Duration = Duration::from_secs(1);

/// Unacknowledged bytes of all tunnels above which each gets only [`WINDOW_MIN`].
const REPLAY_BUDGET: usize = 128 << 20;
const WINDOW_MIN: usize = 8 << 10;

const ID_HEADER: HeaderName = HeaderName::from_static("maelstrom-tunnel");

/// Cluster-wide ID of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TunnelId {
    pub(crate) client: NodeId,
    pub(crate) nonce: u64,
}

impl TunnelId {
    pub(crate) fn write(self, headers: &mut HeaderMap) {
        headers
            .extend([self.client.0, self.nonce].map(|part| (ID_HEADER, HeaderValue::from(part))));
    }

    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        let mut parts = headers.get_all(ID_HEADER).iter();
        let mut next = || parts.next()?.to_str().ok()?.parse::<u64>().ok();
        Some(Self {
            client: NodeId(next()?),
            nonce: next()?,
        })
    }
}

/// The tunnels of this node.
#[derive(Debug, Default)]
pub(crate) struct TunnelTable {
    /// `None` for the client's end, which accepts no streams.
    mailboxes: Mutex<BTreeMap<TunnelId, Option<Arc<Mailbox>>>>,
    unacked: AtomicUsize,
}

/// The latest stream that the peer has opened for a tunnel.
#[derive(Debug, Default)]
struct Mailbox {
    stream: Mutex<Option<PeerStream>>,
    arrived: Notify,
}

impl TunnelTable {
    /// Passes a stream to its tunnel, or resets it if the tunnel is unknown.
    pub(super) async fn resume(&self, id: TunnelId, mut stream: PeerStream) {
        let mailbox = self.mailboxes.lock().get(&id).cloned();
        match mailbox {
            Some(Some(mailbox)) => {
                *mailbox.stream.lock() = Some(stream);
                mailbox.arrived.notify_one();
            }
            // Closing the stream answers the server's probe.
            Some(None) => {}
            None => drop(timeout(RESET_TIMEOUT, stream.send.write_all(&reset_frame())).await),
        }
    }
}

/// One end of a tunnel.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tunnel {
    id: TunnelId,
    peer: NodeId,
    session: Session,
    #[serde(skip)]
    link: Option<Link>,
    #[serde(skip)]
    mailbox: Arc<Mailbox>,
    #[serde(skip)]
    table: Option<Arc<TunnelTable>>,
    /// This tunnel's share of `TunnelTable::unacked`.
    #[serde(skip)]
    charged: usize,
}

impl Tunnel {
    pub(crate) fn new(id: TunnelId, peer: NodeId, stream: PeerStream, preamble: &[u8]) -> Self {
        Self {
            id,
            peer,
            session: Session::new(preamble),
            link: Some(Link::new(stream, false)),
            mailbox: Arc::default(),
            table: None,
            charged: 0,
        }
    }

    /// Lets the peer resume this tunnel until it is dropped.
    pub(crate) fn register(&mut self, table: &Arc<TunnelTable>) {
        let mailbox = (self.peer == self.id.client).then(|| Arc::clone(&self.mailbox));
        table.mailboxes.lock().insert(self.id, mailbox);
        self.table = Some(Arc::clone(table));
    }

    /// Proxies `socket` until both directions are closed. Cancel safe.
    ///
    /// # Errors
    /// Either socket failed, or the tunnel could not resume. Call [`Self::abort`] then.
    pub(crate) async fn run(
        &mut self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        peers: &dyn PeerStreamOpener,
    ) -> io::Result<()> {
        let id = self.id;
        let peer = self.peer;
        let mailbox = Arc::clone(&self.mailbox);

        // The deadline and the number of attempts since the last confirmed link.
        let mut outage = None;
        loop {
            let is_disconnected = self.link.is_none();
            let reconnect = async {
                let (deadline, attempts) =
                    outage.get_or_insert_with(|| (Box::pin(sleep(RESUME_TIMEOUT)), 0));
                tokio::select! {
                    stream = Box::pin(reconnect(peers, id, peer, attempts)) => stream,
                    () = deadline => Err(ErrorKind::TimedOut.into()),
                }
            };

            let stream = tokio::select! {
                biased;
                event = self.transfer(socket) => match event? {
                    SessionEvent::Closed => return Ok(()),
                    SessionEvent::Disconnected => None,
                },
                () = mailbox.arrived.notified() => match mailbox.stream.lock().take() {
                    None => continue,
                    stream => stream,
                },
                stream = reconnect, if is_disconnected => Some(stream?),
            };

            if self.link.as_ref().is_some_and(|link| link.is_confirmed) {
                outage = None;
            }
            self.link = stream.map(|stream| Link::new(stream, true));
        }
    }

    async fn transfer(
        &mut self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<SessionEvent> {
        let mut check = HalfCloseCheck::default();
        poll_fn(|cx| {
            let total = self
                .table
                .as_ref()
                .map_or(0, |table| table.unacked.load(Ordering::Relaxed));
            let window = if total > REPLAY_BUDGET {
                WINDOW_MIN
            } else {
                WINDOW
            };

            let event = self.session.poll(cx, socket, self.link.as_mut(), window);
            // Rounded, so that small messages do not contend for the counter.
            self.charge(self.session.unacked() / WINDOW_MIN * WINDOW_MIN);
            if self.session.is_half_closed() {
                check.poll(cx, socket)?;
            }
            event
        })
        .await
    }

    fn charge(&mut self, bytes: usize) {
        if let Some(table) = &self.table
            && bytes != self.charged
        {
            table
                .unacked
                .fetch_add(bytes.wrapping_sub(self.charged), Ordering::Relaxed);
            self.charged = bytes;
        }
    }

    /// Resets the other end. Returns whether the local socket was already closed cleanly.
    pub(crate) async fn abort(&mut self) -> bool {
        if let Some(link) = &mut self.link {
            self.session.abort();
            _ = timeout(
                RESET_TIMEOUT,
                poll_fn(|cx| self.session.poll_send(cx, link)),
            )
            .await;
        }
        self.session.is_socket_closed()
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.charge(0);
        if let Some(table) = &self.table {
            table.mailboxes.lock().remove(&self.id);
        }
    }
}

/// Opens a new stream on the client's node. On the server's node, it only returns errors.
async fn reconnect(
    peers: &dyn PeerStreamOpener,
    id: TunnelId,
    peer: NodeId,
    attempts: &mut u32,
) -> io::Result<PeerStream> {
    let mut rng = Rng::from_seed(id.nonce);
    loop {
        let opened = async {
            let mut stream = peers.resume(peer, id).await?;
            if peer == id.client {
                // The only response with data is a reset.
                stream.receive.read_u8().await?;
                return Err(ErrorKind::ConnectionRefused.into());
            }
            io::Result::Ok(stream)
        };

        // The server waits longer, because the client usually resumes first.
        let failures = if peer == id.client {
            u32::MAX
        } else {
            *attempts
        };
        sleep(RESUME_BACKOFF.pause(failures, rng.next_u64())).await;
        *attempts += 1;

        match opened.await {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => {}
            result => return result,
        }
    }
}
