//! Alerts on real nodes, with receivers in the test.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, dir, index_of};
use crate::support::daemon::Daemon;
use crate::support::full_disk::ClusterDisks;
use crate::support::maelctl::{code_and_text, expect};
use crate::support::webhook::{alerts, receiver};

/// Runs `maelctl alert`, expects this exit code, and returns what it has printed.
fn alert(node: &Daemon, line: &str, code: i32) -> String {
    let text = expect(code, node, &format!("alert {line}"));
    assert!(!text.contains("hush"), "{line} shows the URL: {text}");
    text
}

fn view(node: &Daemon, name: &str) -> Value {
    node.find("/v1/alerts", name)
}

#[test]
fn sender_failure_and_recovery_are_each_notified_once() {
    let mut cluster = Cluster::start("alerts", 3);
    let (url, requests) = receiver(200);
    let hanging = TcpListener::bind("127.0.0.1:0").expect("a port");
    let hanging_url = format!("http://{}", hanging.local_addr().expect("an address"));
    for (name, url) in [("hangs", hanging_url), ("team", url)] {
        alert(
            &cluster.nodes[0],
            &format!("put {name} {url} --on node --group-wait 1s --quiet 1s"),
            0,
        );
    }
    cluster.until("all have the alerts and agree on the leader", || {
        let leader = view(&cluster.nodes[0], "team")["node"].clone();
        let has =
            |node: &Daemon| view(node, "team")["node"] == leader && !view(node, "hangs").is_null();
        cluster.nodes.iter().all(has)
    });
    let owner = view(&cluster.nodes[0], "team")["node"].clone();
    let index = index_of(&owner);
    let heard = || {
        let requests = requests.lock().expect("a lock");
        let alerts = requests
            .iter()
            .filter_map(|(_, body)| body["alerts"].as_array())
            .flatten();
        let alerts = alerts.filter(|alert| alert["labels"]["subject"] == owner);
        alerts
            .map(|alert| alert["status"].clone())
            .collect::<Vec<_>>()
    };

    let killed = cluster.kill_9(index);
    cluster.until("both others know that it was told", || {
        let is_told = |view: Value| view["pending"] == 0 && view["open"][0].is_string();
        !heard().is_empty() && cluster.nodes.iter().all(|node| is_told(view(node, "team")))
    });
    cluster.start_again(index, killed);
    cluster.until("it is over", || {
        heard().last().is_some_and(|last| *last == "resolved")
    });

    let mut heard = heard();
    // Count node-down events: under load, a false failure detection can make two nodes send the
    // same alert.
    let deaths = cluster
        .nodes
        .iter()
        .map(|node| node.log().matches("node is down").count());
    if deaths.sum::<usize>() > 2 {
        heard.dedup();
    }
    assert_eq!(heard[..2], ["firing", "resolved"], "{}", cluster.logs());
    cluster.until("the list shows the receiver that hangs", || {
        view(&cluster.nodes[0], "hangs")["error"] == "request timed out after 10s"
    });
}

#[test]
fn a_programs_output_is_shown_to_operators_but_sent_to_no_receiver() {
    let node = Daemon::start("process");
    let (url, requests) = receiver(200);
    alert(&node, &format!("put {url} --group-wait 1s"), 0);

    // The shell joins the password, so that it is in no definition.
    let script = "echo \"password hunter$((1 + 1))\" >&2; exit 1";
    let crashing = json!({"command": ["/bin/sh", "-c", script], "min": 1});
    node.put("components", "web", &crashing);
    node.until("the crash and its rollout are notified", || {
        let sent = alerts(&requests);
        let has = |kind: &str| sent.iter().any(|alert| alert["labels"]["kind"] == kind);
        has("crash") && has("rollback")
    });

    let sent = format!("{:?}", requests.lock().expect("a lock"));
    assert!(
        sent.contains("exited with code 1") && !sent.contains("hunter2"),
        "{sent}"
    );
    for line in [
        "status",
        "events -o wide",
        "comp show web",
        "comp ls -o json",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let (_, text) = code_and_text(&node, &words);
        assert!(text.contains("hunter2"), "{line}: {text}");
    }
}

