//! Extractors for the path name, the body and the version precondition.
//!
//! Invalid requests are rejected before the handler runs.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Weak;

use axum::BoxError;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use bytes::Bytes;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use maelstrom_io::connections::Admitted;
use serde_json::Value;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::{IntoParams, PartialSchema as _};

use super::REQUEST_TIMEOUT;
use crate::api::{ApiError, BODY_MAX, ErrorCode, VersionPrecondition};

/// Extractor that parses the `{name}` path parameter.
#[derive(Debug)]
pub struct Name<N>(pub N);

impl<S, N> FromRequestParts<S> for Name<N>
where
    S: Send + Sync,
    N: FromStr<Err: Display>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(name) = Path::<String>::from_request_parts(parts, state)
            .await
            .map_err(|rejection| ApiError::invalid(rejection.body_text()))?;
        name.parse()
            .map(Self)
            .map_err(|error| ApiError::invalid(format!("name {name:?} {error}")))
    }
}

/// Extractor for a request body of at most `MAX` bytes.
#[derive(Debug)]
pub struct LimitedBody<const MAX: usize>(pub Bytes);

impl<S: Sync, const MAX: usize> FromRequest<S> for LimitedBody<MAX> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let admitted = request
            .extensions()
            .get::<Weak<Admitted>>()
            .and_then(Weak::upgrade);

        let mut body = Limited::new(request.into_body(), MAX);
        let mut whole = Vec::new();
        let mut held = Vec::new();
        let read = async {
            while let Some(frame) = body.frame().await {
                whole.extend_from_slice(&frame?.into_data().unwrap_or_default());
                if let Some(admitted) = &admitted {
                    admitted.hold(&mut held, whole.len());
                }
            }
            Ok::<_, BoxError>(())
        };
        let read = tokio::time::timeout(REQUEST_TIMEOUT, read).await;

        match read.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => Ok(Self(whole.into())),
            Err(error) if error.is::<LengthLimitError>() => Err(ApiError::new(
                ErrorCode::TooLarge,
                format!("the request body exceeds the limit of {MAX} bytes"),
            )),
            Err(error) => Err(ApiError::invalid(format!(
                "the request body is incomplete: {error}"
            ))),
        }
    }
}

/// Extractor for a JSON request body.
#[derive(Debug)]
pub struct JsonBody(pub Value);

impl JsonBody {
    /// Deserializes the document.
    ///
    /// # Errors
    /// The document does not match `T`.
    pub fn read<T: serde::de::DeserializeOwned>(self) -> Result<T, ApiError> {
        let invalid =
            |error| ApiError::invalid(format!("the request body is invalid: {error:.300}"));
        serde_json::from_value(self.0).map_err(|error| invalid(error.to_string()))
    }
}

impl<S: Sync> FromRequest<S> for JsonBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let LimitedBody(bytes) = LimitedBody::<BODY_MAX>::from_request(request, state).await?;
        if bytes.is_empty() {
            return Err(ApiError::invalid("the request has no body")
                .hint("send the definition as a JSON object"));
        }

        serde_json::from_slice(&bytes).map(Self).map_err(|error| {
            ApiError::invalid(format!("the request body is not valid JSON: {error}"))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for VersionPrecondition {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let header = |name| {
            let value = parts.headers.get(name);
            value.map(|value| value.to_str().unwrap_or_default())
        };

        match (header(IF_MATCH), header(IF_NONE_MATCH)) {
            (None, None) => Ok(Self::Any),
            (None, Some("*")) => Ok(Self::Absent),
            (None, Some(other)) => Err(ApiError::invalid(format!(
                "If-None-Match {other:?} is invalid; use `*`"
            ))),
            (Some(_), Some(_)) => Err(ApiError::invalid(
                "use either If-Match or If-None-Match, not both",
            )),
            (Some(tag), None) => tag
                .strip_prefix('"')
                .and_then(|tag| tag.strip_suffix('"'))
                .filter(|version| !version.is_empty() && !version.contains('"'))
                .map(|version| Self::Version(version.to_owned()))
                .ok_or_else(|| {
                    ApiError::invalid(format!(
                        "If-Match {tag:?} is invalid; use a single version in double quotes"
                    ))
                }),
        }
    }
}

impl IntoParams for VersionPrecondition {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let header = |name: &str, text: &str| {
            ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Header)
                .description(Some(text))
                .schema(Some(String::schema()))
                .build()
        };
        vec![
            header(
                "If-Match",
                "The expected current version, in quotes. A mismatch returns status 409.",
            ),
            header(
                "If-None-Match",
                "`*`: apply the change only if the resource does not exist.",
            ),
        ]
    }
}
