//! A socket that another thread has accepted, or has returned to a pool.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A TCP stream that registers with the reactor of the worker that waits to read from it.
#[derive(Debug)]
pub struct WorkerStream {
    /// `None` if a registration failed, which closes the socket.
    stream: Option<TcpStream>,
    worker: Option<usize>,
    /// A new registration would lose the waker of a blocked write.
    is_write_pending: bool,
}

impl WorkerStream {
    /// Wraps a stream of any runtime.
    pub fn new(stream: TcpStream) -> Self {
        Self {
            stream: Some(stream),
            worker: None,
            is_write_pending: false,
        }
    }

    /// Wraps a stream that the calling thread has just opened.
    pub fn local(stream: TcpStream) -> Self {
        Self {
            worker: super::current(),
            ..Self::new(stream)
        }
    }

    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Pin::new(stream))
    }
}

impl AsyncRead for WorkerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The old registration goes first, because a new one starts without readiness. A pooled
        // connection must report that it was closed before a request is written to it.
        let read = self.stream()?.poll_read(cx, buf);
        let worker = super::current();
        if worker == self.worker || worker.is_none() || read.is_ready() || self.is_write_pending {
            return read;
        }

        if let Some(stream) = self.stream.take() {
            self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
            self.worker = worker;
        }
        self.stream()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for WorkerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.stream()?.poll_write(cx, buf);
        self.is_write_pending = written.is_pending();
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.stream()?.poll_write_vectored(cx, bufs);
        self.is_write_pending = written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
