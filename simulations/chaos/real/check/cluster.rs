//! Checks convergence of membership and instance counts.

use std::collections::BTreeSet;

use super::super::history::{Fault, History, Sample};
use super::{CheckResult, active_faults, is_fault_free, node_name, seconds};

/// Time after a fault during which a node may still appear dead. Rejoining takes up to ten seconds;
/// the margin covers one-second sampling and all nodes sharing a machine.
const REJOIN_MS: u64 = 15_000;

/// Fault kinds that affect only their target nodes.
const NODE_LOCAL_FAULTS: [&str; 8] = [
    "kill -9",
    "pause",
    "restart",
    "rolling restart",
    "disk full",
    "docker restart",
    "docker hangs",
    "cut link",
];

/// Long after the last fault, every responding node must see all nodes as alive.
pub(super) fn all_alive_without_faults(history: &History, verdict: &mut CheckResult) {
    for sample in &history.samples {
        if is_fault_free(history, sample.at_ms, sample.at_ms, REJOIN_MS) {
            let incomplete_views = incomplete_views(history, sample);
            verdict.case(sample.at_ms, incomplete_views.is_empty(), || {
                format!(
                    "at {}, with nothing broken, {}",
                    seconds(sample.at_ms),
                    incomplete_views.join(", ")
                )
            });
        }
    }
}

/// While faults affect only individual nodes, the healthy nodes must still see each other.
pub(super) fn no_false_failure_detection(history: &History, verdict: &mut CheckResult) {
    for sample in &history.samples {
        let active_faults: Vec<&Fault> =
            active_faults(history, sample.at_ms, sample.at_ms, REJOIN_MS).collect();
        if active_faults.is_empty()
            || !active_faults
                .iter()
                .all(|fault| NODE_LOCAL_FAULTS.contains(&fault.kind.as_str()))
        {
            continue;
        }

        let faulted: BTreeSet<usize> = active_faults
            .iter()
            .flat_map(|fault| fault.nodes.iter().copied())
            .collect();
        let healthy = history.nodes.len() - faulted.len();
        for (node, seen) in sample
            .alive
            .iter()
            .filter(|(node, _)| !faulted.contains(node))
        {
            verdict.case(sample.at_ms, *seen as usize >= healthy, || {
                let name = node_name(history, *node);
                let at = seconds(sample.at_ms);
                format!("{name} sees {seen} nodes alive at {at}, while {healthy} are well")
            });
        }
    }
}

/// In the last sample, every node must respond and see all nodes as alive, however short the quiet
/// phase was.
pub(super) fn membership_converges(history: &History, verdict: &mut CheckResult) {
    let Some(last) = history.samples.last() else {
        return;
    };

    for node in 0..history.nodes.len() {
        let name = node_name(history, node);
        let all = history.nodes.len();
        let seen = last.alive.get(&node);
        verdict.case(
            last.at_ms,
            seen.is_some_and(|seen| *seen as usize == all),
            || match seen {
                Some(seen) => format!("{name} sees {seen} of {all} nodes alive in the end"),
                None => format!("{name} does not answer in the end"),
            },
        );
    }
}

/// In the quiet phase, instance counts must match the definitions: no orphans, duplicates or
/// missing instances.
pub(super) fn instance_count_converges(history: &History, verdict: &mut CheckResult) {
    if let (Some((min, max)), Some(last)) = (history.wanted, history.samples.last()) {
        verdict.case(last.at_ms, (min..=max).contains(&last.instances), || {
            format!(
                "{} instances run in the end, and {min} to {max} should",
                last.instances
            )
        });
    }
}

/// Reports each anomaly that the test harness detected directly, such as an orphaned container, as
/// a violation.
pub(super) fn no_harness_findings(history: &History, verdict: &mut CheckResult) {
    verdict.cases += 1;
    for found in &history.found {
        verdict.case(history.length_ms, false, || found.clone());
    }
}

/// Describes each node that sees fewer live members than the cluster has.
fn incomplete_views(history: &History, sample: &Sample) -> Vec<String> {
    let all = history.nodes.len();
    let few = sample
        .alive
        .iter()
        .filter(|(_, seen)| (**seen as usize) < all);
    few.map(|(node, seen)| {
        format!(
            "{} sees {seen} of {all} nodes alive",
            node_name(history, *node)
        )
    })
    .collect()
}
