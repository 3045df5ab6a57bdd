//! The embedded queue: asynchronous routes and invocations, dead letters, limits and node loss.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, count};
use crate::support::daemon::{Daemon, http_post, try_send};
use crate::support::maelctl::expect;
use crate::support::sample::{testapp, testfunction};
use crate::support::tokens::{call, token};
use crate::support::workstation::{Workstation, assert_has};

/// Creates the component `app` with an asynchronous route.
fn deploy(node: &Daemon, component: &Value, flags: &str) {
    node.put("components", "app", &component);
    expect(
        0,
        node,
        &format!("es put app -c app --http-host app.test --async {flags}"),
    );
}

/// The status is 0 if the node is gone.
fn post(address: SocketAddr, path: &str, headers: &str, body: &str) -> (u16, String) {
    try_send(address, &http_post(path, "app.test", headers, body))
}

fn id((status, body): (u16, String)) -> String {
    assert_eq!(status, 202, "{body}");
    let body: Value = serde_json::from_str(&body).expect("JSON");
    body["id"].as_str().expect("an ID").to_owned()
}

fn queue(node: &Daemon) -> Value {
    node.get_json("/v1/queues")["items"][0].clone()
}

fn until_empty(node: &Daemon) {
    node.until("the queue is empty", || {
        let queue = queue(node);
        ["messages", "in_flight", "delayed", "dlq_messages"]
            .iter()
            .all(|field| queue[*field] == 0)
    });
}

#[test]
fn queued_requests_survive_a_crash_and_keep_their_credentials_private() {
    let node = Daemon::start("process");
    expect(0, &node, "cfg put --secret TOKENS=hunter2");
    deploy(
        &node,
        &json!({"command": [testapp()]}),
        "--http-path /in --strip-prefix --bearer-auth TOKENS",
    );
    expect(0, &node, "stop app");
    let log = node.dir.join("requests");
    let path = format!("/in/record?path={}&key=hunter2", log.display());
    assert_eq!(post(node.http, &path, "", "").0, 401);
    let headers = "Authorization: Bearer hunter2\r\nMaelstrom-Caller: forged\r\n";
    let id = id(post(node.http, &path, headers, "payload"));

    assert_eq!(queue(&node)["messages"], 1);
    assert_eq!(node.get_json("/v1/sources")["items"][1], Value::Null);
    let peeked = expect(0, &node, "queue peek app.async -o json");
    assert_has(&peeked, &[&id, "payload"]);
    assert!(!peeked.contains("hunter2"), "{peeked}");
    let viewer = token(&node, "viewer", "view", &[]);
    assert_eq!(
        call(&node, &viewer, "POST queues/app.async/peek", &Value::Null).0,
        403
    );
    let dir = node.kill_9();
    let store = std::fs::read(dir.join("registry.redb")).expect("the store");
    assert!(!String::from_utf8_lossy(&store).contains("hunter2"));

    let node = Daemon::start_in(dir, "process", &[]);
    expect(0, &node, "start app");
    until_empty(&node);
    let received = std::fs::read_to_string(log)
        .expect("a request")
        .to_lowercase();
    assert_has(
        &received,
        &[
            "post /record",
            "bearer hunter2",
            "x-forwarded-for: 127.",
            &format!("idempotency-key: {id}"),
        ],
    );
    assert!(!received.contains("forged"), "{received}");
}

#[test]
fn a_delayed_event_survives_a_crash_and_is_delivered_only_when_due() {
    let node = Daemon::start("process");
    let runs = node.dir.join("runs");
    let script = format!("cat >> {}", runs.display());
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    node.put("components", "app", &job);
    expect(0, &node, "invoke app --at 2090-01-01T00:00:00Z -d never");
    expect(0, &node, "invoke app --in 2s -d soon");

    let node = Daemon::start_in(node.kill_9(), "process", &[]);

    node.until("one event is left", || {
        let queue = queue(&node);
        queue["delayed"] == 1 && queue["messages"] == 0 && queue["in_flight"] == 0
    });
    assert_eq!(std::fs::read_to_string(runs).expect("runs"), "soon");
}

