//! Error responses of the admin API.

use maelstrom_model::{FieldError, ValidationErrors};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Open;

/// A machine-readable error code. Scripts should match on this instead of the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// The request is invalid.
    Invalid,
    /// The client is not authenticated or not authorized.
    Unauthorized,
    NotFound,
    /// The path does not support this method.
    MethodNotAllowed,
    /// The state changed, or does not allow the request.
    Conflict,
    /// Another change to the same component is in progress.
    Busy,
    /// The request or a part of it is too large.
    TooLarge,
    /// A queue is full, or its rate limit was reached.
    TooManyRequests,
    Timeout,
    /// The node is starting, stopping or out of capacity.
    Unavailable,
    /// The component failed to respond to an event.
    Upstream,
    Internal,
}

impl ErrorCode {
    /// The HTTP status for this code.
    pub fn status(self) -> http::StatusCode {
        match self {
            Self::Invalid => http::StatusCode::BAD_REQUEST,
            Self::Unauthorized => http::StatusCode::FORBIDDEN,
            Self::NotFound => http::StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => http::StatusCode::METHOD_NOT_ALLOWED,
            Self::Conflict | Self::Busy => http::StatusCode::CONFLICT,
            Self::TooLarge => http::StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooManyRequests => http::StatusCode::TOO_MANY_REQUESTS,
            Self::Timeout => http::StatusCode::GATEWAY_TIMEOUT,
            Self::Unavailable => http::StatusCode::SERVICE_UNAVAILABLE,
            Self::Upstream => http::StatusCode::BAD_GATEWAY,
            Self::Internal => http::StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// An error response. Nothing was changed, except with `timeout` or `internal`, where the outcome
/// is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub code: Open<ErrorCode>,
    /// A human-readable description of the error.
    pub message: String,
    /// A suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Per-field validation errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<FieldError>,
    /// A "did you mean" suggestion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suggestion: Option<String>,
    /// On a conflict: the current version.
    #[schema(value_type = Option<String>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<Box<str>>,
}

impl ApiError {
    /// Creates an error without a hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code: code.into(),
            message: message.into(),
            hint: None,
            fields: Vec::new(),
            suggestion: None,
            current: None,
        }
    }

    /// Creates an invalid-request error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    /// Creates an error for a request that the current state does not allow.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Conflict, message)
    }

    /// Creates an error for a request that cannot be served now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unavailable, message)
    }

    /// Creates an internal error.
    pub fn internal(error: impl ToString) -> Self {
        Self::new(ErrorCode::Internal, error.to_string())
    }

    /// Creates a validation error for the definition of `what`, such as `component api`.
    pub fn fields(what: &str, invalid: ValidationErrors) -> Self {
        let count = invalid.0.len();
        let message = format!(
            "{what} is invalid ({count} {})",
            if count == 1 { "problem" } else { "problems" }
        );
        Self {
            fields: invalid.0,
            ..Self::invalid(message)
        }
    }

    /// Creates a not-found error for a resource of `kind`, suggesting the closest name in `known`.
    pub fn not_found<'a>(kind: &str, name: &str, known: impl IntoIterator<Item = &'a str>) -> Self {
        let suggestion = maelstrom_model::suggest::nearest(name, known).map(str::to_owned);
        let hint = suggestion
            .as_ref()
            .map(|near| format!("did you mean {near}?"));
        Self {
            suggestion,
            hint,
            ..Self::new(ErrorCode::NotFound, format!("{kind} {name} does not exist"))
        }
    }

    /// Creates a concurrent-modification error. `current` is the stored version.
    pub fn version_conflict(message: impl Into<String>, current: Option<&str>) -> Self {
        let hint = Some("fetch the current version and retry your change".to_owned());
        Self {
            current: current.map(Into::into),
            hint,
            ..Self::new(ErrorCode::Conflict, message)
        }
    }

    /// Adds a hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Qualifies a "not found" error if the nodes with these names could not be searched.
    #[must_use]
    pub fn note_missing(self, missing: &[String]) -> Self {
        if missing.is_empty() {
            return self;
        }
        let names = missing.join(", ");
        self.hint(format!(
            "the resource may be on a node that did not respond: {names}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_code_of_a_newer_node_is_passed_on() {
        let json = r#"{"code":"brand-new","message":"m"}"#;
        let error: ApiError = serde_json::from_str(json).expect("an error");

        assert!(error.code.status().is_server_error());
        assert_eq!(serde_json::to_string(&error).expect("JSON"), json);
    }

    #[test]
    fn not_found_suggests_closest_name() {
        let error = ApiError::not_found("component", "ap", ["api", "web"]);
        assert_eq!(error.suggestion.as_deref(), Some("api"));
        assert_eq!(error.to_string(), "component ap does not exist");
    }
}
