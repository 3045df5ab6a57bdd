//! Streaming bodies: [`Payload`] goes to the instance, [`Body`] to the client. Nothing is buffered,
//! so backpressure propagates end to end. A [`Body`] holds the permit and connection until its last
//! byte.

use std::fmt;
use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use maelstrom_io::connections::{ActiveRequest, ConnectionSlot};
use maelstrom_io::telemetry;
use tokio::sync::mpsc;
use tokio::time::Sleep;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::admission::Permit;
use crate::headers;
use crate::hop::body::PeerBody;
use crate::ingress::meter::Unread;
use crate::long_lived::LongLivedGuard;
use crate::upstream::{ResponseHold, UpstreamHandle};

/// An error that ended a body early.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The sender failed or disconnected.
    #[error("the HTTP body is incomplete")]
    Broken(#[source] hyper::Error),
    #[error("the client canceled the upload")]
    Cancelled,
    #[error("the request body is too large")]
    TooLarge,
    /// The peer aborted the body or could not send all of it.
    #[error("the HTTP body transfer between nodes was interrupted")]
    Lost,
    #[error("cannot compress the response body")]
    Compression(#[source] std::io::Error),
}

/// State of a streamed request body, shared with the task awaiting the response.
#[derive(Debug, Default)]
pub(crate) struct UploadProgress {
    state: AtomicU8,
    bytes: AtomicU64,
}

const RUNNING: u8 = 0;
const DONE: u8 = 1;
const TOO_LARGE: u8 = 2;
const BROKEN: u8 = 3;

impl UploadProgress {
    /// The number of bytes that have been passed on.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.load(Ordering::Acquire) == RUNNING
    }

    /// Whether the body was read to its end.
    pub(crate) fn is_done(&self) -> bool {
        self.state.load(Ordering::Acquire) == DONE
    }

    pub(crate) fn is_too_large(&self) -> bool {
        self.state.load(Ordering::Acquire) == TOO_LARGE
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.state.load(Ordering::Acquire) == BROKEN
    }

    /// Whether the body failed because of the client rather than the instance.
    pub(crate) fn failed(&self) -> bool {
        matches!(self.state.load(Ordering::Acquire), TOO_LARGE | BROKEN)
    }

    fn set(&self, state: u8) {
        self.state.store(state, Ordering::Release);
    }
}

impl BodySource {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                *self = Self::Empty;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Incoming(body) => Pin::new(body)
                .poll_frame(cx)
                .map(|frame| frame.map(|frame| frame.map_err(BodyError::Broken))),
            Self::Upload(upload) => upload.poll_frame(cx),
            Self::Chunks {
                pieces: chunks,
                left,
            } => Poll::Ready(match std::task::ready!(chunks.poll_recv(cx)) {
                Some(BodyChunk::Frame(frame)) => {
                    let length = frame.data_ref().map_or(0, |data| data.len() as u64);
                    *left = left.map(|left| left.saturating_sub(length));
                    Some(Ok(frame))
                }
                Some(BodyChunk::End) => {
                    *self = Self::Empty;
                    None
                }
                None => Some(Err(BodyError::Lost)),
            }),
            Self::Peer(body) => body.poll_frame(cx),
            Self::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Full(_) => false,
            Self::Chunks { left, .. } => *left == Some(0),
            Self::Incoming(body) => body.is_end_stream(),
            Self::Upload(upload) => upload.is_end(),
            Self::Peer(body) => body.is_over(),
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Incoming(body) => body.size_hint(),
            Self::Other(body) => body.size_hint(),
            Self::Upload(upload) => upload
                .body
                .as_ref()
                .map(HttpBody::size_hint)
                .unwrap_or_default(),
            // The remaining length is known if the message had a `Content-Length`.
            Self::Chunks {
                left: Some(left), ..
            } => SizeHint::with_exact(*left),
            Self::Chunks { left: None, .. } | Self::Peer(_) => SizeHint::default(),
        }
    }
}

/// The body of a request on its way to an instance.
#[derive(Debug, Default)]
pub struct Payload {
    source: BodySource,
    /// Bytes remaining before the body exceeds its size limit; `None` if unlimited.
    left: Option<u64>,
    progress: Option<Arc<UploadProgress>>,
}

