//! The sample components. A definition takes the fields to add or replace.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::daemon::{http_request, try_send};
use super::engine::IMAGE;
use super::sample::testapp;

/// Adds the fields of `more` to an object, replacing those of the same name.
pub fn merged(mut base: Value, more: &Value) -> Value {
    for (field, value) in more.as_object().into_iter().flatten() {
        base[field] = value.clone();
    }
    base
}

/// The sample component, as a program.
pub fn testapp_with(more: &Value) -> Value {
    merged(json!({"command": [testapp()]}), more)
}

/// The daemon's own sample component.
pub fn hello_with(more: &Value) -> Value {
    let command = [env!("CARGO_BIN_EXE_maelstromd"), "hello"];
    merged(json!({"command": command}), more)
}

/// The sample component with one instance, from the image that all Docker hosts have.
pub fn container_with(more: &Value) -> Value {
    let base = json!({
        "image": IMAGE, "pull": "never", "env": {"BIND": "0.0.0.0"}, "min": 1, "memory": "16MiB",
        "stop": {"grace": "1s"},
    });
    merged(base, more)
}

/// Sends a GET to the component at `NAME.localhost`. The status is 0 if the connection broke.
pub fn send_request(address: SocketAddr, name: &str, path: &str) -> (u16, String) {
    let request = http_request(&format!("GET {path}"), &format!("{name}.localhost"), "");
    try_send(address, &request)
}

/// The mounts with which a container of the sample image can run the host's programs.
pub fn host_programs() -> Vec<String> {
    let paths = [
        "/usr",
        "/bin",
        "/lib",
        "/lib64",
        "/etc/passwd",
        "/etc/group",
    ]
    .into_iter();
    let paths = paths.filter(|path| std::path::Path::new(path).exists());
    paths.map(|path| format!("{path}:{path}:ro")).collect()
}
