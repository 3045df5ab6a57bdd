//! Samples the cluster about once a second and, like a service manager, restarts nodes that exit
//! unexpectedly.

use std::collections::BTreeMap;
use std::time::Duration;

use super::clock::wait;
use super::history::Sample;
use super::nemesis::ensure_running;
use super::testbed::{Testbed, alive};

/// Per-node timeout. Healthy nodes respond in milliseconds; unresponsive ones must not delay the
/// sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Samples the cluster and restarts exited nodes until `is_over` returns true.
pub fn watch(testbed: &Testbed, is_over: impl Fn() -> bool) {
    while !is_over() {
        let sample = take_sample(testbed);
        testbed.history().samples.push(sample);

        for node in &testbed.nodes {
            // Skip a locked node: the thread that holds the lock will restart it.
            let Ok(_guard) = node.lifecycle_lock.try_lock() else {
                continue;
            };
            if let Err(error) = ensure_running(testbed, node) {
                testbed.find(format!("{error:#}"));
            }
        }

        wait(Duration::from_secs(1));
    }
}

/// Takes a sample of the current state.
pub fn take_sample(testbed: &Testbed) -> Sample {
    let at_ms = testbed.clock.ms();
    let seen = |index: usize| {
        let seen = alive(&testbed.nodes[index], SAMPLE_TIMEOUT)?;
        Some((index, u32::try_from(seen).ok()?))
    };
    let alive: BTreeMap<usize, u32> = (0..testbed.nodes.len()).filter_map(seen).collect();

    let instances = alive
        .keys()
        .filter_map(|index| testbed.nodes[*index].list("/v1/instances", SAMPLE_TIMEOUT));
    // Count only instances that have a runtime handle, that is, a process or a container.
    let instances = instances
        .map(|all| {
            all.iter()
                .filter(|instance| instance["handle"].is_string())
                .count()
        })
        .max()
        .unwrap_or_default();

    Sample {
        at_ms,
        alive,
        instances: u32::try_from(instances).unwrap_or(u32::MAX),
    }
}
