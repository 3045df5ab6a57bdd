//! The UDP socket, and which thread reads it.
//!
//! All connections share one socket, which the control plane normally reads. That costs a
//! cross-thread wake-up for every packet of a data connection, so the worker of a busy connection
//! takes over. The control plane then still reads on a timer: a saturated worker cannot hold back
//! gossip.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{oneshot, watch};

use super::settings::DATA_MTU_MAX;

/// The longest time that a packet waits for a saturated worker; well below QUIC's ACK delay of
/// 25 ms.
const FALLBACK_INTERVAL: Duration = Duration::from_millis(5);

/// The number of maximum-size packets within the kernel's limit of 64 KiB for a GSO or GRO batch.
const SEGMENTS_MAX: usize = (u16::MAX / DATA_MTU_MAX) as usize;

type Driver = BoxFuture<'static, ()>;

/// Creates an endpoint, which receives packets while [`SocketReader::run`] runs.
pub(super) fn endpoint(
    config: quinn::EndpointConfig,
    server: quinn::ServerConfig,
    io: UdpSocket,
) -> io::Result<(quinn::Endpoint, Arc<SocketReader>)> {
    let socket = Arc::new(Socket {
        state: UdpSocketState::new((&io).into())?,
        io,
        is_readable: AtomicBool::new(true),
        is_full: AtomicBool::new(false),
    });

    let (sender, mut driver) = oneshot::channel();
    let endpoint = quinn::Endpoint::new_with_abstract_socket(
        config,
        Some(server),
        Arc::<Socket>::clone(&socket),
        Arc::new(CapturingRuntime(Mutex::new(Some(sender)))),
    )?;

    let reader = SocketReader {
        socket,
        driver: Mutex::new(Some(driver.try_recv().map_err(io::Error::other)?)),
        is_leased: watch::Sender::new(false),
    };
    Ok((endpoint, Arc::new(reader)))
}

/// Polls quinn's endpoint driver, which reads packets and queues them for their connections.
pub(super) struct SocketReader {
    socket: Arc<Socket>,
    /// `None` once it has completed.
    driver: Mutex<Option<Driver>>,
    pub(super) is_leased: watch::Sender<bool>,
}

impl SocketReader {
    /// The control plane's task. Ends with the endpoint.
    pub(super) async fn run(self: Arc<Self>) {
        let mut leases = self.is_leased.subscribe();
        loop {
            let is_leased = *leases.borrow_and_update();
            // The timer also covers a failed registration.
            let readiness = if is_leased {
                None
            } else {
                self.socket.register(Interest::READABLE).ok()
            };
            tokio::select! {
                biased;
                _ = leases.changed() => {}
                () = tokio::time::sleep(FALLBACK_INTERVAL), if readiness.is_none() => {}
                () = self.read(readiness.as_ref()) => return,
            }
        }
    }

    /// Reads on the calling thread until dropped. Returns at once if another thread has the lease.
    pub(super) async fn lease(self: Arc<Self>) {
        let acquire = |is_leased: &mut bool| !std::mem::replace(is_leased, true);
        if self.is_leased.send_if_modified(acquire) {
            let _lease = LeaseGuard(&self.is_leased);
            if let Ok(readiness) = self.socket.register(Interest::READABLE) {
                self.read(Some(&readiness)).await;
            }
        }
    }

    async fn read(&self, readiness: Option<&AsyncFd<UdpSocket>>) {
        poll_fn(|cx| {
            let mut is_readable = readiness.is_none();
            while let Some(Poll::Ready(Ok(mut event))) = readiness.map(|fd| fd.poll_read_ready(cx))
            {
                // Safe before reading: the driver wakes itself until it has drained the socket.
                event.clear_ready();
                is_readable = true;
            }

            let mut driver = self.driver.lock();
            if is_readable {
                self.socket.is_readable.store(true, Ordering::Relaxed);
            }
            if let Some(running) = &mut *driver {
                ready!(running.as_mut().poll(cx));
            }
            *driver = None;
            Poll::Ready(())
        })
        .await;
    }
}

struct LeaseGuard<'a>(&'a watch::Sender<bool>);

impl Drop for LeaseGuard<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

/// A non-blocking socket that belongs to no runtime.
#[derive(Debug)]
struct Socket {
    io: UdpSocket,
    state: UdpSocketState,
    /// Accessed only under the lock of [`SocketReader::driver`].
    is_readable: AtomicBool,
    /// A send found the buffer full.
    is_full: AtomicBool,
}

impl Socket {
    /// Registers a duplicate with the current runtime, since epoll accepts a descriptor only once.
    #[expect(
        deprecated,
        reason = "sound for an owned descriptor; the replacement is unsafe"
    )]
    fn register(&self, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
        AsyncFd::with_interest(self.io.try_clone()?, interest)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller {
            socket: self,
            readiness: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // `WouldBlock` is the only error that is not treated as packet loss.
        let sent = self.state.send((&self.io).into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    /// Registers no waker: [`SocketReader::read`] has done so.
    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if !self.is_readable.load(Ordering::Relaxed) {
            return Poll::Pending;
        }

        let (count, has_more) = match self.state.recv((&self.io).into(), bufs, meta) {
            // A partial batch has drained the socket, which saves the call that would block.
            Ok(count) => (count, count == bufs.len()),
            // Errors concern single packets and must not end the endpoint.
            Err(error) => (0, error.kind() != ErrorKind::WouldBlock),
        };
        self.is_readable.store(has_more, Ordering::Relaxed);
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments().min(SEGMENTS_MAX)
    }

    fn max_receive_segments(&self) -> usize {
        // Only sizes the receive buffers, which must hold a full batch of smaller packets too.
        self.state.gro_segments().min(SEGMENTS_MAX + 1)
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Registers for writability only while the send buffer is full. A permanent registration would
/// wake its runtime after every packet sent.
#[derive(Debug)]
struct WritePoller {
    socket: Arc<Socket>,
    readiness: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.readiness.is_none() && self.socket.is_full.swap(false, Ordering::Relaxed) {
            let Ok(readiness) = self.socket.register(Interest::WRITABLE) else {
                // Out of descriptors. Retry, because an error would end the connection.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            };
            self.readiness = Some(readiness);
        }

        if let Some(readiness) = &self.readiness {
            ready!(readiness.poll_write_ready(cx))?.retain_ready();
        }
        self.readiness = None;
        Poll::Ready(Ok(()))
    }
}

/// [`TokioRuntime`], except that it hands over the first task, which is the endpoint driver.
struct CapturingRuntime(Mutex<Option<oneshot::Sender<Driver>>>);

impl std::fmt::Debug for CapturingRuntime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CapturingRuntime").finish_non_exhaustive()
    }
}

impl Runtime for CapturingRuntime {
    fn spawn(&self, future: Driver) {
        let sender = self.0.lock().take();
        match sender {
            Some(sender) => drop(sender.send(future)),
            None => TokioRuntime.spawn(future),
        }
    }

    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(deadline)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
