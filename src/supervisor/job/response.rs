//! Builds a job's response from its output and exit code.
//!
//! Callers that accept trailers get streamed output followed by the exit code. For others the
//! output is buffered, because the status depends on the exit code.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{ACCEPT, CONTENT_TYPE, TE, TRAILER};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use tokio::sync::{mpsc, oneshot};

use crate::body::{BodyChunk, ResponseBody};
use crate::log::Stream;
use crate::tail::TailBuffer;

const EXIT_CODE: HeaderName = HeaderName::from_static("maelstrom-exit-code");

/// Content type for multiplexed stdout and stderr.
const MULTIPLEXED_CONTENT_TYPE: &str = "application/vnd.docker.multiplexed-stream";

/// Type of the final frame, which carries the exit code as text. An extension of Docker's format.
const EXIT_FRAME: u8 = 3;

/// Output buffer limit for HTTP clients, matching AWS Lambda. Longer output is streamed.
const BUFFERED_OUTPUT_MAX: usize = 6 * 1024 * 1024;

/// Bytes of trailing output kept as the result of a cron or queue event.
const RESULT_MAX: usize = 64 * 1024;

/// Bytes of trailing stdout and stderr kept as the failure reason.
const REASON_MAX: usize = 8 * 1024;

/// Write stall timeout, so that a client that stops reading cannot block the job forever.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ResponseWriter {
    mode: ResponseMode,
    /// `None` once the response head is sent.
    head: Option<oneshot::Sender<Response<ResponseBody>>>,
    /// Set while streaming to a connected client.
    chunks: Option<mpsc::Sender<BodyChunk>>,
    /// The job's buffered standard output.
    output: TailBuffer,
    /// Tail of stdout and stderr combined.
    reason: TailBuffer,
}

/// A job's buffered result.
#[derive(Debug, Clone)]
pub(super) struct JobResult {
    status: StatusCode,
    code: u8,
    body: Bytes,
}

impl JobResult {
    /// Truncates the body to the tail retained for later queries.
    fn kept(self) -> Self {
        let from = self.body.len().saturating_sub(RESULT_MAX);
        Self {
            body: self.body.slice(from..),
            ..self
        }
    }

