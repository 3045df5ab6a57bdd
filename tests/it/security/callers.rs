//! What an API token can read and run, and for how long.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::access::{call, token, with_token};
use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::maelctl::expect;
use crate::support::sample::testapp;
use crate::support::workstation::assert_has;

#[test]
fn token_expires_no_later_than_its_parent() {
    let node = Daemon::start("process");
    let parent = token(&node, "parent", "admin", &[]);
    let spec = json!({"role": "admin", "valid_ms": 86_400_000});
    assert_eq!(call(&node, &parent, "POST tokens/child", &spec).0, 200);
    let tokens: Value = node.get_json("/v1/tokens");
    assert_eq!(
        tokens["items"][0]["expires_at"],
        tokens["items"][1]["expires_at"]
    );
}

fn send(node: &Daemon, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.api).expect("it accepts");
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("a timeout");
    stream.write_all(request.as_bytes()).expect("it is sent");
    stream
}

/// Reads a response head and returns its status.
fn status(stream: &mut TcpStream) -> u16 {
    let (mut head, mut byte) = (String::new(), [0]);
    while !head.ends_with("\r\n\r\n") {
        stream.read_exact(&mut byte).expect("a response head");
        head.push(byte[0].into());
    }
    head[9..12].parse().expect("a status")
}

#[test]
fn streams_are_limited_per_token_with_a_reserve_for_local_admins() {
    let node = Daemon::start("process");
    let mut open = Vec::new();
    for (name, allowed) in [("a", 16), ("b", 16), ("c", 16), ("d", 0)] {
        let token = token(&node, name, "view", &[]);
        let follow = with_token(&token, "GET", "events?follow=true", "");
        for _ in 0..allowed {
            let mut stream = send(&node, &follow);
            assert_eq!(status(&mut stream), 200);
            open.push(stream);
        }
        assert_eq!(status(&mut send(&node, &follow)), 503);
    }
    assert_eq!(node.api("GET", "/v1/events", "").0, 200);
}

/// Reads every endpoint of the OpenAPI document, and returns those that reveal `secret`.
fn endpoints_revealing(node: &Daemon, token: &str, secret: &str) -> Vec<String> {
    let document = node.get_json("/v1/openapi.json");
    let paths = document["paths"].as_object().expect("paths").iter();
    paths
        // `live` is an endless stream of `overview`.
        .filter(|(path, item)| item.get("get").is_some() && *path != "/v1/live")
        .map(|(path, _)| path[4..].replace("{name}", "bank"))
        .filter(|path| {
            let (status, body) = call(node, token, &format!("GET {path}"), &Value::Null);
            assert_ne!(status, 500, "{path}: {body}");
            body.contains(secret)
        })
        .collect()
}

#[test]
fn no_endpoint_reveals_program_output_outside_the_scope() {
    let node = Daemon::start("process");
    let failing = json!({"command": ["sh", "-c", "echo hunter$((1+1)); exit 1"], "min": 1});
    let project = json!({"components": {"bank": {"service": "bank", "definition": failing}}});
    let (status, body) = node.api("PUT", "/v1/projects/bank", &project.to_string());
    assert!(status < 300, "{body}");
    let [bank, shop] = ["bank", "shop"].map(|name| token(&node, name, "view", &[name]));
    let get = |token: &str, line: &str| call(&node, token, line, &Value::Null).1;
    node.until("the owner sees the output", || {
        get(&bank, "GET events").contains("hunter2")
    });

    assert_eq!(endpoints_revealing(&node, &shop, "hunter2"), [""; 0]);
    assert!(get(&bank, "GET projects").contains("bank"));
    assert!(!get(&shop, "GET projects").contains("bank"));
    assert!(get(&shop, "GET history?component=bank").contains("may not"));
}

