//! Operator overrides on a real daemon: `maelctl stop`, `start`, `scale 0` and `comp rm`.

use std::time::Duration;

use serde_json::json;

use crate::support::daemon::{Daemon, consistently};
use crate::support::line_count;
use crate::support::maelctl::code_and_text as maelctl;
use crate::support::sample::testapp;

/// The table of runs with which `es show` ends. The lines above it can name the same states.
fn run_history(daemon: &Daemon, schedule: &str) -> String {
    let (_, text) = maelctl(daemon, &["es", "show", schedule]);
    let (_, runs) = text.split_once("\n\nRUN ").unwrap_or_default();
    runs.to_owned()
}

#[test]
fn stopped_component_stays_stopped_across_deploy_and_restart() {
    let daemon = Daemon::start("process");
    let ran = daemon.dir.join("ran");
    let hello = json!({
        "command": [env!("CARGO_BIN_EXE_maelstromd"), "hello"], "instances": {"min": 1},
    });
    let job =
        json!({"kind": "job", "command": ["sh", "-c", format!("echo x >> {}", ran.display())]});
    daemon.put("components", "web", &hello);
    daemon.put("components", "tick", &job);
    daemon.route("web", "web.localhost");
    let cron = json!({"component": "tick", "cron": {"schedule": "* * * * * *"}});
    daemon.put("sources", "tick", &cron);
    daemon.until("both work", || {
        daemon.get("web.localhost") == 200 && line_count(&ran) > 0
    });

    let (code, text) = maelctl(&daemon, &["stop", "web", "tick"]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(daemon.instances(), Vec::<serde_json::Value>::new());
    let count = line_count(&ran);
    let (status, answer) = daemon.ask("web.localhost", "/");
    assert!(
        status == 503 && answer.contains("`maelctl start web`"),
        "{status} {answer}"
    );
    let (code, text) = maelctl(&daemon, &["comp", "set", "web", "--env", "A=1", "--wait"]);
    assert!(
        code == 0 && text.contains("remains stopped"),
        "{code} {text}"
    );
    let (code, text) = maelctl(&daemon, &["project", "show", "web"]);
    assert!(code == 0 && text.contains("stopped"), "{code} {text}");
    let (code, text) = maelctl(&daemon, &["run", "tick"]);
    assert!(code != 0 && text.contains("is stopped"), "{code} {text}");

    let daemon = Daemon::start_in(daemon.kill_9(), "process", &[]);
    consistently(Duration::from_secs(2), "both stay stopped", || {
        daemon.get("web.localhost") == 503 && line_count(&ran) == count
    });
    let (_, text) = maelctl(&daemon, &["comp", "ls"]);
    assert_eq!(text.matches("stopped").count(), 2, "{text}");

    let (code, text) = maelctl(&daemon, &["start", "web", "tick"]);
    assert_eq!(code, 0, "{text}");
    daemon.until("both work again", || {
        daemon.get("web.localhost") == 200 && line_count(&ran) > count
    });
}

#[test]
fn stopped_job_is_not_retried_and_old_revision_job_ends_with_its_component() {
    let daemon = Daemon::start("process");
    let start_log = daemon.dir.join("begun");
    let ended = daemon.dir.join("ended");
    let script = format!(
        "trap 'echo x >> {}; exit 1' TERM; echo x >> {}; sleep 60 & wait",
        ended.display(),
        start_log.display()
    );
    let job = |version: &str| {
        let document = json!({
            "kind": "job", "command": ["sh", "-c", script], "env": {"VERSION": version},
        });
        daemon.put("components", "nightly", &document);
    };
    job("1");
    let cron = json!({"schedule": "0 2 1 1 *", "retries": 3});
    let source = json!({"component": "nightly", "cron": cron});
    daemon.put("sources", "nightly", &source);
    assert_eq!(maelctl(&daemon, &["es", "run", "nightly"]).0, 0);
    daemon.until("it runs", || line_count(&start_log) == 1);
    let (_, id) = maelctl(&daemon, &["ps", "-o", "name"]);
    let (code, text) = maelctl(&daemon, &["stop", id.trim()]);
    assert_eq!((code, line_count(&ended)), (0, 1), "{text}");
    daemon.until("the history says so", || {
        run_history(&daemon, "nightly").contains("stopped")
    });
    // Watch for two seconds, because an unwanted retry would start after one second.
    consistently(Duration::from_secs(2), "no retry", || {
        line_count(&start_log) == 1
    });

    assert_eq!(maelctl(&daemon, &["es", "run", "nightly"]).0, 0);
    daemon.until("it runs again", || line_count(&start_log) == 2);
    job("2");
    assert_eq!(maelctl(&daemon, &["comp", "rm", "nightly"]).0, 0);
    daemon.until("it was asked to end", || line_count(&ended) == 2);
}

#[test]
fn job_stopped_after_daemon_restart_is_not_retried() {
    let daemon = Daemon::start("process");
    let start_log = daemon.dir.join("begun");
    let script = format!("echo x >> {}; sleep 60", start_log.display());
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    daemon.put("components", "nightly", &job);
    let source = json!({"component": "nightly", "cron": {"schedule": "0 2 1 1 *", "retries": 3}});
    daemon.put("sources", "nightly", &source);
    assert_eq!(maelctl(&daemon, &["es", "run", "nightly"]).0, 0);
    daemon.until("it runs", || line_count(&start_log) == 1);

    let daemon = Daemon::start_in(daemon.kill_9(), "process", &[]);
    daemon.until("the new process waits for its result", || {
        daemon.log().contains("waiting for its result")
    });
    let (_, id) = maelctl(&daemon, &["ps", "-o", "name"]);
    let (code, text) = maelctl(&daemon, &["stop", id.trim()]);
    assert_eq!(code, 0, "{text}");
    daemon.until("the history says so", || {
        run_history(&daemon, "nightly").contains("stopped")
    });
    // Watch for two seconds, because an unwanted retry would start after one second.
    consistently(Duration::from_secs(2), "no retry", || {
        line_count(&start_log) == 1
    });
}

#[test]
fn the_scheduled_run_of_a_service_ends_with_its_instance_and_is_not_repeated() {
    let daemon = Daemon::start("process");
    let app = testapp().display().to_string();
    let slow = json!({"command": [app], "request_timeout": "2s"});
    daemon.put("components", "web", &slow);
    let cron = json!({"schedule": "0 0 1 1 *", "path": "/sleep?ms=600000", "timeout": "10m"});
    let source = json!({"component": "web", "cron": cron});
    daemon.put("sources", "report", &source);
    let (code, text) = maelctl(&daemon, &["es", "run", "report"]);
    assert_eq!(code, 0, "{text}");
    let busy = || {
        daemon
            .instances()
            .into_iter()
            .find(|instance| instance["in_flight"] == 1)
    };
    daemon.until("the run is under way", || busy().is_some());
    let instance = busy().expect("an instance");
    let (code, text) = maelctl(&daemon, &["stop", instance["id"].as_str().expect("an ID")]);
    assert_eq!(code, 0, "{text}");
    let history = || run_history(&daemon, "report");
    daemon.until("the run has ended", || !history().contains("running"));
    assert!(history().contains("stopped"), "{}", history());
}
