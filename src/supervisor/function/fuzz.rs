//! Fuzz harness for the results of functions.

use bytes::Bytes;
use http::HeaderValue;

use super::http_response::response;
use super::invocation::{FunctionError, InvocationOutcome};
use crate::body::ResponseBody;
use crate::settings::EventFormat;

/// Every result becomes a final HTTP response whose framing the function does not control.
pub fn result(data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let stream = InvocationOutcome::Stream {
        content_type: HeaderValue::from_static("text/plain"),
        head: Some(data.clone()),
        body: ResponseBody::Full(Bytes::new()),
    };
    for (format, outcome) in [
        (EventFormat::V1, InvocationOutcome::Result(data.clone())),
        (EventFormat::V2, stream),
        (
            EventFormat::V2,
            InvocationOutcome::Error(FunctionError::posted(None, data)),
        ),
    ] {
        let response = response(format, "1", outcome);
        assert!((200..600).contains(&response.status().as_u16()));
        assert!(response.headers().contains_key("content-type"));
        for name in ["connection", "content-length", "transfer-encoding"] {
            assert!(!response.headers().contains_key(name), "{name}");
        }
    }
}