#[derive(Debug, Default)]
enum BodySource {
    #[default]
    Empty,
    Full(Bytes),
    /// An instance's response body.
    Incoming(Incoming),
    /// A client's request body.
    Upload(Upload),
    /// Frames fed by another task, from a peer or a buffer.
    Chunks {
        pieces: mpsc::Receiver<BodyChunk>,
        /// Remaining bytes, if the length is known.
        left: Option<u64>,
    },
    /// A peer's response body.
    Peer(Box<PeerBody>),
    Other(BoxBody<Bytes, BodyError>),
}

#[derive(Debug)]
struct Upload {
    /// The client's body stream; `None` once it has ended.
    body: Option<Incoming>,
    is_http2: bool,
    /// The account of an HTTP/2 connection, from which what is read is deducted.
    unread: Option<Arc<Unread>>,
    /// Whether an unread remainder is drained on drop, for up to [`LINGER`].
    drains_on_drop: bool,
    /// Timer that delays reporting the end of the body, in case a stream reset follows.
    end: Option<Pin<Box<Sleep>>>,
    /// Whether the end of stream is delayed by [`RESET_GRACE`].
    delays_end: bool,
}

/// How long the end of an HTTP/2 upload without `Content-Length` is delayed in case a stream reset
/// follows. Node.js cancels an upload by ending its body and resetting the stream about 4 ms later,
/// so the truncated upload would otherwise look complete. Not applied to gRPC.
const RESET_GRACE: Duration = Duration::from_millis(20);

/// Time to keep draining an upload after the instance responded early. Without draining, an HTTP/2
/// stream is reset, making some clients (curl before 8.0) drop the response, and an HTTP/1.1
/// connection closes while the client may be reusing it.
const LINGER: Duration = Duration::from_secs(10);

impl Upload {
    /// Polls the next frame of the upload, reporting an HTTP/2 stream reset as an error.
    ///
    /// hyper ends the body of a stream that was reset with `NO_ERROR` as if it were complete, but
    /// only a complete body has `is_end_stream` set (hyper 1.12, `Incoming::poll_frame`). After a
    /// reset, hyper drops the request and this body with it.
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };

        if let Some(end) = &mut self.end {
            std::task::ready!(end.as_mut().poll(cx));
            self.body = None;
            return Poll::Ready(None);
        }

        match std::task::ready!(Pin::new(&mut *body).poll_frame(cx)) {
            Some(frame) => {
                if let (Some(unread), Ok(frame)) = (&self.unread, &frame) {
                    unread.consume(frame);
                }
                Poll::Ready(Some(frame.map_err(BodyError::Broken)))
            }
            None if !self.is_http2 => {
                self.body = None;
                Poll::Ready(None)
            }
            None if body.is_end_stream() && !self.delays_end => Poll::Ready(None),
            None if body.is_end_stream() => {
                self.end = Some(Box::pin(tokio::time::sleep(RESET_GRACE)));
                self.poll_frame(cx)
            }
            None => {
                self.body = None;
                Poll::Ready(Some(Err(BodyError::Cancelled)))
            }
        }
    }

    fn is_end(&self) -> bool {
        self.body
            .as_ref()
            .is_none_or(|body| !self.delays_end && body.is_end_stream())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let is_unread = |body: &Incoming| self.drains_on_drop && !body.is_end_stream();
        let Some(mut rest) = self.body.take().filter(is_unread) else {
            return;
        };

        if tokio::runtime::Handle::try_current().is_ok() {
            let unread = self.unread.take();
            telemetry::spawn("upload drain", async move {
                let read = async {
                    while let Some(Ok(frame)) = rest.frame().await {
                        if let Some(unread) = &unread {
                            unread.consume(&frame);
                        }
                    }
                };
                // Anything left after the timeout is dropped.
                let _ = tokio::time::timeout(LINGER, read).await;
            });
        }
    }
}

/// A message on a channel-fed body.
#[derive(Debug)]
pub(crate) enum BodyChunk {
    Frame(Frame<Bytes>),
    /// The body is complete.
    End,
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        let source = if bytes.is_empty() {
            BodySource::Empty
        } else {
            BodySource::Full(bytes)
        };
        Self {
            source,
            left: None,
            progress: None,
        }
    }
}

