//! Strict query string deserialization.
//!
//! Unknown, duplicate and malformed parameters are rejected with an error that names them.

use axum::extract::FromRequestParts;
use http::request::Parts;
use serde::de::DeserializeOwned;

use crate::api::ApiError;

/// Extracts the query string as a `T`, which must have `#[serde(default, deny_unknown_fields)]`.
/// `()` accepts no parameters.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = parts.uri.query().unwrap_or_default();
        let parse = |text: &str| serde_urlencoded::from_str::<T>(text);
        parse(query).map(Self).map_err(|error| {
            // serde does not say which parameter has an invalid value, so try each alone.
            let mut pairs = query.split('&');
            let invalid = pairs.find_map(|pair| Some((pair, parse(pair).err()?)));
            ApiError::invalid(match invalid {
                Some((pair, _)) if size_of::<T>() == 0 => {
                    format!("query parameter `{pair}`: this endpoint accepts no parameters")
                }
                Some((pair, error)) => format!("query parameter `{pair}`: {error}"),
                None => format!("invalid query string: {error}"),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{EventQuery, LogQuery};

    async fn read<T: DeserializeOwned>(query: &str) -> Result<T, ApiError> {
        let request = http::Request::get(format!("/?{query}")).body(());
        let (mut parts, ()) = request.expect("a request").into_parts();
        let read = Query::from_request_parts(&mut parts, &()).await;
        read.map(|Query(query)| query)
    }

    #[tokio::test]
    async fn parameters_are_decoded_and_one_without_value_is_on() {
        let query: LogQuery = read("tail=5&follow&instance=a%2Db-c")
            .await
            .expect("a query");
        assert_eq!((query.tail, query.follow), (Some(5), true));
        assert_eq!(query.instance.expect("an id").as_str(), "a-b-c");
        assert!(read::<()>("").await.is_ok());
    }

    #[tokio::test]
    async fn error_names_parameter_and_allowed_values() {
        for (query, parts) in [
            ("tial=5", ["tial", "`tail`"]),
            ("x=5", ["`x`", "one of `component`, `node`"]),
            ("tail=1&tail=2", ["tail", "duplicate"]),
            ("tail=x", ["tail=x", "an integer"]),
            ("tail=100001", ["tail=100001", "0 to 100000"]),
            ("follow=maybe", ["follow=maybe", "`true` or `false`"]),
            ("component=A", ["component=A", "[a-z0-9]"]),
        ] {
            let error = read::<EventQuery>(query).await.expect_err(query);
            let text = format!("{error} {}", error.hint.clone().unwrap_or_default());
            assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        }
        assert!(read::<()>("x").await.is_err());
    }
}
