//! An upstream HTTP/1.1 connection, driven inline by the task awaiting the response. This avoids
//! cross-thread wakeups, and dropping the request closes the connection immediately.

use std::fmt;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::{HeaderValue, Request, Response};
use http_body::{Body as _, Frame};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{TrySendError, http1};
use hyper_util::rt::TokioIo;
use maelstrom_base::time::Mono;
use maelstrom_io::connections::DescriptorClass;
use maelstrom_io::telemetry;
use tokio::net::{TcpSocket, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::admission::Permit;
use crate::body::Payload;
use crate::forward::Invocation;
use crate::headers::FIELDS_MAX;
use crate::instance_stream::InstanceStream;
use crate::pool::{InstancePool, SharedConnection};
use crate::upstream_tls::{self, MaybeTlsStream};

/// Failure to connect to an instance. No request data was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("cannot connect to {0}")]
    Connect(SocketAddr, #[source] std::io::Error),
    #[error("connection to {0} timed out after {1:?}")]
    Timeout(SocketAddr, Duration),
    #[error("the HTTP handshake with {0} failed")]
    Handshake(SocketAddr, #[source] hyper::Error),
    #[error(
        "the TLS handshake with {0} failed (the route sets `upstream_tls`; disable it if the application serves plain HTTP)"
    )]
    Tls(SocketAddr, #[source] std::io::Error),
}

/// The ID of the user `nobody`.
const NOBODY: u32 = 65_534;

/// A port of an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpstreamAddress {
    address: SocketAddr,
    /// Whether this is the main port, which passed the readiness check.
    pub(crate) is_main: bool,
}

impl UpstreamAddress {
    /// `port` overrides the port of `main`, if given.
    pub(crate) fn new(main: SocketAddr, port: Option<u16>) -> Self {
        let address = port.map_or(main, |port| (main.ip(), port).into());
        Self {
            address,
            is_main: address == main,
        }
    }

    pub(crate) fn address(self) -> SocketAddr {
        self.address
    }

    async fn connect(self) -> std::io::Result<TcpStream> {
        let socket = if self.address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        let socket = DescriptorClass::Client.admit(socket)?;

        if !self.is_main && rustix::process::geteuid().is_root() {
            // Connect as `nobody`: a definition could target the admin API, which trusts
            // root-owned sockets.
            std::os::unix::fs::fchown(&socket, Some(NOBODY), None)?;
        }
        socket.connect(self.address).await
    }
}

pub(crate) async fn dial(to: UpstreamAddress, limit: Duration) -> Result<TcpStream, ConnectError> {
    let address = to.address;
    match tokio::time::timeout(limit, to.connect()).await {
        Ok(Ok(stream)) => {
            // Disable Nagle's algorithm: the request head and first body chunk are separate writes,
            // and the second would wait for a delayed ACK.
            stream
                .set_nodelay(true)
                .map_err(|error| ConnectError::Connect(address, error))?;
            Ok(stream)
        }
        Ok(Err(error)) => Err(ConnectError::Connect(address, error)),
        Err(_) => Err(ConnectError::Timeout(address, limit)),
    }
}

/// Read buffer limit in bytes, which also caps the response head. With hyper's 400 KiB default,
/// each slow client would retain several such chunks.
const BUFFER_MAX: usize = 64 * 1024;

type ConnectionDriver = http1::Connection<TokioIo<InstanceStream>, Payload>;

/// A connection that carries one request at a time.
pub(crate) struct Upstream {
    sender: http1::SendRequest<Payload>,
    /// `None` once the connection is closed, or if a task drives it.
    driver: Option<ConnectionDriver>,
    task: Option<AbortOnDropHandle<()>>,
    /// When the head of the last response arrived.
    pub(crate) responded_at: Mono,
    /// Set if that response came from a function whose invocation is not over.
    pub(crate) invocation: Option<Invocation>,
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upstream")
            .field("open", &self.driver.is_some())
            .field("task", &self.task)
            .finish_non_exhaustive()
    }
}

impl Upstream {
    pub(crate) async fn open(
        to: UpstreamAddress,
        tls: Option<&HeaderValue>,
        limit: Duration,
    ) -> Result<Box<Self>, ConnectError> {
        let stream = upstream_tls::connect(to, tls, "http/1.1", limit).await?;

        // Use the same HTTP/1 settings as for client connections.
        let mut builder = http1::Builder::new();
        builder.max_headers(FIELDS_MAX).preserve_header_case(true);
        builder.max_buf_size(BUFFER_MAX);
        let opened = builder
            .handshake(TokioIo::new(InstanceStream::new(stream)))
            .await;
        let (sender, driver) =
            opened.map_err(|error| ConnectError::Handshake(to.address, error))?;

        Ok(Box::new(Self {
            sender,
            driver: Some(driver),
            task: None,
            responded_at: Mono::default(),
            invocation: None,
        }))
    }

    /// Opens an upgradable connection, driven by its own task as hyper requires.
    pub(crate) async fn open_to_upgrade(
        to: UpstreamAddress,
        tls: Option<&HeaderValue>,
        limit: Duration,
    ) -> Result<Box<Self>, ConnectError> {
        let mut this = Self::open(to, tls, limit).await?;
        if let Some(driver) = this.driver.take() {
            this.task = Some(spawn_driver(async move {
                // Ignore the connection error here, because it also reaches the task that awaits
                // the response or its body.
                driver.with_upgrades().await.ok();
            }));
        }
        Ok(this)
    }

