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
    let is_same = |(other, said): (&str, String)| {
        other == property && failure_signature(&said) == failure_signature(&text)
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
        let (mut at, mut is_smaller) = (0, false);
        while at < script.steps.len() {
            let mut less = script.clone();
            less.steps.drain(at..(at + size).min(less.steps.len()));
            if fails(&less) {
                (script, is_smaller) = (less, true);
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
    for less in simpler(&script) {
        if fails(&less) {
            script = less;
        }
    }
    while script.hosts > 2 {
        let less = Script {
            hosts: script.hosts - 1,
            ..script.clone()
        };
        if less
            .steps
            .iter()
            .any(|step| references_host(&step.act, less.hosts))
            || !fails(&less)
        {
            break;
        }
        script = less;
    }
    script
}

/// Returns variants of a scenario, each with one background condition removed.
fn simpler(script: &Script) -> Vec<Script> {
    let with = |change: &dyn Fn(&mut Script)| {
        let mut less = script.clone();
        change(&mut less);
        less
    };
    vec![
        with(&|less| less.mix.weather = NetworkProfile::CALM),
        with(&|less| less.mix.zones_ms = 0),
        with(&|less| less.mix.behind_routers.clear()),
        with(&|less| (less.mix.skew_ms, less.mix.drift_us) = (0, 0)),
        with(&|less| less.mix.schedules.clear()),
    ]
}

/// Whether an action references a host index of `first` or above.
fn references_host(act: &ScriptAction, first: usize) -> bool {
    let doc = serde_json::to_value(act).unwrap_or_default();
    let is_there =
        |value: &serde_json::Value| value.as_u64().is_some_and(|host| host >= first as u64);
    ["host", "other", "of", "from", "to"]
        .iter()
        .any(|field| is_there(&doc[*field]))
        || doc["side"]
            .as_array()
            .is_some_and(|side| side.iter().any(is_there))
}
