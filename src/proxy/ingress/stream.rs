//! Client stream below the HTTP layer: PROXY protocol, HTTP/2 and slow-client detection, and
//! capture of raw request heads for details that the parser discards.

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BufMut as _;
use futures_util::task::AtomicWaker;
use http::HeaderMap;
use maelstrom_io::connections::ConnectionActivity;
use parking_lot::Mutex;
use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::meter::Meter;
use crate::body::UploadProgress;

/// A client byte stream: TCP, TLS or Unix socket.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// The connection preface of HTTP/2.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Sniffs the connection preface to detect cleartext HTTP/2 (h2c). The bytes consumed are appended
/// to `read`.
pub(super) async fn is_http2(stream: &mut impl Stream, read: &mut Vec<u8>) -> io::Result<bool> {
    loop {
        let length = read.len().min(PREFACE.len());
        if read[..length] != PREFACE[..length] {
            return Ok(false);
        }
        if length == PREFACE.len() {
            return Ok(true);
        }

        if stream
            .read_buf(&mut read.limit(PREFACE.len() - length))
            .await?
            == 0
        {
            return Ok(false);
        }
    }
}

/// The first bytes of the PROXY protocol, version 1 and 2.
const PROXY_SIGNATURES: [&[u8]; 2] = [b"PROXY ", v2::PROTOCOL_PREFIX];

/// Maximum PROXY protocol header size in bytes. The addresses take up to 232 bytes, and load
/// balancers add a few hundred more.
const PROXY_MAX: usize = 4096;

/// The address of a client, and the address to which it connected.
type ProxiedAddresses = (SocketAddr, SocketAddr);