#[test]
fn mail_and_heartbeats_are_sent_and_urls_stay_secret() {
    let programs = tempfile::tempdir().expect("a folder");
    let sendmail = programs.path().join("sendmail");
    std::fs::write(&sendmail, "#!/bin/sh\n{ echo \"$@\"; cat; } > \"$0.out\"\n").expect("written");
    std::fs::set_permissions(&sendmail, std::fs::Permissions::from_mode(0o755)).expect("a program");
    let path = format!("{}:/usr/bin:/bin", programs.path().display());
    let node = Daemon::start_changed(dir("alert-mail"), "process", |command| {
        _ = command.env("PATH", path)
    });
    let (beat, beats) = receiver(200);
    let (gone, _) = receiver(404);

    alert(
        &node,
        &format!("put {beat} --format heartbeat --on crash --group-wait 1s"),
        0,
    );
    assert!(alert(&node, "put mailto:hush@example.com", 0).contains("alert mail created"));
    assert!(alert(&node, "put mailto:hush@example.com", 0).contains("alert mail unchanged"));
    alert(&node, "put mailto:other@example.com", 6);
    alert(&node, &format!("put {gone} team"), 2);
    assert!(alert(&node, &format!("put {gone} --quiet 2h"), 1).contains("between 1s and 1h"));
    alert(&node, &format!("put {gone}"), 0);

    assert!(alert(&node, "test webhook", 1).contains("404 Not Found"));
    alert(&node, "test mail", 0);
    let mail = std::fs::read_to_string(sendmail.with_extension("out")).expect("a mail");
    let head = "-t -i\nTo: hush@example.com\nSubject: [Maelstrom] ";
    assert!(mail.starts_with(head), "{mail}");
    node.until("the heartbeat is listed", || {
        view(&node, "heartbeat")["delivered_at"].is_string()
    });
    assert_eq!(beats.lock().expect("a lock")[0].0, "GET /hush HTTP/1.1");

    alert(&node, "ls -o json", 0);
    for file in std::fs::read_dir(&node.dir).expect("a folder").flatten() {
        let bytes = std::fs::read(file.path()).unwrap_or_default();
        let has = |url: &str| memchr::memmem::find(&bytes, url.as_bytes()).is_some();
        assert!(!has("/hush") && !has("hush@example"), "{file:?} has a URL");
    }
    alert(&node, "rm --yes mail webhook", 0);
    assert_eq!(alert(&node, "ls -o name", 0), "heartbeat\n");
}

#[test]
#[ignore = "requires root"]
fn an_alert_fails_over_when_the_disk_of_its_leader_is_full() {
    let disks = ClusterDisks::mount("alerts-full", 2);
    let cluster = Cluster::start("alerts-full", 2);
    let (url, requests) = receiver(200);
    alert(
        &cluster.nodes[0],
        &format!("put team {url} --on disk --group-wait 1s"),
        0,
    );
    let leader = |index: usize| view(&cluster.nodes[index], "team")["node"].clone();
    cluster.until("both agree on the leader", || leader(0) == leader(1));
    let full = index_of(&leader(0));

    disks.fill(&cluster, full);

    cluster.until("the other node has recorded the delivery", || {
        let view = view(&cluster.nodes[1 - full], "team");
        index_of(&view["node"]) != full && view["delivered_at"].is_string()
    });
    assert!(!requests.lock().expect("a lock").is_empty());
}

#[test]
fn node_show_has_the_last_error_of_a_controller() {
    let node = Daemon::start("process");
    let (url, _) = receiver(404);
    alert(
        &node,
        &format!("put beat {url} --format heartbeat --on crash --group-wait 1s"),
        0,
    );
    let own = || node.get_json("/v1/nodes")["items"][0].clone();

    node.until("the error is reported", || {
        own()["controller_errors"]["alerts"]["key"] == "beat"
    });

    let (_, text) = code_and_text(
        &node,
        &["node", "show", own()["id"].as_str().expect("an ID")],
    );
    assert!(
        text.contains("alerts beat at ") && text.contains("404 Not Found"),
        "{text}"
    );
    node.until("the error is logged", || {
        node.log().contains("reconciliation failed")
    });
}
