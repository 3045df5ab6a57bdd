//! Turns an HTTP request into the event that a function gets on AWS: from a function URL or an HTTP
//! API (2.0), a REST API (1.0), or a load balancer.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{HeaderMap, header, request};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value as Json, json};

use crate::clock::Timestamp;
use crate::settings::EventFormat;

use super::environment;
use super::header_names::HeaderNames;

const ACCOUNT: &str = "000000000000";

/// Request data shared by all HTTP event formats.
struct RequestInfo<'a> {
    head: &'a request::Parts,
    names: &'a HeaderNames,
    id: &'a str,
    time: Timestamp,
    domain: String,
    source_ip: String,
    /// The template route that matched, such as `GET /todos/{id}`.
    route: Option<String>,
    body: Option<String>,
    is_base64: bool,
}

/// Builds the event payload. `names` holds the original spelling of the header names.
pub(super) fn event(
    format: EventFormat,
    head: &request::Parts,
    names: &HeaderNames,
    body: &[u8],
    id: &str,
) -> Bytes {
    // REST APIs treat all bodies as text unless binary media types are configured.
    let is_text = format == EventFormat::V1 || is_text(&head.headers);
    let (body, is_base64) = encode(body, is_text);

    let headers = &head.headers;
    let forwarded_host = first(headers, "x-forwarded-host").or_else(|| first(headers, "host"));
    let host = forwarded_host.unwrap_or_default();
    let request = RequestInfo {
        head,
        names,
        id,
        time: Timestamp::now(),
        domain: host
            .rsplit_once(':')
            .map_or(host.as_str(), |(name, _)| name)
            .to_owned(),
        source_ip: source_ip(headers),
        route: first(headers, "maelstrom-route"),
        body,
        is_base64,
    };

    let event = match format {
        EventFormat::V2 => request.function_url(),
        EventFormat::V1 => request.rest_api(),
        EventFormat::Alb => request.load_balancer(),
    };
    event.to_string().into()
}

