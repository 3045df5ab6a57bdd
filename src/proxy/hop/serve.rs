//! Server side of a hop: reads a request that a peer forwarded.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::FramedRead;

use super::body::FrameReader;
use super::wire::{self, Frame, FrameDecoder, RequestHead, WireError};
use crate::body::{BodyChunk, Payload};

/// Timeout for the request head, which the peer sends in one write.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum body frames buffered for the instance, each at most 64 KiB.
const BUFFERED_FRAMES_MAX: usize = 4;

/// The first frame of an incoming stream.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all are requests, and each would be boxed for the others"
)]
pub(crate) enum FirstFrame {
    /// A request head and the receiver for the remaining frames.
    Request(RequestHead, FrameReader),
    Rpc(Bytes, FrameReader),
}

/// Reads a stream's first frame: a request head or an RPC.
pub(crate) async fn read_first(
    receive: Box<dyn AsyncRead + Send + Unpin>,
) -> Result<FirstFrame, WireError> {
    let mut frames = FramedRead::with_capacity(receive, FrameDecoder, super::HEAD_BUFFER_CAPACITY);
    match tokio::time::timeout(HEAD_TIMEOUT, frames.next()).await {
        Ok(Some(Ok(Frame::Head(bytes)))) => {
            Ok(FirstFrame::Request(RequestHead::get(bytes)?, frames))
        }
        Ok(Some(Ok(Frame::RpcRequest(bytes)))) => Ok(FirstFrame::Rpc(bytes, frames)),
        Ok(Some(Err(error))) => Err(error),
        Ok(Some(Ok(_)) | None) => Err(WireError::Malformed("expected request headers")),
        Err(_) => Err(WireError::Malformed(
            "timed out waiting for request headers",
        )),
    }
}

/// Reads what follows the head: the body, and then the end of the stream.
pub(crate) struct BodyReader {
    frames: FrameReader,
    pieces: Option<mpsc::Sender<BodyChunk>>,
    /// Signals the echo of [`Frame::Continue`].
    committed: Option<oneshot::Sender<()>>,
    /// More frames are expected.
    is_open: bool,
}

impl BodyReader {
    pub(crate) fn new(frames: FrameReader, head: &RequestHead) -> (Self, Payload) {
        if !head.has_body {
            return (
                Self {
                    frames,
                    pieces: None,
                    committed: None,
                    is_open: head.is_upgrade,
                },
                Payload::default(),
            );
        }

        let (pieces, receiver) = mpsc::channel(BUFFERED_FRAMES_MAX);
        // Ignore `Content-Length` for gRPC, because over HTTP/2 trailers may still follow the last
        // body byte.
        let length = if head.is_grpc {
            None
        } else {
            head.headers
                .get(http::header::CONTENT_LENGTH)
                .and_then(|length| length.to_str().ok()?.parse().ok())
        };
        (
            Self {
                frames,
                pieces: Some(pieces),
                committed: None,
                is_open: true,
            },
            Payload::pieces(receiver, length),
        )
    }

    /// Completes when the peer commits to this node. `None` if the request has no body.
    pub(crate) fn commitment(&mut self) -> Option<oneshot::Receiver<()>> {
        self.pieces.as_ref()?;
        let (sender, receiver) = oneshot::channel();
        self.committed = Some(sender);
        Some(receiver)
    }

    /// Passes the body on to the instance. Returns only if the peer violates the protocol or ends
    /// the stream too early.
    pub(crate) async fn run(&mut self) {
        while self.is_open {
            let Some(Ok(frame)) = self.frames.next().await else {
                return;
            };

            if let Some(committed) = self.committed.take() {
                _ = committed.send(());
                if matches!(frame, Frame::Continue) {
                    continue;
                }
            }

            let chunk = match frame {
                Frame::Data(data) => BodyChunk::Frame(http_body::Frame::data(data)),
                Frame::Trailers(trailers) => BodyChunk::Frame(http_body::Frame::trailers(trailers)),
                Frame::End => {
                    self.is_open = false;
                    BodyChunk::End
                }
                // A truncated body counts as aborted.
                Frame::Broken => break,
                Frame::Head(_) | Frame::Continue | Frame::Redirect | Frame::RpcRequest(_) => return,
            };

            let Some(pieces) = &self.pieces else { return };
            // If the instance has stopped reading, the rest is discarded, but the stream is still
            // read.
            let _ = pieces.send(chunk).await;
        }

        self.pieces = None;
        std::future::pending().await
    }

    /// The rest of the stream as raw bytes, after a protocol upgrade.
    pub(crate) fn into_raw(self) -> Box<dyn AsyncRead + Send + Unpin> {
        into_raw(self.frames)
    }
}

/// The rest of a stream as raw bytes, including any already buffered.
pub(crate) fn into_raw(frames: FrameReader) -> Box<dyn AsyncRead + Send + Unpin> {
    let parts = frames.into_parts();
    Box::new(std::io::Cursor::new(parts.read_buf.freeze()).chain(parts.io))
}

/// The peer that holds a forwarded request's body.
pub(crate) struct BodyOwner<'a> {
    pub(crate) send: &'a mut Box<dyn AsyncWrite + Send + Unpin>,
    pub(crate) commitment: oneshot::Receiver<()>,
}

impl BodyOwner<'_> {
    /// Requests the body once a permit is held, and waits for the peer's commitment. Until then, the
    /// peer may retry elsewhere, so not even the headers may reach an instance.
    pub(crate) async fn request_body(self) {
        let mut buf = bytes::BytesMut::new();
        wire::put_continue(&mut buf);
        // If the peer disconnects, the stream's reader cancels the request.
        let _ = super::call::write(self.send, &mut buf, false).await;
        let _ = self.commitment.await;
    }
}
