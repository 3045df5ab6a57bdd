//! Lambda response streaming. A stream that fails midway never appears complete.

use std::rc::Rc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

use crate::supervisor::body::{BodyChunk, ResponseBody};

use super::instance::Instance;
use super::invocation::{FunctionError, InvocationResponse, Outcome};

/// Content type of a stream with a status and header prelude.
pub(super) const WITH_HEAD: &str = "application/vnd.awslambda.http-integration-response";

/// Delimiter between the prelude and the body.
const HEAD_END: [u8; 8] = [0; 8];

const HEAD_MAX: usize = 1024 * 1024;

/// Forwards a streamed response. Returns false if the invocation is not running.
pub(super) async fn forward(
    instance: &Rc<Instance>,
    id: &str,
    content_type: HeaderValue,
    mut body: Incoming,
) -> bool {
    let Some((answer, is_http)) = instance.stream(id) else {
        return false;
    };
    let (parts, answer_body) = ResponseBody::parts();
    let has_head = is_http && content_type == WITH_HEAD;
    let mut answer = Some(answer);
    let transfer = async {
        let (head, rest) = if has_head {
            let (head, rest) = read_head(&mut body).await?;
            (Some(head), rest)
        } else {
            (None, Bytes::new())
        };
        // The function continues even if the receiver was dropped.
        let outcome = Outcome::Stream {
            content_type,
            head,
            body: answer_body,
        };
        send(answer.take(), outcome);
        if !rest.is_empty() {
            _ = parts.send(BodyChunk::Data(rest)).await;
        }
        while let Some(frame) = body.frame().await {
            match frame.map_err(|_| broken())?.into_data() {
                Ok(data) => _ = parts.send(BodyChunk::Data(data)).await,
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
    send(answer, Outcome::Error(error));
    let Some(result) = result else { return false };
    let outcome = match result {
        Ok(()) => {
            _ = parts.send(BodyChunk::End(HeaderMap::new())).await;
            Outcome::Result(Bytes::new())
        }
        Err(error) => Outcome::Error(error),
    };
    instance.finish(id, outcome)
}

/// Sends the response unless it was already sent.
fn send(to: Option<oneshot::Sender<InvocationResponse>>, outcome: Outcome) {
    let log = Bytes::new();
    _ = to.map(|to| to.send(InvocationResponse { outcome, log }));
}

async fn read_head(body: &mut Incoming) -> Result<(Bytes, Bytes), FunctionError> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| broken())?.into_data() else {
            continue;
        };
        let from = read.len().saturating_sub(HEAD_END.len() - 1);
        read.extend_from_slice(&data);
        let end = read[from..]
            .windows(HEAD_END.len())
            .position(|found| found == HEAD_END);
        if let Some(end) = end {
            let head = read.split_to(from + end).freeze();
            return Ok((head, read.freeze().slice(HEAD_END.len()..)));
        }
        if read.len() > HEAD_MAX {
            break;
        }
    }
    let message = "the stream has no end of its head: eight zero bytes".to_owned();
    Err(FunctionError::new("Function.InvalidResponse", message))
}

fn broken() -> FunctionError {
    FunctionError::new(
        "Runtime.TruncatedResponse",
        "the stream broke off".to_owned(),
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
