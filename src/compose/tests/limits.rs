//! Tests of the limits of size and nesting.

use maelstrom_admin::api::BODY_MAX;
use maelstrom_model::component::HOST_NUMBERS;
use maelstrom_model::{DOCUMENT_MAX, cfg, schedule, text};

use super::*;
use crate::{diagnostics, ports, variables, yaml};

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(|at| line(at) + "\n").collect()
}

/// Asserts that the file of size `limit` is accepted, and that the next is refused with that number.
#[track_caller]
fn assert_limit(limit: usize, file: impl Fn(usize) -> String, expected: &str) {
    good(&[("compose.yaml", &file(limit))]);

    let (project, text) = read(&[("compose.yaml", &file(limit + 1))]);
    assert!(project.is_none() && text.contains(expected), "{text}");
}

#[test]
fn only_enabled_services_count_towards_their_limit() {
    let file = |count| {
        let services = lines(count, |at| format!("  s{at}: {{image: x}}"));
        format!(
            "x-maelstrom: {{infer: false}}\nservices:\n{services}  off: {{image: x, profiles: [off]}}"
        )
    };
    assert_limit(200, file, "the limit of 200 services");
}

#[test]
fn a_refusal_names_the_limit_of_nesting() {
    let chain = |length| {
        let services = lines(length, |at| format!("  s{}: {{extends: s{at}}}", at + 1));
        format!("services:\n  s0: {{image: x}}\n{services}")
    };
    assert_limit(16, chain, "nested more than 16 levels deep");

    let defaults = |depth: usize| {
        let value = format!("{}x{}", "${A:-".repeat(depth), "}".repeat(depth));
        format!("services: {{a: {{image: '{value}'}}}}")
    };
    assert_limit(16, defaults, "nested more than 16 levels deep");

    let documents = |count| "---\nservices: {a: {image: x}}\n".repeat(count);
    assert_limit(64, documents, "the limit of 64 YAML documents");
}

#[test]
fn the_reference_states_the_limits_of_the_code() {
    let kib = |bytes: usize| format!("{} KiB", bytes >> 10);
    let mib = |bytes: usize| format!("{} MiB", bytes >> 20);
    let levels = |count: usize| format!("{count} levels");
    let limits = [
        (
            "Services of a project",
            ProjectSpec::COMPONENTS_MAX.to_string(),
        ),
        (
            "Direct services with a fixed address",
            HOST_NUMBERS.count().to_string(),
        ),
        ("Compose file", mib(text::FILE_MAX as usize)),
        ("YAML documents", yaml::DOCUMENTS_MAX.to_string()),
        ("Nesting of YAML", levels(yaml::DEPTH_MAX)),
        ("YAML file after", mib(yaml::TREE_MAX)),
        ("Project after", mib(diagnostics::EXPANSION_MAX)),
        ("Chain of", levels(crate::loader::CHAIN_MAX)),
        ("Nesting of defaults", levels(variables::DEPTH_MAX)),
        ("Value after", mib(variables::VALUE_MAX)),
        ("Ports in a range", ports::RANGE_MAX.to_string()),
        ("Definition of", kib(DOCUMENT_MAX)),
        ("Request to the admin API", mib(BODY_MAX)),
        ("Setting or secret", kib(cfg::VALUE_MAX)),
        ("Name of", format!("{} bytes", maelstrom_base::id::NAME_MAX)),
        ("Cron schedule", kib(schedule::LENGTH_MAX)),
    ];

    let path = maelstrom_testing::root().join("docs/reference/limits.md");
    let page = std::fs::read_to_string(path).expect("the page");
    for (what, limit) in limits {
        let row = page.lines().find(|it| it.starts_with(&format!("| {what}")));
        let stated = row.and_then(|row| row.split('|').nth(2)).map(str::trim);
        assert_eq!(stated, Some(&*limit), "{what}");
    }
}
