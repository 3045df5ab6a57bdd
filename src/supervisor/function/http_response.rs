//! Converts a function result to an HTTP response. Failure details are logged, never sent to the
//! client.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use serde_json::{Map, Value as Json};

use crate::body::ResponseBody;
use crate::log;
use crate::server::FIELDS_MAX;
use crate::settings::EventFormat;

use super::invocation::InvocationOutcome;

/// Hop-by-hop and framing headers, which functions may not set.
const RESERVED_HEADERS: [HeaderName; 5] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::TRAILER,
    header::UPGRADE,
];

/// An error converting a function's result to an HTTP response.
#[derive(Debug, thiserror::Error)]
enum InvalidResponse {
    #[error(transparent)]
    Json(serde_json::Error),
    #[error("invalid response metadata: {0}")]
    Head(serde_json::Error),
    #[error("invalid body: {0}")]
    Body(base64::DecodeError),
    #[error("invalid `statusCode`: {0}")]
    Status(Json),
    #[error("invalid header {0}: {1}")]
    Header(String, Json),
    #[error("too many headers and cookies (the limit is {FIELDS_MAX})")]
    TooManyHeaders,
}

pub(super) fn response(
    format: EventFormat,
    id: &str,
    outcome: InvocationOutcome,
) -> Response<ResponseBody> {
    let response = match outcome {
        InvocationOutcome::Result(result) => from_result(format, result),
        InvocationOutcome::Stream {
            content_type,
            head,
            body,
        } => from_stream(format, content_type, head, body),
        InvocationOutcome::Error(_) => return failure(),
    };
    response.unwrap_or_else(|fault| {
        log::note(&format!(
            "RequestId: {id}: the function's result is not a valid HTTP response: {fault}"
        ));
        failure()
    })
}

fn failure() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full("Internal Server Error".into()));
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    let text = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    response
}

fn from_result(
    format: EventFormat,
    result: Bytes,
) -> Result<Response<ResponseBody>, InvalidResponse> {
    let json = HeaderValue::from_static("application/json");
    let mut response = match serde_json::from_slice(&replace_lone_surrogates(&result)) {
        Ok(Json::Object(mut envelope)) if envelope.contains_key("statusCode") => {
            let body = body(&mut envelope)?;
            from_head(format, &envelope, ResponseBody::Full(body))?
        }
        Ok(Json::String(text)) => Response::new(ResponseBody::Full(text.into())),
        // Do not leak a malformed response envelope as the body.
        Err(error) if looks_like_response(&result) => return Err(InvalidResponse::Json(error)),
        _ => Response::new(ResponseBody::Full(result)),
    };

    response
        .headers_mut()
        .entry(header::CONTENT_TYPE)
        .or_insert(json);
    Ok(response)
}

/// Whether invalid JSON looks like an object with a `statusCode`.
fn looks_like_response(text: &[u8]) -> bool {
    let status = b"\"statusCode\"";
    text.trim_ascii_start().starts_with(b"{") && text.windows(status.len()).any(|at| at == status)
}

/// Replaces unpaired UTF-16 surrogate escapes such as `\uD83D` with U+FFFD. JavaScript and Python
/// emit them for truncated strings, and serde_json rejects them.
fn replace_lone_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    let unit = |at: usize| {
        let digits = json.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };

    let mut whole = Cow::Borrowed(json);
    let mut at = 0;
    while let Some(found) = json[at..].iter().position(|byte| *byte == b'\\') {
        at += found;
        let length = match (unit(at), unit(at + 6)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => 12,
            (Some(0xD800..=0xDFFF), _) => {
                whole.to_mut()[at + 2..at + 6].copy_from_slice(b"FFFD");
                6
            }
            // Skip any other escape sequence, such as an escaped backslash.
            _ => 2,
        };
        at = json.len().min(at + length);
    }
    whole
}

fn from_stream(
    format: EventFormat,
    content_type: HeaderValue,
    head: Option<Bytes>,
    body: ResponseBody,
) -> Result<Response<ResponseBody>, InvalidResponse> {
    let Some(head) = head else {
        let mut response = Response::new(body);
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type);
        return Ok(response);
    };

    let head: Map<String, Json> = serde_json::from_slice(&head).map_err(InvalidResponse::Head)?;
    let mut response = from_head(format, &head, body)?;
    let bytes = HeaderValue::from_static("application/octet-stream");
    response
        .headers_mut()
        .entry(header::CONTENT_TYPE)
        .or_insert(bytes);
    Ok(response)
}

