//! Lambda response streaming. A stream that fails midway never appears complete.

use std::rc::Rc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

use crate::body::{BodyChunk, ResponseBody};

use super::instance::FunctionInstance;
use super::invocation::{FunctionError, InvocationOutcome, InvocationResponse};

/// Content type of a stream with a status and header prelude.
pub(super) const PRELUDE_CONTENT_TYPE: &str = "application/vnd.awslambda.http-integration-response";

/// Delimiter between the prelude and the body.
const PRELUDE_DELIMITER: [u8; 8] = [0; 8];

const HEAD_MAX: usize = 1024 * 1024;

/// Forwards a streamed response. Returns false if the invocation is not running.
pub(super) async fn forward(
    instance: &Rc<FunctionInstance>,
    id: &str,
    content_type: HeaderValue,
    mut body: Incoming,
) -> bool {
    let Some((reply, is_http)) = instance.take_reply(id) else {
        return false;
    };

    let (chunks, response_body) = ResponseBody::channel();
    let has_head = is_http && content_type == PRELUDE_CONTENT_TYPE;
    let mut reply = Some(reply);
    let transfer = async {
        let (head, rest) = if has_head {
            let (head, rest) = read_head(&mut body).await?;
            (Some(head), rest)
        } else {
            (None, Bytes::new())
        };

        // The function continues even if the receiver was dropped.
        let outcome = InvocationOutcome::Stream {
            content_type,
            head,
            body: response_body,
        };
        send(reply.take(), outcome);

        if !rest.is_empty() {
            _ = chunks.send(BodyChunk::Data(rest)).await;
        }
        while let Some(frame) = body.frame().await {
            match frame.map_err(|_| broken())?.into_data() {
                Ok(data) => _ = chunks.send(BodyChunk::Data(data)).await,
                Err(frame) => error_in(frame.trailers_ref())?,
            }
        }
        Ok::<(), FunctionError>(())
    };

    let result = tokio::select! {
        result = transfer => Some(result),
        // The invocation timed out or its process exited.
        () = instance.finished(id) => None,
    };

    // Send an error if no response has been sent yet. Otherwise the node would retry an event that
    // the function already received.
    let error = match &result {
        Some(Err(error)) => error.clone(),
        Some(Ok(())) | None => broken(),
    };
    send(reply, InvocationOutcome::Error(error));

    let Some(result) = result else { return false };
    let outcome = match result {
        Ok(()) => {
            _ = chunks.send(BodyChunk::End(HeaderMap::new())).await;
            InvocationOutcome::Result(Bytes::new())
        }
        Err(error) => InvocationOutcome::Error(error),
    };
    instance.finish(id, outcome)
}

/// Sends the response unless it was already sent.
fn send(to: Option<oneshot::Sender<InvocationResponse>>, outcome: InvocationOutcome) {
    let log = Bytes::new();
    if let Some(to) = to {
        _ = to.send(InvocationResponse { outcome, log });
    }
}

async fn read_head(body: &mut Incoming) -> Result<(Bytes, Bytes), FunctionError> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| broken())?.into_data() else {
            continue;
        };

        let from = read.len().saturating_sub(PRELUDE_DELIMITER.len() - 1);
        read.extend_from_slice(&data);
        let end = read[from..]
            .windows(PRELUDE_DELIMITER.len())
            .position(|found| found == PRELUDE_DELIMITER);
        if let Some(end) = end {
            let head = read.split_to(from + end).freeze();
            return Ok((head, read.freeze().slice(PRELUDE_DELIMITER.len()..)));
        }
        if read.len() > HEAD_MAX {
            break;
        }
    }

    let message =
        "the response stream is missing the delimiter (eight null bytes) after the metadata"
            .to_owned();
    Err(FunctionError::new("Function.InvalidResponse", message))
}

fn broken() -> FunctionError {
    FunctionError::new(
        "Runtime.TruncatedResponse",
        "the response stream was interrupted".to_owned(),
    )
}

/// Extracts a mid-stream error from the trailers.
fn error_in(trailers: Option<&HeaderMap>) -> Result<(), FunctionError> {
    let text = |name| trailers?.get(name)?.to_str().ok();
    let Some(kind) = text("lambda-runtime-function-error-type") else {
        return Ok(());
    };
    let json = text("lambda-runtime-function-error-body")
        .and_then(|body| BASE64_STANDARD.decode(body).ok())
        .unwrap_or_default();
    Err(FunctionError::posted(Some(kind), json.into()))
}
