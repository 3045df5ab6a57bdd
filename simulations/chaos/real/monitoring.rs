//! Causes lasting outages, and records what clients, the problem list and a webhook observe.
//!
//! The cluster recovers from the planned faults too quickly to test monitoring. These outages
//! overlap with those faults, but affect only the [`VICTIMS`]. They are not recorded as faults,
//! because that would excuse failures of the other components.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::WARM_UP;
use super::clock::wait;
use super::history::{Alert, Probe};
use super::load::{Prober, Traffic};
use super::testbed::Testbed;
use super::webhook::{self, RecordedRequests};
use super::workload::{self, VICTIMS};

/// Timeout for the overview, which itself waits for unreachable peers.
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(3);

/// Deploys the victims and an alert with default settings.
pub fn deploy(testbed: &Testbed) -> anyhow::Result<RecordedRequests> {
    for (name, _) in VICTIMS {
        testbed.put(
            &format!("components/{name}"),
            &testbed.record_dir.victim(name),
        )?;
        testbed.put(&format!("sources/{name}"), &workload::http(name))?;
    }

    let (url, notifications) = webhook::receiver_on(testbed.network.shared(), 200);
    testbed.put("alerts/chaos", &json!({"url": url}))?;
    Ok(notifications)
}

/// Breaks the victims at even intervals over `period`, and observes them until `is_over`.
pub fn run(
    testbed: &Testbed,
    notifications: &RecordedRequests,
    period: Duration,
    is_over: impl Fn() -> bool,
) {
    let probers = VICTIMS.map(|(name, _)| {
        (
            name,
            Prober::start(&testbed.network.http(), name, Traffic::default()),
        )
    });

    let mut healthy = VICTIMS.into_iter();
    let mut next_outage = Instant::now() + WARM_UP;
    for node in testbed.nodes.iter().cycle().take_while(|_| !is_over()) {
        if Instant::now() >= next_outage
            && let Some((name, fault)) = healthy.next()
        {
            next_outage += period / VICTIMS.len() as u32;
            testbed
                .clock
                .print_status(&format!("outage of the component {name}"));
            if let Err(error) = std::fs::write(testbed.record_dir.fault_file(name), fault) {
                testbed.find(format!("cannot break {name}: {error}"));
            }
        }

        wait(Duration::from_secs(1));
        let overview = node.get_json_within("/v1/overview", OVERVIEW_TIMEOUT);
        record(
            testbed,
            &overview.unwrap_or_default(),
            &webhook::alerts(notifications),
        );
    }

    for (name, prober) in probers {
        let results = prober.results().into_iter();
        let probes = results.map(|(sent, is_success)| Probe {
            at_ms: testbed.clock.at(sent),
            component: name.to_owned(),
            is_success,
        });
        testbed.history().probes.extend(probes);
    }
}

/// Records the open problems, and the alerts that are not yet in the history.
fn record(testbed: &Testbed, overview: &Value, alerts: &[Value]) {
    let at_ms = testbed.clock.ms();
    let mut history = testbed.history();

    let problems = overview["problems"].as_object().into_iter().flatten();
    let components: BTreeSet<&str> = problems
        .filter(|(_, problem)| problem["until"].is_null())
        .filter_map(|(_, problem)| problem["component"].as_str())
        .collect();
    for component in components {
        history
            .problems
            .entry(component.to_owned())
            .or_default()
            .push(at_ms);
    }

    let alerts = alerts.iter().filter_map(|alert| {
        Some(Alert {
            at_ms,
            component: alert["labels"]["component"].as_str()?.to_owned(),
            kind: alert["labels"]["kind"].as_str()?.to_owned(),
            is_firing: alert["status"] == "firing",
        })
    });
    let recorded = history.alerts.len();
    history.alerts.extend(alerts.skip(recorded));
}