impl RequestInfo<'_> {
    fn function_url(&self) -> Json {
        let uri = &self.head.uri;
        let route_key = self.route.as_deref().unwrap_or("$default");
        let mut event = json!({
            "version": "2.0",
            "routeKey": route_key,
            "rawPath": uri.path(),
            "rawQueryString": uri.query().unwrap_or_default(),
            "headers": joined_values(headers(self.head)),
            "requestContext": {
                "accountId": "anonymous",
                "apiId": self.domain_prefix(),
                "domainName": self.domain,
                "domainPrefix": self.domain_prefix(),
                "http": {
                    "method": self.head.method.as_str(),
                    "path": percent_decode_str(uri.path()).decode_utf8_lossy(),
                    "protocol": "HTTP/1.1",
                    "sourceIp": self.source_ip,
                    "userAgent": self.user_agent().unwrap_or_default(),
                },
                "requestId": self.id,
                "routeKey": route_key,
                "stage": "$default",
                "time": self.time.access_log(),
                "timeEpoch": self.time.0,
            },
            "isBase64Encoded": self.is_base64,
        });

        let cookies: Vec<String> = self
            .head
            .headers
            .get_all(header::COOKIE)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
            .map(|cookie| String::from_utf8_lossy(cookie.trim_ascii()).into_owned())
            .collect();

        if !cookies.is_empty() {
            event["cookies"] = cookies.into();
        }
        if uri.query().is_some_and(|query| !query.is_empty()) {
            event["queryStringParameters"] = joined_values(query(uri.query(), decode));
        }
        // HTTP APIs decode path parameters, unlike REST APIs.
        let parameters = self
            .path_parameters(|value| percent_decode_str(value).decode_utf8_lossy().into_owned());
        if !parameters.is_null() {
            event["pathParameters"] = parameters;
        }
        if let Some(body) = &self.body {
            event["body"] = body.as_str().into();
        }
        event
    }

    fn rest_api(&self) -> Json {
        let uri = &self.head.uri;
        let path = uri.path();
        let (resource, path_parameters) = match (self.resource(), path.trim_start_matches('/')) {
            (Some(resource), _) => (resource, self.path_parameters(str::to_owned)),
            (None, "") => ("/", Json::Null),
            (None, proxy) => ("/{proxy+}", json!({"proxy": proxy})),
        };
        let parameters = query(uri.query(), decode);

        json!({
            "resource": resource,
            "path": path,
            "httpMethod": self.head.method.as_str(),
            "headers": last_values(self.headers_as_written()),
            "multiValueHeaders": all_values(self.headers_as_written()),
            "queryStringParameters": last_values(parameters.clone()),
            "multiValueQueryStringParameters": all_values(parameters),
            "pathParameters": path_parameters,
            "stageVariables": null,
            "requestContext": {
                "accountId": ACCOUNT,
                "apiId": self.domain_prefix(),
                "domainName": self.domain,
                "domainPrefix": self.domain_prefix(),
                "extendedRequestId": self.id,
                "httpMethod": self.head.method.as_str(),
                "identity": {"sourceIp": self.source_ip, "userAgent": self.user_agent()},
                "path": path,
                "protocol": "HTTP/1.1",
                "requestId": self.id,
                "requestTime": self.time.access_log(),
                "requestTimeEpoch": self.time.0,
                "resourceId": "proxy",
                "resourcePath": resource,
                "stage": "$default",
            },
            "body": self.body,
            "isBase64Encoded": self.is_base64,
        })
    }

    fn load_balancer(&self) -> Json {
        let region = environment::region();
        let group =
            format!("arn:aws:elasticloadbalancing:{region}:{ACCOUNT}:targetgroup/maelstrom/0");
        let parameters = last_values(query(self.head.uri.query(), str::to_owned));
        let mut event = json!({
            "requestContext": {"elb": {"targetGroupArn": group}},
            "httpMethod": self.head.method.as_str(),
            "path": self.head.uri.path(),
            "queryStringParameters": if parameters.is_null() { json!({}) } else { parameters },
            "headers": last_values(headers(self.head)),
            "body": self.body.as_deref().unwrap_or_default(),
            "isBase64Encoded": self.is_base64,
        });

        // AWS's load balancers have no path parameters, so these fields follow REST APIs.
        if let Some(resource) = self.resource() {
            event["resource"] = resource.into();
            event["pathParameters"] = self.path_parameters(str::to_owned);
        }
        event
    }

    fn resource(&self) -> Option<&str> {
        Some(self.route.as_ref()?.split_once(' ')?.1)
    }

    /// The route's parameters, or null if it has none.
    fn path_parameters(&self, decode: impl Fn(&str) -> String) -> Json {
        let header = first(&self.head.headers, "maelstrom-path-parameters").unwrap_or_default();
        let all: Map<String, Json> = serde_json::from_str(&header).unwrap_or_default();
        let pairs = all
            .into_iter()
            .filter_map(|(name, value)| Some((name, decode(value.as_str()?))));
        last_values(pairs.collect())
    }

    fn headers_as_written(&self) -> KeyValuePairs {
        let headers = headers(self.head).into_iter();
        headers
            .map(|(name, value)| match name.strip_prefix("x-forwarded-") {
                // AWS sets the `X-Forwarded-*` headers itself, in canonical case.
                Some("for") => ("X-Forwarded-For".to_owned(), value),
                Some("port") => ("X-Forwarded-Port".to_owned(), value),
                Some("proto") => ("X-Forwarded-Proto".to_owned(), value),
                _ => (self.names.get(&name).cloned().unwrap_or(name), value),
            })
            .collect()
    }

    fn domain_prefix(&self) -> &str {
        self.domain.split('.').next().unwrap_or_default()
    }

    fn user_agent(&self) -> Option<String> {
        first(&self.head.headers, "user-agent")
    }
}

type KeyValuePairs = Vec<(String, String)>;

