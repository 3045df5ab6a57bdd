//! Property checks over the recorded history, one function each.
//!
//! Independent of fault injection and rendering; the report and timeline consume the results.

mod cluster;
mod registry;
mod requests;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use super::history::{Answer, Fault, History};

/// Recovery deadline after a fault. An unresponsive host is detected within 2 s, a partition fails
/// over within 3.5 s (`simulations/assignments.rs`), and an instance takes about a second to start
/// elsewhere.
pub const RECOVERY_MS: u64 = 5_000;

/// Maximum clock shift (`SHIFT_SECONDS` in `nemesis.rs`). For this long after the clock is
/// corrected, its future timestamps still win over concurrent writes, and schedules it advanced
/// stay paused.
const AHEAD_MS: u64 = 20_000;

/// One violation of a property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the property in [`PROPERTIES`].
    pub property: &'static str,
    /// Evidence, with names and times.
    pub text: String,
    /// The time since the start of the run.
    pub at_ms: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.text)
    }
}

/// A property that must hold in every run.
#[derive(Debug, Clone, Copy)]
pub struct Property {
    /// Statement of the property, without a trailing full stop.
    pub name: &'static str,
    judge: fn(&History, &mut Verdict),
}

/// All properties. A new check needs a function and an entry here.
pub const PROPERTIES: &[Property] = &[
    Property {
        name: "an acknowledged write is never lost",
        judge: registry::acknowledged_writes_are_kept,
    },
    Property {
        name: "what was deleted stays deleted",
        judge: registry::deleted_stays_deleted,
    },
    Property {
        name: "all nodes hold the same in the end",
        judge: registry::all_hold_the_same,
    },
    Property {
        name: "no request fails while nothing is broken",
        judge: requests::none_fails_in_calm,
    },
    Property {
        name: "a node that is stopped in order costs no request",
        judge: requests::orderly_stops_cost_none,
    },
    Property {
        name: "a cut link between two nodes costs no request once there is another way",
        judge: requests::cut_links_cost_none,
    },
    Property {
        name: "a request is answered well, or with 502, 503 or 504",
        judge: requests::failures_are_of_gateways,
    },
    Property {
        name: "what is answered with 2xx was handled",
        judge: requests::answered_is_handled,
    },
    Property {
        name: "a POST is handled once at most",
        judge: requests::unsafe_ones_are_handled_once,
    },
    Property {
        name: "a GET is handled twice at most",
        judge: requests::safe_ones_are_repeated_once,
    },
    Property {
        name: "no version answers long after it was replaced",
        judge: requests::replaced_versions_are_silent,
    },
    Property {
        name: "an at-most-once schedule fires nothing twice",
        judge: sources::at_most_once,
    },
    Property {
        name: "an at-least-once schedule leaves nothing out",
        judge: sources::at_least_once,
    },
    Property {
        name: "a schedule fires exactly once while nothing is broken",
        judge: sources::once_in_calm,
    },
    Property {
        name: "a message is handled well or is a dead letter",
        judge: sources::no_message_is_lost,
    },
    Property {
        name: "a message is handled well only once while nothing is broken",
        judge: sources::no_double_in_calm,
    },
    Property {
        name: "messages of a FIFO group keep their order",
        judge: sources::groups_keep_their_order,
    },
    Property {
        name: "no node is seen dead long after the last fault",
        judge: cluster::none_is_dead_in_calm,
    },
    Property {
        name: "a broken process makes no other node look dead",
        judge: cluster::the_healthy_are_seen,
    },
    Property {
        name: "all nodes see all nodes in the end",
        judge: cluster::all_see_all_in_the_end,
    },
    Property {
        name: "as many instances run in the end as are wanted",
        judge: cluster::instances_are_as_wanted,
    },
    Property {
        name: "the harness noticed nothing else",
        judge: cluster::nothing_else_was_found,
    },
];

/// All violations, in the order of [`PROPERTIES`].
pub fn check(history: &History) -> Vec<Violation> {
    PROPERTIES
        .iter()
        .flat_map(|property| property.judge(history).wrong)
        .collect()
}

impl Property {
    /// Counts the cases in the history to which this property applies. With none, the check is
    /// vacuous.
    pub fn cases(&self, history: &History) -> usize {
        self.judge(history).cases
    }

    fn judge(&self, history: &History) -> Verdict {
        let mut verdict = Verdict {
            property: self.name,
            cases: 0,
            wrong: Vec::new(),
        };
        (self.judge)(history, &mut verdict);
        verdict
    }
}

/// Result of a check: the number of cases examined and the violations found.
#[derive(Debug)]
struct Verdict {
    property: &'static str,
    cases: usize,
    wrong: Vec<Violation>,
}

impl Verdict {
    /// Records one case. `text` describes the violation if it failed.
    fn case(&mut self, at_ms: u64, is_well: bool, text: impl FnOnce() -> String) {
        self.cases += 1;
        if !is_well {
            self.wrong.push(Violation {
                property: self.property,
                text: text(),
                at_ms,
            });
        }
    }
}

/// The faults that were active between two moments, or had ended less than `grace_ms` before.
fn felt(
    history: &History,
    from_ms: u64,
    to_ms: u64,
    grace_ms: u64,
) -> impl Iterator<Item = &Fault> {
    history
        .faults
        .iter()
        .filter(move |fault| is_felt(fault, from_ms, to_ms, grace_ms))
}

/// Whether no fault was active between two moments, nor ended less than `grace_ms` before.
fn is_calm(history: &History, from_ms: u64, to_ms: u64, grace_ms: u64) -> bool {
    felt(history, from_ms, to_ms, grace_ms).next().is_none()
}

/// Whether a fault was active between two moments, or had ended less than `grace_ms` before.
pub fn is_felt(fault: &Fault, from_ms: u64, to_ms: u64, grace_ms: u64) -> bool {
    fault.from_ms <= to_ms && from_ms <= fault.to_ms.saturating_add(grace_ms)
}

/// Whether the clock of a node, or of any node, may have been wrong at a moment, or may have left
/// timestamps that are still in the future.
fn is_clock_wrong(history: &History, node: Option<usize>, at_ms: u64) -> bool {
    let is_of = |fault: &Fault| {
        node.is_none_or(|node| fault.nodes.is_empty() || fault.nodes.contains(&node))
    };
    let mut clocks = history
        .faults
        .iter()
        .filter(|fault| fault.kind.contains("clock") && is_of(fault));
    clocks.any(|fault| is_felt(fault, at_ms, at_ms, AHEAD_MS))
}

/// Whether the response has a 2xx status.
pub fn is_good(answer: &Answer) -> bool {
    matches!(answer, Answer::Status(200..=299, _))
}

/// Formats a moment of the run, such as `12.3 s`.
pub fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

/// The name of a node, or its index if it has none.
pub fn node_name(history: &History, node: usize) -> String {
    history
        .nodes
        .get(node)
        .cloned()
        .unwrap_or_else(|| format!("node {node}"))
}

/// The names of the affected nodes, in the order of their indexes.
pub fn struck(history: &History, fault: &Fault) -> Vec<String> {
    let nodes: BTreeSet<usize> = fault.nodes.iter().copied().collect();
    nodes
        .into_iter()
        .map(|node| node_name(history, node))
        .collect()
}

/// Describes a response briefly.
fn outcome(answer: &Answer) -> String {
    match answer {
        Answer::Status(status, _) => format!("was answered with {status}"),
        Answer::Broken(why) => format!("got no answer: {why}"),
    }
}