#[test]
fn failed_events_are_retried_and_can_be_redriven_or_purged() {
    let node = Daemon::start("process");
    let script = format!(
        "cd {}; echo started; cat >> runs; test -e fixed",
        node.dir.display()
    );
    deploy(
        &node,
        &json!({"kind": "job", "command": ["sh", "-c", script]}),
        "--async-retries 0",
    );
    expect(0, &node, "invoke app --async --retries 1 -d a");
    node.until("it is a dead letter", || queue(&node)["dlq_messages"] == 1);
    id(post(node.http, "/", "TE: trailers\r\n", "b"));
    node.until("both are dead letters", || {
        queue(&node)["dlq_messages"] == 2
    });
    assert_has(
        &expect(0, &node, "queue peek app.async-dlq -o wide"),
        &["exited with code 1"],
    );
    assert_has(
        &expect(10, &node, "status"),
        &[
            "Queue app.async has dead letters",
            "queue redrive app.async",
        ],
    );

    std::fs::write(node.dir.join("fixed"), "").expect("written");
    expect(0, &node, "queue redrive app.async --max 1 --yes");
    expect(0, &node, "queue purge app.async --dlq --yes");

    until_empty(&node);
    assert_eq!(
        std::fs::read_to_string(node.dir.join("runs")).expect("runs"),
        "aaba"
    );
}

