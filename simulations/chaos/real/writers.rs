//! Concurrent registry writers that use any node, including faulted ones. Each value has a unique
//! marker.

use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom::base::rng::Rng;

use super::clock::wait;
use super::history::{ClientOutcome, Write};
use super::nodes::{API_TIMEOUT, Node};
use super::testbed::Testbed;
use super::workload::{self, BOX, WEB};

/// Number of distinct dummy components, and of settings, that the writers modify. Kept small so
/// that writes conflict.
const SPARES: u64 = 6;

/// Range of the delay between one writer's writes, in milliseconds.
const PAUSE_MS: (u64, u64) = (200, 800);

/// One in this many writes changes a component that is in use, which replaces its instances: about
/// every 20 s with two writers.
const ROLLOUT: u64 = 40;

/// Issues registry writes until `is_over` returns true.
pub fn write(stage: &Testbed, writer: usize, seed: u64, is_over: impl Fn() -> bool) {
    let mut rng = Rng::from_seed(seed).child(&format!("writer {writer}"));
    for number in 1.. {
        wait(Duration::from_millis(
            PAUSE_MS.0 + rng.below(PAUSE_MS.1 - PAUSE_MS.0),
        ));
        if is_over() {
            return;
        }
        let node = &stage.nodes[rng.below(stage.nodes.len() as u64) as usize];
        let mark = format!("{writer}-{number}");
        let write = draw(stage, &mut rng, mark);
        if !node.spared.load(Ordering::Relaxed) {
            execute_write(stage, node, write);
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

fn draw(stage: &Testbed, rng: &mut Rng, mark: String) -> PlannedWrite {
    if rng.below(ROLLOUT) == 0 {
        let (name, document) = if stage.has_docker() && rng.below(3) == 0 {
            (BOX, stage.ledger.container(&mark))
        } else {
            (WEB, stage.ledger.web(&mark))
        };
        let put = Some((mark, document.to_string()));
        return PlannedWrite {
            key: format!("component {name}"),
            path: format!("components/{name}"),
            put,
        };
    }
    let (number, is_delete) = (rng.below(SPARES), rng.below(4) == 0);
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

fn execute_write(stage: &Testbed, node: &Node, PlannedWrite { key, path, put }: PlannedWrite) {
    let at_ms = stage.clock.ms();
    let (value, document) = put.unzip();
    let method = if value.is_some() { "PUT" } else { "DELETE" };
    let answer = node.call(
        method,
        &format!("/v1/{path}"),
        &document.unwrap_or_default(),
        API_TIMEOUT,
    );
    let answer = match answer {
        Ok((status, _)) => ClientOutcome::Status(status, String::new()),
        Err(why) => ClientOutcome::Broken(why),
    };
    stage.history().writes.push(Write {
        at_ms,
        ended_ms: stage.clock.ms(),
        node: node.index,
        key,
        value,
        answer,
    });
}
