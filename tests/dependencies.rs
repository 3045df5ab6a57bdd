//! Checks the dependency tree against deny.toml (licenses, bans, sources), that required crates are
//! used, and that the state machines and `maelctl` build without daemon dependencies. Needs only
//! cargo. `cargo deny` in the public workflow also checks advisories.

#[expect(dead_code, reason = "only tidy reports line numbers")]
#[path = "support/rust_source.rs"]
mod rust_source;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value as Json;
use toml::Value as Toml;

use rust_source::{File, closing, is, rust_files, spread, tokens};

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
    let direct = cargo(&["tree", "--edges=normal", "--depth=1", "--prefix=none"]);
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
fn every_license_is_allowed() {
    let policy = policy();
    let allowed = texts(&policy["licenses"]["allow"]);
    let faults: Vec<String> = packages()
        .iter()
        .filter_map(|package| {
            let licence = package["license"].as_str().unwrap_or_default();
            let is_allowed = !licence.is_empty() && license_allowed(licence, &allowed);
            (!is_allowed).then(|| {
                format!(
                    "{} has licence {licence:?}; deny.toml allows {allowed:?}",
                    package["id"]
                )
            })
        })
        .collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_banned_crate_is_in_the_tree() {
    let policy = policy();
    let packages = packages();
    for ban in policy["bans"]["deny"]
        .as_array()
        .expect("bans.deny is a list")
    {
        let name = ban["crate"].as_str().expect("a ban names a crate");
        let reason = ban["reason"].as_str().expect("a ban has a reason");
        assert!(
            !packages.iter().any(|package| package["name"] == *name),
            "{name} is in the tree: {reason}"
        );
    }
}

#[test]
fn every_crate_comes_from_a_source_that_is_allowed() {
    let policy = policy();
    let allowed: BTreeSet<String> = texts(&policy["sources"]["allow-registry"])
        .iter()
        .map(|url| format!("registry+{url}"))
        .collect();
    for package in packages() {
        let ours = package["source"].is_null() && package["name"] == "maelstrom";
        let source = package["source"].as_str().unwrap_or("a path");
        assert!(
            ours || allowed.contains(source),
            "{} comes from {source}",
            package["id"]
        );
    }
}

#[test]
fn state_machines_need_no_async_crate_and_maelctl_no_docker_aws_or_store() {
    for (features, unwanted) in [
        (
            "core",
            &["tokio", "hyper", "quinn", "mio", "async-std", "smol"][..],
        ),
        ("client", &["aws-", "bollard", "redb", "quinn"]),
        ("supervisor", &["jiff", "foca", "clap", "rustls"]),
    ] {
        let tree = cargo(&[
            "tree",
            "--no-default-features",
            "--features",
            features,
            "--edges=normal",
            "--prefix=none",
        ]);
        assert!(tree.starts_with("maelstrom "), "{tree}");
        for line in tree.lines() {
            assert!(
                !unwanted.iter().any(|name| line.starts_with(name)),
                "{line} is in the tree of --no-default-features --features {features:?}; \
                 `cargo tree -i` with these flags says why"
            );
        }
    }
}

#[test]
fn spdx_expressions_are_parsed_correctly() {
    let allowed: BTreeSet<String> = ["MIT", "Unicode-3.0", "Apache-2.0 WITH X"]
        .map(str::to_owned)
        .into();
    for is_allowed in [
        "MIT",
        "GPL-3.0 OR MIT",
        "GPL-3.0/MIT",
        "(GPL-3.0 OR MIT) AND Unicode-3.0",
        "Apache-2.0 WITH X",
    ] {
        assert!(license_allowed(is_allowed, &allowed), "{is_allowed}");
    }
    for bad in [
        "GPL-3.0",
        "MIT AND GPL-3.0",
        "(GPL-3.0 OR MIT) AND BSD",
        "Apache-2.0",
        "",
    ] {
        assert!(!license_allowed(bad, &allowed), "{bad}");
    }
}

/// The first two segments of every path outside `#[cfg(test)]` items and modules.
fn production_paths(files: &[File]) -> BTreeSet<String> {
    let (mut by_module, mut test_modules) = (Vec::new(), Vec::new());
    for file in files {
        let module = file.path.trim_end_matches(".rs");
        let module = Path::new(module.trim_end_matches("/lib").trim_end_matches("/main"));
        let tokens = tokens(&file.text);
        let starts = |at, words: &str| {
            (at..)
                .zip(words.split(' '))
                .all(|(at, word)| is(&tokens, at, word))
        };
        let (mut at, mut found) = (0, Vec::new());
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

/// Evaluates an SPDX license expression against the allowed licenses. `AND` binds more tightly than
/// `OR`, and `/` is legacy syntax for `OR`.
fn license_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let expression = expression
        .replace('/', " OR ")
        .replace('(', " ( ")
        .replace(')', " ) ");
    let words: Vec<&str> = expression.split_whitespace().collect();
    any(&words, &mut 0, allowed)
}

fn any(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let mut is_allowed = all(words, at, allowed);
    while words.get(*at) == Some(&"OR") {
        *at += 1;
        is_allowed |= all(words, at, allowed);
    }
    is_allowed
}

fn all(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let mut is_allowed = one(words, at, allowed);
    while words.get(*at) == Some(&"AND") {
        *at += 1;
        is_allowed &= one(words, at, allowed);
    }
    is_allowed
}

fn one(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let Some(word) = words.get(*at) else {
        return false;
    };
    *at += 1;
    if *word == "(" {
        let is_allowed = any(words, at, allowed);
        *at += 1;
        return is_allowed;
    }
    let mut name = (*word).to_owned();
    if words.get(*at) == Some(&"WITH") {
        name = format!("{name} WITH {}", words.get(*at + 1).unwrap_or(&""));
        *at += 2;
    }
    allowed.contains(&name)
}

fn policy() -> Toml {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/deny.toml"))
        .expect("deny.toml");
    Toml::Table(text.parse().expect("deny.toml is TOML"))
}

fn texts(list: &Toml) -> BTreeSet<String> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(Toml::as_str)
        .map(str::to_owned)
        .collect()
}

/// Runs cargo and returns its stdout.
fn cargo(words: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(words)
        .arg("--locked")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

/// All packages of a build for this machine, including those for tests.
fn packages() -> Vec<Json> {
    let rustc = Command::new("rustc")
        .arg("-vV")
        .output()
        .expect("rustc runs");
    let about = String::from_utf8(rustc.stdout).expect("text");
    let host = about
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .expect("rustc names its host");
    let metadata = cargo(&[
        "metadata",
        "--all-features",
        "--format-version=1",
        "--filter-platform",
        host,
    ]);
    let metadata: Json = serde_json::from_str(&metadata).expect("JSON");
    let packages = metadata["packages"].as_array().cloned().unwrap_or_default();
    assert!(packages.len() > 50, "cargo metadata lists the whole tree");
    packages
}