/// Returns the client's headers, excluding internal `maelstrom-*` ones.
fn headers(head: &request::Parts) -> KeyValuePairs {
    let clients = head
        .headers
        .iter()
        .filter(|(name, _)| !name.as_str().starts_with("maelstrom-"));
    clients
        .map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes());
            (name.as_str().to_owned(), value.into_owned())
        })
        .collect()
}

fn query(query: Option<&str>, decode: impl Fn(&str) -> String) -> KeyValuePairs {
    let fields = query
        .unwrap_or_default()
        .split('&')
        .filter(|field| !field.is_empty());
    fields
        .map(|field| {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            (decode(name), decode(value))
        })
        .collect()
}

fn decode(text: &str) -> String {
    let spaced = text.replace('+', " ");
    percent_decode_str(&spaced).decode_utf8_lossy().into_owned()
}

/// Joins the values of each name with commas.
fn joined_values(pairs: KeyValuePairs) -> Json {
    let mut object = Map::new();
    for (name, value) in pairs {
        match object.get_mut(&name) {
            Some(Json::String(before)) => {
                before.push(',');
                before.push_str(&value);
            }
            _ => _ = object.insert(name, value.into()),
        }
    }
    object.into()
}

/// Builds a JSON object that maps each name to its last value, or null if `pairs` is empty.
fn last_values(pairs: KeyValuePairs) -> Json {
    let object: Map<String, Json> = pairs
        .into_iter()
        .map(|(name, value)| (name, value.into()))
        .collect();
    if object.is_empty() {
        Json::Null
    } else {
        object.into()
    }
}

/// Builds a JSON object that maps each name to an array of its values, or null if `pairs` is empty.
fn all_values(pairs: KeyValuePairs) -> Json {
    let mut object = Map::new();
    for (name, value) in pairs {
        let list = object.entry(name).or_insert_with(|| json!([]));
        if let Json::Array(list) = list {
            list.push(value.into());
        }
    }
    if object.is_empty() {
        Json::Null
    } else {
        object.into()
    }
}

fn first(headers: &HeaderMap, name: &str) -> Option<String> {
    let value = headers.get(name)?;
    Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
}

/// Returns the client IP as resolved by the node, which knows the trusted proxies. Otherwise only
/// the last entry of `X-Forwarded-For` is reliable.
fn source_ip(headers: &HeaderMap) -> String {
    let chain = first(headers, "maelstrom-client-ip").or_else(|| first(headers, "x-forwarded-for"));
    let client = chain.as_deref().and_then(|chain| chain.rsplit(',').next());
    client.unwrap_or("127.0.0.1").trim().to_owned()
}

fn is_text(headers: &HeaderMap) -> bool {
    let kind = first(headers, "content-type")
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let is_text = kind.starts_with("text/")
        || [
            "application/json",
            "application/xml",
            "application/javascript",
        ]
        .contains(&kind.as_str());
    is_text && !headers.contains_key(header::CONTENT_ENCODING)
}

