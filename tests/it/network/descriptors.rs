//! Clients cannot exhaust the daemon's file descriptors.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;

use serde_json::json;

use crate::support::cluster::dir;
use crate::support::daemon::{Daemon, TEST_TIMEOUT, exchange, free_port, request};
use crate::support::sample::testapp;

fn connect(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let connect = |_| TcpStream::connect_timeout(&address, TEST_TIMEOUT).expect("a connection");
    (0..count).map(connect).collect()
}

#[test]
fn admin_api_responds_while_clients_hold_more_connections_than_the_file_limit() {
    let dir = dir("descriptors");
    let daemon = Daemon::start_changed(dir.clone(), "process", |command| {
        let mut limited = Command::new("sh");
        limited.args(["-c", r#"ulimit -n 256 && exec "$0" "$@""#]);
        limited.arg(command.get_program()).args(command.get_args());
        limited.envs(
            command
                .get_envs()
                .filter_map(|(key, value)| Some((key, value?))),
        );
        limited.stderr(File::create(dir.join("daemon.log")).expect("a log file"));
        *command = limited;
    });
    let port = free_port();
    for (kind, name, document) in [
        ("components", "web", json!({"command": [testapp()]})),
        (
            "sources",
            "web",
            json!({"component": "web", "http": {"host": "web.localhost"}}),
        ),
        (
            "sources",
            "raw",
            json!({"component": "web", "tcp": {"listen": port}}),
        ),
    ] {
        daemon.put(kind, name, &document.to_string());
    }
    let _idle = connect(daemon.http, 300);
    assert_eq!(daemon.get("web.localhost"), 200, "idle ones are evicted");

    // Raw TCP connections cannot be evicted.
    let raw = SocketAddr::from(([127, 0, 0, 1], port));
    daemon.until("the port is open", || TcpStream::connect(raw).is_ok());
    let held = connect(raw, 160);
    daemon.until("connections are rejected", || {
        daemon.log().contains("too many open files")
    });
    let socket = UnixStream::connect(daemon.dir.join("maelstrom.sock")).expect("a connection");
    assert_eq!(exchange(socket, &request("GET", "/v1/version", "")).0, 200);
    daemon.put("components", "other", &json!({"command": [testapp()]}));
    drop(held);
}
