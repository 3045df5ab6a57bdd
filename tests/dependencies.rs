//! Checks that the state machines and `maelctl` build without daemon dependencies.
//! `cargo deny` checks licenses, bans, sources and advisories.

use std::collections::BTreeSet;
use std::process::Command;

use maelstrom_testing::SANS_IO_CRATES;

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