    /// Sends a request and waits for the head of the response. The error contains the request if no
    /// byte of it was written.
    pub(crate) async fn exchange(
        &mut self,
        request: Request<Payload>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Payload>>> {
        let response = self.sender.try_send_request(request);
        if self.driver.is_none() {
            return response.await;
        }

        // Exempt the response future from tokio's cooperative budget. It is polled with a no-op
        // waker right after the driver that completes it, so a forced yield would never be woken.
        let mut response = pin!(tokio::task::unconstrained(response));
        let driver = &mut self.driver;
        poll_fn(|cx| {
            drive(driver, cx);
            let mut noop = Context::from_waker(Waker::noop());
            let response = response.as_mut().poll(&mut noop);
            if response.is_ready() {
                // Poll the driver with a no-op waker: it now waits for this task to read the body.
                // The real waker would cause a redundant poll and a cross-thread wakeup.
                drive(driver, &mut noop);
            }
            response
        })
        .await
    }

    /// Converts this connection into the handle that backs the response body. `early` is set if the
    /// response began before the request was fully sent.
    pub(crate) fn into_handle(
        mut self: Box<Self>,
        pool: Arc<InstancePool>,
        early: bool,
    ) -> UpstreamHandle {
        if let Some(task) = self.task.take() {
            return UpstreamHandle::Task(task);
        }
        match self.driver.take() {
            Some(driver) if early => UpstreamHandle::Task(spawn_driver(async move {
                driver.await.ok();
            })),
            driver => {
                self.driver = driver;
                UpstreamHandle::Own(self, pool)
            }
        }
    }

    /// Takes the socket away from hyper. `None` if it is closed, or if a task drives it.
    pub(crate) fn take_stream(&mut self) -> Option<MaybeTlsStream> {
        Some(
            self.driver
                .take()?
                .into_parts()
                .io
                .into_inner()
                .into_inner(),
        )
    }

    /// Whether the connection can be reused. Also replaces all its wakers, so that a later use by
    /// another task does not wake the previous one.
    pub(crate) fn settle(&mut self) -> bool {
        drive(&mut self.driver, &mut Context::from_waker(Waker::noop()));
        self.driver.is_some() && self.sender.is_ready()
    }
}

fn drive(driver: &mut Option<ConnectionDriver>, cx: &mut Context<'_>) {
    if let Some(connection) = driver
        && Pin::new(connection).poll(cx).is_ready()
    {
        // Drop the finished driver. Any error was already delivered to the task that awaits the
        // response or its body.
        *driver = None;
    }
}

/// The upstream connection backing a response body.
#[derive(Debug)]
pub(crate) enum UpstreamHandle {
    /// The reader of the body drives the connection, which returns to its pool at the end.
    Own(Box<Upstream>, Arc<InstancePool>),
    /// A background task drives the connection, because it may be upgraded or the response began
    /// before the request was fully sent. In both cases it must make progress even while the
    /// response is not being read.
    Task(#[expect(dead_code, reason = "its drop ends the connection")] AbortOnDropHandle<()>),
    /// A stream of a shared HTTP/2 connection.
    Stream(#[expect(dead_code, reason = "its drop frees the stream")] Arc<SharedConnection>),
    Released,
}

impl UpstreamHandle {
    pub(crate) fn poll_body(
        &mut self,
        body: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self {
            Self::Own(upstream, _) => {
                // Reading a chunk wakes the driver, which runs in this same task. So the driver
                // gets the real waker only when there is nothing to read: a caller that got a chunk
                // will poll again anyway.
                let mut noop = Context::from_waker(Waker::noop());
                for waker in [Waker::noop(), cx.waker()] {
                    if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(&mut noop) {
                        return Poll::Ready(frame);
                    }
                    drive(&mut upstream.driver, &mut Context::from_waker(waker));
                }
                Pin::new(body).poll_frame(&mut noop)
            }
            Self::Task(_) | Self::Stream(_) | Self::Released => Pin::new(body).poll_frame(cx),
        }
    }
}

/// The connection and the permit that a response body holds.
#[derive(Debug)]
pub(crate) struct ResponseHold {
    pub(crate) connection: UpstreamHandle,
    pub(crate) permit: Permit,
}

impl ResponseHold {
    /// Releases both once the response is complete.
    pub(crate) fn end(mut self) {
        let connection = std::mem::replace(&mut self.connection, UpstreamHandle::Released);
        if let UpstreamHandle::Own(mut upstream, pool) = connection {
            match upstream.invocation.take() {
                Some(invocation) => invocation.responded(upstream, pool, &self.permit),
                None => pool.check_in(upstream),
            }
        }
    }
}

impl Drop for ResponseHold {
    fn drop(&mut self) {
        if let UpstreamHandle::Own(upstream, _) = &mut self.connection
            && let Some(invocation) = upstream.invocation.take()
        {
            invocation.abandoned(upstream, &self.permit);
        }
    }
}

/// Drives a connection in a task that ends with its handle.
fn spawn_driver(work: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(telemetry::spawn("upstream", work))
}
