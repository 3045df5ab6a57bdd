//! Shrinks a failing scenario by removing steps, background faults and nodes while the same
//! property still fails.

use std::path::Path;

use super::code;
use super::sim::checks::simulate;
use super::sim::script::{NetworkProfile, Script, ScriptAction};

/// Writes the minimal failing scenario to `out` and returns the exit code.
///
/// # Errors
/// The file cannot be written.
pub fn run(script: &Script, out: &Path) -> std::io::Result<u8> {
    let Some((property, text)) = simulate(script, false).failure else {
        println!("nothing fails in this world");
        return Ok(0);
    };

    let is_same = |(other, message): (&str, String)| {
        other == property && failure_signature(&message) == failure_signature(&text)
    };
    let small = minimize(script.clone(), &|script| {
        simulate(script, false).failure.is_some_and(is_same)
    });

    let text = simulate(&small, false)
        .failure
        .map(|(_, text)| text)
        .unwrap_or_default();
    println!("{property}\n  {text}");
    println!(
        "{} steps of {} and {} nodes are left:",
        small.steps.len(),
        script.steps.len(),
        small.hosts
    );
    small
        .steps
        .iter()
        .for_each(|step| println!("{:>9.3} s  {:?}", step.at_ms as f64 / 1e3, step.act));

    std::fs::write(out, serde_json::to_string_pretty(&small)?)?;
    println!("replay: cargo chaos replay {}", out.display());
    Ok(code::VIOLATION)
}

/// Failure signature: the first words of the message, without numbers and names. Detects a shrunk
/// scenario failing for a different reason.
fn failure_signature(text: &str) -> Vec<&str> {
    text.split(' ')
        .filter(|word| word.chars().all(char::is_alphabetic))
        .take(4)
        .collect()
}

/// Delta debugging: removes halves first, then smaller parts, until no single step can be removed.
pub fn minimize(mut script: Script, fails: &dyn Fn(&Script) -> bool) -> Script {
    let mut size = script.steps.len().div_ceil(2).max(1);
    loop {
        let mut at = 0;
        let mut is_smaller = false;
        while at < script.steps.len() {
            let mut candidate = script.clone();
            candidate
                .steps
                .drain(at..(at + size).min(candidate.steps.len()));
            if fails(&candidate) {
                script = candidate;
                is_smaller = true;
            } else {
                at += size;
            }
        }

        match (size, is_smaller) {
            (1, false) => break,
            (1, true) => {}
            _ => size = size.div_ceil(2),
        }
    }

    for candidate in simpler(&script) {
        if fails(&candidate) {
            script = candidate;
        }
    }

    while script.hosts > 2 {
        let candidate = Script {
            hosts: script.hosts - 1,
            ..script.clone()
        };
        if candidate
            .steps
            .iter()
            .any(|step| references_host(&step.act, candidate.hosts))
            || !fails(&candidate)
        {
            break;
        }
        script = candidate;
    }
    script
}

/// Returns variants of a scenario, each with one background condition removed.
fn simpler(script: &Script) -> Vec<Script> {
    let with = |change: &dyn Fn(&mut Script)| {
        let mut candidate = script.clone();
        change(&mut candidate);
        candidate
    };
    vec![
        with(&|candidate| candidate.mix.weather = NetworkProfile::CALM),
        with(&|candidate| candidate.mix.zones_ms = 0),
        with(&|candidate| candidate.mix.behind_routers.clear()),
        with(&|candidate| (candidate.mix.skew_ms, candidate.mix.drift_us) = (0, 0)),
        with(&|candidate| candidate.mix.schedules.clear()),
    ]
}

/// Whether an action references a host index of `first` or above.
fn references_host(action: &ScriptAction, first: usize) -> bool {
    let doc = serde_json::to_value(action).unwrap_or_default();
    let is_there =
        |value: &serde_json::Value| value.as_u64().is_some_and(|host| host >= first as u64);
    ["host", "other", "of", "from", "to"]
        .iter()
        .any(|field| is_there(&doc[*field]))
        || doc["side"]
            .as_array()
            .is_some_and(|side| side.iter().any(is_there))
}
