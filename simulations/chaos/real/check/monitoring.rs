//! Checks monitoring against what the clients observed.

use std::collections::BTreeMap;

use super::super::history::History;
use super::{CheckResult, active_faults, is_good, seconds};

/// An outage is a period of at least `OUTAGE_MS` in which most requests of every bucket failed.
const OUTAGE_MS: u64 = 60_000;
const BUCKET_MS: u64 = 10_000;

/// The component and start time of each outage, derived only from the clients' results.
pub fn outages(history: &History) -> Vec<(&str, u64)> {
    let requests = history
        .requests
        .iter()
        .map(|request| (&request.component, request.due_ms, is_good(&request.answer)));
    let probes = history
        .probes
        .iter()
        .map(|probe| (&probe.component, probe.at_ms, probe.is_success));

    let mut excess_failures: BTreeMap<(&str, u64), i64> = BTreeMap::new();
    for (component, at_ms, is_success) in requests.chain(probes) {
        let bucket = (component.as_str(), at_ms - at_ms % BUCKET_MS);
        *excess_failures.entry(bucket).or_default() += if is_success { -1 } else { 1 };
    }
    excess_failures.retain(|_, excess| *excess > 0);

    excess_failures
        .into_keys()
        .collect::<Vec<_>>()
        .chunk_by(|&(component, at_ms), next| *next == (component, at_ms + BUCKET_MS))
        .filter(|buckets| buckets.len() as u64 * BUCKET_MS >= OUTAGE_MS)
        .map(|buckets| buckets[0])
        .collect()
}

/// Every outage must be named by an open problem and by a firing alert.
pub(super) fn outages_are_reported(history: &History, result: &mut CheckResult) {
    for (component, from_ms) in outages(history) {
        let deadline_ms = deadline_ms(history, from_ms);
        let mut sightings = history.problems.get(component).into_iter().flatten();
        let has_problem = sightings.any(|at_ms| (from_ms..=deadline_ms).contains(at_ms));

        // An alert that is still firing from an earlier problem is not sent again.
        let latest_by_kind: BTreeMap<&str, bool> = history
            .alerts
            .iter()
            .filter(|alert| alert.component == component && alert.at_ms <= deadline_ms)
            .map(|alert| (alert.kind.as_str(), alert.is_firing))
            .collect();
        let has_alert = latest_by_kind.into_values().any(|is_firing| is_firing);

        result.case(from_ms, has_problem && has_alert, || {
            let missing = if has_problem { "alert" } else { "problem" };
            format!(
                "most requests to {component} failed from {}, but no {missing} named it by {}",
                seconds(from_ms),
                seconds(deadline_ms)
            )
        });
    }
}

/// The outage began somewhere in its first bucket. Concurrent faults extend the deadline by their
/// duration, because they can hit the node that sends the alert.
fn deadline_ms(history: &History, from_ms: u64) -> u64 {
    let to_ms = from_ms + BUCKET_MS + OUTAGE_MS;
    let delays = active_faults(history, from_ms, to_ms, 0)
        .map(|fault| fault.to_ms - fault.from_ms.max(from_ms));
    to_ms + delays.sum::<u64>()
}