impl Payload {
    /// Wraps the body of an incoming client request. `head` holds the request's HTTP version and
    /// headers.
    pub(crate) fn incoming(
        body: Incoming,
        head: &http::request::Parts,
        unread: &Arc<Unread>,
    ) -> Self {
        if body.is_end_stream() {
            return Self::default();
        }

        let is_http2 = head.version == http::Version::HTTP_2;
        let is_grpc = headers::is_grpc(&head.headers);
        Self {
            source: BodySource::Upload(Upload {
                delays_end: is_http2 && !is_grpc && body.size_hint().exact().is_none(),
                is_http2,
                unread: is_http2.then(|| Arc::clone(unread)),
                drains_on_drop: is_http2 || !headers::expects_continue(&head.headers),
                body: Some(body),
                end: None,
            }),
            left: None,
            progress: Some(Arc::default()),
        }
    }

    /// Creates a channel-fed body. `length` is its size in bytes, if known.
    pub(crate) fn pieces(chunks: mpsc::Receiver<BodyChunk>, length: Option<u64>) -> Self {
        Self {
            source: BodySource::Chunks {
                pieces: chunks,
                left: length,
            },
            left: None,
            progress: Some(Arc::default()),
        }
    }

    /// Returns the number of bytes already in memory.
    pub(crate) fn held(&self) -> u64 {
        match &self.source {
            BodySource::Full(bytes) => bytes.len() as u64,
            BodySource::Empty
            | BodySource::Incoming(_)
            | BodySource::Upload(_)
            | BodySource::Chunks { .. }
            | BodySource::Peer(_)
            | BodySource::Other(_) => 0,
        }
    }

    /// Limits how many bytes may follow. Returns false if the body is already known to be longer.
    pub(crate) fn limit(&mut self, max: u64) -> bool {
        self.left = Some(max);
        self.size_hint().lower() <= max
    }

    pub(crate) fn progress(&self) -> Option<Arc<UploadProgress>> {
        self.progress.clone()
    }

    fn mark(&self, state: u8) {
        if let Some(progress) = &self.progress {
            progress.set(state);
        }
    }
}

