//! Converts handler results into HTTP responses.

use axum::response::{IntoResponse, Response};
use http::header::{CONTENT_TYPE, ETAG, HeaderName};
use http::{HeaderValue, StatusCode};
use serde::Serialize;

use crate::api::{ApiError, ErrorCode, PutOutcome, PutResponse};

/// A single-line JSON response.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        const KIND: HeaderValue = HeaderValue::from_static("application/json");
        match serde_json::to_vec(&self.0) {
            Ok(mut text) => {
                text.push(b'\n');
                ([(CONTENT_TYPE, KIND)], text).into_response()
            }
            Err(error) => {
                tracing::error!(%error, "failed to serialize an admin API response");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

/// Builds the `ETag` header for a version.
pub fn etag(version: &str) -> [(HeaderName, String); 1] {
    [(ETAG, format!("\"{version}\""))]
}

impl IntoResponse for PutResponse {
    fn into_response(self) -> Response {
        let status = if self.changed == PutOutcome::Created {
            StatusCode::CREATED
        } else {
            StatusCode::OK
        };
        (status, etag(&self.version), Json(self)).into_response()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.code == ErrorCode::Internal {
            tracing::error!(error = %self, "admin API request failed");
        }
        (self.code.status(), Json(self)).into_response()
    }
}