#[test]
fn view_role_cannot_read_headers_or_bodies_of_schedules() {
    let node = Daemon::start("process");
    node.put("components", "bank", r#"{"command": "true"}"#);
    let cron = json!({"schedule": "0 0 29 2 *", "headers": {"authorization": "hunter2"}, "body": "hunter2"});
    let source = json!({"component": "bank", "cron": cron});
    node.put("sources", "bank", &source.to_string());
    let [view, deploy] = ["view", "deploy"].map(|role| token(&node, role, role, &[]));

    assert_eq!(endpoints_revealing(&node, &view, "hunter2"), [""; 0]);
    assert!(endpoints_revealing(&node, &deploy, "hunter2").contains(&"sources".to_owned()));
}

const EXEC: &str = r#"{"command": ["id"]}"#;
const REVISION_DENIED: &str = "the instance runs a privileged revision";

/// Builds an exec, an invoke and a port-forward request for the component `shop`.
fn run_requests(node: &Daemon) -> [String; 3] {
    let token = token(node, "ci", "deploy", &["shop"]);
    let upgrade = |path: &str, body: &str, protocol: &str| {
        let headers = format!("Connection: close, upgrade\r\nUpgrade: {protocol}");
        with_token(&token, "POST", path, body).replace("Connection: close", &headers)
    };
    [
        upgrade("exec/shop", EXEC, "maelstrom-exec"),
        with_token(&token, "POST", "invoke/shop", EXEC),
        upgrade("components/shop/connect", "", "tcp"),
    ]
}

fn read_rest(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn exec_and_invoke_are_authorized_after_the_body_arrives() {
    let node = Daemon::start("process");
    let [exec, invoke, _] = run_requests(&node);
    let pending = [exec, invoke].map(|request| {
        let head = request.replace(EXEC, "");
        let mut stream = send(
            &node,
            &head.replacen("\r\n", "\r\nExpect: 100-continue\r\n", 1),
        );
        assert_eq!(status(&mut stream), 100);
        stream
    });
    let privileged = json!({"command": [testapp()]});
    node.put("components", "shop", &privileged.to_string());

    for mut stream in pending {
        stream.write_all(EXEC.as_bytes()).expect("it is sent");
        assert_has(&read_rest(stream), &["may not", "the daemon's user"]);
    }
}

fn privileged(image: &TestImage) -> Value {
    json!({
        "kind": "service", "image": image.name, "pull": "never", "stop": {"grace": "0s"},
        "env": {"BIND": "0.0.0.0"}, "cap_add": ["NET_ADMIN"],
    })
}

/// An unprivileged service that never opens its port.
fn never_ready(image: &TestImage) -> Value {
    json!({
        "kind": "service", "image": image.name, "pull": "never", "stop": {"grace": "0s"},
        "entrypoint": ["/bin/sh", "-c", "sleep 1000"],
    })
}

#[test]
#[ignore = "requires Docker"]
fn queued_requests_do_not_reach_a_later_privileged_revision() {
    let (image, node) = (TestImage::get(), Daemon::start("docker"));
    node.put("components", "shop", &never_ready(&image).to_string());
    let mut queued = 0;
    let pending = run_requests(&node).map(|request| {
        let stream = send(&node, &request);
        queued += 1;
        node.until("the request is queued", || {
            node.get_json("/v1/components/shop")["waiting"] == queued
        });
        stream
    });
    node.put("components", "shop", &privileged(&image).to_string());

    for stream in pending {
        assert_has(&read_rest(stream), &[REVISION_DENIED]);
    }
}

#[test]
#[ignore = "requires Docker"]
fn requests_do_not_reach_an_earlier_privileged_revision_on_another_node() {
    let image = TestImage::get();
    let cluster = Cluster::start_of("earlier-revision", 2, "docker");
    let (entry, host) = (&cluster.nodes[0], &cluster.nodes[1]);
    let [_, invoke, connect] = run_requests(entry);
    let define = |mut definition: Value| {
        (definition["min"], definition["constraints"]) = (json!(1), json!(["node=n1"]));
        entry.put("components", "shop", &definition.to_string());
    };
    define(privileged(&image));
    cluster.until("it is ready", || host.states() == ["ready"]);
    // The new revision never becomes ready, so the old instance keeps serving.
    define(never_ready(&image));

    assert_eq!(entry.api("POST", "/v1/invoke/shop", "").0, 200);
    for request in [invoke, connect] {
        assert_has(&read_rest(send(entry, &request)), &[REVISION_DENIED]);
    }
}

#[test]
#[ignore = "requires Docker"]
fn deploy_token_runs_an_unprivileged_component() {
    let (image, node) = (TestImage::get(), Daemon::start("docker"));
    let job = json!({
        "kind": "job", "image": image.name, "pull": "never", "user": "65534",
        "entrypoint": ["/bin/sh", "-c", "id"],
    });
    node.put("components", "shop", &job.to_string());
    let token = token(&node, "ci", "deploy", &["shop"]);
    for line in ["run shop", "exec --new shop -- /bin/sh -c id"] {
        assert_has(
            &expect(0, &node, &format!("--token {token} {line}")),
            &["uid=65534"],
        );
    }
}

#[test]
#[ignore = "requires Docker"]
fn pending_cron_run_does_not_reach_a_later_privileged_revision() {
    let (image, node) = (TestImage::get(), Daemon::start("docker"));
    node.put("components", "shop", &never_ready(&image).to_string());
    let source = json!({"component": "shop", "cron": {"schedule": "0 0 29 2 *", "retries": 1}});
    node.put("sources", "shop", &source.to_string());
    let token = token(&node, "ci", "deploy", &["shop"]);
    let (status, body) = call(&node, &token, "POST sources/shop/run", &Value::Null);
    assert_eq!(status, 200, "{body}");
    node.put("components", "shop", &privileged(&image).to_string());

    node.until("the run and its retry are denied", || {
        let runs = node.api("GET", "/v1/sources/shop/runs", "").1;
        runs.matches(REVISION_DENIED).count() == 2
    });
}
