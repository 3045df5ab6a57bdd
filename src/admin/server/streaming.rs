//! Streaming responses and the concurrency limit on long-running requests.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http_body_util::BodyExt as _;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::MAX_STREAMS;
use crate::admin::api::{ApiError, ErrorCode};

/// Limits a server's concurrent long-running requests. Attached to every request as an extension.
#[derive(Debug, Clone)]
pub(super) struct StreamLimit {
    permits: Arc<Semaphore>,
    stop: CancellationToken,
}

impl StreamLimit {
    pub(super) fn new(stop: CancellationToken) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_STREAMS));
        Self { permits, stop }
    }
}

/// Extracts a permit for a long-running request, rejecting the request if none is free. The handler
/// must respond via [`StreamPermit::lines`] or [`StreamPermit::body`], which hold the permit until the
/// response ends.
#[derive(Debug)]
pub struct StreamPermit {
    permit: OwnedSemaphorePermit,
    stop: CancellationToken,
}

impl<S: Sync> FromRequestParts<S> for StreamPermit {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let limit = parts.extensions.get::<StreamLimit>().cloned();
        let StreamLimit { permits, stop } = limit.ok_or_else(|| {
            ApiError::new(
                ErrorCode::Internal,
                "the server did not prepare the request",
            )
        })?;
        match permits.try_acquire_owned() {
            Ok(permit) => Ok(Self { permit, stop }),
            Err(_) => {
                let message = format!(
                    "this node already has {MAX_STREAMS} requests for invoke, exec, port-forward, logs and events, the maximum"
                );
                Err(ApiError::new(ErrorCode::Unavailable, message)
                    .hint("end some of them, or use another node"))
            }
        }
    }
}

impl StreamPermit {
    /// Streams values as JSON Lines until the channel closes or the server stops.
    pub fn lines<T: Serialize + Send + 'static>(self, values: mpsc::Receiver<T>) -> Response {
        self.framed(values, "application/jsonl", ["", "\n"])
    }

    /// Streams values as server-sent events, for browsers.
    pub fn events<T: Serialize + Send + 'static>(self, values: mpsc::Receiver<T>) -> Response {
        self.framed(values, "text/event-stream", ["data: ", "\n\n"])
    }

    fn framed<T: Serialize + Send + 'static>(
        self,
        mut values: mpsc::Receiver<T>,
        kind: &'static str,
        [before, after]: [&'static str; 2],
    ) -> Response {
        let stopped = self.stop.clone().cancelled_owned();
        let frames = stream::poll_fn(move |context| values.poll_recv(context)).map(move |value| {
            let mut frame = Vec::from(before);
            serde_json::to_writer(&mut frame, &value)?;
            frame.extend(after.bytes());
            Ok::<_, serde_json::Error>(frame)
        });
        let body = self.body(Body::from_stream(frames.take_until(stopped)));
        ([(CONTENT_TYPE, HeaderValue::from_static(kind))], body).into_response()
    }

    /// Holds the permit until `work` ends or the server stops.
    pub(super) async fn during(self, work: impl Future<Output = ()>) {
        self.stop.run_until_cancelled(work).await;
    }

    /// Streams `body` while holding the permit. A body error aborts the connection, so truncation
    /// is detectable.
    pub fn body<B>(self, body: B) -> Body
    where
        B: HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
    {
        Body::new(body.map_frame(move |frame| {
            let _held = &self.permit;
            frame
        }))
    }
}
