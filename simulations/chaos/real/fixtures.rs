//! Synthetic history records for tests.

use std::collections::BTreeMap;

use super::history::{ClientOutcome, CronFiring, Fault, History, Message, Request, Sample, Write};

/// An empty one-minute history of three nodes, starting one hour after the epoch.
pub fn quiet() -> History {
    let nodes = ["one", "two", "three"].map(str::to_owned).to_vec();
    History {
        nodes,
        length_ms: 60_000,
        began: 3_600_000,
        ..History::default()
    }
}

pub fn fault(kind: &str, nodes: &[usize], from_ms: u64, to_ms: u64) -> Fault {
    Fault {
        kind: kind.to_owned(),
        nodes: nodes.to_vec(),
        from_ms,
        to_ms,
    }
}

pub fn ok(version: &str) -> ClientOutcome {
    ClientOutcome::Status(200, version.to_owned())
}

pub fn silence() -> ClientOutcome {
    ClientOutcome::Broken("timed out".to_owned())
}

pub fn request(method: &str, due_ms: u64, response: ClientOutcome, handled: u32) -> Request {
    let method = method.to_owned();
    let component = "api".to_owned();
    Request {
        id: due_ms,
        due_ms,
        ended_ms: due_ms + 10,
        entrance: 0,
        method,
        component,
        answer: response,
        handled,
    }
}

pub fn write(at_ms: u64, key: &str, value: &str, response: ClientOutcome) -> Write {
    let value = Some(value.to_owned()).filter(|value| !value.is_empty());
    Write {
        at_ms,
        ended_ms: at_ms + 10,
        node: 0,
        key: key.to_owned(),
        value,
        answer: response,
    }
}

pub fn delete(at_ms: u64, key: &str) -> Write {
    write(at_ms, key, "", ok(""))
}

/// Builds the final registry state of three nodes from each node's value for the key
/// `component api`. An empty value means deleted.
pub fn ends(values: [&str; 3]) -> BTreeMap<usize, BTreeMap<String, String>> {
    let end =
        |value: &str| (!value.is_empty()).then(|| ("component api".to_owned(), value.to_owned()));
    values
        .iter()
        .enumerate()
        .map(|(node, value)| (node, end(value).into_iter().collect()))
        .collect()
}

pub fn fire(at_most_once: bool, second: u64, handled: bool) -> CronFiring {
    let source = "tick".to_owned();
    let planned = 3_600_000 + second * 1000;
    let at_ms = second * 1000 + 3;
    CronFiring {
        source,
        at_most_once,
        planned,
        at_ms,
        handled,
    }
}

pub fn message(place: u64, handled: &[(u64, bool)]) -> Message {
    let id = format!("m{place}");
    let queue = "jobs.fifo".to_owned();
    let group = Some(("g".to_owned(), place));
    Message {
        id,
        queue,
        group,
        sent_ms: 100 * place,
        handled: handled.to_vec(),
        left: None,
    }
}

pub fn sample(at_ms: u64, alive: &[u32]) -> Sample {
    Sample {
        at_ms,
        alive: alive.iter().copied().enumerate().collect(),
        instances: 3,
    }
}

/// A history with every record type and two violations: a request failure without a fault, and a
/// skipped cron run.
pub fn eventful() -> History {
    let requests = (0..600).map(|number| match number {
        400 => request("GET", 40_000, ClientOutcome::Status(502, String::new()), 0),
        _ => request("GET", number * 100, ok("v1"), 1),
    });
    History {
        seed: 42,
        options: "--seed 42 --nodes 3".to_owned(),
        commit: "5ba0ac8d13f7".to_owned(),
        calm_from_ms: 26_000,
        missing: vec!["netem is not in this kernel".to_owned()],
        faults: vec![
            fault("kill -9", &[1], 10_000, 14_000),
            fault("partition halves", &[0], 12_000, 26_000),
        ],
        requests: requests.collect(),
        writes: vec![write(100, "component api", "v1", ok(""))],
        fires: vec![fire(false, 9, true), fire(false, 13, false)],
        messages: vec![message(1, &[(200, true)])],
        samples: vec![
            sample(1_000, &[3, 3, 3]),
            sample(13_000, &[2, 1]),
            sample(59_000, &[3, 3, 3]),
        ],
        ends: ends(["v1", "v1", "v1"]),
        wanted: Some((2, 4)),
        ..quiet()
    }
}
