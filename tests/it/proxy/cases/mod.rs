//! Proxy cases shared by the single-node, two-node and TLS suites.
//!
//! `hop.rs` and `tls.rs` include this directory by path, which requires a `mod.rs`.

mod bodies;
mod buffers;
mod connections;
mod failures;
mod heads;
mod lifetimes;
mod route_options;
mod uploads;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Empty, Full};
use maelstrom_io::telemetry;
use maelstrom_proxy::ingress::Options;
use maelstrom_proxy::{ConnectionInfo, Payload, Scheme, Timing};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;

use super::TOPOLOGY;
use crate::proxy::harness::{
    AnyBody, Client, ProxyHarness, STEP_TIMEOUT, Topology, component, eventually, refusing,
    scripted, well_behaved,
};

const GET: &str = "GET /x HTTP/1.1\r\nHost: a\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Creates a harness with `buffer: off`.
async fn unbuffered(instance: SocketAddr) -> ProxyHarness {
    let mut streaming = component();
    streaming.buffer = false;
    ProxyHarness::with(TOPOLOGY, streaming, Options::default(), &[instance]).await
}

fn has(response: &str, part: &str) {
    assert!(
        response
            .to_ascii_lowercase()
            .contains(&part.to_ascii_lowercase()),
        "no {part:?} in {response}"
    );
}

fn lacks(response: &str, part: &str) {
    assert!(
        !response
            .to_ascii_lowercase()
            .contains(&part.to_ascii_lowercase()),
        "{part:?} in {response}"
    );
}
