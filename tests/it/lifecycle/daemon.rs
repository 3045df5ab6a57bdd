//! End-to-end tests of the daemon binary, with real sockets, processes and `kill -9`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::support::components::hello_with;
use crate::support::daemon::{Daemon, Ports, TEST_TIMEOUT, exchange, free_port};
use crate::support::maelctl::maelctl;

/// The daemon's own sample component.
fn hello() -> Value {
    json!([env!("CARGO_BIN_EXE_maelstromd"), "hello"])
}

fn put(daemon: &Daemon, name: &str, more: Value) {
    daemon.deploy(name, &hello_with(&more));
}

fn shell(script: &str) -> Value {
    json!({"command": ["sh", "-c", script]})
}

#[test]
fn a_thousand_simultaneous_cold_requests_start_one_instance_and_all_succeed() {
    let daemon = Daemon::start("process");
    put(
        &daemon,
        "api",
        json!({"concurrency": 1000, "instances": {"max": 1}}),
    );
    let mut streams: Vec<TcpStream> = (0..1000)
        .map(|_| TcpStream::connect(daemon.http).expect("accepted"))
        .collect();
    for stream in &mut streams {
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: api.localhost\r\nConnection: close\r\n\r\n")
            .expect("sent");
    }
    for stream in &mut streams {
        stream
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("a timeout");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("an answer");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    let (_, log) = daemon.api("GET", "/v1/logs/api?tail=100000", "");
    assert_eq!(log.matches("\"text\":\"starting").count(), 1, "{log}");
    assert_eq!(daemon.instances().len(), 1);
}

#[test]
fn acknowledged_writes_survive_kill_9_and_the_instance_is_adopted() {
    let daemon = Daemon::start("process");
    put(&daemon, "api", json!({}));
    for n in 0..20 {
        daemon.put("components", &format!("c{n}"), &json!({"command": hello()}));
    }
    let before = daemon.ask("api.localhost", "/");
    let handle = daemon.instances()[0]["handle"].clone();
    let dir = daemon.kill_9();
    let daemon = Daemon::start_in(dir, "process", &[]);
    for n in 0..20 {
        assert_eq!(
            daemon.api("GET", &format!("/v1/components/c{n}"), "").0,
            200
        );
    }
    assert_eq!(daemon.instances()[0]["handle"], handle);
    let after = daemon.ask("api.localhost", "/");
    assert_eq!((before.0, after.0), (200, 200));
    let process = |text: &str| {
        text.split("process ")
            .nth(1)
            .and_then(|rest| rest.split(')').next())
            .map(str::to_owned)
    };
    assert_eq!(process(&before.1), process(&after.1));
}

#[test]
fn an_unused_instance_freezes_wakes_for_a_request_and_stops() {
    let daemon = Daemon::start("process");
    put(
        &daemon,
        "api",
        json!({"idle": {"freeze": "200ms", "stop": "10s"}}),
    );
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    daemon.until("it freezes", || daemon.states() == ["frozen"]);
    let handle = daemon.instances()[0]["handle"].clone();
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    assert_eq!(
        daemon.instances()[0]["handle"],
        handle,
        "the same one answered"
    );
    daemon.until("it stops", || daemon.states().is_empty());
    assert_eq!(
        daemon.ask("api.localhost", "/").0,
        200,
        "and a new one starts"
    );
}

#[test]
fn removing_a_component_removes_its_sources_and_instances() {
    let daemon = Daemon::start("process");
    put(&daemon, "api", json!({}));
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    assert_eq!(daemon.api("DELETE", "/v1/components/api", "").0, 200);
    assert_eq!(daemon.ask("api.localhost", "/").0, 404);
    assert_eq!(daemon.api("GET", "/v1/sources/api", "").0, 404);
    daemon.until("its instance is gone", || daemon.instances().is_empty());
}

#[test]
fn an_identical_put_changes_nothing_and_a_stale_one_is_a_conflict() {
    let daemon = Daemon::start("process");
    let document = json!({"command": hello(), "idle": "300s"}).to_string();
    let put = |document: &str, head: &str| {
        let request = format!(
            "PUT /v1/components/api HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n{head}Connection: close\r\n\r\n{document}",
            document.len()
        );
        let (status, body) = exchange(TcpStream::connect(daemon.api).expect("accepted"), &request);
        (status, serde_json::from_str::<Value>(&body).expect("JSON"))
    };
    let (_, first) = put(&document, "");
    let (status, again) = put(&document.replace("300s", "5m"), "");
    assert_eq!(
        (status, &again["changed"], &again["version"]),
        (200, &json!("unchanged"), &first["version"])
    );
    let (status, _) = put(&document.replace("300s", "6m"), "");
    assert_eq!(status, 200);
    let version = first["version"].as_str().expect("a version");
    let (status, refused) = put(&document, &format!("If-Match: \"{version}\"\r\n"));
    assert_eq!(
        (status, &refused["code"]),
        (409, &json!("conflict")),
        "{refused}"
    );
}

#[test]
fn requests_for_a_component_that_cannot_start_fail_with_the_reason() {
    let daemon = Daemon::start("process");
    put(&daemon, "absent", json!({"command": ["no-such-program"]}));
    put(
        &daemon,
        "dies",
        shell("echo cannot find config.json >&2; exit 3"),
    );
    let mut silent = shell("sleep 100");
    silent["start_timeout"] = json!("500ms");
    silent["stop"] = json!({"grace": "100ms"});
    put(&daemon, "silent", silent);
    for (name, parts) in [
        ("absent", &["no-such-program", "PATH"][..]),
        // The component's output may be confidential, so clients do not get it.
        ("dies", &["code 3", "maelctl logs dies"][..]),
        ("silent", &["connection refused", "ready"][..]),
    ] {
        let (status, body) = daemon.ask(&format!("{name}.localhost"), "/");
        assert_eq!(status, 503, "{name}: {body}");
        for part in parts {
            assert!(body.contains(part), "{name}: {part:?} is not in {body}");
        }
        assert!(!body.contains("config.json"), "{body}");
    }
    daemon.until("nothing is left", || daemon.instances().is_empty());
}

#[test]
fn a_program_that_ignores_the_given_port_is_reported() {
    let daemon = Daemon::start("process");
    let port = free_port();
    let mut wrong = shell(&format!(
        "PORT={port} exec {} hello",
        env!("CARGO_BIN_EXE_maelstromd")
    ));
    // The timeout must be long enough for the process to bind its port, even on a busy machine.
    wrong["start_timeout"] = json!("10s");
    put(&daemon, "wrong", wrong);
    let (status, body) = daemon.ask("wrong.localhost", "/");
    assert_eq!(status, 503);
    assert!(
        body.contains(&format!("the process is listening on port {port}, not on"))
            && body.contains("--port"),
        "{body}"
    );
}

#[test]
#[ignore = "requires Python"]
fn health_checks_use_the_public_host_name() {
    let daemon = Daemon::start("process");
    // This server accepts only requests for its own host name, as Django and Rails do.
    let script = "import http.server, os\n\
        class H(http.server.BaseHTTPRequestHandler):\n\
        \x20   def do_GET(self):\n\
        \x20       good = self.headers['Host'].split(':')[0] == 'shop.example'\n\
        \x20       self.send_response(200 if good else 400)\n\
        \x20       self.send_header('Content-Length', '0')\n\
        \x20       self.end_headers()\n\
        http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), H).serve_forever()\n";
    let document = json!({
        "command": ["python3", "-u", "-c", script], "health": "/up", "start_timeout": "20s", "min": 1,
    });
    daemon.put("components", "shop", &document);
    daemon.until("it has refused a check, because it has no host yet", || {
        maelctl(&daemon, &["logs", "shop"]).1.contains("\" 400 ")
    });
    daemon.route("shop", "shop.example");
    let (status, body) = daemon.ask("shop.example", "/");
    assert_eq!(status, 200, "{body}");
}

#[test]
fn invalid_input_is_rejected_with_field_and_allowed_values() {
    let daemon = Daemon::start("process");
    put(&daemon, "api", json!({}));
    let long = "a".repeat(61);
    for (method, path, body, status, part) in [
        (
            "PUT",
            format!("/v1/components/{long}"),
            "{}".to_owned(),
            400,
            "60",
        ),
        (
            "PUT",
            "/v1/components/x".to_owned(),
            "{\"image\": ".to_owned(),
            400,
            "line 1",
        ),
        (
            "PUT",
            "/v1/components/x".to_owned(),
            json!({"imaje": "a"}).to_string(),
            400,
            "image",
        ),
        (
            "PUT",
            "/v1/components/x".to_owned(),
            json!({"image": "a", "port": 70000}).to_string(),
            400,
            "65535",
        ),
        (
            "PUT",
            "/v1/sources/x".to_owned(),
            json!({"component": "apj", "http": {"path": "/x"}}).to_string(),
            404,
            "api",
        ),
        (
            "PUT",
            "/v1/sources/x".to_owned(),
            json!({"component": "api", "http": {"host": "API.localhost"}}).to_string(),
            409,
            "api",
        ),
        (
            "GET",
            "/v1/components/apj".to_owned(),
            String::new(),
            404,
            "api",
        ),
        (
            "POST",
            "/v1/components/api".to_owned(),
            String::new(),
            405,
            "PUT",
        ),
        (
            "GET",
            "/v1/componets".to_owned(),
            String::new(),
            404,
            "did you mean /v1/components?",
        ),
    ] {
        let (found, response) = daemon.api(method, &path, &body);
        assert_eq!(found, status, "{method} {path}: {response}");
        assert!(
            response.contains(part),
            "{method} {path}: {part:?} is not in {response}"
        );
    }
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
}

#[test]
fn every_openapi_operation_rejects_unknown_parameters() {
    let daemon = Daemon::start("process");
    let document = daemon.get_json("/v1/openapi.json");
    let mut asked = 0;
    for (path, operations) in document["paths"].as_object().expect("paths") {
        let methods = operations.as_object().expect("operations").keys();
        for method in methods.filter(|key| *key != "parameters") {
            let path = format!("{}?nonsense=1", path.replace("{name}", "x-y"));
            let (status, response) = daemon.api(&method.to_uppercase(), &path, "");
            assert_eq!(status, 400, "{method} {path}: {response}");
            assert!(response.contains("nonsense"), "{method} {path}: {response}");
            asked += 1;
        }
    }
    assert!(asked > 30, "{asked}");
}

#[test]
fn sigterm_lets_requests_finish_leaves_no_process_and_ends_with_code_0() {
    let mut daemon = Daemon::start("process");
    put(&daemon, "api", json!({}));
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    let pid = daemon.instances()[0]["handle"]
        .as_str()
        .expect("a process id")
        .to_owned();
    assert_eq!(daemon.terminate(), Some(0));
    assert!(!std::path::Path::new("/proc").join(pid).exists());
}

#[test]
#[ignore = "requires Python"]
fn a_server_that_waits_for_its_connections_to_close_ends_in_time_when_its_node_stops() {
    let script = r#"
import http.server, os, signal, threading
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()
class Server(http.server.ThreadingHTTPServer):
    daemon_threads = False
server = Server(("127.0.0.1", int(os.environ["PORT"])), Handler)
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever()
server.server_close()
open(os.environ["CLOSED"], "w")
"#;
    let files = tempfile::tempdir().expect("a directory");
    let closed = files.path().join("closed");
    let mut daemon = Daemon::start("process");
    let env = json!({"CLOSED": closed});
    put(
        &daemon,
        "api",
        json!({"command": ["python3", "-c", script], "env": env}),
    );
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    assert_eq!(daemon.terminate(), Some(0));
    assert!(closed.exists(), "it was killed");
}

#[test]
fn instances_are_left_running_when_the_operator_asks_for_it() {
    let dir = std::env::temp_dir().join(format!("maelstrom-test-leave-{}", std::process::id()));
    let mut daemon = Daemon::start_in(dir.clone(), "process", &["--on-shutdown", "leave"]);
    put(&daemon, "api", json!({}));
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    let handle = daemon.instances()[0]["handle"].clone();
    assert_eq!(daemon.terminate(), Some(0));
    std::mem::forget(daemon);
    let daemon = Daemon::start_in(dir, "process", &[]);
    assert_eq!(daemon.instances()[0]["handle"], handle);
}

#[test]
fn config_precedence_is_flag_env_file_and_errors_name_the_source() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("m.toml");
    std::fs::write(&file, "http = 'in file'").expect("written");
    for (flag, variable, part) in [
        (Some("--http=flag"), Some("variable"), "'flag' for '--http"),
        (None, Some("variable"), "'variable' for 'MAEL_HTTP'"),
        (None, None, "'in file' for 'http in /"),
    ] {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_maelstromd"))
            .args(["serve", "--config"])
            .arg(&file)
            .args(flag)
            .envs(variable.map(|value| ("MAEL_HTTP", value)))
            .output()
            .expect("it runs");
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

#[test]
fn a_daemon_without_docker_exits_instead_of_running_host_processes() {
    let dir = crate::support::cluster::dir("no-docker");
    let site = Ports::free().into();
    let mut daemon = Daemon::launch(dir.clone(), "process", site, |command| {
        let mut default = std::process::Command::new(command.get_program());
        let args = command.get_args();
        default.args(args.filter(|word| *word != "--runtime" && *word != "process"));
        default.args(["--docker-host", "unix:///nonexistent"]);
        default.stderr(std::fs::File::create(dir.join("daemon.log")).expect("a log file"));
        *command = default;
    });

    assert_eq!(daemon.wait(), Some(1));
    crate::support::workstation::assert_has(&daemon.log(), &["Docker", "/nonexistent"]);
}

#[test]
fn a_second_daemon_on_the_same_directory_or_port_is_refused_with_an_explanation() {
    let daemon = Daemon::start("process");
    for (http, part) in [(free_port(), "use"), (daemon.http.port(), "--http")] {
        let mut command = Daemon::command(
            &daemon.dir,
            "process",
            Ports {
                http,
                ..Ports::free()
            },
        );
        let output = command
            .stderr(std::process::Stdio::piped())
            .output()
            .expect("it runs");
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

#[test]
fn a_changed_definition_is_rolled_out_without_a_failed_request() {
    let daemon = Daemon::start("process");
    put(&daemon, "api", json!({}));
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
    let first = daemon.instances()[0]["id"].clone();
    daemon.put(
        "components",
        "api",
        &json!({"command": hello(), "env": {"CHANGED": "1"}, "rollout": {"bake_time": "1s"}}),
    );
    daemon.until("the new instance took over", || {
        assert_eq!(daemon.ask("api.localhost", "/").0, 200);
        let instances = daemon.instances();
        instances.len() == 1 && instances[0]["id"] != first
    });
    assert_eq!(daemon.ask("api.localhost", "/").0, 200);
}

#[test]
fn clients_that_follow_events_do_not_lock_others_out_of_the_api() {
    let daemon = Daemon::start("process");
    let follow =
        "GET /v1/events?follow=true HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let mut followers = Vec::new();
    let (status, text) = loop {
        let mut stream = TcpStream::connect(daemon.api).expect("the API accepts");
        stream
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("a timeout");
        stream.write_all(follow.as_bytes()).expect("sent");
        let mut head = [0; 12];
        stream.read_exact(&mut head).expect("an answer");
        if &head != b"HTTP/1.1 200" {
            let mut rest = String::new();
            stream.read_to_string(&mut rest).expect("a refusal");
            break (String::from_utf8_lossy(&head[9..]).into_owned(), rest);
        }
        followers.push(stream);
    };
    assert!(
        status == "503" && text.contains("close unused sessions"),
        "{status} {text}"
    );
    assert_eq!(
        daemon.api("GET", "/v1/version", "").0,
        200,
        "{} follow",
        followers.len()
    );
    followers.clear();
    daemon.until("there is room again", || {
        daemon.api("GET", "/v1/events", "").0 == 200
    });
}

#[test]
fn a_body_that_is_too_large_is_refused_with_the_name_of_the_limit_and_is_in_the_event_log() {
    let daemon = Daemon::start("process");
    put(&daemon, "api", json!({"max_body": "1KiB"}));
    let request = format!(
        "POST / HTTP/1.1\r\nHost: api.localhost\r\nConnection: close\r\nContent-Length: 2000\r\n\r\n{}",
        "x".repeat(2000)
    );
    let (status, text) = exchange(TcpStream::connect(daemon.http).expect("accepted"), &request);
    assert!(
        status == 413 && text.contains("max_body"),
        "{status} {text}"
    );
    daemon.until("it is in the event log", || {
        daemon
            .api("GET", "/v1/events", "")
            .1
            .contains("rejected a request body")
    });
}