/// Reads an optional PROXY protocol header and returns the original addresses. `None` if there is
/// no header or it carries no client address. Leaves the following bytes in `read`.
///
/// # Errors
/// The connection failed or the header is invalid.
pub(super) async fn proxied(
    stream: &mut impl Stream,
    read: &mut Vec<u8>,
) -> io::Result<Option<ProxiedAddresses>> {
    loop {
        let begins = |prefix: &[u8]| {
            read.iter()
                .zip(prefix)
                .all(|(found, wanted)| found == wanted)
        };
        if !PROXY_SIGNATURES.into_iter().any(begins) {
            return Ok(None);
        }

        let header = HeaderResult::parse(read);
        // `ppp` reports some incomplete version 1 headers as invalid.
        let is_cut_off = read.starts_with(b"PROXY ") && !read.contains(&b'\n');
        if !header.is_incomplete() && !is_cut_off {
            let (length, ends) = proxy_header_addresses(&header)?;
            read.drain(..length);
            return Ok(ends);
        }

        let remaining = PROXY_MAX.saturating_sub(read.len());
        if remaining == 0 || stream.read_buf(&mut read.limit(remaining)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn proxy_header_addresses(
    header: &HeaderResult<'_>,
) -> io::Result<(usize, Option<ProxiedAddresses>)> {
    let v4 = |ip: &v2::IPv4| {
        let client = (ip.source_address, ip.source_port).into();
        Some((client, (ip.destination_address, ip.destination_port).into()))
    };
    let v6 = |ip: &v2::IPv6| {
        let client = (ip.source_address, ip.source_port).into();
        Some((client, (ip.destination_address, ip.destination_port).into()))
    };
    let invalid = |text| io::Error::new(io::ErrorKind::InvalidData, text);

    match header {
        HeaderResult::V1(Ok(header)) => {
            let addresses = match &header.addresses {
                v1::Addresses::Tcp4(ip) => v4(ip),
                v1::Addresses::Tcp6(ip) => v6(ip),
                v1::Addresses::Unknown => None,
            };
            Ok((header.header.len(), addresses))
        }
        HeaderResult::V2(Ok(header)) => {
            let addresses = match (&header.command, &header.addresses) {
                (v2::Command::Proxy, v2::Addresses::IPv4(ip)) => v4(ip),
                (v2::Command::Proxy, v2::Addresses::IPv6(ip)) => v6(ip),
                // No client address: the header describes a proxy health check or a Unix socket.
                _ => None,
            };
            Ok((header.len(), addresses))
        }
        HeaderResult::V1(Err(error)) => Err(invalid(error.to_string())),
        HeaderResult::V2(Err(error)) => Err(invalid(error.to_string())),
    }
}

/// Lingering close timeout. Closing while the client is still sending would trigger a TCP reset,
/// which can discard the response. Shorter than nginx's 30 s because shutdown waits for it.
const LINGER: Duration = Duration::from_secs(10);

/// Maximum request body size in bytes that is drained to keep the connection alive.
const DRAIN_MAX: u64 = 1024 * 1024;

/// The size of hyper's first read buffer, in bytes.
const INITIAL_BUFFER: usize = 8 << 10;

/// The longest read while memory is scarce. It never fills hyper's second buffer, which so stops growing.
const SHORT_READ: usize = 2 * INITIAL_BUFFER - 1;

/// The further cost of each byte of a head beyond that, because buffers grow by doubling.
const GROWTH_FACTOR: usize = 3;

/// The state of a connection, shared between its stream, its requests and the check for slow
/// clients.
#[derive(Debug)]
pub(super) struct ClientStreamState {
    pub(super) usage: Arc<ConnectionActivity>,
    /// Whether the client has ever read more slowly than the node wrote.
    pub(super) is_slow: AtomicBool,
    /// Bytes read while no request is in progress: the head of the next one.
    head: Mutex<Vec<u8>>,
    /// Maximum recorded head size in bytes.
    head_max: usize,
    hints: EarlyHints,
    /// Read progress of the latest request body, if any.
    upload: Mutex<Option<Arc<UploadProgress>>>,
    /// Whether the latest request body is small enough to drain.
    is_short: AtomicBool,
}

/// Informational responses (103) to be sent before the final one. hyper's server cannot send them.
#[derive(Debug, Default)]
struct EarlyHints {
    is_pending: AtomicBool,
    bytes: Mutex<Vec<u8>>,
    /// Wakes the connection's task.
    waker: AtomicWaker,
}

impl EarlyHints {
    fn take(&self) -> Vec<u8> {
        if !self.is_pending.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        std::mem::take(&mut self.bytes.lock())
    }
}

impl ClientStreamState {
    pub(super) fn new(usage: Arc<ConnectionActivity>, head_max: usize) -> Arc<Self> {
        Arc::new(Self {
            usage,
            is_slow: AtomicBool::new(false),
            head: Mutex::default(),
            head_max,
            hints: EarlyHints::default(),
            upload: Mutex::default(),
            is_short: AtomicBool::new(false),
        })
    }

    /// Registers the body of a request, if it has one, with its length if that is known.
    pub(super) fn uploads(&self, progress: Option<Arc<UploadProgress>>, length: Option<u64>) {
        let is_short = length.is_some_and(|length| length <= DRAIN_MAX);
        self.is_short.store(is_short, Ordering::Release);
        *self.upload.lock() = progress;
    }

    /// Whether to close the connection after this response to abort a large unfinished upload.
    pub(super) fn should_end(&self) -> bool {
        !self.is_short.load(Ordering::Acquire) && self.has_unread()
    }

    /// Whether the client is still sending a body that nobody reads.
    fn has_unread(&self) -> bool {
        self.upload
            .lock()
            .as_ref()
            .is_some_and(|progress| !progress.is_done())
    }

    /// Returns the in-flight request count and an activity counter.
    pub(super) fn state(&self) -> (u64, u64) {
        (
            self.usage.active.load(Ordering::Acquire),
            self.usage.changes.load(Ordering::Acquire),
        )
    }

    /// Whether the head of the next request has begun to arrive.
    pub(super) fn in_head(&self) -> bool {
        !self.head.lock().is_empty()
    }

    /// Passes the current request's raw head to the callback, then clears the recording. The head
    /// of a pipelined request is not recorded.
    pub(super) fn take_head<T>(&self, inspect: impl FnOnce(&[u8]) -> T) -> T {
        let mut head = self.head.lock();
        let seen = inspect(&head);
        head.clear();
        seen
    }

    /// Sends `103 Early Hints` to the client, unless the final response has begun.
    pub(super) fn hint(&self, headers: &HeaderMap) {
        let mut bytes = self.hints.bytes.lock();
        if bytes.len() > self.head_max {
            return;
        }

        bytes.extend_from_slice(b"HTTP/1.1 103 Early Hints\r\n");
        for (name, value) in headers {
            for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
                bytes.extend_from_slice(part);
            }
        }
        bytes.extend_from_slice(b"\r\n");
        drop(bytes);

        self.hints.is_pending.store(true, Ordering::Release);
        self.hints.waker.wake();
    }

    /// Returns the length of the head so far.
    fn record(&self, bytes: &[u8]) -> usize {
        if self.usage.active.load(Ordering::Acquire) > 0 {
            return 0;
        }

        let mut head = self.head.lock();
        if head.is_empty() {
            self.usage.changes.fetch_add(1, Ordering::AcqRel);
        }
        let remaining = self.head_max.saturating_sub(head.len());
        head.extend_from_slice(&bytes[..bytes.len().min(remaining)]);
        head.len()
    }
}

/// Whether a raw request head has both `Content-Length` and `Transfer-Encoding`. hyper uses the
/// latter and silently drops the former. A proxy in front of us may do the opposite, and then the
/// two disagree about where the request ends (request smuggling).
pub(super) fn has_two_lengths(head: &[u8]) -> bool {
    let mut length = false;
    let mut encoding = false;
    // hyper skips empty lines before the request line.
    for line in head.trim_ascii_start().split(|&byte| byte == b'\n') {
        if line.is_empty() || line == b"\r" {
            break;
        }
        let name = line.split(|&byte| byte == b':').next().unwrap_or_default();
        length |= name.eq_ignore_ascii_case(b"content-length");
        encoding |= name.eq_ignore_ascii_case(b"transfer-encoding");
    }
    length && encoding
}

/// The stream of a client, preceded by the bytes that [`is_http2`] has already read.
#[derive(Debug)]
pub(super) struct ClientStream<S> {
    stream: S,
    first: Vec<u8>,
    activity: Option<Arc<ClientStreamState>>,
    /// Ends with HTTP, while an upgraded stream lives on.
    meter: Weak<Meter>,
    /// The estimated size of HTTP/1's buffers, in bytes.
    charged: usize,
    /// The unsent remainder of an Early Hints response.
    hints: Vec<u8>,
    /// Lingering close timer.
    linger: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream> ClientStream<S> {
    /// Wraps a client stream, replaying the bytes in `first`. `activity` records request heads and
    /// is set only for HTTP/1.
    pub(super) fn new(
        stream: S,
        first: Vec<u8>,
        activity: Option<Arc<ClientStreamState>>,
        meter: &Arc<Meter>,
    ) -> Self {
        Self {
            stream,
            first,
            activity,
            meter: Arc::downgrade(meter),
            charged: 0,
            hints: Vec::new(),
            linger: None,
        }
    }

    fn record(&mut self, bytes: &[u8]) {
        let Some(activity) = &self.activity else {
            if let Some(meter) = self.meter.upgrade() {
                meter.read_frames(bytes);
            }
            return;
        };

        let head = activity.record(bytes);
        // A head is in two buffers. Of a body, the last chunk is held while the next one is read.
        let size = 2 * head.max(bytes.len()) + GROWTH_FACTOR * head.saturating_sub(INITIAL_BUFFER);
        if size > self.charged
            && let Some(meter) = self.meter.upgrade()
        {
            self.charged = size;
            meter.grow(size);
        }
    }

    /// Whether a read of up to `length` bytes would raise the charge while memory is scarce.
    fn must_read_less(&self, length: usize) -> bool {
        length > SHORT_READ.max(self.charged / 2)
            && self.activity.is_some()
            && self
                .meter
                .upgrade()
                .is_some_and(|meter| meter.is_memory_scarce())
    }

    fn linger(&mut self) -> Pin<&mut Sleep> {
        self.linger
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)))
            .as_mut()
    }

    /// Writes pending `103 Early Hints` responses. Unless `may_begin` is set, only finishes one
    /// that was partly written.
    fn poll_hints(&mut self, cx: &mut Context<'_>, may_begin: bool) -> Poll<io::Result<()>> {
        let Some(activity) = &self.activity else {
            return Poll::Ready(Ok(()));
        };
        if may_begin {
            activity.hints.waker.register(cx.waker());
        }

        if self.hints.is_empty() {
            let new = activity.hints.take();
            // Discard Early Hints once the final response has begun.
            self.hints = if may_begin { new } else { Vec::new() };
        }

        while !self.hints.is_empty() {
            let count = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.hints))?;
            self.hints.drain(..count);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if !self.first.is_empty() {
            let count = self.first.len().min(buf.remaining());
            buf.put_slice(&self.first[..count]);
            self.first.drain(..count);
        } else if self.must_read_less(buf.remaining()) {
            let mut short = ReadBuf::new(buf.initialize_unfilled_to(SHORT_READ));
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut short))?;
            let count = short.filled().len();
            buf.advance(count);
        } else {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        }

        let new = &buf.filled()[before..];
        if !new.is_empty() {
            self.record(new);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_hints(cx, false))?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_hints(cx, false))?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        if let (Poll::Pending, Some(activity)) = (&written, &self.activity) {
            activity.is_slow.store(true, Ordering::Relaxed);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // All earlier output is flushed, so Early Hints can be written.
        ready!(self.poll_hints(cx, true))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;

        let has_unread = self
            .activity
            .as_ref()
            .is_some_and(|activity| activity.has_unread());
        let mut rest = [MaybeUninit::uninit(); 16 * 1024];
        loop {
            let mut rest = ReadBuf::uninit(&mut rest);
            match Pin::new(&mut self.stream).poll_read(cx, &mut rest) {
                Poll::Ready(Ok(())) if !rest.filled().is_empty() => {}
                // The client closed the connection, or it broke: nothing to wait for.
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                // Skip the lingering close, because no unread data has arrived and none is
                // expected.
                Poll::Pending if self.linger.is_none() && !has_unread => {
                    return Poll::Ready(Ok(()));
                }
                Poll::Pending => return self.linger().poll(cx).map(Ok),
            }
            if self.linger().poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_conflicting_length_headers_in_head_only() {
        for (head, expected) in [
            (
                "POST / HTTP/1.1\r\nContent-Length: 1\r\nTRANSFER-ENCODING: chunked\r\n\r\n",
                true,
            ),
            (
                "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\ncontent-length: 1\r\n\r\n",
                true,
            ),
            (
                "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\ncontent-length: 1\r\n",
                false,
            ),
            (
                "POST / HTTP/1.1\r\nx: content-length\r\ntransfer-encoding: chunked\r\n\r\n",
                false,
            ),
            (
                "\r\nPOST / HTTP/1.1\r\ntransfer-encoding: chunked\r\ncontent-length: 1\r\n\r\n",
                true,
            ),
            ("", false),
        ] {
            assert_eq!(has_two_lengths(head.as_bytes()), expected, "{head}");
        }
    }

    #[tokio::test]
    async fn a_proxy_header_may_be_split_anywhere() {
        let header = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 80\r\n";
        for at in 0..header.len() {
            let (first, second) = header.split_at(at);
            let mut client = tokio::io::join(second, tokio::io::sink());
            let addresses = proxied(&mut client, &mut first.to_vec()).await;
            assert!(matches!(addresses, Ok(Some(_))), "split at {at}");
        }
    }
}
