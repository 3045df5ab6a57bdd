//! Inspects the final cluster state: registry contents, leftover processes and logs.
//!
//! Finds problems that the request and write history cannot show.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::clock;
use super::event_records::find_concurrent_instance;
use super::nodes::{API_TIMEOUT, Node};
use super::testbed::{Testbed, lock};
use super::workload::{BOX, SCALE, SCHEDULES};

/// Timeout for a paused schedule's runs to finish: one request and a few retries.
const RUNS_TIMEOUT: Duration = Duration::from_secs(40);

/// Timeout for instances to exit after all daemons have stopped.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Pauses all schedules and waits until none of their runs is in progress.
pub fn pause_schedules(testbed: &Testbed) {
    for (name, ..) in SCHEDULES {
        let disabled = || {
            let answer = |node: &Node| {
                node.call(
                    "POST",
                    &format!("/v1/sources/{name}/pause"),
                    "",
                    API_TIMEOUT,
                )
            };
            testbed
                .nodes
                .iter()
                .any(|node| matches!(answer(node), Ok((200, _))))
        };

        if !clock::until(RUNS_TIMEOUT, disabled) && !clock::is_interrupted() {
            testbed.find(format!("the schedule {name} could not be paused"));
        }
    }

    let is_over = |run: &Value| run["status"] != "running" && run["status"] != "waiting";
    for (name, ..) in SCHEDULES {
        let runs = || testbed.nodes[0].list(&format!("/v1/sources/{name}/runs"), API_TIMEOUT);
        if !clock::until(RUNS_TIMEOUT, || {
            runs().is_some_and(|runs| runs.iter().all(is_over))
        }) && !clock::is_interrupted()
        {
            testbed.find(format!(
                "runs of the paused schedule {name} did not end within {RUNS_TIMEOUT:?}"
            ));
        }
    }
}

/// Reads a node's components and settings, mapping each key to the marker that identifies its
/// value.
pub fn registry_contents(node: &Node) -> Option<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for item in node.list("/v1/components", API_TIMEOUT)? {
        let mark = item["definition"]["env"]["VERSION"]
            .as_str()
            .unwrap_or_default();
        all.insert(
            format!("component {}", item["name"].as_str()?),
            mark.to_owned(),
        );
    }

    for item in node.list("/v1/cfg", API_TIMEOUT)? {
        let value = item["value"].as_str().unwrap_or_default();
        all.insert(
            format!("setting {}", item["name"].as_str()?),
            value.to_owned(),
        );
    }
    Some(all)
}

/// The smallest and largest number of instances when idle, including the strict singleton.
pub fn wanted(testbed: &Testbed) -> (u32, u32) {
    let scales = SCALE
        .into_iter()
        .filter(|(name, ..)| testbed.has_docker() || *name != BOX);
    scales.fold((1, 1), |(lower, upper), (_, min, max)| {
        (lower + min, upper + max)
    })
}

/// Reports orphaned processes, and listed instances that are not running.
pub fn orphans(testbed: &Testbed) {
    // Retry the comparison: an instance that is starting or stopping may briefly be running but
    // unlisted, or listed but not running.
    let mut found = Vec::new();
    let is_clean = clock::until(Duration::from_secs(10), || {
        found = differences(testbed);
        found.is_empty()
    });
    if !is_clean {
        found.into_iter().for_each(|what| testbed.find(what));
    }
}

fn differences(testbed: &Testbed) -> Vec<String> {
    let mut known = BTreeMap::new();
    for node in &testbed.nodes {
        for instance in node.list("/v1/instances", API_TIMEOUT).unwrap_or_default() {
            if let (Some(handle), Some(id)) = (instance["handle"].as_str(), instance["id"].as_str())
            {
                known.insert(handle.to_owned(), id.to_owned());
            }
        }
    }

    let mut running: BTreeSet<String> = testbed.instances().iter().map(u32::to_string).collect();
    for engine in testbed.engines.iter().flatten() {
        running.extend(lock(engine).containers().unwrap_or_default());
    }

    let orphans = running.iter().filter(|handle| !known.contains_key(*handle));
    let ghosts = known
        .iter()
        .filter(|(handle, _)| !running.contains(*handle));
    let orphans = orphans.map(|handle| format!("{handle} runs and no node knows it"));
    orphans
        .chain(
            ghosts
                .map(|(handle, id)| format!("{id} is said to run as {handle}, which is not there")),
        )
        .collect()
}

/// Stops all nodes gracefully and reports everything that still runs afterwards.
pub fn end(testbed: &Testbed) {
    std::thread::scope(|scope| {
        for node in &testbed.nodes {
            scope.spawn(move || {
                if let Err(reason) = node.stop()
                    && !clock::is_interrupted()
                {
                    testbed.find(reason);
                }
            });
        }
    });

    if clock::is_interrupted() {
        return;
    }

    if !clock::until(EXIT_TIMEOUT, || testbed.processes().is_empty()) {
        testbed.find(format!(
            "processes {:?} run on after all nodes were stopped in order",
            testbed.processes()
        ));
    }

    for engine in testbed.engines.iter().flatten() {
        let left = lock(engine).containers().unwrap_or_default();
        if !left.is_empty() {
            testbed.find(format!(
                "containers {left:?} run on after all nodes were stopped in order"
            ));
        }
    }

    if let Some(id) = find_concurrent_instance(
        &std::fs::read_to_string(testbed.record_dir.witness()).unwrap_or_default(),
    ) {
        testbed.find(format!(
            "the strict singleton {id} lived at the same time as another one"
        ));
    }

    for node in &testbed.nodes {
        let log = std::fs::read_to_string(&node.log).unwrap_or_default();
        let panics = log.lines().filter(|line| line.contains("panic"));
        panics
            .take(3)
            .for_each(|line| testbed.find(format!("{} panicked: {line}", node.name)));
    }
}
