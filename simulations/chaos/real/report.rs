//! Renders the run report: verdict, violations, coverage and the command to reproduce it.
//!
//! The checks themselves are in `check.rs`.

mod impact;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::check::{
    PROPERTIES, RECOVERY_MS, Violation, affected_node_names, is_good, overlaps_fault, seconds,
};
use super::history::{Fault, History};
use impact::{Quantiles, duration, rows};

/// Maximum violations listed per property. The first few usually reveal the cause; the recorded
/// history contains the rest.
const LISTED_VIOLATIONS_MAX: usize = 5;

/// The report as Markdown.
pub fn markdown(history: &History, violations: &[Violation]) -> String {
    let mut out = String::new();
    verdict(&mut out, history, violations);
    missing(&mut out, history);
    found(&mut out, history, violations);
    workload_table(&mut out, history);
    faults(&mut out, history);
    property_table(&mut out, history, violations);
    repro_command(&mut out, history);
    out
}

fn verdict(out: &mut String, history: &History, violations: &[Violation]) {
    let properties = by_property(violations).len();
    let verdict = match violations.len() {
        0 => "Nothing was violated".to_owned(),
        1 => "1 violation".to_owned(),
        count => {
            format!(
                "{count} violations of {properties} {}",
                if properties == 1 {
                    "property"
                } else {
                    "properties"
                }
            )
        }
    };

    let nodes = history.nodes.len();
    let faults = history.faults.len();
    let length = duration(history.length_ms);
    let _ = writeln!(
        out,
        "# {verdict}\n\n{nodes} real nodes were broken {faults} times in {length}, under load.\n"
    );
}

/// Lists the features that the test machine lacks. They precede the violations in the report,
/// because they reduce the run's coverage.
fn missing(out: &mut String, history: &History) {
    if !history.missing.is_empty() {
        let _ = writeln!(
            out,
            "**This machine could not offer everything, so less was tried:**\n"
        );
        for what in &history.missing {
            let _ = writeln!(out, "- {}", escape_cell(what));
        }
        out.push('\n');
    }
}

fn found(out: &mut String, history: &History, violations: &[Violation]) {
    if violations.is_empty() {
        return;
    }

    let _ = writeln!(out, "## What was found\n");
    for (property, violations) in by_property(violations) {
        let times = if violations.len() == 1 {
            "once".to_owned()
        } else {
            format!("{} times", violations.len())
        };
        let _ = writeln!(out, "**Not true: {property}** ({times})\n");

        for violation in violations.iter().take(LISTED_VIOLATIONS_MAX) {
            let _ = writeln!(
                out,
                "- {}  \n  {}",
                escape_cell(&violation.text),
                around(history, violation.at_ms)
            );
        }
        if violations.len() > LISTED_VIOLATIONS_MAX {
            let _ = writeln!(
                out,
                "- and {} more",
                violations.len() - LISTED_VIOLATIONS_MAX
            );
        }
        out.push('\n');
    }
}

/// Describes the faults that were active or had just ended at `at_ms` or, if there are none, the
/// last earlier fault.
fn around(history: &History, at_ms: u64) -> String {
    let active: Vec<String> = history
        .faults
        .iter()
        .filter(|fault| overlaps_fault(fault, at_ms, at_ms, RECOVERY_MS))
        .map(|fault| describe(history, fault))
        .collect();
    let before = history
        .faults
        .iter()
        .filter(|fault| fault.to_ms < at_ms)
        .max_by_key(|fault| fault.to_ms);

    match (active.is_empty(), before) {
        (false, _) => format!("Around then: {}", active.join("; ")),
        (true, Some(last)) => format!(
            "Nothing was broken then. Last before it: {}",
            describe(history, last)
        ),
        (true, None) => "Nothing had been broken yet.".to_owned(),
    }
}

fn describe(history: &History, fault: &Fault) -> String {
    let nodes = affected_node_names(history, fault);
    let is_all = nodes.is_empty() || nodes.len() >= history.nodes.len();
    let nodes = if is_all {
        "all nodes".to_owned()
    } else {
        nodes.join(", ")
    };
    escape_cell(&format!(
        "{} of {nodes}, {} to {}",
        fault.kind,
        seconds(fault.from_ms),
        seconds(fault.to_ms)
    ))
}

fn workload_table(out: &mut String, history: &History) {
    let History {
        requests,
        writes,
        fires,
        messages,
        ..
    } = history;
    let failed = requests
        .iter()
        .filter(|request| !is_good(&request.answer))
        .count();
    let acknowledged = writes.iter().filter(|write| is_good(&write.answer)).count();
    let fired = fires.iter().filter(|fire| fire.handled).count();
    let handled = messages
        .iter()
        .filter(|message| message.handled.iter().any(|(_, is_good)| *is_good))
        .count();

    let _ = writeln!(
        out,
        "## What was tried\n\n| | tried | went well |\n| --- | ---: | ---: |"
    );
    for (what, all, good) in [
        ("requests", requests.len(), requests.len() - failed),
        ("changes of the registry", writes.len(), acknowledged),
        ("runs of schedules", fires.len(), fired),
        ("messages", messages.len(), handled),
    ] {
        let _ = writeln!(out, "| {what} | {all} | {good} |");
    }

    let succeeded = requests.iter().filter(|request| is_good(&request.answer));
    let Quantiles { p50, p99, longest } = Quantiles::of(succeeded);
    let _ = writeln!(
        out,
        "\nAnswers took {p50} in the median, {p99} at p99 and {longest} at most.\n"
    );
}

