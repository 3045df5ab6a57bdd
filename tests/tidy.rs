//! The rules for the source code that neither Cargo nor clippy can express.

#[path = "compatibility/schema.rs"]
mod schema;

use std::fs;

use maelstrom_testing::rust_source::{is, rust_files, spread, tokens};
use maelstrom_testing::{SANS_IO_CRATES, root};

/// The modules of `src/daemon/`, lowest layer first. A module imports only from lower layers.
const DAEMON: &[&[&str]] = &[
    &["config", "deadline", "error", "shutdown"],
    &["cluster"],
    &["context"],
    &["blobs"],
    &["agent"],
    &["network", "pki", "sources", "volumes"],
    &["releases"],
    &["monitor"],
    &["api"],
    &["lifecycle"],
    &["lib"],
];

/// IO APIs in `std`, which are available without any dependency. Clocks are omitted because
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
    let tokens = tokens(text);
    let mut found = Vec::new();
    for at in (0..tokens.len()).filter(|at| is(&tokens, *at, first)) {
        spread(&tokens, at + 1, &[], &mut found);
    }
    found
        .into_iter()
        .map(|import| (import.line, import.path.join("::")))
        .collect()
}

/// The module path of a file in `src/daemon/` or `bin/maelctl/`.
fn module_of(file: &str) -> Vec<&str> {
    file.trim_end_matches(".rs").split('/').skip(2).collect()
}

/// Whether a file of the daemon may import `crate::{path}`.
fn may_import(file: &str, path: &str) -> bool {
    let layer = |module| {
        let position = DAEMON.iter().position(|layer| layer.contains(&module));
        position.unwrap_or_else(|| panic!("`{module}` is in none of the layers {DAEMON:?}"))
    };
    let from = module_of(file)[0];
    let to = path.split_once("::").map_or(path, |(module, _)| module);
    from == to || layer(to) < layer(from)
}

#[test]
fn daemon_modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for file in rust_files(&["src/daemon"]) {
        let mut imports = paths(&file.text, "crate");
        // In the root of a feature, `super` is the crate, except in its unit tests.
        if module_of(&file.path).len() == 1 {
            let code = file.text.split("\nmod tests {").next().unwrap_or_default();
            imports.extend(paths(code, "super"));
        }
        for (line, path) in imports {
            if !may_import(&file.path, &path) {
                violations.push(format!("{}:{line}: {path}", file.path));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn shared_code_of_maelctl_imports_no_command() {
    let roots = ["commands", "doc_examples", "docs", "main", "parser"];
    let mut violations = Vec::new();
    for file in rust_files(&["bin/maelctl"]) {
        let is_shared = !roots.contains(&module_of(&file.path)[0]);
        for (line, path) in paths(&file.text, "crate").into_iter().filter(|_| is_shared) {
            if roots
                .iter()
                .any(|root| path.split("::").next() == Some(root))
            {
                violations.push(format!("{}:{line}: {path}", file.path));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn upward_and_sibling_imports_are_rejected() {
    let text = "use crate::{agent, volumes::rpc, sources::{Sources, self}, api::access};";
    let allowed: Vec<_> = paths(text, "crate")
        .iter()
        .map(|(_, path)| may_import("src/daemon/volumes/moves.rs", path))
        .collect();
    assert_eq!(allowed, [true, true, false, false, false]);
}

/// Checks that the code that the simulator runs uses no IO APIs.
#[test]
fn state_machines_are_sans_io() {
    let mut pending = SANS_IO_CRATES
        .map(|name| format!("src/{name}/lib"))
        .to_vec();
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
                && !previous.starts_with("#[cfg")
            {
                pending.push(format!("{}/{name}", module.trim_end_matches("/lib")));
            }
        }
    }
}

/// Checks that `scripts/test` reaches every test: it runs the modules that `tests/it/main.rs` and
/// its features declare, and runs ignored tests only in that binary and for the daemon's controllers.
#[test]
fn every_test_runs_in_some_tier() {
    for file in rust_files(&["src", "bin", "simulations", "tests"]) {
        if let Some(path) = file.path.strip_prefix("tests/it/") {
            let mut parent = "main";
            for module in path.trim_end_matches(".rs").split('/').take(2) {
                let text = fs::read_to_string(root().join(format!("tests/it/{parent}.rs")));
                let declaration = format!("mod {module};");
                let is_declared = module == "main" || text.expect(parent).contains(&declaration);
                assert!(is_declared, "tests/it/{parent}.rs lacks `{declaration}`");
                parent = module;
            }
        } else if !file.path.starts_with("src/daemon/lifecycle/controllers/") {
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
    let source: String = files.into_iter().map(|file| file.text).collect();
    let policy = fs::read_to_string(root().join("SECURITY.md")).expect("a file");
    let cells = policy.lines().filter_map(|line| line.split('|').nth(2));
    let mut tests: Vec<_> = cells
        .flat_map(|cell| cell.split(','))
        .map(|name| name.trim_matches([' ', '`']))
        .collect();
    tests.retain(|name| !["Test", "---"].contains(name));
    assert!(!tests.is_empty());
    tests.retain(|name| !source.contains(&format!("fn {name}(")));
    assert!(tests.is_empty(), "no such tests: {tests:#?}");
}
