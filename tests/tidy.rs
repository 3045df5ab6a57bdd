//! The layering rules that neither rustc nor clippy can express.

#[path = "support/rust_source.rs"]
mod rust_source;

use std::fs;

use rust_source::{is, root, rust_files, spread, tokens};

/// The modules of `src/`, lowest layer first. A module imports only from lower layers.
const LIBRARY: &[&[&str]] = &[
    &["base"],
    &["model"],
    &["observe", "supervisor"],
    &["activation", "crdt", "deploy", "gossip", "pki", "placement"],
    &["proxy", "runtime", "transport"],
    &["source"],
    &["admin", "node"],
    &["compose", "registry"],
    &["daemon"],
    &["fuzz"],
];

/// Forbidden imports, as pairs of a source path and an import prefix that files under that path
/// must not use.
const FORBIDDEN: &[(&str, &str)] = &[
    ("src/daemon/agent", "daemon::api"),
    ("src/daemon/cluster", "daemon::agent"),
    ("src/daemon/cluster", "daemon::api"),
    ("src/daemon/controllers", "daemon::api"),
    ("src/daemon/monitor", "daemon::api"),
    ("src/daemon/rpc", "daemon::api"),
];

/// IO APIs in `std`, which are available without any Cargo feature. Clocks are omitted because
/// Clippy bans them.
const IO: &[&str] = &[
    "std::fs",
    "std::process",
    "std::env",
    "std::net::Tcp",
    "std::net::Udp",
];

/// The paths in `text` that start with `first`, with `use` groups expanded, and their line numbers.
fn paths(text: &str, first: &str) -> Vec<(usize, String)> {
    let (tokens, mut found) = (tokens(text), Vec::new());
    for at in (0..tokens.len()).filter(|at| is(&tokens, *at, first)) {
        spread(&tokens, at + 1, &[], &mut found);
    }
    found
        .into_iter()
        .map(|one| (one.line, one.path.join("::")))
        .collect()
}

fn may_import(file: &str, path: &str) -> bool {
    let layer = |module| {
        let position = LIBRARY.iter().position(|layer| layer.contains(&module));
        position.unwrap_or_else(|| panic!("add `{module}` to LIBRARY"))
    };
    let from = file.split(['/', '.']).nth(1).expect("a file in src/");
    let to = path.split("::").next().expect("a module");
    let forbids =
        |(under, target): &(&str, &str)| file.starts_with(under) && path.starts_with(target);
    (from == to || layer(to) < layer(from)) && !FORBIDDEN.iter().any(forbids)
}

#[test]
fn modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for file in rust_files(&["src"]) {
        for (line, path) in paths(&file.text, "crate") {
            if !may_import(&file.path, &path) {
                violations.push(format!("{}:{line}: {path}", file.path));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn upward_and_sibling_imports_are_rejected() {
    let imports = paths("use crate::{base::id, crdt::{Row, self}, node};", "crate");
    let allowed = imports
        .iter()
        .map(|(_, path)| may_import("src/gossip.rs", path));
    assert_eq!(Vec::from_iter(allowed), [true, false, false, false]);
}

/// Checks that the modules of the `core` feature, which are the code that the simulator
/// runs, use no IO APIs.
#[test]
fn core_modules_are_sans_io() {
    let mut pending = vec!["src/lib".to_owned()];
    while let Some(module) = pending.pop() {
        let text = fs::read_to_string(root().join(format!("{module}.rs"))).expect(&module);
        let code = text.split("\nmod tests {").next().unwrap_or_default();
        for (line, path) in paths(code, "std") {
            let path = format!("std::{path}");
            assert!(
                !IO.iter().any(|io| path.starts_with(io)),
                "{module}.rs:{line}: {path}"
            );
        }
        for (previous, line) in code.lines().zip(code.lines().skip(1)) {
            if let Some((_, name)) = line
                .strip_suffix(';')
                .and_then(|line| line.split_once("mod "))
                && !line.starts_with(' ')
                && (!previous.starts_with("#[cfg") || previous == r#"#[cfg(feature = "core")]"#)
            {
                pending.push(format!("{}/{name}", module.trim_end_matches("/lib")));
            }
        }
    }
}

/// Checks that `scripts/test` reaches every test: it runs the modules declared in
/// `tests/it/main.rs`, and runs ignored tests only in that binary.
#[test]
fn every_test_runs_in_some_tier() {
    let main = include_str!("it/main.rs");
    for file in rust_files(&["src", "bin", "simulations", "tests"]) {
        if let Some(path) = file.path.strip_prefix("tests/it/") {
            let module = path.split(['/', '.']).next().unwrap_or_default();
            let is_declared = module == "main" || main.contains(&format!("mod {module};"));
            assert!(is_declared, "tests/it/main.rs lacks `mod {module};`");
        } else {
            let is_ignore = |line: &str| line.trim_start().starts_with("#[ignore");
            assert!(
                !file.text.lines().any(is_ignore),
                "{}: an ignored test",
                file.path
            );
        }
    }
}

#[test]
fn every_security_guarantee_names_existing_tests() {
    let files = rust_files(&["bin", "src", "tests"]);
    let source = String::from_iter(files.into_iter().map(|file| file.text));
    let policy = fs::read_to_string(root().join("SECURITY.md")).expect("a file");
    let cells = policy.lines().filter_map(|line| line.split('|').nth(2));
    let mut tests = Vec::from_iter(
        cells
            .flat_map(|cell| cell.split(','))
            .map(|name| name.trim_matches([' ', '`'])),
    );
    tests.retain(|name| !["Test", "---"].contains(name));
    assert!(!tests.is_empty());
    tests.retain(|name| !source.contains(&format!("fn {name}(")));
    assert!(tests.is_empty(), "no such tests: {tests:#?}");
}
