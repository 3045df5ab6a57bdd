//! Manual invocations and their wire format.
//!
//! The event's method and path are query parameters. Each header of the event and of the
//! component's response is wrapped as `maelstrom-header: name: value`. Bodies pass through
//! unchanged.

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::ApiError;

/// Wrapper header that carries one header of the invocation's request or response, as
/// `name: value`.
const WRAPPER_HEADER: HeaderName = HeaderName::from_static("maelstrom-header");
/// Carries the component's response status.
pub const STATUS_HEADER: HeaderName = HeaderName::from_static("maelstrom-status");
/// Carries the response's [`InvokeTiming`] as JSON.
pub const TIMING_HEADER: HeaderName = HeaderName::from_static("maelstrom-timing");

/// Carries a job's command arguments as an ASCII-only JSON array of strings.
pub const ARGUMENTS_HEADER: HeaderName = HeaderName::from_static("maelstrom-arguments");

/// Header that carries the client-chosen ID of an invocation: `[a-z0-9][a-z0-9_-]*`, at most 60
/// bytes.
pub const CALL_ID_HEADER: HeaderName = HeaderName::from_static("maelstrom-call");

/// Media type of Docker's multiplexed stream, in which a job can send both stdout and stderr. Each
/// frame has a stream id (1 or 2; 3 for the final exit code), three zero bytes, a big-endian 32-bit
/// length and the payload.
pub const MULTIPLEXED_STREAM: &str = "application/vnd.docker.multiplexed-stream";

/// Encodes a job's command arguments as the value of the [`ARGUMENTS_HEADER`] header.
pub(crate) fn arguments(arguments: &[String]) -> HeaderValue {
    let json = serde_json::Value::from(arguments).to_string();
    let mut text = String::with_capacity(json.len());
    for letter in json.chars() {
        if (' '..='~').contains(&letter) {
            text.push(letter);
        } else {
            let mut units = [0; 2];
            for unit in letter.encode_utf16(&mut units) {
                text.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }

    // The fallback is unreachable, because printable ASCII is always a valid header value.
    HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static("[]"))
}

/// A manual invocation.
#[derive(Debug, Clone, Default)]
pub struct InvokeRequest {
    pub method: http::Method,
    /// Path and query, starts with `/`.
    pub path: String,
    pub headers: HeaderMap,
    /// The request body, at most [`super::INVOKE_BODY_MAX`] bytes.
    pub body: Bytes,
    /// Timeout for the response head. Defaults to the component's `request_timeout`.
    pub timeout: Option<std::time::Duration>,
    /// Command arguments for a job. Rejected for other component kinds.
    pub arguments: Option<Vec<String>>,
}

/// The acknowledgement of an asynchronous invocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnqueueResponse {
    /// The event ID, which is the same in every delivery attempt.
    pub id: String,
    /// The name of the embedded queue.
    pub queue: String,
}

/// Status of the job started by an API call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallView {
    /// The instance that runs the job.
    pub instance: String,
    /// The job's exit code. Absent while the job is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
}

/// Latency breakdown of an event, in milliseconds. Skipped phases are 0.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct InvokeTiming {
    /// Time spent waiting for a free instance.
    pub queue_ms: f64,
    /// Time spent pulling the image.
    pub pull_ms: f64,
    /// Time spent creating and starting the instance.
    pub start_ms: f64,
    /// Time spent waiting for readiness.
    pub ready_ms: f64,
    /// Time spent waiting for the component's response head.
    pub handler_ms: f64,
    pub total_ms: f64,
}

/// Wraps each header in a [`WRAPPER_HEADER`].
pub fn pack(headers: &HeaderMap, into: &mut HeaderMap) {
    for (name, value) in headers {
        let line = [name.as_str().as_bytes(), b": ", value.as_bytes()].concat();
        if let Ok(line) = HeaderValue::from_bytes(&line) {
            into.append(WRAPPER_HEADER, line);
        }
    }
}

/// Unwraps the header in each [`WRAPPER_HEADER`].
///
/// # Errors
/// A value is not of the form `name: value`.
pub fn unpack(from: &HeaderMap) -> Result<HeaderMap, ApiError> {
    let mut headers = HeaderMap::new();
    for line in from.get_all(WRAPPER_HEADER) {
        let line = line.as_bytes();
        let at = line.iter().position(|&b| b == b':');
        let (name, value) = line.split_at(at.unwrap_or(line.len()));
        let value = value.strip_prefix(b":").unwrap_or(value).trim_ascii();

        match (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            (Ok(name), Ok(value)) if at.is_some() => headers.append(name, value),
            _ => {
                let line = String::from_utf8_lossy(line);
                return Err(ApiError::invalid(format!(
                    "invalid `maelstrom-header` value {line:?}; use `NAME: VALUE`"
                )));
            }
        };
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_headers_round_trip() {
        let mut headers = HeaderMap::new();
        headers.append("x-a", HeaderValue::from_static("1: 2"));
        headers.append("x-a", HeaderValue::from_static("3"));
        headers.append("x-b", HeaderValue::from_bytes(b"\xff").expect("a value"));
        let mut packed = HeaderMap::new();
        pack(&headers, &mut packed);
        assert_eq!(unpack(&packed).expect("headers"), headers);
    }

    #[test]
    fn non_ascii_arguments_encode_as_header_value() {
        let words = ["--name", "J\u{fc}rgen \u{1f600}", "a\nb \"c\" \\", ""].map(str::to_owned);
        let header = arguments(&words);
        let text = header.to_str().expect("visible ASCII");
        assert_eq!(
            serde_json::from_str::<Vec<String>>(text).expect("a list"),
            words
        );
    }

    #[test]
    fn header_without_colon_is_rejected() {
        let mut packed = HeaderMap::new();
        packed.append(WRAPPER_HEADER, HeaderValue::from_static("nothing"));
        assert!(unpack(&packed).is_err());
    }
}
