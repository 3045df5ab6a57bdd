//! Property checks over the recorded history, one function each.
//!
//! Independent of fault injection and rendering; the report consumes the results.

mod cluster;
mod monitoring;
mod registry;
mod requests;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use super::history::{ClientOutcome, Fault, History};
pub use monitoring::outages;

/// Recovery deadline after a fault. An unresponsive host is detected within 2 s, a partition fails
/// over within 3.5 s (`simulations/assignments.rs`), and an instance takes about a second to start
/// elsewhere.
pub const RECOVERY_MS: u64 = 5_000;

/// Maximum injected clock shift (`SHIFT_SECONDS` in `nemesis.rs`). For this long after a fast clock
/// is corrected, the timestamps that it produced still win over concurrent writes, and schedules
/// that fired early stay idle.
const CLOCK_SKEW_MAX_MS: u64 = 20_000;

/// One violation of a property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the property in [`PROPERTIES`].
    pub property: &'static str,
    /// Description of the violation, including the names and times involved.
    pub text: String,
    /// Time of the violation, in milliseconds since the start of the run.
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
    /// Statement of the property, without a trailing period.
    pub name: &'static str,
    evaluate: fn(&History, &mut CheckResult),
}

/// All properties. A new check needs a function and an entry here.
pub const PROPERTIES: &[Property] = &[
    Property {
        name: "an acknowledged write is never lost",
        evaluate: registry::acknowledged_writes_are_kept,
    },
    Property {
        name: "what was deleted stays deleted",
        evaluate: registry::deleted_stays_deleted,
    },
    Property {
        name: "all nodes hold the same in the end",
        evaluate: registry::replicas_converge,
    },
    Property {
        name: "no request fails while nothing is broken",
        evaluate: requests::no_failures_without_faults,
    },
    Property {
        name: "a node that is stopped in order costs no request",
        evaluate: requests::graceful_stops_fail_no_requests,
    },
    Property {
        name: "a cut link between two nodes costs no request once there is another way",
        evaluate: requests::cut_links_fail_no_requests,
    },
    Property {
        name: "a request is answered well, or with 502, 503 or 504",
        evaluate: requests::failures_are_gateway_errors,
    },
    Property {
        name: "what is answered with 2xx was handled",
        evaluate: requests::success_implies_handled,
    },
    Property {
        name: "a POST is handled once at most",
        evaluate: requests::unsafe_methods_are_handled_once,
    },
    Property {
        name: "a GET is handled twice at most",
        evaluate: requests::safe_methods_are_retried_once,
    },
    Property {
        name: "no version answers long after it was replaced",
        evaluate: requests::replaced_versions_stop_serving,
    },
    Property {
        name: "an at-most-once schedule fires nothing twice",
        evaluate: sources::at_most_once,
    },
    Property {
        name: "an at-least-once schedule leaves nothing out",
        evaluate: sources::at_least_once,
    },
    Property {
        name: "a schedule fires exactly once while nothing is broken",
        evaluate: sources::exactly_once_without_faults,
    },
    Property {
        name: "a message is handled well or is a dead letter",
        evaluate: sources::no_message_is_lost,
    },
    Property {
        name: "a message is handled well only once while nothing is broken",
        evaluate: sources::no_duplicates_without_faults,
    },
    Property {
        name: "messages of a FIFO group keep their order",
        evaluate: sources::groups_keep_their_order,
    },
    Property {
        name: "no node is seen dead long after the last fault",
        evaluate: cluster::all_alive_without_faults,
    },
    Property {
        name: "a broken process makes no other node look dead",
        evaluate: cluster::no_false_failure_detection,
    },
    Property {
        name: "all nodes see all nodes in the end",
        evaluate: cluster::membership_converges,
    },
    Property {
        name: "as many instances run in the end as are wanted",
        evaluate: cluster::instance_count_converges,
    },
    Property {
        name: "an outage of 60 s opens a problem and delivers an alert",
        evaluate: monitoring::outages_are_reported,
    },
    Property {
        name: "the harness noticed nothing else",
        evaluate: cluster::no_harness_findings,
    },
];

