//! Request and response buffering, which keeps slow clients from tying up instances. gunicorn and
//! unicorn expect this of their proxy.
//!
//! Request bodies are read fully before dispatch. Responses are streamed, and spooled only once the
//! client falls behind.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http::{HeaderValue, Request, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use maelstrom_io::connections::{ClientKey, Quota, QuotaPermit};
use maelstrom_io::telemetry;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use super::Options;
use super::spool::{Spool, SpoolStorage};
use crate::body::BodyError;
use crate::ingress::error_response::RequestRejection;
use crate::{Body, Payload};

/// Bytes of each body buffered in memory, as (normal, reduced) limits. The reduced limit applies
/// while more than [`BUSY_REQUESTS_THRESHOLD`] requests are waiting, and to responses, whose connections also have
/// buffers.
const BODY_MEMORY_LIMITS: (usize, usize) = (64 << 10, 4 << 10);
const BUSY_REQUESTS_THRESHOLD: u64 = 256;

/// Maximum requests that are being buffered or held. Each may use a file.
const WAITING_MAX: u64 = 8192;

/// Above this many in-flight responses, each connection gets one large chunk at a time. That costs
/// some throughput, but hyper would otherwise buffer three chunks per stalled client.
const BUSY_RESPONSES_THRESHOLD: usize = 16;
const LARGE_CHUNK_BYTES: usize = 8 << 10;

/// Interval for checking in-flight responses. A response that is blocked on its client at two
/// consecutive checks is buffered.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Write timeout for buffered responses. TCP detects a non-reading client, but not one that keeps
/// its HTTP/2 window closed. Socket buffers may take minutes to drain on a slow link.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct BodyBuffers {
    disk: Arc<SpoolStorage>,
    waiting: Arc<Quota>,
    body_timeout: Duration,
    responses: Mutex<Vec<Weak<Mutex<InFlightResponse>>>>,
    has_responses: Notify,
    /// Counts in-flight responses through its reference count.
    in_flight: Arc<()>,
}

/// State of an in-flight response.
#[derive(Debug)]
struct InFlightResponse {
    body: Body,
    client: ClientKey,
    /// Whether the response is blocked on the instance rather than the client.
    waits_for_instance: bool,
    /// Number of consecutive polls at which the response was blocked on the client.
    lags: u8,
}

impl BodyBuffers {
    pub(super) fn new(options: &Options) -> Self {
        let dir = options.buffer_dir.clone();
        Self {
            disk: Arc::new(SpoolStorage {
                dir: dir.unwrap_or_else(|| std::env::temp_dir().into()),
                quota: Quota::new(options.buffer_max),
                logs: options.logs.clone(),
            }),
            waiting: Quota::new(WAITING_MAX),
            body_timeout: options.body_timeout,
            responses: Mutex::default(),
            has_responses: Notify::new(),
            in_flight: Arc::default(),
        }
    }

    /// Acquires a slot for a request that is buffered or held.
    ///
    /// # Errors
    /// The client has exhausted its quota.
    pub(super) fn wait(&self, client: ClientKey) -> Result<QuotaPermit, RequestRejection> {
        let mut permit = self.waiting.open(client);
        if permit.grow(1) {
            return Ok(permit);
        }

        if let Some(logs) = &self.disk.logs {
            logs.limited(
                client,
                "has too many pending requests; rejecting further requests with 429",
            );
        }
        Err(RequestRejection::RateLimited(Duration::from_secs(1)))
    }

    /// Buffers as much of a request body as fits, and replaces the body with the buffered one.
    ///
    /// # Errors
    /// The body stalls, is truncated or exceeds `max` bytes, or the client has too many unfinished
    /// requests.
    pub(super) async fn take_request(
        &self,
        request: &mut Request<Payload>,
        client: ClientKey,
        max: u64,
    ) -> Result<(), RequestRejection> {
        let mut length = request.body().size_hint().exact();
        if length.is_some_and(|length| length > max) {
            return Err(RequestRejection::BodyTooLarge(max));
        }

        let _permit = self.wait(client)?;
        let memory = if self.waiting.used() > BUSY_REQUESTS_THRESHOLD {
            BODY_MEMORY_LIMITS.1
        } else {
            BODY_MEMORY_LIMITS.0
        };
        let mut spool = Spool::new(&self.disk, client, memory);

        let mut rest = Some(std::mem::take(request.body_mut()));
        let mut read = 0;
        while let Some(body) = &mut rest
            && spool.spill_if_needed().await
        {
            let frame = tokio::time::timeout(self.body_timeout, body.frame())
                .await
                .map_err(|_| RequestRejection::BodyTimeout)?
                .transpose()
                .map_err(|_| RequestRejection::BrokenBody)?;
            if frame.is_none() || body.is_end_stream() {
                rest = None;
            }
            if let Some(frame) = frame {
                read += frame.data_ref().map_or(0, |data| data.len() as u64);
                spool.push(frame);
            }
            if read > max {
                return Err(RequestRejection::BodyTooLarge(max));
            }
        }

        let is_complete = rest.is_none();
        if length.is_none() && is_complete && !spool.has_trailers() {
            // Set `Content-Length` as nginx does. WSGI and CGI applications ignore a body without
            // it.
            request
                .headers_mut()
                .insert(header::CONTENT_LENGTH, HeaderValue::from(read));
            length = Some(read);
        }

        let is_small = is_complete && read <= BODY_MEMORY_LIMITS.0 as u64;
        *request.body_mut() = if is_small && let Some(bytes) = spool.whole() {
            bytes.into()
        } else {
            let (sender, chunks) = mpsc::channel(1);
            telemetry::spawn("buffered request", spool.pump(rest, sender, Duration::MAX));
            Payload::pieces(chunks, length)
        };
        Ok(())
    }

