//! What an API token can read and run, and for how long.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::access::{call, token, with_token};
use crate::support::daemon::Daemon;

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