    pub(super) fn response(&self) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::Full(self.body.clone()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(EXIT_CODE, HeaderValue::from(u16::from(self.code)));
        headers.insert(CONTENT_TYPE, text_or_bytes(&self.body));
        response
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseMode {
    /// An HTTP client; failure details are withheld.
    Client,
    /// A manual invocation; failure details are included.
    Caller,
    /// Buffered response for asynchronous sources, such as schedules and queues. Only the tail of
    /// the output is kept.
    Result,
    /// Streamed, with the exit code as a trailer.
    Trailers,
    /// Streamed, with stdout and stderr multiplexed.
    Frames,
}

impl ResponseMode {
    fn of(headers: &HeaderMap) -> Self {
        let has = |name, wanted: &str| {
            let values = headers.get_all(name).iter();
            let mut items = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
            items.any(|item| item.trim_ascii().eq_ignore_ascii_case(wanted.as_bytes()))
        };
        let event = headers.get("maelstrom-event");
        if event.is_none_or(|event| event == "http") {
            // Ignore `Accept` and `TE`: clients must not see stderr, and browsers accept trailers
            // but hide them.
            Self::Client
        } else if has(ACCEPT, MULTIPLEXED_CONTENT_TYPE) {
            Self::Frames
        } else if has(TE, "trailers") {
            Self::Trailers
        } else if event.is_some_and(|event| event == "call") {
            Self::Caller
        } else {
            Self::Result
        }
    }
}

impl ResponseWriter {
    /// Selects the response mode from the event's `headers`.
    pub(super) fn new(headers: &HeaderMap, head: oneshot::Sender<Response<ResponseBody>>) -> Self {
        let mode = ResponseMode::of(headers);
        let mut reply = Self {
            mode,
            head: Some(head),
            chunks: None,
            output: TailBuffer::new(match mode {
                ResponseMode::Result => RESULT_MAX,
                // No cap needed: large output switches to streaming.
                ResponseMode::Client
                | ResponseMode::Caller
                | ResponseMode::Trailers
                | ResponseMode::Frames => usize::MAX,
            }),
            reason: TailBuffer::new(REASON_MAX),
        };

        if let ResponseMode::Trailers | ResponseMode::Frames = mode {
            let kind = if mode == ResponseMode::Frames {
                MULTIPLEXED_CONTENT_TYPE
            } else {
                "application/octet-stream"
            };
            let trailer = (TRAILER, HeaderValue::from_name(EXIT_CODE));
            reply.start_streaming(HeaderValue::from_static(kind), Some(trailer));
        }
        reply
    }

    /// Sends the head of a streaming response.
    fn start_streaming(&mut self, kind: HeaderValue, more: Option<(HeaderName, HeaderValue)>) {
        let (chunks, body) = ResponseBody::channel();
        let mut response = Response::new(body);
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response.headers_mut().extend(more);
        self.chunks = Some(chunks);
        self.send_head(response);
    }

    fn send_head(&mut self, response: Response<ResponseBody>) {
        if let Some(head) = self.head.take() {
            // The client may have gone away.
            _ = head.send(response);
        }
    }

    /// Appends output, with backpressure from a slow client.
    pub(super) async fn push(&mut self, stream: Stream, bytes: &[u8]) {
        self.reason.push(bytes);
        match self.mode {
            ResponseMode::Frames => self.send(frame(stream as u8, bytes)).await,
            ResponseMode::Trailers if stream == Stream::Stdout => {
                self.send(Bytes::copy_from_slice(bytes)).await;
            }
            ResponseMode::Trailers => {}
            ResponseMode::Client | ResponseMode::Caller | ResponseMode::Result => {
                if stream == Stream::Stdout {
                    self.collect(bytes).await;
                }
            }
        }
    }

    async fn collect(&mut self, bytes: &[u8]) {
        if self.head.is_none() {
            self.send(Bytes::copy_from_slice(bytes)).await;
            return;
        }

        self.output.push(bytes);
        if self.mode != ResponseMode::Result && self.output.len() > BUFFERED_OUTPUT_MAX {
            let output = self.output.take();
            self.start_streaming(text_or_bytes(&output), None);
            self.send(output).await;
        }
    }

    async fn send(&mut self, bytes: Bytes) {
        self.send_chunk(BodyChunk::Data(bytes)).await;
    }

    async fn send_chunk(&mut self, chunk: BodyChunk) {
        let Some(chunks) = &self.chunks else {
            return;
        };
        let sent = tokio::time::timeout(WRITE_STALL_TIMEOUT, chunks.send(chunk)).await;
        if !matches!(sent, Ok(Ok(()))) {
            self.chunks = None;
        }
    }

    /// Completes the response. A stream without trailers is aborted if the job failed. Returns the
    /// result for later queries.
    pub(super) async fn finish(mut self, code: u8) -> JobResult {
        let (status, body) = match code {
            0 => (StatusCode::OK, self.output.take()),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, self.reason.take_lines()),
        };
        let result = JobResult { status, code, body };

        if self.head.is_none() {
            if self.mode == ResponseMode::Frames {
                self.send(frame(EXIT_FRAME, code.to_string().as_bytes()))
                    .await;
            }
            let mut trailers = HeaderMap::new();
            if let ResponseMode::Trailers | ResponseMode::Frames = self.mode {
                trailers.insert(EXIT_CODE, HeaderValue::from(u16::from(code)));
            }
            if code == 0 || !trailers.is_empty() {
                self.send_chunk(BodyChunk::End(trailers)).await;
            }
            return result.kept();
        }

        let mut reply = result.clone();
        if self.mode == ResponseMode::Client && code != 0 {
            reply.body = Bytes::new();
        }
        self.send_head(reply.response());
        result.kept()
    }
}

fn frame(number: u8, bytes: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + bytes.len());
    frame.put_slice(&[number, 0, 0, 0]);
    frame.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    frame.put_slice(bytes);
    frame.freeze()
}

/// Detects the content type of possibly truncated output.
fn text_or_bytes(output: &[u8]) -> HeaderValue {
    let is_text = match std::str::from_utf8(output) {
        Ok(_) => true,
        // `error_len` is `None` for a truncated final UTF-8 sequence.
        Err(error) => error.error_len().is_none() && output.len() > BUFFERED_OUTPUT_MAX,
    };
    HeaderValue::from_static(if is_text {
        "text/plain; charset=utf-8"
    } else {
        "application/octet-stream"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_that_is_cut_inside_a_character_is_text_only_if_more_follows() {
        let mut long = vec![b'x'; BUFFERED_OUTPUT_MAX];
        long.push("€".as_bytes()[0]);
        assert_eq!(text_or_bytes(&long), "text/plain; charset=utf-8");
        assert_eq!(
            text_or_bytes(&long[BUFFERED_OUTPUT_MAX..]),
            "application/octet-stream"
        );
        assert_eq!(text_or_bytes(b"a\0b"), "text/plain; charset=utf-8");
    }
}