impl HttpBody for Payload {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut frame = match std::task::ready!(this.source.poll(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => {
                this.mark(BROKEN);
                return Poll::Ready(Some(Err(error)));
            }
            None => {
                this.mark(DONE);
                return Poll::Ready(None);
            }
        };

        let ended = this.source.is_end();
        if let (Some(data), Some(left)) = (frame.data_ref(), &mut this.left) {
            let Some(rest) = left.checked_sub(data.len() as u64) else {
                this.mark(TOO_LARGE);
                return Poll::Ready(Some(Err(BodyError::TooLarge)));
            };
            *left = rest;
        }
        if let (Some(data), Some(progress)) = (frame.data_ref(), &this.progress) {
            progress
                .bytes
                .fetch_add(data.len() as u64, Ordering::Relaxed);
        }

        if let Some(trailers) = frame.trailers_mut() {
            headers::strip_request(trailers, None);
        }
        if ended || frame.is_trailers() {
            this.mark(DONE);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

/// A response body streamed to the client.
///
/// Invariant: holds the instance's permit and connection until the last byte. On completion the
/// connection returns to the pool. An early drop closes it, which signals cancellation to the
/// instance.
#[derive(Default)]
pub struct Body {
    source: BodySource,
    hold: Option<ResponseHold>,
    /// Ends an event stream whose instance is stopping.
    watch: Option<Box<ShutdownWatch>>,
    /// Counts the request as active until the body is dropped.
    guard: Option<ActiveRequest>,
    /// The request's slots, which are shared with each [`ChargedChunk`].
    slots: Option<Arc<[ConnectionSlot]>>,
    count: Option<Box<dyn ByteCounter>>,
}

/// A chunk that holds its request's slots until it is sent. HTTP/2 queues the last chunk and drops
/// the body even if the client has stopped reading.
struct ChargedChunk {
    data: Bytes,
    _slots: Arc<[ConnectionSlot]>,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Counts the bytes of a [`Body`], and is dropped together with it.
pub(crate) trait ByteCounter: Send {
    fn sent(&mut self, bytes: usize);
}

struct ShutdownWatch {
    registered: LongLivedGuard,
    end: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body")
            .field("source", &self.source)
            .field("hold", &self.hold)
            .finish_non_exhaustive()
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self {
            source: Payload::from(bytes).source,
            ..Self::default()
        }
    }
}

impl Body {
    pub(crate) fn empty() -> Self {
        Self::default()
    }

    /// Keeps `guard` and `slots` until the body is dropped: after its last byte, or when the client
    /// has gone.
    #[must_use]
    pub(crate) fn keep(
        mut self,
        guard: ActiveRequest,
        slots: Option<Arc<[ConnectionSlot]>>,
    ) -> Self {
        self.guard = Some(guard);
        self.slots = slots;
        self
    }

    pub(crate) fn count_bytes(&mut self, count: Box<dyn ByteCounter>) {
        self.count = Some(count);
    }

    /// Wraps an arbitrary body.
    pub(crate) fn of(
        body: impl HttpBody<Data = Bytes, Error = BodyError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            source: BodySource::Other(body.boxed()),
            ..Self::default()
        }
    }

    /// Creates a channel-fed body. `left` is its size in bytes, if known.
    pub(crate) fn pieces(chunks: mpsc::Receiver<BodyChunk>, left: Option<u64>) -> Self {
        Self {
            source: BodySource::Chunks {
                pieces: chunks,
                left,
            },
            ..Self::default()
        }
    }

    /// The body of a response from a peer.
    pub(crate) fn from_peer(body: Box<PeerBody>) -> Self {
        Self {
            source: BodySource::Peer(body),
            ..Self::default()
        }
    }

    pub(crate) fn streamed(body: Incoming, connection: UpstreamHandle, permit: Permit) -> Self {
        let mut this = Self {
            source: BodySource::Incoming(body),
            hold: Some(ResponseHold { connection, permit }),
            ..Self::default()
        };
        if this.is_end_stream() {
            this.finish();
        }
        this
    }

    /// Like [`Body::streamed`], for a server-sent event stream that ends when `registered` is
    /// canceled.
    pub(crate) fn events(
        body: Incoming,
        connection: UpstreamHandle,
        permit: Permit,
        registered: LongLivedGuard,
    ) -> Self {
        let end = Box::pin(registered.end.clone().cancelled_owned());
        Self {
            watch: Some(Box::new(ShutdownWatch { registered, end })),
            ..Self::streamed(body, connection, permit)
        }
    }

    /// After the last byte, returns the connection to the pool and releases the permit.
    fn finish(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.end();
        }
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let polled = match (&mut this.source, &mut this.hold) {
            (BodySource::Incoming(body), Some(hold)) => hold
                .connection
                .poll_body(body, cx)
                .map(|frame| frame.map(|frame| frame.map_err(BodyError::Broken))),
            (source, _) => source.poll(cx),
        };

        if let Some(watch) = &mut this.watch {
            if polled.is_ready() {
                watch.registered.count_frame();
            } else if watch.end.as_mut().poll(cx).is_ready() {
                // End the stream cleanly, so that browsers reconnect.
                this.source = BodySource::Empty;
                this.hold = None;
                this.watch = None;
                return Poll::Ready(None);
            }
        }

        match std::task::ready!(polled) {
            Some(Ok(mut frame)) => {
                if let Some(trailers) = frame.trailers_mut() {
                    headers::strip_response(trailers);
                }

                if let Some(count) = &mut this.count {
                    count.sent(frame.data_ref().map_or(0, Bytes::len));
                }
                if let Some(slots) = &this.slots
                    && let Some(data) = frame.data_mut()
                {
                    *data = Bytes::from_owner(ChargedChunk {
                        data: std::mem::take(data),
                        _slots: Arc::clone(slots),
                    });
                }

                if frame.is_trailers() || this.source.is_end() {
                    this.finish();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Some(Err(error)) => {
                this.hold = None;
                Poll::Ready(Some(Err(error)))
            }
            None => {
                this.finish();
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}