#[test]
fn a_function_gets_an_http_event_and_its_failure_goes_to_the_dead_letter_component() {
    let node = Daemon::start("process");
    // The first delivery of the record fails.
    let script = format!(
        "cd {}; mkdir tried && exit 1; cat > record",
        node.dir.display()
    );
    node.put(
        "components",
        "keeper",
        &json!({"kind": "job", "command": ["sh", "-c", script]}),
    );
    deploy(
        &node,
        &json!({"kind": "function", "command": [testfunction()], "dead_letter": "keeper"}),
        "--async-retries 0",
    );

    let id = id(post(node.http, "/error", "", "payload"));

    until_empty(&node);
    let record = std::fs::read_to_string(node.dir.join("record")).expect("a record");
    assert_has(&record, &[&id, "payload", r#""approximateInvokeCount":1"#]);
}

#[test]
fn a_full_queue_rejects_only_its_own_events() {
    let node = Daemon::start("process");
    let component = json!({"command": [testapp()]});
    deploy(&node, &component, "");
    expect(0, &node, "stop app");
    assert_eq!(post(node.http, "/", "", &"x".repeat(255 << 10)).0, 413);
    let body = "x".repeat(254 << 10);
    for _ in 0..65 {
        id(post(node.http, "/", "", &body));
    }

    assert_eq!(post(node.http, "/", "", "").0, 429);
    assert_eq!(node.api("POST", "/v1/invoke/app?async=true", "").0, 429);
    assert_has(&expect(0, &node, "queue ls"), &["app.async is full"]);
    node.put("components", "other", &component);
    expect(0, &node, "invoke other --async");
}

/// Runs the `maelctl` commands that a refusal prints.
fn follow_hint(node: &Daemon, refusal: &str) {
    let quoted = refusal.split('`');
    for line in quoted.filter_map(|part| part.strip_prefix("maelctl ")) {
        let yes = if line.contains("purge") { " --yes" } else { "" };
        expect(0, node, &format!("{line}{yes}"));
    }
}

#[test]
fn a_component_is_removed_only_after_its_events_and_dead_letters() {
    let node = Daemon::start("process");
    deploy(
        &node,
        &json!({"kind": "job", "command": ["false"]}),
        "--async-retries 0",
    );
    id(post(node.http, "/", "", ""));
    node.until("it is a dead letter", || queue(&node)["dlq_messages"] == 1);
    expect(0, &node, "invoke app --at 2090-01-01T00:00:00Z");

    expect(0, &node, "es rm app --yes");
    let refusal = expect(6, &node, "comp rm app --yes");
    assert_has(&refusal, &["queued events: 1", "dead letters: 1"]);

    follow_hint(&node, &refusal);
    expect(0, &node, "comp rm app --yes");
}

#[test]
fn no_release_deletes_an_event() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let write = |names: &[&str]| {
        let job = json!({"command": ["true"], "x-maelstrom": {"kind": "job"}});
        let services: BTreeMap<_, _> = names.iter().map(|name| (name, &job)).collect();
        let file = json!({"name": "shop", "services": services});
        laptop.write("compose.yaml", &file.to_string());
    };
    let run = |code, line: &str| laptop.expect(code, &node, line);
    write(&["base"]);
    run(0, "deploy");
    write(&["base", "mailer"]);
    run(0, "deploy");
    run(0, "invoke shop-mailer --at 2090-01-01T00:00:00Z");

    write(&["base", "renamed"]);
    for line in ["deploy --prune --yes", "project rm shop --yes"] {
        assert_has(&run(6, line), &["`maelctl queue purge shop-mailer.async`"]);
    }
    assert_eq!(queue(&node)["delayed"], 1);

    // A rollback goes ahead. The next service of that name gets the event only on request.
    run(0, "rollback shop --yes");
    assert_eq!(node.api("GET", "/v1/components/shop-mailer", "").0, 404);
    write(&["base", "mailer"]);
    run(0, "deploy");
    assert_eq!(queue(&node)["dlq_messages"], 1);
    run(0, "queue redrive shop-mailer.async --yes");
    node.until("it is delivered", || queue(&node).is_null());
    run(0, "project rm shop --yes");
}

#[test]
fn an_event_is_not_acknowledged_without_a_copy_while_a_peer_is_alive() {
    let cluster = Cluster::start("queue-copy", 2);
    let entry = &cluster.nodes[0];
    let peer = &cluster.nodes[1];
    deploy(entry, &json!({"command": [testapp()]}), "");
    expect(0, entry, "stop app");

    peer.signal("STOP");
    let (status, _) = post(entry.http, "/", "", "");
    let live = count(entry, "alive") + count(entry, "suspect");
    peer.signal("CONT");

    assert!(
        matches!((status, live), (202, 1) | (503, _)),
        "{status} with {live} live nodes"
    );
}

#[test]
fn acknowledged_events_are_handled_after_their_node_is_lost() {
    let mut cluster = Cluster::start("queue-loss", 3);
    // The instance runs on a survivor, because a killed daemon would leave it behind.
    let component =
        json!({"command": [testapp()], "constraints": ["node=n0"], "max": 1, "concurrency": 2});
    deploy(&cluster.nodes[0], &component, "");
    cluster.routed_everywhere("app");
    let log = cluster.nodes[0].dir.join("requests");
    let path = format!("/record?ms=20&path={}", log.display());
    let survivor = cluster.nodes[1].http;
    let victim = cluster.nodes[2].http;
    let acknowledged = parking_lot::Mutex::new(Vec::new());

    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| {
                for _ in 0..30 {
                    let mut responses = [victim, survivor]
                        .into_iter()
                        .map(|node| post(node, &path, "", ""));
                    let accepted = responses.find(|(status, _)| *status == 202).map(id);
                    acknowledged.lock().extend(accepted);
                }
            });
        }
        cluster.until("half are acknowledged", || acknowledged.lock().len() >= 150);
        std::fs::remove_dir_all(cluster.kill_9(2).0).expect("removed");
    });

    let mut missing = acknowledged.into_inner();
    cluster.until("every acknowledged event is handled", || {
        let handled = std::fs::read_to_string(&log).unwrap_or_default();
        missing.retain(|id| !handled.contains(id.as_str()));
        missing.is_empty()
    });
    cluster.nodes.iter().for_each(until_empty);
}