/// Writes the fault impact table: one row per fault kind, sorted by failed requests in descending
/// order.
fn faults(out: &mut String, history: &History) {
    if history.faults.is_empty() {
        return;
    }

    let _ = writeln!(out, "## What each kind of fault cost\n");
    let _ = writeln!(
        out,
        "Of the requests that were due from its beginning until {} after its end. Where several",
        seconds(RECOVERY_MS)
    );
    let _ = writeln!(
        out,
        "things were broken at once, each of them is charged. *Felt* is from its beginning until the last"
    );
    let _ = writeln!(out, "request that failed.\n");

    let _ = writeln!(
        out,
        "| fault | times | requests | failed | p50 | p99 | longest | felt, median | felt, longest |"
    );
    let _ = writeln!(
        out,
        "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
    );

    for row in rows(history) {
        let Quantiles { p50, p99, longest } = &row.latency;
        let percent = row.failed as f64 * 100.0 / row.requests.max(1) as f64;
        let failed = if row.failed == 0 {
            "0".to_owned()
        } else {
            format!("{} ({percent:.1} %)", row.failed)
        };

        let kind = escape_cell(&row.kind);
        let impact_median = &row.impact_median;
        let upper = &row.impact_max;
        let _ = writeln!(
            out,
            "| {kind} | {} | {} | {failed} | {p50} | {p99} | {longest} | {impact_median} | {upper} |",
            row.times, row.requests
        );
    }
    out.push('\n');
}

/// Lists all properties with their number of cases, so that a check without cases does not look
/// like a passed one.
fn property_table(out: &mut String, history: &History, violations: &[Violation]) {
    let violated = by_property(violations);
    let _ = writeln!(
        out,
        "## What was judged\n\n| property | cases | |\n| --- | ---: | --- |"
    );

    for property in PROPERTIES {
        let cases = property.cases(history);
        let verdict = match (violated.get(property.name), cases) {
            (Some(violated), _) => format!("**{} violated**", violated.len()),
            (None, 0) => "**never tried**".to_owned(),
            (None, _) => "holds".to_owned(),
        };
        let _ = writeln!(out, "| {} | {cases} | {verdict} |", property.name);
    }
    out.push('\n');
}

fn repro_command(out: &mut String, history: &History) {
    let command = "cargo chaos-real";
    let _ = writeln!(out, "## Again\n\n```sh");
    if !history.commit.is_empty() {
        let _ = writeln!(out, "git checkout {}", escape_cell(&history.commit));
    }
    let _ = writeln!(out, "{command} {}\n```\n", history.options);
    let _ = writeln!(
        out,
        "The seed decides the faults, their order and what is written; the machine decides the rest."
    );
}

fn by_property(violations: &[Violation]) -> BTreeMap<&str, Vec<&Violation>> {
    let mut by = BTreeMap::<&str, Vec<&Violation>>::new();
    violations
        .iter()
        .for_each(|violation| by.entry(violation.property).or_default().push(violation));
    by
}

/// Escapes external text for a table cell, on a single line.
fn escape_cell(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.replace('|', "\\|").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::super::check::check;
    use super::super::fixtures::{eventful, fault, quiet};
    use super::*;

    #[test]
    fn the_verdict_comes_first_and_the_command_last() {
        let history = eventful();
        let report = markdown(&history, &check(&history));
        assert!(
            report.starts_with("# 2 violations of 2 properties\n"),
            "{report}"
        );
        assert!(report.contains("--seed 42 --nodes 3"));
    }

    #[test]
    fn a_violation_is_shown_with_the_faults_around_it() {
        let history = History {
            faults: vec![fault("kill -9", &[1], 1_000, 4_000)],
            ..quiet()
        };
        let at = |at_ms| {
            markdown(
                &history,
                &[Violation {
                    property: "x",
                    text: "a | b\nc".to_owned(),
                    at_ms,
                }],
            )
        };
        assert!(at(500).contains("Nothing had been broken yet"));
        assert!(at(6_000).contains("- a \\| b c  \n  Around then: kill -9 of two, 1.0 s to 4.0 s"));
        assert!(at(30_000).contains("Nothing was broken then. Last before it: kill -9 of two"));
    }

    #[test]
    fn the_report_shows_what_was_never_tried_and_what_is_missing() {
        let missing = vec!["no network namespaces".to_owned()];
        let report = markdown(
            &History {
                missing,
                ..History::default()
            },
            &[],
        );
        assert!(report.starts_with("# Nothing was violated\n"));
        assert!(report.contains("- no network namespaces"));
        assert!(report.contains("| a POST is handled once at most | 0 | **never tried** |"));
    }
}
