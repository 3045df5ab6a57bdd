//! Open-loop load generator: sends requests at fixed times, regardless of earlier responses.
//!
//! Like a load balancer, the client skips nodes that refuse connections.

use std::sync::Arc;
use std::time::Duration;

use super::clock::Clock;
use super::history::{ClientOutcome, Request};
use super::load::{Client, IngressPool, Load, RequestResult};
use super::testbed::Testbed;
use super::workload::{BOX, CALLER, FUNCTION, WEB};

/// First request ID for the container component, [`BOX`]. The IDs below it suffice for an hour of
/// requests to the process component.
const FIRST_CONTAINER_REQUEST_ID: u64 = 10_000_000;

/// The first id of the requests to [`FUNCTION`].
const FIRST_FUNCTION_REQUEST_ID: u64 = 20_000_000;

/// First request ID for the service mesh caller, [`CALLER`], which receives one request per second.
/// All are POSTs, because a GET could be retried by both the ingress and the mesh.
const FIRST_MESH_REQUEST_ID: u64 = 30_000_000;

/// One in this many requests is a POST, which the cluster must not retry.
const POST_ONE_IN: u64 = 4;

/// Handler latency in milliseconds, so that requests are in flight whenever a fault begins.
const HANDLING_MS: u64 = 20;

pub struct LoadGenerator {
    /// One ingress connection pool per load generator. Pools are not shared, because connections
    /// close when the thread that opened them exits.
    entrances: Vec<Arc<IngressPool>>,
    parts: Vec<Load>,
    nodes: usize,
}

impl LoadGenerator {
    pub fn start(testbed: &Testbed, rate: u32) -> Self {
        // A third of the requests goes to containers, and a sixth to a function.
        let containers = if testbed.has_docker() { rate / 3 } else { 0 };
        let functions = rate / 6;
        let parts = [
            (rate - containers - functions, 1),
            (containers, FIRST_CONTAINER_REQUEST_ID),
            (functions, FIRST_FUNCTION_REQUEST_ID),
            (1, FIRST_MESH_REQUEST_ID),
        ]
        .into_iter()
        .filter(|(rate, _)| *rate > 0);

        let begin = |(rate, first): (u32, u64)| {
            let entrances = IngressPool::new(&testbed.network.http());
            let client = Client::balanced(&entrances, request);
            let part = Load::open_loop(client, Duration::from_secs(1) / rate, first);
            (entrances, part)
        };
        let (entrances, parts) = parts.map(begin).unzip();

        Self {
            entrances,
            parts,
            nodes: testbed.nodes.len(),
        }
    }

    /// Returns each generator's ingress pool, so that the caller can restore nodes ejected for
    /// refusing a connection.
    pub fn entrances(&self) -> Vec<Arc<IngressPool>> {
        self.entrances.clone()
    }

    pub fn end(self, clock: &Clock) -> Vec<Request> {
        let results = self.parts.into_iter().flat_map(Load::end);
        results
            .map(|result| record(result, clock, self.nodes))
            .collect()
    }
}

fn request(id: u64) -> String {
    let method = method(id);
    let host = component(id);
    let length = if method == "POST" {
        "Content-Length: 0\r\n"
    } else {
        ""
    };
    format!("{method} /note?id={id}&ms={HANDLING_MS} HTTP/1.1\r\nHost: {host}\r\n{length}\r\n")
}

fn method(id: u64) -> &'static str {
    if id.is_multiple_of(POST_ONE_IN) || id >= FIRST_MESH_REQUEST_ID {
        "POST"
    } else {
        "GET"
    }
}

fn component(id: u64) -> &'static str {
    match id {
        FIRST_MESH_REQUEST_ID.. => CALLER,
        FIRST_FUNCTION_REQUEST_ID.. => FUNCTION,
        FIRST_CONTAINER_REQUEST_ID.. => BOX,
        _ => WEB,
    }
}

fn record(result: RequestResult, clock: &Clock, nodes: usize) -> Request {
    let response = match result.response {
        Ok(response) if response.status == 200 => ClientOutcome::Status(200, response.body),
        Ok(response) => ClientOutcome::Status(response.status, String::new()),
        Err(reason) => ClientOutcome::Broken(reason),
    };

    Request {
        id: result.id,
        due_ms: clock.at(result.planned),
        ended_ms: clock.at(result.done),
        // If no node accepted the request, attribute it to its round-robin target.
        entrance: result.entrance.unwrap_or(result.id as usize % nodes),
        method: method(result.id).to_owned(),
        component: component(result.id).to_owned(),
        answer: response,
        handled: 0,
    }
}
