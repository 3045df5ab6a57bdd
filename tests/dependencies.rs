//! Checks that required crates are used, and that the state machines and `maelctl` build without
//! daemon dependencies. `cargo deny` checks licenses, bans, sources and advisories.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use maelstrom_testing::SANS_IO_CRATES;
use maelstrom_testing::rust_source::{File, closing, is, rust_files, spread, tokens};

/// Crates that the project must use, each with a key item whose use proves it. Searching for the
/// crate name alone would also match an incidental helper type, or one of our own `cron` modules.
const REQUIRED: [(&str, &str); 10] = [
    ("aws-sdk-sqs", "Client"),
    ("bincode", "serde"),
    ("bollard", "Docker"),
    ("clap", "Parser"),
    ("crdts", "MVReg"),
    ("cron", "Schedule"),
    ("foca", "Foca"),
    ("hyper", "server"),
    ("quinn", "Endpoint"),
    ("tokio", "runtime"),
];

#[test]
fn every_required_crate_is_used_outside_tests() {
    let direct = cargo(&[
        "tree",
        "--edges=normal",
        "--depth=1",
        "--prefix=none",
        "--no-dedupe",
    ]);
    let files = rust_files(&["src", "bin"]);
    let used = production_paths(&files);
    for (name, item) in REQUIRED {
        assert!(
            direct.contains(&format!("\n{name} v")),
            "{name} is required, but is not a direct dependency"
        );
        let path = format!("{}::{item}", name.replace('-', "_"));
        assert!(
            used.contains(&path),
            "{name} is required, but no production code in src/ or bin/ uses `{path}`"
        );
    }
}

#[test]
fn comments_strings_tests_and_local_modules_do_not_count_as_use() {
    let is_used = |parent: &str, child: &str| {
        let files = [("src/a.rs", parent), ("src/a/b.rs", child)];
        let files = files.map(|(path, text)| File {
            path: path.into(),
            text: text.into(),
        });
        production_paths(&files).contains("cron::Schedule")
    };
    for text in [
        "use cron::{TimeUnitSpec as _, Schedule};",
        "#[cfg(test)] mod tests {} fn f() { cron::Schedule::from_str(s); }",
        "#[cfg(not(test))] use cron::Schedule;",
    ] {
        assert!(is_used(text, ""), "{text}");
    }
    for text in [
        "/// cron::Schedule",
        "/* cron::Schedule */",
        "const A: &str = \"cron::Schedule\";",
        "use crate::cron::Schedule;",
        "use crate::{a, cron::Schedule};",
        "#[cfg(test)] use cron::Schedule;",
        "#[cfg(test)] fn f(a: [u8; 1]) -> cron::Schedule {}",
        "#[cfg(all(test, unix))] mod tests { use a; use cron::Schedule; }",
    ] {
        assert!(!is_used(text, ""), "{text}");
    }
    assert!(is_used("mod b;", "use cron::Schedule;"));
    assert!(!is_used(
        "#[cfg(test)] pub(crate) mod b;",
        "use cron::Schedule;"
    ));
}

#[test]
fn state_machines_need_no_async_crate_and_maelctl_no_docker_aws_or_store() {
    let asynchronous = ["tokio", "hyper", "quinn", "mio", "async-std", "smol"];
    for name in SANS_IO_CRATES {
        assert_builds_without(&format!("maelstrom-{name}"), "", &asynchronous);
    }
    assert_builds_without("maelstrom-simulations", "mutants", &asynchronous);
    assert_builds_without(
        "maelstrom",
        "client",
        &["aws-", "axum", "bollard", "redb", "quinn"],
    );
    assert_builds_without(
        "maelstrom",
        "supervisor",
        &["jiff", "foca", "clap", "rustls"],
    );
}

/// Otherwise `./scripts/test` compiles the affected crates, and all that depend on them, again
/// after the demo.
#[test]
fn dev_dependencies_enable_no_features_of_the_programs_dependencies() {
    let crates = |edges| {
        let tree = cargo(&["tree", edges, "--prefix=none", "--format={p} {f}"]);
        let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
        lines.map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let in_programs = crates("--edges=normal,build");
    let in_tests = crates("--edges=normal,build,dev");
    let changed: Vec<_> = in_programs.difference(&in_tests).collect();
    assert!(
        changed.is_empty(),
        "the tests build these with more features: {changed:#?}"
    );
}

#[test]
fn packaged_programs_have_no_test_features() {
    let tree = cargo(&[
        "tree",
        "--package=maelstrom",
        "--edges=normal",
        "--prefix=none",
        "--format={p} {f}",
    ]);
    assert!(tree.contains("tokio v"));
    // The AWS crates enable each other's `test-util` in every build.
    for line in tree.lines().filter(|line| !line.starts_with("aws-")) {
        assert!(
            !line.contains("test-util") && !line.contains("mutants"),
            "{line}"
        );
    }
}

fn assert_builds_without(package: &str, features: &str, unwanted: &[&str]) {
    let flags = [
        "--package",
        package,
        "--no-default-features",
        "--features",
        features,
    ];
    let tree = cargo(&[&["tree", "--edges=normal", "--prefix=none"], &flags[..]].concat());
    assert!(tree.starts_with(&format!("{package} ")), "{tree}");
    for line in tree.lines() {
        assert!(
            !unwanted.iter().any(|name| line.starts_with(name)),
            "{line} is in the tree of {flags:?}; `cargo tree -i` with these flags says why"
        );
    }
}

/// The first two segments of every path outside `#[cfg(test)]` items and modules.
fn production_paths(files: &[File]) -> BTreeSet<String> {
    let mut by_module = Vec::new();
    let mut test_modules = Vec::new();
    for file in files {
        let module = file.path.trim_end_matches(".rs");
        let module = Path::new(module.trim_end_matches("/lib").trim_end_matches("/main"));
        let tokens = tokens(&file.text);
        let starts = |at, words: &str| {
            (at..)
                .zip(words.split(' '))
                .all(|(at, word)| is(&tokens, at, word))
        };
        let mut at = 0;
        let mut found = Vec::new();
        while at < tokens.len() {
            if starts(at, "# [ cfg ( test") || starts(at, "# [ cfg ( all ( test") {
                while at < tokens.len() && !starts(at, ";") && !starts(at, "{") {
                    at = closing(&tokens, at) + 1;
                }
                if starts(at - 2, "mod") {
                    test_modules.push(module.join(&tokens[at - 1].text));
                }
                at = closing(&tokens, at);
            } else if starts(at, "::") {
                // Skip the segment or brace group after `::`, which continues a path rather than
                // starting one.
                at = closing(&tokens, at + 1);
            } else if starts(at + 1, "::") {
                spread(
                    &tokens,
                    at + 1,
                    std::slice::from_ref(&tokens[at].text),
                    &mut found,
                );
            }
            at += 1;
        }
        by_module.push((module, found));
    }
    by_module
        .into_iter()
        .filter(|(module, _)| !test_modules.iter().any(|test| module.starts_with(test)))
        .flat_map(|(_, found)| found)
        .filter_map(|found| Some(found.path.get(..2)?.join("::")))
        .collect()
}

/// Runs cargo and returns its stdout.
fn cargo(words: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(words)
        .arg("--locked")
        .current_dir(maelstrom_testing::root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}
