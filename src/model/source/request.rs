//! The HTTP request template shared by several kinds of event sources.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::address;
use crate::component::REQUEST_TIMEOUTS;
use crate::fields::fields;
use crate::reader::choose;
use crate::validation::ValueError;

/// Allowed HTTP methods.
pub const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// Maximum size of one header in bytes, name included. Common servers reject more than 8 KiB of
/// headers in total.
const HEADER_MAX: usize = 4_096;
/// The prefix of the headers that Maelstrom sets on requests.
const RESERVED_HEADER_PREFIX: &str = "maelstrom-";
/// Framing and hop-by-hop headers, which the HTTP client sets itself.
const FRAMING_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The request that a source makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestTemplate {
    /// HTTP method, such as `GET`.
    pub method: String,
    /// Request path, starting with `/`.
    pub path: String,
    /// Request headers, with lowercase names.
    pub headers: BTreeMap<String, String>,
    /// Request body, sent unchanged.
    pub body: Option<String>,
    /// Time from the request to the end of its response; `None` for the component's
    /// `request_timeout`.
    pub timeout: Option<Duration>,
}

fields! { RequestTemplate {
    // Defaults to `/`: jobs ignore the path, and many handlers serve only one.
    path: "path" parsed(address::target) = "/".to_owned(),
    headers: "headers" encryptable_pairs(header_name, header_value) = BTreeMap::new(),
    body: "body" secret_text(),
    // The default method depends on the body, because many servers drop the body of a `GET`.
    method: "method" parsed(parse_method)
        = (if body.is_some() { "POST" } else { "GET" }).to_owned(),
    timeout: "timeout" duration(REQUEST_TIMEOUTS),
}}

fn parse_method(text: &str) -> Result<String, ValueError> {
    choose(text, &METHODS.map(|method| (method, method))).map(str::to_owned)
}

/// Checks the name of a header and returns it in lower case.
pub(crate) fn header_name(text: &str) -> Result<String, ValueError> {
    let form = "a header name such as `content-type`, but not `maelstrom-*` or a framing header such \
                as `content-length`";
    let token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if text.is_empty() || text.len() > HEADER_MAX || !text.bytes().all(token) {
        return Err(ValueError::new("is not a valid header name", form));
    }
    let name = text.to_ascii_lowercase();
    if name.starts_with(RESERVED_HEADER_PREFIX) || FRAMING_HEADERS.contains(&name.as_str()) {
        return Err(ValueError::new("is a header reserved by Maelstrom", form));
    }
    Ok(name)
}

pub(crate) fn header_value(text: &str) -> Result<(), ValueError> {
    let is_valid = text.len() <= HEADER_MAX
        && text
            .bytes()
            .all(|b| b == b'\t' || (0x20..0x7f).contains(&b));
    if !is_valid {
        let form = format!("visible ASCII and spaces, at most {HEADER_MAX} bytes");
        return Err(ValueError::new("is not a valid header value", form));
    }
    Ok(())
}
