//! Streaming responses: raw bodies and JSON Lines.

use std::marker::PhantomData;

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use maelstrom_sys::error::with_causes;
use serde::de::DeserializeOwned;

use crate::api::{EventView, LogLine};
use crate::client::{ClientError, Target};

/// A streaming response body. Dropping it closes the connection.
#[derive(Debug)]
pub struct BodyStream {
    target: Target,
    body: Incoming,
}

impl BodyStream {
    pub(super) fn new(target: Target, body: Incoming) -> Self {
        Self { target, body }
    }

    /// Returns the next chunk, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// The connection broke and the body is truncated.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            match self.body.frame().await {
                None => return Ok(None),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => {
                    return Err(
                        self.protocol(format!("the connection was lost: {}", with_causes(&error)))
                    );
                }
            }
        }
    }

    fn protocol(&self, what: impl Into<String>) -> ClientError {
        ClientError::protocol(&self.target, what)
    }
}

/// A stream of JSON Lines values. Dropping it also cancels the stream on the node.
#[derive(Debug)]
pub struct LineStream<T> {
    body: BodyStream,
    rest: BytesMut,
    /// Length of the prefix of `rest` that is known to contain no line feed.
    scanned: usize,
    of: PhantomData<fn() -> T>,
}

/// A stream of log lines.
pub type LogStream = LineStream<LogLine>;

/// A stream of event log entries.
pub type EventStream = LineStream<EventView>;

impl<T: DeserializeOwned> LineStream<T> {
    pub(super) fn new(body: BodyStream) -> Self {
        Self {
            body,
            rest: BytesMut::new(),
            scanned: 0,
            of: PhantomData,
        }
    }

    /// Returns the next value, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// The connection broke or a line is malformed.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        loop {
            if let Some(end) = self.rest[self.scanned..].iter().position(|&b| b == b'\n') {
                let line = self.rest.split_to(std::mem::take(&mut self.scanned) + end);
                self.rest.advance(1);
                let line = serde_json::from_slice(&line);
                return line.map(Some).map_err(|error| {
                    self.body.protocol(format!(
                        "cannot parse a line of the response stream: {error}"
                    ))
                });
            }

            self.scanned = self.rest.len();
            if self.rest.len() > LogLine::ENCODED_MAX {
                return Err(self
                    .body
                    .protocol("a line of the response stream is too long"));
            }
            match self.body.next().await? {
                Some(part) => self.rest.extend_from_slice(&part),
                None if self.rest.is_empty() => return Ok(None),
                None => {
                    return Err(self
                        .body
                        .protocol("the response was truncated in the middle of a line"));
                }
            }
        }
    }
}
