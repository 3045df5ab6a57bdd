//! Workers: components without a port that fetch their own work.

use std::path::Path;

use serde_json::json;

use crate::support::daemon::{Daemon, kill};
use crate::support::maelctl::code_and_text as maelctl;

/// A script that logs its start and runs until terminated.
fn script(file: &Path) -> String {
    format!("echo x >> {}; while :; do sleep 0.1; done", file.display())
}

fn begins(file: &Path) -> usize {
    std::fs::read(file).unwrap_or_default().len() / 2
}

#[test]
fn a_worker_always_runs_and_gets_no_events() {
    let daemon = Daemon::start("process");
    let file = daemon.dir.join("begins");
    let worker = json!({"kind": "worker", "command": ["sh", "-c", script(&file)]});
    daemon.put("components", "mails", &worker);
    daemon.until("it is ready", || daemon.states() == ["ready"]);
    let process = daemon.instances()[0]["handle"].clone();
    let process = process.as_str().expect("its id");
    kill(process, "KILL").expect("signalled");
    daemon.until("it runs again", || begins(&file) == 2);
    assert_eq!(maelctl(&daemon, &["scale", "mails", "0"]).0, 0);
    daemon.until("none runs", || daemon.instances().is_empty());

    let source = json!({"component": "mails", "http": {"host": "mails.localhost"}});
    let (status, response) = daemon.api("PUT", "/v1/sources/mails", &source.to_string());
    assert!(
        status == 400 && response.contains("is a worker"),
        "{response}"
    );
    let (code, text) = maelctl(&daemon, &["invoke", "mails"]);
    assert!(code == 1 && text.contains("is a worker"), "{code} {text}");
}

#[test]
fn only_the_user_changes_the_kind_of_a_component() {
    let daemon = Daemon::start("process");
    let program = format!("sh -c '{}'", script(&daemon.dir.join("begins")));
    let put = |flags: &str| {
        let line = format!("comp put mails --min 1 --start-timeout 1s --wait {flags}");
        let mut args: Vec<_> = line.split_whitespace().collect();
        args.extend(["--command", &program]);
        maelctl(&daemon, &args)
    };
    let kind = || daemon.get_json("/v1/components/mails")["definition"]["kind"].clone();

    let (code, text) = put("");
    assert!(
        code == 1 && text.contains("set its `kind` to `worker`"),
        "{code} {text}"
    );
    assert_eq!(kind(), "service");

    assert_eq!(maelctl(&daemon, &["comp", "rm", "mails", "--yes"]).0, 0);
    let (code, text) = put("--kind worker");
    assert_eq!(code, 0, "{text}");

    let (code, text) = put("");
    assert!(code != 0 && text.contains("has no `kind`"), "{code} {text}");
    assert_eq!(kind(), "worker");
}

#[test]
fn a_start_ends_when_its_service_becomes_a_worker() {
    let daemon = Daemon::start("process");
    let file = daemon.dir.join("begins");
    let service = json!({"command": ["sh", "-c", script(&file)], "min": 1});
    daemon.put("components", "mails", &service);
    daemon.until("it runs", || begins(&file) == 1);

    assert_eq!(
        maelctl(&daemon, &["comp", "set", "mails", "--kind", "worker"]).0,
        0
    );
    daemon.until("it is ready", || daemon.states() == ["ready"]);
    assert_eq!(begins(&file), 1);
}

#[test]
fn a_server_that_opens_no_port_is_no_worker() {
    let daemon = Daemon::start("process");
    let file = daemon.dir.join("begins");
    let server = json!({"command": ["sh", "-c", script(&file)], "start_timeout": "1s"});
    daemon.deploy("web", &server);
    assert_eq!(daemon.get("web.localhost"), 503);
    let web = daemon.get_json("/v1/components/web");
    assert_eq!(web["definition"]["kind"], "service");
}

#[test]
fn worker_processes_finish_in_flight_work() {
    let daemon = Daemon::start("process");
    let started_at = daemon.dir.join("begun");
    let done = daemon.dir.join("done");
    let task = format!(
        "echo > {}; sleep 2; echo > {}",
        started_at.display(),
        done.display()
    );
    let script = format!("trap 'wait; exit' TERM; ({task}) & wait; sleep 100");
    let worker = json!({"kind": "worker", "command": ["sh", "-c", script]});
    daemon.put("components", "mails", &worker);
    daemon.until("a task has begun", || started_at.exists());
    assert_eq!(maelctl(&daemon, &["scale", "mails", "0"]).0, 0);
    daemon.until("none runs", || daemon.instances().is_empty());
    assert!(done.exists(), "the task was cut off");
}