/// Returns the body, base64-encoded unless it is text, and whether it was encoded.
fn encode(body: &[u8], is_text: bool) -> (Option<String>, bool) {
    match std::str::from_utf8(body) {
        Ok("") => (None, false),
        Ok(text) if is_text => (Some(text.to_owned()), false),
        _ => (Some(BASE64_STANDARD.encode(body)), true),
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn sent(format: EventFormat, uri: &str, kind: &str, body: &[u8]) -> Json {
        let request = Request::post(uri)
            .header("host", "shop.example.com:8080")
            .header("x-forwarded-for", "192.0.2.7, 10.0.0.1")
            .header("maelstrom-client-ip", "192.0.2.7")
            .header("accept", "a")
            .header("accept", "b")
            .header("cookie", "a=1; b=2")
            .header("content-type", kind)
            .header("maelstrom-event", "http")
            .body(())
            .expect("a request");
        let names = [("accept".to_owned(), "Accept".to_owned())].into();
        let event = event(format, &request.into_parts().0, &names, body, "7");
        serde_json::from_slice(&event).expect("JSON")
    }

    #[test]
    fn a_function_url_event_has_the_path_as_sent_and_joined_values() {
        let event = sent(
            EventFormat::V2,
            "/a%20b?x=1&x=2&y=%26+z&e",
            "text/plain",
            b"hello",
        );
        assert_eq!(event["rawPath"], "/a%20b");
        assert_eq!(event["rawQueryString"], "x=1&x=2&y=%26+z&e");
        assert_eq!(
            event["queryStringParameters"],
            json!({"x": "1,2", "y": "& z", "e": ""})
        );
        assert_eq!(event["headers"]["accept"], "a,b");
        assert_eq!(event["headers"].get("maelstrom-event"), None);
        assert_eq!(event["cookies"], json!(["a=1", "b=2"]));
        assert_eq!(event["requestContext"]["http"]["path"], "/a b");
        assert_eq!(event["requestContext"]["http"]["sourceIp"], "192.0.2.7");
        assert_eq!(event["requestContext"]["domainName"], "shop.example.com");
        assert_eq!(event["requestContext"]["domainPrefix"], "shop");
        assert_eq!(event["body"], "hello");
    }

    #[test]
    fn only_some_types_of_body_are_text() {
        for (kind, body, expected) in [
            (
                "application/json; charset=utf-8",
                "{}".as_bytes(),
                ("{}", false),
            ),
            ("application/x-www-form-urlencoded", b"a=1", ("YT0x", true)),
            ("text/plain", b"\xff", ("/w==", true)),
            ("image/png", b"png", ("cG5n", true)),
        ] {
            let event = sent(EventFormat::V2, "/", kind, body);
            assert_eq!(
                (&event["body"], &event["isBase64Encoded"]),
                (&json!(expected.0), &json!(expected.1))
            );
        }
        let event = sent(EventFormat::V2, "/", "text/plain", b"");
        assert_eq!(
            (event.get("body"), event.get("queryStringParameters")),
            (None, None)
        );
    }

    #[test]
    fn a_rest_api_event_has_last_and_all_values_and_null_for_none() {
        let event = sent(EventFormat::V1, "/a%20b?x=1&x=2", "text/plain", b"");
        assert_eq!(
            (&event["path"], &event["pathParameters"]["proxy"]),
            (&json!("/a%20b"), &json!("a%20b"))
        );
        assert_eq!(event["headers"]["Accept"], "b", "as the client wrote it");
        assert_eq!(event["headers"]["cookie"], "a=1; b=2");
        assert_eq!(event["headers"]["X-Forwarded-For"], "192.0.2.7, 10.0.0.1");
        assert_eq!(event["multiValueHeaders"]["Accept"], json!(["a", "b"]));
        assert_eq!(event["queryStringParameters"], json!({"x": "2"}));
        assert_eq!(
            event["multiValueQueryStringParameters"],
            json!({"x": ["1", "2"]})
        );
        assert_eq!(event["body"], Json::Null);
        let event = sent(EventFormat::V1, "/", "text/plain", b"");
        assert_eq!(event["queryStringParameters"], Json::Null);
        let form = "application/x-www-form-urlencoded";
        let event = sent(EventFormat::V1, "/", form, b"a=1");
        assert_eq!(
            (&event["body"], &event["isBase64Encoded"]),
            (&json!("a=1"), &json!(false))
        );
    }

    #[test]
    fn a_load_balancer_event_has_the_query_as_sent() {
        let event = sent(EventFormat::Alb, "/x?y=%26", "text/plain", b"");
        assert_eq!(event["queryStringParameters"], json!({"y": "%26"}));
        assert!(event["requestContext"]["elb"]["targetGroupArn"].is_string());
        assert_eq!(
            (&event["body"], event.get("multiValueHeaders")),
            (&json!(""), None)
        );
    }
}
