//! A peer's response body, read on demand so that backpressure propagates.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream as _;
use http_body::Frame;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::FramedRead;
use tokio_util::sync::DropGuard;

use super::wire::{self, FrameDecoder};
use crate::body::BodyError;

/// The frames that the peer sends.
pub(crate) type FrameReader = FramedRead<Box<dyn AsyncRead + Send + Unpin>, FrameDecoder>;

/// The sending half of the stream while the response is read.
pub(crate) enum SendHalfGuard {
    /// The idle send half, used again only after a protocol upgrade.
    Half(Box<dyn AsyncWrite + Send + Unpin>),
    /// A task is sending the request body, until the response is dropped.
    Task(#[expect(dead_code, reason = "held for its drop, which ends the task")] DropGuard),
}

pub(crate) struct PeerBody {
    frames: FrameReader,
    is_over: bool,
    _hold: SendHalfGuard,
}

impl fmt::Debug for PeerBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerBody")
            .field("is_over", &self.is_over)
            .finish_non_exhaustive()
    }
}

impl PeerBody {
    pub(crate) fn new(frames: FrameReader, hold: SendHalfGuard) -> Self {
        Self {
            frames,
            is_over: false,
            _hold: hold,
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.is_over {
            return Poll::Ready(None);
        }

        let next = std::task::ready!(Pin::new(&mut self.frames).poll_next(cx));
        let frame = match next {
            Some(Ok(wire::Frame::Data(data))) => Frame::data(data),
            Some(Ok(wire::Frame::Trailers(trailers))) => Frame::trailers(trailers),
            Some(Ok(wire::Frame::End)) => {
                self.is_over = true;
                return Poll::Ready(None);
            }
            Some(
                Ok(
                    wire::Frame::Broken
                    | wire::Frame::Head(_)
                    | wire::Frame::Continue
                    | wire::Frame::Redirect
                    | wire::Frame::RpcRequest(_),
                )
                | Err(_),
            )
            | None => {
                self.is_over = true;
                return Poll::Ready(Some(Err(BodyError::Lost)));
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }
}
