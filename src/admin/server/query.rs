//! Strict query string deserialization.
//!
//! Unknown, duplicate and malformed parameters are rejected with an error that says what is
//! allowed.

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::FromRequestParts;
use http::request::Parts;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, IntoDeserializer as _, MapAccess, Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::admin::api::ApiError;
use crate::model::suggest::nearest;

/// Extracts the query string as a `T`. `()` accepts no parameters.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = parts.uri.query().unwrap_or_default();
        let pairs = serde_urlencoded::from_str(query)
            .map_err(|error| ApiError::invalid(format!("invalid query string: {error}")))?;
        T::deserialize(QueryDeserializer(pairs)).map(Self)
    }
}

/// Deserializer over the remaining name-value pairs.
struct QueryDeserializer(Vec<(String, String)>);

impl<'de> Deserializer<'de> for QueryDeserializer {
    type Error = ApiError;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ApiError> {
        for (at, (name, _)) in self.0.iter().enumerate() {
            if !known.contains(&name.as_str()) {
                return Err(unknown(name, known));
            }
            if self.0[..at].iter().any(|(before, _)| before == name) {
                return Err(ApiError::invalid(format!(
                    "duplicate query parameter `{name}`"
                )));
            }
        }
        visitor.visit_map(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        match self.0.first() {
            Some((name, _)) => Err(unknown(name, &[])),
            None => visitor.visit_unit(),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

fn unknown(name: &str, known: &'static [&'static str]) -> ApiError {
    let near = nearest(name, known.iter().copied());
    let hint = match (near, known) {
        (Some(near), _) => format!("did you mean {near}?"),
        (None, []) => "this endpoint accepts no query parameters".to_owned(),
        (None, known) => format!("use one of: {}", known.join(", ")),
    };
    ApiError {
        suggestion: near.map(str::to_owned),
        ..ApiError::invalid(format!("unknown query parameter {name:?}")).hint(hint)
    }
}

impl<'de> MapAccess<'de> for QueryDeserializer {
    type Error = ApiError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ApiError> {
        let name = self.0.last().map(|(name, _)| name.as_str());
        name.map(|name| seed.deserialize(name.into_deserializer()))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ApiError> {
        let (name, value) = self.0.pop().unwrap_or_default();
        seed.deserialize(ValueDeserializer(&value))
            .map_err(|error| {
                ApiError::invalid(format!("query parameter {name}: {value:?} {error}"))
            })
    }
}

/// Deserializer for one parameter value.
struct ValueDeserializer<'a>(&'a str);

impl ValueDeserializer<'_> {
    fn number<N: FromStr>(&self, max: impl Display) -> Result<N, ApiError> {
        let invalid = |_| de::Error::custom(format!("is invalid; use an integer from 0 to {max}"));
        self.0.parse().map_err(invalid)
    }
}

impl<'de> Deserializer<'de> for ValueDeserializer<'_> {
    type Error = ApiError;

    /// A parameter without a value, such as `?follow`, is true.
    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        match self.0 {
            "" | "true" | "1" => visitor.visit_bool(true),
            "false" | "0" => visitor.visit_bool(false),
            _ => Err(de::Error::custom("is invalid; use `true` or `false`")),
        }
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        visitor.visit_u32(self.number(u32::MAX)?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        visitor.visit_u64(self.number(u64::MAX)?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        visitor.visit_some(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ApiError> {
        visitor.visit_enum(de::value::StrDeserializer::<ApiError>::new(self.0))
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ApiError> {
        visitor.visit_str(self.0)
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::api::{EventQuery, LogQuery};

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
            ("tial=5", ["tial", "did you mean tail?"]),
            ("x=5", ["\"x\"", "use one of: component, node"]),
            ("tail=1&tail=2", ["tail", "duplicate"]),
            ("tail=x", ["tail: \"x\"", "an integer"]),
            ("tail=100001", ["tail: \"100001\"", "0 to 100000"]),
            ("follow=maybe", ["follow: \"maybe\"", "`true` or `false`"]),
            ("component=A", ["component: \"A\"", "[a-z0-9]"]),
        ] {
            let error = read::<EventQuery>(query).await.expect_err(query);
            let text = format!("{error} {}", error.hint.clone().unwrap_or_default());
            assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        }
        assert!(read::<()>("x").await.is_err());
    }
}
