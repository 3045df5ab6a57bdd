//! Function invocations and their results.

use std::time::Instant;

use bytes::Bytes;
use http::HeaderValue;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use crate::body::ResponseBody;

#[derive(Debug)]
pub(super) struct Invocation {
    pub(super) id: String,
    /// JSON payload.
    pub(super) event: Bytes,
    /// The node's request deadline.
    pub(super) expires: Option<Instant>,
    /// Whether the caller is an HTTP client, which receives the function's status and headers.
    pub(super) is_http: bool,
    pub(super) trace: String,
    /// Caller-supplied client context (JSON).
    pub(super) client_context: Option<HeaderValue>,
    /// Whether the caller requested the log tail.
    pub(super) wants_log: bool,
    pub(super) reply: oneshot::Sender<InvocationResponse>,
    /// Dropped when the invocation is over, which the node may be waiting for.
    pub(super) in_progress: DropGuard,
}

#[derive(Debug)]
pub(super) struct InvocationResponse {
    pub(super) outcome: InvocationOutcome,
    /// The log tail; empty unless requested.
    pub(super) log: Bytes,
}

#[derive(Debug)]
pub(super) enum InvocationOutcome {
    /// A buffered result, usually JSON.
    Result(Bytes),
    Stream {
        content_type: HeaderValue,
        /// The stream's JSON prelude with the HTTP status and headers, if any.
        head: Option<Bytes>,
        body: ResponseBody,
    },
    Error(FunctionError),
}

/// An invocation error in AWS Lambda's format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FunctionError {
    pub(super) kind: String,
    pub(super) message: String,
    /// The full error payload.
    pub(super) json: Bytes,
}

impl FunctionError {
    pub(super) fn new(kind: &str, message: String) -> Self {
        let json = json!({"errorType": kind, "errorMessage": message}).to_string();
        Self {
            kind: kind.to_owned(),
            message,
            json: json.into(),
        }
    }

    /// Parses an error posted by the runtime client.
    pub(super) fn posted(kind: Option<&str>, json: Bytes) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct Report {
            error_type: Option<String>,
            error_message: Option<String>,
        }
        let report: Report = serde_json::from_slice(&json).unwrap_or_default();
        let kind = report.error_type.or_else(|| kind.map(str::to_owned));
        Self {
            kind: kind.unwrap_or_else(|| "Runtime.Unknown".to_owned()),
            message: report.error_message.unwrap_or_default(),
            json,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_type_falls_back_to_header() {
        let error = |kind, json| {
            let error = FunctionError::posted(kind, Bytes::from_static(json));
            (error.kind, error.message)
        };
        let own = error(
            Some("header"),
            br#"{"errorType": "own", "errorMessage": "m"}"#,
        );
        assert_eq!(own, ("own".to_owned(), "m".to_owned()));
        assert_eq!(error(Some("header"), b"no JSON").0, "header");
        assert_eq!(error(None, b"{\"errorType\": null}").0, "Runtime.Unknown");
    }
}
