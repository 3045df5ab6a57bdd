//! Streaming responses and the concurrency limit on long-running requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use axum::body::{Body, HttpBody};
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::MAX_STREAMS;
use crate::api::ApiError;

/// Limit on one API token's concurrent long-running requests.
const MAX_STREAMS_PER_TOKEN: usize = MAX_STREAMS / 3;

/// Request extension with the name of the API token that a stream counts against.
#[derive(Debug, Clone)]
pub struct StreamOwner(pub String);

/// Limits a server's concurrent long-running requests. Attached to every request as an extension.
#[derive(Debug, Clone)]
pub(super) struct StreamLimit {
    /// Reserved for callers without a token, so that tokens cannot lock out the local admin.
    local: Arc<Semaphore>,
    all_tokens: Arc<Semaphore>,
    /// Each semaphore is kept alive by its permits.
    per_token: Arc<Mutex<BTreeMap<String, Weak<Semaphore>>>>,
    stop: CancellationToken,
}

impl StreamLimit {
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self {
            local: Arc::new(Semaphore::new(MAX_STREAMS)),
            all_tokens: Arc::new(Semaphore::new(MAX_STREAMS)),
            per_token: Arc::default(),
            stop,
        }
    }

    fn of_token(&self, name: &str) -> Arc<Semaphore> {
        let mut all = self.per_token.lock();
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = all
            .get(name)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(MAX_STREAMS_PER_TOKEN)));
        all.insert(name.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

fn acquire(
    semaphore: Arc<Semaphore>,
    holder: &str,
    max: usize,
) -> Result<OwnedSemaphorePermit, ApiError> {
    semaphore.try_acquire_owned().map_err(|_| {
        let message = format!(
            "{holder} has reached the limit of {max} concurrent `invoke`, `exec`, `port-forward`, `logs` and `events` \
             requests"
        );
        ApiError::unavailable(message).hint("close unused sessions, or connect to another node")
    })
}

/// Extracts a permit for a long-running request, rejecting the request if none is free. The handler
/// must respond via [`StreamPermit::lines`] or [`StreamPermit::body`], which hold the permit until the
/// response ends.
#[derive(Debug)]
pub struct StreamPermit {
    permits: Vec<OwnedSemaphorePermit>,
    stop: CancellationToken,
}

impl<S: Sync> FromRequestParts<S> for StreamPermit {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let limit = parts
            .extensions
            .get::<StreamLimit>()
            .cloned()
            .ok_or_else(|| {
                ApiError::internal(
                    "internal error: no concurrency limit is configured for streaming requests",
                )
            })?;

        let permits = match parts.extensions.get::<StreamOwner>() {
            Some(StreamOwner(name)) => vec![
                acquire(limit.of_token(name), "this token", MAX_STREAMS_PER_TOKEN)?,
                acquire(limit.all_tokens, "this node", MAX_STREAMS)?,
            ],
            None => vec![acquire(limit.local, "this node", MAX_STREAMS)?],
        };
        Ok(Self {
            permits,
            stop: limit.stop,
        })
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
            let _held = &self.permits;
            frame
        }))
    }
}
