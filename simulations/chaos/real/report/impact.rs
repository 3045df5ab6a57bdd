//! Computes the user impact of each fault kind: failures, latency and duration.
//!
//! Rendered by `report.rs`.

use std::collections::BTreeMap;

use super::super::check::{RECOVERY_MS, is_good, overlaps_fault};
use super::super::history::{Fault, History, Request};

/// Returns the given percentile. Sorts `values` in place.
fn quantile(values: &mut [u64], percent: usize) -> Option<u64> {
    values.sort_unstable();
    values
        .get((values.len() * percent / 100).min(values.len().saturating_sub(1)))
        .copied()
}

/// Formatted response latencies, or dashes without samples.
#[derive(Debug)]
pub struct Quantiles {
    pub p50: String,
    pub p99: String,
    pub longest: String,
}

impl Quantiles {
    pub fn of<'a>(requests: impl Iterator<Item = &'a Request>) -> Self {
        let mut latency: Vec<u64> = requests
            .map(|request| request.ended_ms.saturating_sub(request.due_ms))
            .collect();
        let mut at = |percent| duration_or_dash(quantile(&mut latency, percent));
        Self {
            p50: at(50),
            p99: at(99),
            longest: at(100),
        }
    }
}

/// The effects of all faults of one kind.
#[derive(Debug)]
pub struct FaultImpact {
    pub kind: String,
    pub times: usize,
    pub requests: usize,
    pub failed: usize,
    pub latency: Quantiles,
    /// Median time from the start of a fault to its last failed request, formatted for display.
    pub impact_median: String,
    pub impact_max: String,
}

/// Computes the impact of each fault kind, sorted by failed requests in descending order.
pub fn rows(history: &History) -> Vec<FaultImpact> {
    let mut kinds = BTreeMap::<&str, Vec<&Fault>>::new();
    history
        .faults
        .iter()
        .for_each(|fault| kinds.entry(&fault.kind).or_default().push(fault));

    let mut rows: Vec<FaultImpact> = kinds
        .into_iter()
        .map(|(kind, faults)| row(history, kind, &faults))
        .collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.failed));
    rows
}

fn row(history: &History, kind: &str, faults: &[&Fault]) -> FaultImpact {
    let is_during = |fault: &Fault, request: &Request| {
        overlaps_fault(fault, request.due_ms, request.due_ms, RECOVERY_MS)
    };
    let during = |request: &&Request| faults.iter().any(|fault| is_during(fault, request));
    let requests: Vec<&Request> = history.requests.iter().filter(during).collect();
    let failed: Vec<&Request> = requests
        .iter()
        .copied()
        .filter(|request| !is_good(&request.answer))
        .collect();

    let impact_median = |fault: &&Fault| {
        let last = failed
            .iter()
            .filter(|request| is_during(fault, request))
            .map(|request| request.due_ms)
            .max();
        last.map_or(0, |last| last - fault.from_ms)
    };
    let mut impact_median: Vec<u64> = faults.iter().map(impact_median).collect();

    FaultImpact {
        kind: kind.to_owned(),
        times: faults.len(),
        requests: requests.len(),
        failed: failed.len(),
        latency: Quantiles::of(
            requests
                .into_iter()
                .filter(|request| is_good(&request.answer)),
        ),
        impact_median: duration_or_dash(quantile(&mut impact_median, 50)),
        impact_max: duration_or_dash(quantile(&mut impact_median, 100)),
    }
}

/// Formats a duration as milliseconds, seconds or minutes, depending on its magnitude.
pub fn duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        _ => format!("{} min {} s", ms / 60_000, ms / 1000 % 60),
    }
}

fn duration_or_dash(ms: Option<u64>) -> String {
    ms.map_or_else(
        || "-".to_owned(),
        |ms| {
            if ms == 0 {
                "0".to_owned()
            } else {
                duration(ms)
            }
        },
    )
}

#[cfg(test)]
mod tests {
    use super::super::super::fixtures::{fault, quiet, request};
    use super::super::super::history::ClientOutcome;
    use super::*;

    #[test]
    fn fault_impact_lasts_until_last_failed_request() {
        let answered = |due_ms, status| {
            request(
                "GET",
                due_ms,
                ClientOutcome::Status(status, String::new()),
                1,
            )
        };
        let history = History {
            faults: vec![
                fault("kill -9", &[0], 1_000, 6_000),
                fault("kill -9", &[0], 20_000, 25_000),
            ],
            requests: vec![
                answered(500, 502),
                answered(1_200, 502),
                answered(2_500, 502),
                answered(3_000, 200),
            ],
            ..quiet()
        };
        let rows = rows(&history);
        assert_eq!((rows[0].times, rows[0].requests, rows[0].failed), (2, 3, 2));
        assert_eq!(
            (rows[0].impact_max.as_str(), rows[0].latency.p99.as_str()),
            ("1.5 s", "10 ms")
        );
    }

    #[test]
    fn durations_are_shown_in_a_fitting_unit() {
        assert_eq!(
            [999, 1_250, 61_000].map(duration),
            ["999 ms", "1.2 s", "1 min 1 s"]
        );
    }
}
