//! Stream to an instance that tolerates early responses (401, 413). If the instance responds
//! and closes before reading the request, writes fail although the response is still readable.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::upstream_tls::MaybeTlsStream;

/// Hides a failed write until everything that was received has been read.
///
/// hyper drops a connection at the first failed write, with the response unread. Instead, this
/// stream discards the rest of the request. That does not take long: a write only fails once the
/// connection is closed in both directions, and then reading reaches the end without waiting.
#[derive(Debug)]
pub(crate) struct InstanceStream {
    stream: MaybeTlsStream,
    failed: Option<ErrorKind>,
    /// Whether the read side has reached EOF or failed.
    ended: bool,
}

impl InstanceStream {
    pub(crate) fn new(stream: MaybeTlsStream) -> Self {
        Self {
            stream,
            failed: None,
            ended: false,
        }
    }

    pub(crate) fn into_inner(self) -> MaybeTlsStream {
        self.stream
    }

    fn written(&mut self, result: io::Result<usize>, length: usize) -> io::Result<usize> {
        if let Err(error) = &result
            && !self.ended
        {
            self.failed = Some(error.kind());
            return Ok(length);
        }
        result
    }
}

impl AsyncRead for InstanceStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let remaining = buf.remaining();
        let result = match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            // Many TLS servers close without `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        };
        if remaining == 0 || buf.filled().len() > before {
            return Poll::Ready(result);
        }

        self.ended = true;
        match self.failed {
            // Report the deferred write error, because the kernel reports a reset only once and a
            // close-delimited response would otherwise look complete. `BrokenPipe` is exempt: it
            // means that the instance had closed the connection cleanly.
            Some(kind) if kind != ErrorKind::BrokenPipe => Poll::Ready(Err(kind.into())),
            _ => Poll::Ready(result),
        }
    }
}

impl AsyncWrite for InstanceStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        Poll::Ready(self.written(result, buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        Poll::Ready(self.written(result, bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.written(result.map(|()| 0), 0).map(drop))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
