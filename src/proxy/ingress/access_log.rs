//! Access log: one line per request, in formats that GoAccess and other tools read.
//!
//! The ingress node writes the line once the response is complete or the client disconnects.
//! Cookies and credentials are never logged.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, Version, header};
use jiff::Timestamp;
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Now;
use maelstrom_model::component::AccessLogFormat;
use serde_json::json;

use super::Options;
use crate::headers::REQUEST_ID;
use crate::ingress::log_sink::LogSink;
use crate::outcome::CLIENT_LEFT;
use crate::{Body, ByteCounter, Payload};

/// Maximum logged lengths of the request target and of a header, in bytes. They keep a line below
/// the 16 KiB at which logs split it.
const TARGET_MAX: usize = 8192;
const HEADER_MAX: usize = 1024;

/// The log entry of an in-flight request, written on drop.
#[derive(Debug)]
pub(super) struct AccessLogEntry {
    sink: Arc<dyn LogSink>,
    format: AccessLogFormat,
    component: ComponentName,
    started: Now,
    client: Option<IpAddr>,
    method: Method,
    version: Version,
    host: String,
    target: String,
    referer: String,
    agent: String,
    status: u16,
    request_id: String,
    /// Response body size in bytes.
    size: u64,
}

impl AccessLogEntry {
    /// Starts a log entry for a request. Returns `None` if the listener has no access log.
    #[cold]
    pub(super) fn begin(
        options: &Options,
        (component, format): (&ComponentName, AccessLogFormat),
        client: Option<IpAddr>,
        request: &Request<Payload>,
        host: &str,
    ) -> Option<Box<Self>> {
        let sink = Arc::clone(options.logs.as_ref()?);
        let headers = request.headers();
        let target = request
            .uri()
            .path_and_query()
            .map_or("/", |target| target.as_str());

        Some(Box::new(Self {
            started: sink.now(),
            sink,
            format,
            component: component.clone(),
            client,
            method: request.method().clone(),
            version: request.version(),
            host: escaped(host.as_bytes(), HEADER_MAX),
            target: escaped(target.as_bytes(), TARGET_MAX),
            referer: text(headers.get(header::REFERER)),
            agent: text(headers.get(header::USER_AGENT)),
            status: CLIENT_LEFT,
            request_id: String::new(),
            size: 0,
        }))
    }

    /// Attaches the entry to the response body, to count its bytes.
    #[cold]
    pub(super) fn follow(mut self: Box<Self>, response: &mut Response<Body>) {
        self.status = response.status().as_u16();
        self.request_id = text(response.headers().get(REQUEST_ID));
        response.body_mut().count_bytes(self);
    }

    fn line(&self, now: Now) -> String {
        let client = self
            .client
            .map_or_else(|| "-".to_owned(), |client| client.to_string());
        let method = escaped(self.method.as_str().as_bytes(), HEADER_MAX);
        let version = self.version;

        match self.format {
            // Field names match Caddy's access log.
            AccessLogFormat::Json => json!({
                "ts": now.wall.0 as f64 / 1000.0,
                "request": {
                    "remote_ip": client,
                    "client_ip": client,
                    "proto": format!("{version:?}"),
                    "method": method,
                    "host": self.host,
                    "uri": self.target,
                    "headers": {"User-Agent": [self.agent], "Referer": [self.referer]},
                },
                "status": self.status,
                "size": self.size,
                "duration": now.mono.since(self.started.mono).as_micros() as f64 / 1e6,
                "component": self.component,
                "request_id": self.request_id,
            })
            .to_string(),
            AccessLogFormat::Combined => format!(
                "{client} - - [{}] \"{method} {} {version:?}\" {} {} \"{}\" \"{}\"",
                Timestamp::from(now.wall).strftime("%d/%b/%Y:%H:%M:%S +0000"),
                self.target,
                self.status,
                self.size,
                or_dash(&self.referer),
                or_dash(&self.agent),
            ),
        }
    }
}

impl ByteCounter for AccessLogEntry {
    fn sent(&mut self, bytes: usize) {
        self.size += bytes as u64;
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        let now = self.sink.now();
        self.sink.access(&self.component, now.wall, self.line(now));
    }
}

fn text(value: Option<&HeaderValue>) -> String {
    escaped(
        value.map(HeaderValue::as_bytes).unwrap_or_default(),
        HEADER_MAX,
    )
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// Escapes quotes and non-printable bytes as nginx does, to prevent log injection. Truncates at
/// about `max` bytes.
fn escaped(bytes: &[u8], max: usize) -> String {
    let mut text = String::with_capacity(bytes.len().min(max));
    for &byte in bytes {
        if text.len() >= max {
            break;
        }
        match byte {
            b' '..=b'~' if byte != b'"' && byte != b'\\' => text.push(char::from(byte)),
            _ => _ = write!(text, "\\x{byte:02X}"),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_forge_a_field() {
        assert_eq!(escaped(b"a\" \\\t\xff", 99), r"a\x22 \x5C\x09\xFF");
        assert_eq!(escaped(b"abcdef", 3), "abc");
    }
}
