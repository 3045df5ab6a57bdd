//! The other end of a connection, as far as its socket tells. Each request has it as an extension.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};

#[derive(Debug, Clone)]
pub struct Remote {
    pub origin: Origin,
    /// Cancelling it cuts the connection, also after an upgrade. It is cancelled when the connection has ended.
    pub end: CancellationToken,
}

/// Where a connection comes from.
#[derive(Debug, Clone, Copy)]
pub enum Origin {
    /// The unix socket, from the user with this ID.
    Socket(Option<u32>),
    Tcp {
        peer: SocketAddr,
        local: SocketAddr,
    },
    Tls(SocketAddr),
}

/// A stream that fails after [`Remote::end`].
pub(super) struct Cuttable<S> {
    stream: S,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    _end: DropGuard,
}

impl<S: Unpin> Cuttable<S> {
    pub(super) fn new(stream: S, end: &CancellationToken) -> Self {
        Self {
            stream,
            cut: Box::pin(end.clone().cancelled_owned()),
            _end: end.clone().drop_guard(),
        }
    }

    fn stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.cut.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Cuttable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream(cx)?.poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Cuttable<S> {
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