fn body(envelope: &mut Map<String, Json>) -> Result<Bytes, InvalidResponse> {
    let text = match envelope.remove("body") {
        None | Some(Json::Null) => String::new(),
        Some(Json::String(text)) => text,
        Some(other) => other.to_string(),
    };
    if envelope.get("isBase64Encoded") == Some(&Json::Bool(true)) {
        let bytes = BASE64_STANDARD.decode(text);
        return bytes.map(Bytes::from).map_err(InvalidResponse::Body);
    }
    Ok(text.into())
}

fn from_head(
    format: EventFormat,
    head: &Map<String, Json>,
    body: ResponseBody,
) -> Result<Response<ResponseBody>, InvalidResponse> {
    let mut response = Response::new(body);
    if let Some(status) = head.get("statusCode") {
        *response.status_mut() =
            status_code(status).ok_or_else(|| InvalidResponse::Status(status.clone()))?;
    }

    let headers = response.headers_mut();
    for (name, value) in fields(head, "headers") {
        insert(headers, name, value, false)?;
    }
    if format == EventFormat::V2 {
        for cookie in head
            .get("cookies")
            .and_then(Json::as_array)
            .into_iter()
            .flatten()
        {
            insert(headers, header::SET_COOKIE.as_str(), cookie, true)?;
        }
    } else {
        for (name, values) in fields(head, "multiValueHeaders") {
            for (number, value) in values.as_array().into_iter().flatten().enumerate() {
                insert(headers, name, value, number > 0)?;
            }
        }
    }

    for name in RESERVED_HEADERS {
        headers.remove(name);
    }
    Ok(response)
}

fn fields<'a>(
    head: &'a Map<String, Json>,
    name: &str,
) -> impl Iterator<Item = (&'a String, &'a Json)> {
    head.get(name)
        .and_then(Json::as_object)
        .into_iter()
        .flatten()
}

/// Parses a numeric or string status code, rejecting 1xx.
fn status_code(value: &Json) -> Option<StatusCode> {
    let code = match value.as_str() {
        Some(text) => text.trim().parse().ok()?,
        None => value.as_f64().filter(|code| code.fract() == 0.0)? as u16,
    };
    if !(200..600).contains(&code) {
        return None;
    }
    StatusCode::from_u16(code).ok()
}

