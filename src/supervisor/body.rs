//! Response bodies sent to the node. A streamed body without an explicit end aborts the connection,
//! so truncation is always detectable.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::mpsc;

/// Chunks buffered for a slow reader: 256 KiB at 16 KiB each.
const BUFFERED_CHUNKS_MAX: usize = 16;

/// The body was truncated.
#[derive(Debug, thiserror::Error)]
#[error("the response is incomplete")]
pub(super) struct IncompleteBody;

/// Collects a body; `None` if it exceeds `max`. The excess is still drained, since a client blocked
/// on sending may miss the response.
pub(super) async fn collect(
    mut body: Incoming,
    max: usize,
) -> Result<Option<Bytes>, IncompleteBody> {
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| IncompleteBody)?.into_data() else {
            continue;
        };
        length += data.len();
        if length > max {
            all.clear();
        } else if length == data.len() {
            // Most bodies arrive as a single chunk, which needs no copy.
            first = data;
        } else {
            all.extend_from_slice(&std::mem::take(&mut first));
            all.extend_from_slice(&data);
        }
    }

    let whole = if all.is_empty() { first } else { all.freeze() };
    Ok((length <= max).then_some(whole))
}

/// The value of a header, if it is text.
pub(super) fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// A response whose whole body is known.
pub(super) fn full_response(status: StatusCode, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full(body.into()));
    *response.status_mut() = status;
    response
}

#[derive(Debug)]
pub(super) enum BodyChunk {
    Data(Bytes),
    /// End of the body, with possibly empty trailers.
    End(HeaderMap),
}

#[derive(Debug)]
pub(super) enum ResponseBody {
    /// Empty once the body has ended.
    Full(Bytes),
    Streaming(mpsc::Receiver<BodyChunk>),
}

impl ResponseBody {
    /// Creates a channel-backed streaming body.
    pub(super) fn channel() -> (mpsc::Sender<BodyChunk>, Self) {
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        (sender, Self::Streaming(receiver))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = IncompleteBody;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, IncompleteBody>>> {
        let frame = match &mut *self {
            Self::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                (!bytes.is_empty()).then(|| Ok(Frame::data(bytes)))
            }
            Self::Streaming(parts) => match std::task::ready!(parts.poll_recv(context)) {
                Some(BodyChunk::Data(bytes)) => Some(Ok(Frame::data(bytes))),
                Some(BodyChunk::End(trailers)) => {
                    *self = Self::Full(Bytes::new());
                    (!trailers.is_empty()).then(|| Ok(Frame::trailers(trailers)))
                }
                None => {
                    *self = Self::Full(Bytes::new());
                    Some(Err(IncompleteBody))
                }
            },
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Full(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(_) => SizeHint::default(),
        }
    }
}