/// All violations, in the order of [`PROPERTIES`].
pub fn check(history: &History) -> Vec<Violation> {
    PROPERTIES
        .iter()
        .flat_map(|property| property.evaluate(history).violations)
        .collect()
}

impl Property {
    /// Counts the cases in the history to which this property applies. With none, the check is
    /// vacuous.
    pub fn cases(&self, history: &History) -> usize {
        self.evaluate(history).cases
    }

    fn evaluate(&self, history: &History) -> CheckResult {
        let mut verdict = CheckResult {
            property: self.name,
            cases: 0,
            violations: Vec::new(),
        };
        (self.evaluate)(history, &mut verdict);
        verdict
    }
}

/// Result of a check: the number of cases examined and the violations found.
#[derive(Debug)]
struct CheckResult {
    property: &'static str,
    cases: usize,
    violations: Vec<Violation>,
}

impl CheckResult {
    /// Records one case. `text` describes the violation if it failed.
    fn case(&mut self, at_ms: u64, passed: bool, text: impl FnOnce() -> String) {
        self.cases += 1;
        if !passed {
            self.violations.push(Violation {
                property: self.property,
                text: text(),
                at_ms,
            });
        }
    }
}

/// Returns the faults that were active between `from_ms` and `to_ms`, or ended at most `grace_ms`
/// before that interval.
fn active_faults(
    history: &History,
    from_ms: u64,
    to_ms: u64,
    grace_ms: u64,
) -> impl Iterator<Item = &Fault> {
    history
        .faults
        .iter()
        .filter(move |fault| overlaps_fault(fault, from_ms, to_ms, grace_ms))
}

/// Whether no fault was active between `from_ms` and `to_ms`, or in the preceding `grace_ms`.
fn is_fault_free(history: &History, from_ms: u64, to_ms: u64, grace_ms: u64) -> bool {
    active_faults(history, from_ms, to_ms, grace_ms)
        .next()
        .is_none()
}

/// Whether `fault` was active between `from_ms` and `to_ms`, or in the preceding `grace_ms`.
pub fn overlaps_fault(fault: &Fault, from_ms: u64, to_ms: u64, grace_ms: u64) -> bool {
    fault.from_ms <= to_ms && from_ms <= fault.to_ms.saturating_add(grace_ms)
}

/// Whether the clock of `node` (of any node if `None`) may have been skewed at `at_ms`, or may have
/// left timestamps that were still in the future then.
fn is_clock_wrong(history: &History, node: Option<usize>, at_ms: u64) -> bool {
    let is_of = |fault: &Fault| {
        node.is_none_or(|node| fault.nodes.is_empty() || fault.nodes.contains(&node))
    };
    let mut clocks = history
        .faults
        .iter()
        .filter(|fault| fault.kind.contains("clock") && is_of(fault));
    clocks.any(|fault| overlaps_fault(fault, at_ms, at_ms, CLOCK_SKEW_MAX_MS))
}

/// Whether the response has a 2xx status.
pub fn is_good(response: &ClientOutcome) -> bool {
    matches!(response, ClientOutcome::Status(200..=299, _))
}

/// Formats milliseconds since the start of the run as seconds, such as `12.3 s`.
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
pub fn affected_node_names(history: &History, fault: &Fault) -> Vec<String> {
    let nodes: BTreeSet<usize> = fault.nodes.iter().copied().collect();
    nodes
        .into_iter()
        .map(|node| node_name(history, node))
        .collect()
}

/// Describes a response briefly.
fn outcome(response: &ClientOutcome) -> String {
    match response {
        ClientOutcome::Status(status, _) => format!("was answered with {status}"),
        ClientOutcome::Broken(reason) => format!("got no answer: {reason}"),
    }
}