    /// Wraps a response body so that it is buffered if the client falls behind.
    pub(super) fn watch_response(&self, body: &mut Body, client: ClientKey) {
        let sending = Arc::new(Mutex::new(InFlightResponse {
            body: std::mem::take(body),
            client,
            waits_for_instance: false,
            lags: 0,
        }));

        let mut all = self.responses.lock();
        if all.is_empty() {
            self.has_responses.notify_one();
        }
        all.push(Arc::downgrade(&sending));
        *body = Body::of(MonitoredBody {
            sending,
            in_flight: Arc::clone(&self.in_flight),
            completion: None,
        });
    }

    /// Polls in-flight responses for slow clients. Never returns.
    pub(super) async fn run(&self) {
        let mut watched = Vec::new();
        loop {
            if watched.is_empty() {
                self.has_responses.notified().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;

            watched.append(&mut self.responses.lock());
            watched.retain(|weak| {
                weak.upgrade()
                    .is_some_and(|response| self.check(&mut response.lock()))
            });
        }
    }

    /// Starts buffering the response if its client has fallen behind. Returns whether the response
    /// must be checked again.
    fn check(&self, sending: &mut InFlightResponse) -> bool {
        sending.lags = if sending.waits_for_instance {
            0
        } else {
            sending.lags + 1
        };
        if sending.lags < 2 {
            return true;
        }

        if !sending.body.is_end_stream() {
            let (sender, chunks) = mpsc::channel(1);
            let buffered = Body::pieces(chunks, sending.body.size_hint().exact());
            let rest = std::mem::replace(&mut sending.body, buffered);
            let spool = Spool::new(&self.disk, sending.client, BODY_MEMORY_LIMITS.1);
            telemetry::spawn(
                "buffered response",
                spool.pump(Some(rest), sender, WRITE_TIMEOUT),
            );
        }
        false
    }
}

/// The body through which the connection reads an [`InFlightResponse`].
struct MonitoredBody {
    sending: Arc<Mutex<InFlightResponse>>,
    in_flight: Arc<()>,
    /// Completion signal of the previous chunk, if the next one must wait for it.
    completion: Option<Arc<ChunkCompletion>>,
}

#[derive(Default)]
struct ChunkCompletion {
    is_returned: AtomicBool,
    waker: AtomicWaker,
}

/// A chunk that signals on drop that the connection has sent it.
struct InFlightChunk(Bytes, Arc<ChunkCompletion>);

impl AsRef<[u8]> for InFlightChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for InFlightChunk {
    fn drop(&mut self) {
        self.1.is_returned.store(true, Ordering::Release);
        self.1.waker.wake();
    }
}

impl HttpBody for MonitoredBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(completion) = &self.completion {
            completion.waker.register(cx.waker());
            if !completion.is_returned.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            self.completion = None;
        }

        let mut sending = self.sending.lock();
        let frame = Pin::new(&mut sending.body).poll_frame(cx);
        // The body is only replaced while this flag is false, so no waker stays registered with the
        // old body.
        sending.waits_for_instance = frame.is_pending();
        drop(sending);

        let lend = |data: Bytes| {
            if data.len() < LARGE_CHUNK_BYTES
                || Arc::strong_count(&self.in_flight) <= BUSY_RESPONSES_THRESHOLD
            {
                return data;
            }
            Bytes::from_owner(InFlightChunk(
                data,
                Arc::clone(self.completion.insert(Arc::default())),
            ))
        };
        frame.map_ok(|frame| frame.map_data(lend))
    }

    fn is_end_stream(&self) -> bool {
        self.sending.lock().body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.sending.lock().body.size_hint()
    }
}
