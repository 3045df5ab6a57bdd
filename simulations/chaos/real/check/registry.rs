//! Checks durability of acknowledged writes against each node's final registry state.
//!
//! Uses client-observed real-time order: a write follows another if it began after the other's
//! response.

use std::collections::{BTreeMap, BTreeSet};

use super::super::history::{ClientOutcome, Fault, History, Write};
use super::{CLOCK_SKEW_MAX_MS, CheckResult, is_clock_wrong, is_good, node_name, seconds};

/// Time after a fault during which a timed-out write may still be applied: a paused process handles
/// buffered requests on resume. One second is 100 times the write latency.
const LATE_WRITE_MS: u64 = 1_000;

/// Window in which writes on different nodes may be reordered. This is the tolerated skew between
/// correct clocks, ten times what NTP allows.
const REORDER_WINDOW_MS: u64 = 500;

/// At the end every node must have the last acknowledged write of each key, or one that was
/// concurrent with it.
pub(super) fn acknowledged_writes_are_kept(history: &History, verdict: &mut CheckResult) {
    for state in final_states(history)
        .iter()
        .filter(|state| !state.is_deleted())
    {
        verdict.case(
            state.written(),
            state
                .last
                .iter()
                .any(|write| write.value.as_deref() == state.held),
            || {
                let expected = state.last.iter().map(|write| {
                    format!(
                        "{}, written {}",
                        value(write.value.as_deref()),
                        describe_write(history, write)
                    )
                });
                let expected = expected.collect::<Vec<_>>().join(", or ");
                format!(
                    "`{}` is {} on {} in the end, and should be {expected}",
                    state.key,
                    value(state.held),
                    state.nodes
                )
            },
        );
    }
}

/// If the last acknowledged write of a key is a delete without concurrent writes, no node may have
/// the key at the end.
pub(super) fn deleted_stays_deleted(history: &History, verdict: &mut CheckResult) {
    for state in final_states(history)
        .iter()
        .filter(|state| state.is_deleted())
    {
        verdict.case(state.written(), state.held.is_none(), || {
            let by = state
                .last
                .first()
                .map(|write| describe_write(history, write))
                .unwrap_or_default();
            format!(
                "`{}` was deleted {by}, and is {} on {} in the end",
                state.key,
                value(state.held),
                state.nodes
            )
        });
    }
}

/// All nodes must agree on every key at the end, even if several values are possible.
pub(super) fn replicas_converge(history: &History, verdict: &mut CheckResult) {
    for key in keys(history) {
        let held = held(history, key);
        verdict.case(history.length_ms, held.len() < 2, || {
            let values = held
                .iter()
                .map(|(held, nodes)| format!("{} on {}", value(*held), nodes.join(", ")));
            format!(
                "`{key}` is {} in the end",
                values.collect::<Vec<_>>().join("; ")
            )
        });
    }
}

/// A key's final value on a set of nodes, and its permitted values.
struct FinalState<'a> {
    key: &'a str,
    held: Option<&'a str>,
    nodes: String,
    /// Writes that may have determined the final value: those neither rejected nor superseded by an
    /// acknowledged write. Never empty.
    last: Vec<&'a Write>,
}

impl FinalState<'_> {
    fn is_deleted(&self) -> bool {
        self.last.iter().all(|write| write.value.is_none())
    }

    fn written(&self) -> u64 {
        self.last
            .iter()
            .map(|write| write.ended_ms)
            .max()
            .unwrap_or_default()
    }
}

/// Collects final states. Skips keys without acknowledged writes, which may hold any earlier value.
fn final_states(history: &History) -> Vec<FinalState<'_>> {
    let mut states = Vec::new();
    for key in keys(history) {
        let writes: Vec<&Write> = history
            .writes
            .iter()
            .filter(|write| write.key == key && !is_rejected(write))
            .collect();
        if writes.iter().any(|write| is_good(&write.answer)) {
            let is_last = |write: &&Write| {
                !writes
                    .iter()
                    .any(|later| is_superseded(history, write, later))
            };
            let last: Vec<&Write> = writes.iter().copied().filter(is_last).collect();
            let held = held(history, key).into_iter();
            states.extend(held.map(|(held, nodes)| FinalState {
                key,
                held,
                nodes: nodes.join(", "),
                last: last.clone(),
            }));
        }
    }
    states
}

fn keys(history: &History) -> BTreeSet<&str> {
    history
        .writes
        .iter()
        .map(|write| write.key.as_str())
        .collect()
}

/// The final values of a key on the responding nodes, with the names of the nodes holding each.
fn held<'a>(history: &'a History, key: &str) -> BTreeMap<Option<&'a str>, Vec<String>> {
    let mut held = BTreeMap::<Option<&str>, Vec<String>>::new();
    for (node, state) in &history.ends {
        held.entry(state.get(key).map(String::as_str))
            .or_default()
            .push(node_name(history, *node));
    }
    held
}

fn value(value: Option<&str>) -> &str {
    value.unwrap_or("not there")
}

/// Whether `later` was acknowledged and definitely follows `write`. Concurrent writes are resolved
/// by last-writer-wins on node clocks.
pub(super) fn is_superseded(history: &History, write: &Write, later: &Write) -> bool {
    let slack = if write.node == later.node {
        0
    } else {
        REORDER_WINDOW_MS
    };

    // Under clock skew the earlier write may win, even on nodes that only inherited the skewed
    // timestamp by overwriting a value.
    let is_skewed = |write: &&Write| is_clock_wrong(history, None, write.ended_ms);
    let skew_ms = [write, later].into_iter().filter(is_skewed).count() as u64 * CLOCK_SKEW_MAX_MS;

    is_good(&later.answer) && done_by(history, write) + slack + skew_ms < later.at_ms
}

/// Whether the write was rejected and so had no effect. A 5xx may occur after the write was
/// applied.
fn is_rejected(write: &Write) -> bool {
    matches!(write.answer, ClientOutcome::Status(300..=499, _))
}

/// The latest time at which the write may have taken effect. Without a response this is after the
/// client's timeout, because a paused or isolated node handles pending requests when it resumes.
fn done_by(history: &History, write: &Write) -> u64 {
    if is_good(&write.answer) {
        return write.ended_ms;
    }

    let affects_node = |fault: &&Fault| fault.nodes.is_empty() || fault.nodes.contains(&write.node);
    let faults = history.faults.iter().filter(affects_node);
    let during =
        faults.filter(|fault| fault.from_ms <= write.ended_ms && write.at_ms <= fault.to_ms);
    during
        .map(|fault| fault.to_ms)
        .max()
        .unwrap_or_default()
        .max(write.ended_ms)
        + LATE_WRITE_MS
}

/// The key of a component in the recorded writes.
pub(super) fn component_key(component: &str) -> String {
    format!("component {component}")
}

/// Describes a write by its node and time.
pub(super) fn describe_write(history: &History, write: &Write) -> String {
    format!(
        "by {} at {}",
        node_name(history, write.node),
        seconds(write.ended_ms)
    )
}
