//! Dead letters for events that exhausted their retries, in the format of AWS Lambda's on-failure
//! destinations.

use http::{HeaderMap, HeaderValue, header};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_base::wire::Extensions;
use maelstrom_model::component::function_arn;
use maelstrom_model::failure::Failure;
use maelstrom_proxy::deferred::DeferredRequest;
use serde_json::{Value, json};

use crate::event_sender::EventResponse;

/// Maximum bytes of the last response to include: enough for a stack trace, and below a function's
/// payload limit.
pub const RESPONSE_MAX: usize = 64 * 1024;

/// An event that exhausted its retries.
#[derive(Debug)]
pub struct DeadLetter<'a> {
    pub id: &'a str,
    pub component: &'a ComponentName,
    /// The body of the event.
    pub body: Option<&'a str>,
    /// The function's last response; see [`last_response`].
    pub response: Value,
    pub attempts: u32,
}

impl DeadLetter<'_> {
    /// Builds the request to the dead-letter component.
    pub fn request(self, now: Wall) -> DeferredRequest {
        let payload = |body| serde_json::from_str(body).unwrap_or_else(|_| Value::from(body));
        let record = json!({
            "version": "1.0",
            "timestamp": now.to_string(),
            "requestContext": {
                "requestId": self.id,
                "functionArn": format!("{}:$LATEST", function_arn(self.component)),
                "condition": "RetriesExhausted",
                "approximateInvokeCount": self.attempts,
            },
            "requestPayload": self.body.map(payload),
            "responseContext": {
                "statusCode": 200,
                "executedVersion": "$LATEST",
                "functionError": "Unhandled",
            },
            "responsePayload": self.response,
        });

        let json = HeaderValue::from_static("application/json");
        DeferredRequest {
            method: "POST".to_owned(),
            path: "/".to_owned(),
            headers: [(&header::CONTENT_TYPE, &json)].into_iter().collect(),
            event_headers: HeaderMap::new().iter().collect(),
            body: record.to_string().into(),
            is_http: false,
            port: None,
            timeout: None,
            retries: None,
            extensions: Extensions::new(),
        }
    }
}

/// Returns the function's JSON error object, or one built from `problem`.
pub fn last_response(result: &Result<EventResponse, Failure>, problem: &str) -> Value {
    let response = result
        .as_ref()
        .ok()
        .and_then(|response| serde_json::from_slice(&response.body).ok())
        .filter(Value::is_object);
    response.unwrap_or_else(|| json!({"errorMessage": problem}))
}
