//! Lambda Telemetry API. Many extensions wait for its completion record before finishing an
//! invocation.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Uri, header};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::clock::Timestamp;

/// Maximum buffered records per subscriber. The oldest are dropped on overflow.
const RECORDS_MAX: usize = 1000;

const SUBSCRIBERS_MAX: usize = 10;

/// Delivery timeout. The function is not frozen during a delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Origin of log output, as named in subscriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogSource {
    Function,
    Extension,
}

#[derive(Debug, Default)]
pub(super) struct Telemetry(RefCell<Vec<Rc<Subscriber>>>);

#[derive(Debug)]
pub(super) struct Subscriber {
    address: SocketAddr,
    uri: Uri,
    types: Vec<String>,
    records: RefCell<VecDeque<Json>>,
    is_sending: Cell<bool>,
    added: Notify,
}

/// An error validating a Telemetry API subscription.
#[derive(Debug, thiserror::Error)]
pub(super) enum SubscribeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("`destination.URI` is not a valid URI")]
    InvalidUri,
    #[error("`destination.URI` must start with `http://`")]
    NotHttp,
    #[error("too many telemetry subscriptions")]
    TooMany,
}

#[derive(Deserialize)]
struct Subscription {
    types: Vec<String>,
    destination: Destination,
}

#[derive(Deserialize)]
struct Destination {
    #[serde(rename = "URI")]
    uri: String,
}

impl Telemetry {
    /// Adds a subscriber, to be driven by [`Subscriber::deliver`]. Returns a message if validation
    /// fails.
    pub(super) fn subscribe(&self, request: &[u8]) -> Result<Rc<Subscriber>, SubscribeError> {
        let subscription: Subscription = serde_json::from_slice(request)?;
        let uri: Uri = subscription
            .destination
            .uri
            .parse()
            .map_err(|_| SubscribeError::InvalidUri)?;
        if uri.scheme_str() != Some("http") {
            return Err(SubscribeError::NotHttp);
        }

        let mut subscribers = self.0.borrow_mut();
        // Replace any subscription from a previous runtime process and stop its task.
        for earlier in subscribers.extract_if(.., |subscriber| subscriber.uri == uri) {
            earlier.added.notify_one();
        }
        if subscribers.len() >= SUBSCRIBERS_MAX {
            return Err(SubscribeError::TooMany);
        }

        let subscriber = Rc::new(Subscriber {
            // Destination hostnames resolve to localhost, both on AWS and in containers.
            address: (Ipv4Addr::LOCALHOST, uri.port_u16().unwrap_or(80)).into(),
            uri,
            types: subscription.types,
            records: RefCell::default(),
            is_sending: Cell::new(false),
            added: Notify::new(),
        });
        subscribers.push(Rc::clone(&subscriber));
        Ok(subscriber)
    }

    /// Whether all records have been delivered.
    pub(super) fn is_idle(&self) -> bool {
        self.0.borrow().iter().all(|subscriber| {
            !subscriber.is_sending.get() && subscriber.records.borrow().is_empty()
        })
    }

    pub(super) fn platform(&self, event: &str, record: impl FnOnce() -> Json) {
        if self.has_subscriber("platform") {
            self.add("platform", &format!("platform.{event}"), &record());
        }
    }

    pub(super) fn lines(&self, source: LogSource, text: &[u8]) {
        let kind = match source {
            LogSource::Function => "function",
            LogSource::Extension => "extension",
        };
        if self.has_subscriber(kind) {
            for line in String::from_utf8_lossy(text).lines() {
                self.add(kind, kind, &line.into());
            }
        }
    }

    fn has_subscriber(&self, kind: &str) -> bool {
        self.0
            .borrow()
            .iter()
            .any(|subscriber| subscriber.wants(kind))
    }

    fn add(&self, kind: &str, name: &str, record: &Json) {
        let time = Timestamp::now().iso();
        for subscriber in self
            .0
            .borrow()
            .iter()
            .filter(|subscriber| subscriber.wants(kind))
        {
            let mut records = subscriber.records.borrow_mut();
            if records.len() >= RECORDS_MAX {
                records.pop_front();
            }
            records.push_back(json!({"time": time, "type": name, "record": record}));
            subscriber.added.notify_one();
        }
    }
}

impl Subscriber {
    fn wants(&self, kind: &str) -> bool {
        self.types.iter().any(|wanted| wanted == kind)
    }

    /// Delivers records until the subscriber is replaced. Calls `idle` whenever the buffer is
    /// drained.
    pub(super) async fn deliver(self: Rc<Self>, idle: impl Fn()) {
        while Rc::strong_count(&self) > 1 {
            let records: Vec<Json> = self.records.borrow_mut().drain(..).collect();
            if records.is_empty() {
                self.is_sending.set(false);
                idle();
                self.added.notified().await;
                continue;
            }

            self.is_sending.set(true);
            // Delivery is best effort, as on AWS.
            _ = tokio::time::timeout(DELIVERY_TIMEOUT, self.post(Json::from(records).to_string()))
                .await;
        }
    }

    async fn post(&self, records: String) -> Option<()> {
        let stream = TcpStream::connect(self.address).await.ok()?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        let request = Request::post(self.uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::HOST, self.uri.authority()?.as_str())
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(records)))
            .ok()?;

        tokio::select! {
            _ = connection => None,
            answer = sender.send_request(request) => answer.ok().map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_gets_only_the_types_that_it_wants_and_the_newest_records() {
        let telemetry = Telemetry::default();
        let request = br#"{"types": ["function"], "destination": {"URI": "http://sandbox:1"}}"#;
        let subscriber = telemetry.subscribe(request).expect("a subscription");
        telemetry.platform("start", || json!({}));
        telemetry.lines(LogSource::Extension, b"x\n");
        assert!(telemetry.is_idle());
        for number in 0..=RECORDS_MAX {
            telemetry.lines(LogSource::Function, format!("{number}\n").as_bytes());
        }
        let records = subscriber.records.borrow();
        assert_eq!(
            (records.len(), &records[0]["record"]),
            (RECORDS_MAX, &json!("1"))
        );
        assert!(!telemetry.is_idle());
    }

    #[test]
    fn a_destination_that_is_not_http_is_refused() {
        let telemetry = Telemetry::default();
        let request = br#"{"types": [], "destination": {"URI": "tcp://sandbox:1"}}"#;
        assert!(telemetry.subscribe(request).is_err());
    }
}
