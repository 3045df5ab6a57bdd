//! Connection metadata, attached to each request as an extension.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};

#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    pub origin: Origin,
    /// Cancellation token that aborts the connection, even after an upgrade. Also canceled when the
    /// connection closes.
    pub end: CancellationToken,
}

/// The transport and peer of a connection.
#[derive(Debug, Clone, Copy)]
pub enum Origin {
    /// The Unix socket, with the peer's uid.
    Socket(Option<u32>),
    Tcp {
        peer: SocketAddr,
        local: SocketAddr,
    },
    Tls(SocketAddr),
}

/// A stream that fails once [`ConnectionInfo::end`] is cancelled.
pub(super) struct AbortableStream<S> {
    stream: S,
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
    _end: DropGuard,
}

impl<S: Unpin> AbortableStream<S> {
    pub(super) fn new(stream: S, end: &CancellationToken) -> Self {
        Self {
            stream,
            aborted: Box::pin(end.clone().cancelled_owned()),
            _end: end.clone().drop_guard(),
        }
    }

    fn stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.aborted.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AbortableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream(cx)?.poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AbortableStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
