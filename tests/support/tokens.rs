//! Calls of the admin API with a bearer token.

use std::net::TcpStream;

use serde_json::{Value, json};

use super::daemon::{Daemon, exchange, request};

pub fn token(node: &Daemon, name: &str, role: &str, only: &[&str]) -> String {
    let spec = json!({"role": role, "only": only, "valid_ms": 3_600_000}).to_string();
    let (_, view) = node.api("POST", &format!("/v1/tokens/{name}"), &spec);
    let view: Value = serde_json::from_str(&view).expect("JSON");
    view["token"].as_str().expect("a token").to_owned()
}

/// Builds a raw admin API request that carries a bearer token.
pub fn with_token(token: &str, method: &str, path: &str, body: &str) -> String {
    let header = format!("\r\nAuthorization: Bearer {token}\r\n");
    request(method, &format!("/v1/{path}"), body).replacen("\r\n", &header, 1)
}

pub fn call(node: &Daemon, token: &str, line: &str, body: &Value) -> (u16, String) {
    let (method, path) = line.split_once(' ').expect("two words");
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    exchange(
        TcpStream::connect(node.api).expect("it accepts"),
        &with_token(token, method, path, &body),
    )
}
