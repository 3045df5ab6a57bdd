//! Recovers the original case of header names, which hyper lowercases. REST API events preserve
//! case, so functions look up names like `Authorization`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Maps lowercase header names to their original spelling.
pub(super) type HeaderNames = BTreeMap<String, String>;

/// Raw bytes of the current request head; `None` while reading a body.
///
/// The node does not pipeline, so each request starts at a read boundary.
#[derive(Debug, Clone)]
pub(super) struct RawHead(Rc<RefCell<Option<Vec<u8>>>>);

impl RawHead {
    /// Returns the header names just read, and pauses recording until [`Self::expect_next`].
    pub(super) fn names(&self) -> HeaderNames {
        let head = self.0.take().unwrap_or_default();
        let lines = head.split(|byte| *byte == b'\n').skip(1);
        let lines = lines.take_while(|line| !line.trim_ascii().is_empty());
        let names = lines.filter_map(|line| line.split(|byte| *byte == b':').next());
        names
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .map(|name| (name.to_ascii_lowercase(), name))
            .collect()
    }

    pub(super) fn expect_next(&self) {
        self.0.replace(Some(Vec::new()));
    }
}

/// A stream that records raw request heads.
#[derive(Debug)]
pub(super) struct RecordingStream {
    stream: TcpStream,
    head: RawHead,
}

impl RecordingStream {
    pub(super) fn new(stream: TcpStream) -> (Self, RawHead) {
        let head = RawHead(Rc::new(RefCell::new(Some(Vec::new()))));
        let recorded = Self {
            stream,
            head: head.clone(),
        };
        (recorded, head)
    }
}

impl AsyncRead for RecordingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if let Some(head) = &mut *self.head.0.borrow_mut() {
            head.extend_from_slice(&buffer.filled()[before..]);
        }
        read
    }
}

impl AsyncWrite for RecordingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
