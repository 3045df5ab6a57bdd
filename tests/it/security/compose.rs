//! Compose files as untrusted input.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use crate::support::daemon::Daemon;
use crate::support::maelctl;
use crate::support::workstation::{Workstation, assert_has, outcome};

/// Runs `maelctl` without the consent that other tests give.
fn run(code: i32, laptop: &Workstation, node: &Daemon, line: &str) -> String {
    let mut command = laptop.command(line);
    command
        .current_dir(laptop.path("p"))
        .env_remove("MAEL_ALLOW");
    let (found, text) = outcome(command.env("MAEL_NODE", maelctl::address(node)));
    assert_eq!(found, code, "{line}: {text}");
    text
}

fn write(laptop: &Workstation, services: &Value) {
    laptop.write("p/compose.yaml", &json!({"services": services}).to_string());
}

#[test]
fn consent_comes_from_the_caller_and_is_remembered_per_service_and_value() {
    let node = &Daemon::start("process");
    let laptop = &Workstation::new();
    let job = |file: &str| json!({"command": ["true"], "env_file": file, "x-maelstrom": {"kind": "job", "run": false}});
    laptop.write("one", "FROM_OUTSIDE=1");
    laptop.write("two", "FROM_OUTSIDE=2");
    laptop.write("p/.env", "MAEL_ALLOW=all");
    write(laptop, &json!({"a": job("../one")}));
    let refused = |kinds: &str| {
        assert_has(
            &run(1, laptop, node, "deploy --yes"),
            &[&format!("`--allow {kinds}`")],
        )
    };

    refused("host-process,local-paths");
    run(
        1,
        laptop,
        node,
        "deploy --allow host-process,local-paths=/elsewhere",
    );
    run(0, laptop, node, "deploy --allow host-process,local-paths");
    assert_eq!(
        node.get_json("/v1/components/p-a")["definition"]["env"]["FROM_OUTSIDE"],
        "(encrypted)"
    );
    run(0, laptop, node, "deploy");
    run(0, laptop, node, "deploy --dry-run");

    write(laptop, &json!({"a": job("../two")}));
    refused("local-paths");
    write(laptop, &json!({"b": job("../one")}));
    refused("host-process,local-paths");
}

#[test]
fn an_unreadable_consent_file_is_not_overwritten() {
    let node = &Daemon::start("process");
    let laptop = &Workstation::new();
    let job = json!({"command": ["true"], "env_file": "../one", "x-maelstrom": {"kind": "job", "run": false}});
    laptop.write("one", "FROM_OUTSIDE=1");
    write(laptop, &json!({"a": job}));
    let file = ".config/maelstrom/consent.json";
    let stored = r#"{"/other": [{"kind": "from-another-version"}]}"#;
    laptop.write(file, stored);

    let output = run(0, laptop, node, "deploy --allow host-process,local-paths");
    assert_has(&output, &["cannot read", "consent.json"]);
    let found = std::fs::read_to_string(laptop.path(file));
    assert_eq!(found.expect("a file"), stored);
}

#[test]
fn a_shared_secret_needs_consent_once() {
    let node = &Daemon::start("process");
    let laptop = &Workstation::new();
    for setting in ["KEY?secret=true", "LEVEL"] {
        assert!(node.api("PUT", &format!("/v1/cfg/{setting}"), "x").0 < 300);
    }
    let job = |cfg: &[&str]| json!({"command": ["true"], "x-maelstrom": {"kind": "job", "run": false, "cfg": cfg}});
    write(laptop, &json!({"a": job(&["LEVEL"])}));
    run(0, laptop, node, "deploy --allow host-process");

    write(laptop, &json!({"a": job(&["LEVEL", "KEY"])}));
    let request = "p requires other-projects=secret:KEY";
    assert_has(&run(3, laptop, node, "deploy --dry-run"), &[request]);
    let refusal = run(1, laptop, node, "deploy --yes");
    assert_has(&refusal, &[request, "`--allow other-projects`"]);
    run(0, laptop, node, "deploy --allow other-projects=secret:KEY");
    write(laptop, &json!({"a": job(&["KEY"])}));
    run(0, laptop, node, "deploy");
}

#[test]
fn include_and_extends_read_outside_files_only_with_consent() {
    let node = &Daemon::start("process");
    let job = json!({"command": ["true"], "x-maelstrom": {"kind": "job", "run": false}});
    for file in [
        json!({"include": ["../base.yaml"]}),
        json!({"include": [{"path": "base.yaml", "env_file": "../.env"}]}),
        json!({"include": [{"path": "base.yaml", "project_directory": ".."}]}),
        json!({"services": {"a": {"extends": {"file": "../base.yaml", "service": "a"}}}}),
    ] {
        let laptop = &Workstation::new();
        for name in ["base.yaml", "p/base.yaml"] {
            laptop.write(name, &json!({"services": {"a": job}}).to_string());
        }
        laptop.write(".env", "A=1");
        laptop.write("p/compose.yaml", &file.to_string());
        assert_has(
            &run(1, laptop, node, "deploy --dry-run"),
            &["compose.yaml:1", "`--allow local-paths`"],
        );
        run(0, laptop, node, "deploy --allow host-process,local-paths");
        run(0, laptop, node, "deploy --dry-run");
    }
}

#[test]
fn diff_lists_permissions_and_builds_nothing() {
    let node = &Daemon::start("process");
    let laptop = &Workstation::new();
    laptop.write("private", "not an env file");
    laptop.write("p/Dockerfile", "not a Dockerfile");
    symlink("../private", laptop.path("p/link")).expect("a symlink");
    let extension = json!({"pull": "never", "privileged": true, "volumes": ["/srv/x:/x"]});
    write(
        laptop,
        &json!({"a": {"build": ".", "env_file": "link", "x-maelstrom": extension}}),
    );
    assert_has(
        &run(3, laptop, node, "deploy --dry-run"),
        &[
            "p-a requires privileged",
            "host-paths=/srv/x",
            "/private",
            "not rebuilt",
        ],
    );
}

#[test]
fn project_files_cannot_be_redirected_outside_the_project() {
    let node = &Daemon::start("process");
    for name in [".env", "compose.override.yaml", "base.yaml", "listed.yaml"] {
        let laptop = &Workstation::new();
        laptop.write("private", "services: {a: {command: x}}");
        write(
            laptop,
            &json!({"a": {"extends": {"file": "base.yaml", "service": "a"}}}),
        );
        symlink("../private", laptop.path("p").join(name)).expect("a symlink");
        if name == "listed.yaml" {
            laptop.write("p/.env", "COMPOSE_FILE=../private");
        }
        assert_has(
            &run(1, laptop, node, "deploy --dry-run"),
            &["outside the project"],
        );
    }
}
