//! Checks request outcomes, serving versions and delivery counts.
//!
//! The guarantees are in `docs/concepts/guarantees.md`; the retry policy is in
//! `src/proxy/retry.rs`.

use std::collections::BTreeMap;

use super::super::history::{ClientOutcome, Fault, History, Request, Write};
use super::registry::{component_key, describe_write, is_superseded};
use super::{
    CheckResult, RECOVERY_MS, active_faults, is_fault_free, is_good, node_name, outcome, seconds,
};

/// Fault-free time after a change during which the previous version may still serve. A node rejoins
/// within ten seconds. Then one node rolls out, followed by the rest (`series-first`), each needing
/// a few seconds for readiness.
const ROLLOUT_DEADLINE_MS: u64 = 20_000;

/// Time within which two nodes with a cut link must fall back to a relay. An unresponsive
/// connection times out after five seconds.
const RELAY_FALLBACK_MS: u64 = 10_000;

/// A request must get a 2xx response unless a fault was active during or shortly before it.
pub(super) fn no_failures_without_faults(history: &History, verdict: &mut CheckResult) {
    for request in &history.requests {
        if is_fault_free(history, request.due_ms, request.ended_ms, RECOVERY_MS) {
            verdict.case(request.due_ms, is_good(&request.answer), || {
                format!(
                    "{} {}",
                    describe(history, request),
                    outcome(&request.answer)
                )
            });
        }
    }
}

/// While nodes are only restarted gracefully, requests to other nodes must not fail: running ones
/// are finished, and new ones go elsewhere.
pub(super) fn graceful_stops_fail_no_requests(history: &History, verdict: &mut CheckResult) {
    for request in &history.requests {
        let mut active_faults =
            active_faults(history, request.due_ms, request.ended_ms, RECOVERY_MS).peekable();
        // In a three-node cluster only one node runs containers, so they cannot fail over when it
        // stops.
        let is_alone = history.nodes.len() < 4 && request.component == super::super::workload::BOX;
        let is_elsewhere = |fault: &Fault| {
            matches!(fault.kind.as_str(), "restart" | "rolling restart")
                && !is_alone
                && !fault.nodes.contains(&request.entrance)
        };

        if active_faults.peek().is_some() && active_faults.all(is_elsewhere) {
            verdict.case(request.due_ms, is_good(&request.answer), || {
                format!(
                    "{} {}",
                    describe(history, request),
                    outcome(&request.answer)
                )
            });
        }
    }
}

/// No request may fail once two disconnected nodes have fallen back to a relay.
pub(super) fn cut_links_fail_no_requests(history: &History, verdict: &mut CheckResult) {
    for request in &history.requests {
        let mut active_faults =
            active_faults(history, request.due_ms, request.ended_ms, RECOVERY_MS).peekable();
        let is_bypassed = |fault: &Fault| {
            fault.kind == "cut link" && fault.from_ms + RELAY_FALLBACK_MS < request.due_ms
        };

        if active_faults.peek().is_some() && active_faults.all(is_bypassed) {
            verdict.case(request.due_ms, is_good(&request.answer), || {
                format!(
                    "{} {}",
                    describe(history, request),
                    outcome(&request.answer)
                )
            });
        }
    }
}

/// Under any fault, error responses must be 502, 503 or 504.
pub(super) fn failures_are_gateway_errors(history: &History, verdict: &mut CheckResult) {
    for request in &history.requests {
        let is_known = match &request.answer {
            ClientOutcome::Status(status, _) => matches!(status, 200..=299 | 502..=504),
            // A missing response is allowed, because the ingress node may have crashed or been
            // partitioned.
            ClientOutcome::Broken(_) => true,
        };
        verdict.case(request.due_ms, is_known, || {
            format!(
                "{} {}",
                describe(history, request),
                outcome(&request.answer)
            )
        });
    }
}

/// A 2xx response must come from a component that recorded the request.
pub(super) fn success_implies_handled(history: &History, verdict: &mut CheckResult) {
    for request in history
        .requests
        .iter()
        .filter(|request| is_good(&request.answer))
    {
        verdict.case(request.due_ms, request.handled > 0, || {
            format!(
                "{} {}, and no component saw it",
                describe(history, request),
                outcome(&request.answer)
            )
        });
    }
}

/// A request with an unsafe method must be handled at most once, whatever response the client got:
/// it may be retried only if no byte was sent.
pub(super) fn unsafe_methods_are_handled_once(history: &History, verdict: &mut CheckResult) {
    for request in history.requests.iter().filter(|request| !is_safe(request)) {
        verdict.case(request.due_ms, request.handled <= 1, || {
            let outcome = outcome(&request.answer);
            format!(
                "{} was handled {} times, and {outcome}",
                describe(history, request),
                request.handled
            )
        });
    }
}

/// A safe request is retried at most once after being sent, so that a poison request cannot crash
/// every instance.
pub(super) fn safe_methods_are_retried_once(history: &History, verdict: &mut CheckResult) {
    for request in history.requests.iter().filter(|request| is_safe(request)) {
        verdict.case(request.due_ms, request.handled <= 2, || {
            format!(
                "{} was handled {} times",
                describe(history, request),
                request.handled
            )
        });
    }
}

/// A replaced or removed version must not serve requests long afterwards. Each write has a unique
/// version marker, which instances echo in responses.
pub(super) fn replaced_versions_stop_serving(history: &History, verdict: &mut CheckResult) {
    let replaced = replaced(history);
    for request in &history.requests {
        let ClientOutcome::Status(_, version) = &request.answer else {
            continue;
        };
        let Some(by) = replaced.get(&(component_key(&request.component), version.as_str())) else {
            continue;
        };

        let since = by.map_or(u64::MAX, |write| {
            write.ended_ms.saturating_add(ROLLOUT_DEADLINE_MS)
        });
        if is_fault_free(
            history,
            request.due_ms,
            request.ended_ms,
            ROLLOUT_DEADLINE_MS,
        ) {
            verdict.case(request.due_ms, request.due_ms < since, || {
                let by = by
                    .map(|write| describe_write(history, write))
                    .unwrap_or_default();
                format!(
                    "{} was answered by version {version}, which was replaced {by}",
                    describe(history, request)
                )
            });
        }
    }
}

/// For each version of a component, the first write that certainly replaced it, if any.
fn replaced(history: &History) -> BTreeMap<(String, &str), Option<&Write>> {
    let mut replaced = BTreeMap::new();
    for write in &history.writes {
        if let Some(version) = &write.value {
            let later = history
                .writes
                .iter()
                .filter(|later| later.key == write.key && later.value != write.value);
            let by = later
                .filter(|later| is_superseded(history, write, later))
                .min_by_key(|later| later.ended_ms);
            replaced.insert((write.key.clone(), version.as_str()), by);
        }
    }
    replaced
}

fn is_safe(request: &Request) -> bool {
    matches!(
        request.method.as_str(),
        "GET" | "HEAD" | "OPTIONS" | "TRACE"
    )
}

fn describe(history: &History, request: &Request) -> String {
    let Request {
        id,
        method,
        component,
        ..
    } = request;
    let entrance = node_name(history, request.entrance);
    format!(
        "{method} {id} for `{component}` through {entrance} at {}",
        seconds(request.due_ms)
    )
}
