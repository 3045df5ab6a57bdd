//! What an API token can read and run, and for how long.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::maelctl::expect;
use crate::support::sample::testapp;
use crate::support::tokens::{call, token, with_token};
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
    let mut head = String::new();
    let mut byte = [0];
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
fn view_role_reads_no_values_of_variables_settings_or_scheduled_requests() {
    let node = Daemon::start("process");
    let job = json!({"kind": "job", "command": ["true"], "env": {"URL": "hunter2"}});
    let cron = json!({"schedule": "0 0 29 2 *", "headers": {"authorization": "hunter2"}, "body": "hunter2"});
    let project = json!({
        "components": {"bank": {"service": "bank", "definition": job}},
        "sources": {"bank": {"component": "bank", "cron": cron}},
    });
    node.put("projects", "bank", &project);
    for line in [
        "project show bank --wait",
        "comp set bank --env URL=hunter22",
        "comp put container --image app:1 --pull never --env URL=hunter2",
        "cfg put bank=hunter2",
        "cfg put OWN=hunter2 --component bank",
    ] {
        expect(0, &node, line);
    }
    let [view, deploy] = ["view", "deploy"].map(|role| token(&node, role, role, &[]));
    let scoped = token(&node, "scoped", "view", &["bank"]);

    for token in [&view, &scoped] {
        assert_eq!(endpoints_revealing(&node, token, "hunter2"), [""; 0]);
    }
    let revealing = endpoints_revealing(&node, &deploy, "hunter2");
    for path in [
        "cfg",
        "cfg/bank",
        "components/bank",
        "projects/bank/spec",
        "sources",
    ] {
        assert!(revealing.iter().any(|found| found == path), "{path}");
    }
    let schemas = |token: &str| call(&node, token, "GET openapi.json", &Value::Null);
    assert!(schemas(&view) == schemas(&deploy));
}

const EXEC: &str = r#"{"command": ["id"]}"#;

fn read_rest(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn exec_and_invoke_are_authorized_after_the_body_arrives() {
    let node = Daemon::start("process");
    let token = token(&node, "ci", "deploy", &["shop"]);
    let upgrade = "Connection: close, upgrade\r\nUpgrade: maelstrom-exec";
    let exec = with_token(&token, "POST", "exec/shop", EXEC).replace("Connection: close", upgrade);
    let invoke = with_token(&token, "POST", "invoke/shop", EXEC);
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
    node.put("components", "shop", &privileged);

    for mut stream in pending {
        stream.write_all(EXEC.as_bytes()).expect("it is sent");
        assert_has(&read_rest(stream), &["may not", "the daemon's user"]);
    }
}

#[test]
#[ignore = "requires Docker"]
fn deploy_token_runs_an_unprivileged_component() {
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let job = json!({
        "kind": "job", "image": image.name, "pull": "never", "user": "65534",
        "entrypoint": ["/bin/sh", "-c", "id"],
    });
    node.put("components", "shop", &job);
    let token = token(&node, "ci", "deploy", &["shop"]);
    for line in ["run shop", "run --entrypoint /bin/sh shop -- -c id"] {
        assert_has(
            &expect(0, &node, &format!("--token {token} {line}")),
            &["uid=65534"],
        );
    }
}
