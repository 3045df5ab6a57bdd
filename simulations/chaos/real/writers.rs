//! Concurrent registry writers that use any node, including faulted ones. Each value has a unique
//! marker.

use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::rng::Rng;

use super::clock::wait;
use super::history::{ClientOutcome, Write};
use super::nodes::{API_TIMEOUT, Node};
use super::testbed::Testbed;
use super::workload::{self, BOX, WEB};

/// Number of distinct dummy components, and of settings, that the writers modify. Kept small so
/// that writes conflict.
const DUMMY_KEYS: u64 = 6;

/// Range of the delay between one writer's writes, in milliseconds.
const WRITE_INTERVAL_MS: (u64, u64) = (200, 800);

/// One in this many writes changes a component that is in use, which replaces its instances: about
/// every 20 s with two writers.
const ROLLOUT_ONE_IN: u64 = 40;

/// Issues registry writes until `is_over` returns true.
pub fn write(testbed: &Testbed, writer: usize, seed: u64, is_over: impl Fn() -> bool) {
    let mut rng = Rng::from_seed(seed).child(&format!("writer {writer}"));
    for number in 1.. {
        wait(Duration::from_millis(
            WRITE_INTERVAL_MS.0 + rng.below(WRITE_INTERVAL_MS.1 - WRITE_INTERVAL_MS.0),
        ));
        if is_over() {
            return;
        }

        let node = &testbed.nodes[rng.below(testbed.nodes.len() as u64) as usize];
        let mark = format!("{writer}-{number}");
        let write = draw(testbed, &mut rng, mark);
        if !node.spared.load(Ordering::Relaxed) {
            execute_write(testbed, node, write);
        }
    }
}

/// A planned registry write: its key in the history, its API path and, unless it is a delete, the
/// value's unique marker and the request body.
struct PlannedWrite {
    key: String,
    path: String,
    put: Option<(String, String)>,
}

fn draw(testbed: &Testbed, rng: &mut Rng, mark: String) -> PlannedWrite {
    if rng.below(ROLLOUT_ONE_IN) == 0 {
        let (name, document) = if testbed.has_docker() && rng.below(3) == 0 {
            (BOX, testbed.record_dir.container(&mark))
        } else {
            (WEB, testbed.record_dir.web(&mark))
        };
        let put = Some((mark, document.to_string()));
        return PlannedWrite {
            key: format!("component {name}"),
            path: format!("components/{name}"),
            put,
        };
    }

    let number = rng.below(DUMMY_KEYS);
    let is_delete = rng.below(4) == 0;
    let put = |document: String| (!is_delete).then(|| (mark.clone(), document));
    match rng.below(2) {
        0 => {
            let name = format!("spare-{number}");
            let put = put(workload::spare(&mark).to_string());
            PlannedWrite {
                key: format!("component {name}"),
                path: format!("components/{name}"),
                put,
            }
        }
        _ => {
            let name = format!("KEY_{number}");
            PlannedWrite {
                key: format!("setting {name}"),
                path: format!("cfg/{name}"),
                put: put(mark.clone()),
            }
        }
    }
}

fn execute_write(testbed: &Testbed, node: &Node, PlannedWrite { key, path, put }: PlannedWrite) {
    let at_ms = testbed.clock.ms();
    let (value, document) = put.unzip();
    let method = if value.is_some() { "PUT" } else { "DELETE" };
    let response = node.call(
        method,
        &format!("/v1/{path}"),
        &document.unwrap_or_default(),
        API_TIMEOUT,
    );

    let response = match response {
        Ok((status, _)) => ClientOutcome::Status(status, String::new()),
        Err(reason) => ClientOutcome::Broken(reason),
    };
    testbed.history().writes.push(Write {
        at_ms,
        ended_ms: testbed.clock.ms(),
        node: node.index,
        key,
        value,
        answer: response,
    });
}