fn insert(
    headers: &mut HeaderMap,
    name: &str,
    value: &Json,
    append: bool,
) -> Result<(), InvalidResponse> {
    let fault = || InvalidResponse::Header(name.to_owned(), value.clone());
    if value.is_null() {
        return Ok(());
    }

    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| fault())?;
    let value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| fault())?;

    // Append cookies instead of replacing them: to send several through a single-value header map,
    // libraries vary the name's case (`Set-Cookie`, `sEt-cookie`).
    let is_cookie = header == header::SET_COOKIE;
    if is_cookie && headers.get_all(&header).iter().any(|known| known == value) {
        return Ok(());
    }
    if append || is_cookie {
        headers.append(header, value);
    } else {
        headers.insert(header, value);
    }

    // `HeaderMap` panics when it is full, and the search for duplicate cookies is linear.
    if headers.len() > FIELDS_MAX {
        return Err(InvalidResponse::TooManyHeaders);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn response_parts(format: EventFormat, result: &Json) -> (u16, HeaderMap, Bytes) {
        let result = InvocationOutcome::Result(result.to_string().into());
        let (head, body) = response(format, "7", result).into_parts();
        let ResponseBody::Full(body) = body else {
            panic!("the body is whole");
        };
        (head.status.as_u16(), head.headers, body)
    }

    #[test]
    fn lone_surrogate_is_replaced_and_malformed_json_is_hidden() {
        let from = |text: &str| {
            let result = InvocationOutcome::Result(text.to_owned().into());
            let (head, body) = response(EventFormat::V2, "7", result).into_parts();
            let ResponseBody::Full(body) = body else {
                panic!("the body is whole");
            };
            (
                head.status.as_u16(),
                String::from_utf8_lossy(&body).into_owned(),
            )
        };
        let cut = r#"{"statusCode": 404, "body": "a\ud83d \\ud83d \ud83d\ude00 \ude00"}"#;
        assert_eq!(
            from(cut),
            (404, "a\u{fffd} \\ud83d \u{1f600} \u{fffd}".to_owned())
        );
        let (status, body) = from(r#"{"statusCode": 200, "headers": {"x": NaN}}"#);
        assert_eq!((status, body.contains("headers")), (502, false));
        assert_eq!(from("{no json").0, 200);
        assert_eq!(from(r#"{"a": "\ud8"#).0, 200);
    }

    #[test]
    fn cookies_whose_names_differ_in_case_are_all_sent() {
        let headers = json!({"Set-Cookie": "a=1", "sEt-cookie": "b=2", "x": "1"});
        let lists = json!({"set-cookie": ["b=2", "c=3"]});
        let result = json!({"statusCode": 200, "headers": headers, "multiValueHeaders": lists});
        let (_, headers, _) = response_parts(EventFormat::V1, &result);
        let mut cookies: Vec<_> = headers.get_all(header::SET_COOKIE).iter().collect();
        cookies.sort();
        assert_eq!(cookies, ["a=1", "b=2", "c=3"]);
    }

    #[test]
    fn a_result_without_a_status_is_the_body() {
        for (result, body) in [
            (json!("hello"), "hello"),
            (json!({"a": 1}), r#"{"a":1}"#),
            (json!(null), "null"),
        ] {
            let (status, headers, found) = response_parts(EventFormat::V2, &result);
            assert_eq!((status, found), (200, Bytes::from(body)));
            assert_eq!(headers["content-type"], "application/json");
        }
    }

    #[test]
    fn status_headers_cookies_and_body_are_those_of_the_result() {
        let (status, headers, body) = response_parts(
            EventFormat::V2,
            &json!({
                "statusCode": "418", "body": "AAE=", "isBase64Encoded": true,
                "headers": {"X-Number": 5, "content-length": "999", "Content-Type": "a/b"},
                "cookies": ["a=1", "b=2"], "multiValueHeaders": {"x-number": ["6"]},
            }),
        );
        assert_eq!((status, body.as_ref()), (418, &[0, 1][..]));
        assert_eq!(
            (&headers["x-number"], &headers["content-type"]),
            (
                &"5".parse().expect("a value"),
                &"a/b".parse().expect("a value")
            )
        );
        assert_eq!(headers.get("content-length"), None);
        assert_eq!(headers.get_all("set-cookie").iter().count(), 2);
    }

    #[test]
    fn multi_value_headers_take_precedence_in_older_formats() {
        let result = json!({
            "statusCode": 200, "cookies": ["c=3"], "headers": {"x": "0", "y": "1"},
            "multiValueHeaders": {"x": ["1", "2"]},
        });
        for format in [EventFormat::V1, EventFormat::Alb] {
            let (_, headers, _) = response_parts(format, &result);
            let values: Vec<_> = headers.get_all("x").iter().collect();
            assert_eq!(values, ["1", "2"]);
            assert_eq!(
                (headers.get("set-cookie"), &headers["y"]),
                (None, &HeaderValue::from_static("1"))
            );
        }
    }

    #[test]
    fn invalid_response_is_bad_gateway() {
        for result in [
            json!({"statusCode": 99}),
            json!({"statusCode": "many"}),
            json!({"statusCode": 100}),
            json!({"statusCode": 200, "headers": {"a b": "c"}}),
            json!({"statusCode": 200, "headers": {"a": "b\nc"}}),
            json!({"statusCode": 200, "body": "?", "isBase64Encoded": true}),
        ] {
            let (status, _, body) = response_parts(EventFormat::V2, &result);
            assert_eq!(
                (status, body.as_ref()),
                (502, &b"Internal Server Error"[..]),
                "{result}"
            );
        }
    }

    #[test]
    fn too_many_headers_or_cookies_are_bad_gateway() {
        for (count, status) in [(300, 200), (40_000, 502)] {
            let names = (0..count).map(|number| format!("x-{number}"));
            let headers: Json = names.clone().map(|name| (name, "1")).collect();
            for result in [
                json!({"statusCode": 200, "headers": headers}),
                json!({"statusCode": 200, "cookies": names.collect::<Json>()}),
            ] {
                assert_eq!(response_parts(EventFormat::V2, &result).0, status);
            }
        }
    }
}
