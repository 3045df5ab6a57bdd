//! `maelctl ui` and the dashboard's data, against a real daemon. Dashboard rendering is tested in
//! `tests/browser/page.py`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::assert_root;
use crate::support::daemon::{Daemon, KillOnDrop, exchange, request};
use crate::support::maelctl::{address, command};
use crate::support::tokens::{call, token};
use crate::support::workstation::{Workstation, assert_has, outcome};

/// Splits a dashboard URL into its socket address, access key and view path.
fn parts(url: &str) -> (SocketAddr, String, String) {
    let parts: Vec<&str> = url.trim().splitn(5, '/').collect();
    let address = parts[2].parse().expect("an address");
    (address, parts[3].to_owned(), parts[4].to_owned())
}

/// A running `maelctl ui`.
struct Ui {
    _process: KillOnDrop,
    address: SocketAddr,
    key: String,
    view: String,
}

impl Ui {
    fn start(mut command: Command) -> Self {
        let mut process = KillOnDrop(command.stdout(Stdio::piped()).spawn().expect("it runs"));
        let mut url = String::new();
        let mut output = BufReader::new(process.0.stdout.take().expect("a pipe"));
        output.read_line(&mut url).expect("a line");
        let (address, key, view) = parts(&url);
        Self {
            _process: process,
            address,
            key,
            view,
        }
    }

    fn with_token(node: &Daemon, token: &str) -> Self {
        let mut command = command(&address(node), &["ui", "--no-open"]);
        command.env("MAEL_TOKEN", token);
        Self::start(command)
    }

    /// Returns the whole response. HTTP/1.0 keeps a stream from being split into chunks.
    fn send(&self, line: &str, headers: &str) -> String {
        let mut stream = TcpStream::connect(self.address).expect("it listens");
        write!(stream, "{line} HTTP/1.0\r\n{headers}\r\n").expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    }

    /// Calls a path below the key.
    fn call(&self, method: &str, path: &str) -> String {
        let line = format!("{method} /{}/{path}", self.key);
        self.send(&line, "Host: localhost\r\n")
    }

    fn act(&self, method: &str, path: &str) -> String {
        self.call(method, &format!("actions{path}"))
    }

    fn get_json(&self, path: &str) -> Value {
        let response = self.call("GET", path);
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        serde_json::from_str(body).expect("JSON")
    }

    fn rollback_plan(&self, project: &str, to: &str) -> Value {
        self.get_json(&format!("actions/project/{project}/rollback/{to}"))
    }
}

/// Deploys a project with one worker.
fn deploy(node: &Daemon, project: &str, version: &str) {
    let laptop = Workstation::new();
    let worker = json!({
        "command": ["sleep", "600"],
        "environment": {"VERSION": version},
        "x-maelstrom": {"kind": "worker", "health": {"command": ["true"]}},
    });
    let file = json!({"name": project, "services": {"web": worker}});
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "deploy");
}

fn is_stopped(node: &Daemon, component: &str) -> bool {
    node.get_json(&format!("/v1/components/{component}"))["stopped"] == true
}

#[test]
fn ui_proxies_only_dashboard_reads_and_requires_the_key() {
    let daemon = Daemon::start("process");
    // Let `sh` write the script: a write descriptor opened by this process could leak into a forked
    // child and make execution fail with `ETXTBSY`.
    let browser = daemon.dir.join("browser");
    let opened = daemon.dir.join("opened");
    let script = format!("#!/bin/sh\necho \"$1\" > {}\n", opened.display());
    let written = Command::new("sh")
        .args(["-c", "printf %s \"$1\" > \"$0\""])
        .arg(&browser)
        .arg(script)
        .status();
    assert!(written.expect("sh runs").success());
    std::fs::set_permissions(&browser, std::fs::Permissions::from_mode(0o755)).expect("its mode");
    let mut command = command(&address(&daemon), &["ui", "/c/shop?at=yesterday 14:05"]);
    command.env("BROWSER", &browser).env("TMPDIR", &daemon.dir);
    let ui = Ui::start(command);
    let Ui { key, view, .. } = &ui;
    let ask = |method: &str, path: &str| {
        let stream = TcpStream::connect(ui.address).expect("it listens");
        exchange(stream, &request(method, path, ""))
    };

    assert_eq!(view, "#/c/shop?at=yesterday%2014:05");
    let (status, page) = ask("GET", &format!("/{key}/"));
    assert!(status == 200 && page.contains("page/main.js"), "{page}");
    daemon.put("components", "shop", r#"{"command": ["true"]}"#);
    for path in [
        "page/main.js",
        "v1/overview",
        "v1/events?tail=1",
        "v1/components/shop/paths",
        "v1/projects/shop",
        "v1/projects/shop/releases",
    ] {
        assert_eq!(ask("GET", &format!("/{key}/{path}")).0, 200, "{path}");
        assert_eq!(ask("GET", &format!("/{path}")).0, 403, "{path}");
        assert_eq!(ask("GET", &format!("/x{key}/{path}")).0, 403, "{path}");
        assert_eq!(ask("POST", &format!("/{key}/{path}")).0, 403, "{path}");
    }
    for path in [
        "v1/backup/file",
        "v1/cfg",
        "page/../v1/backup/file",
        "page/..%2Fv1%2Fbackup",
        "v1/sources/../runs",
        "v1/components/shop/port-forward",
        "v1/projects/shop/spec",
    ] {
        assert_eq!(ask("GET", &format!("/{key}/{path}")).0, 403, "{path}");
    }

    // Other users can read the browser's command line, so it must not have the key.
    let read = || std::fs::read_to_string(&opened).unwrap_or_default();
    daemon.until("the browser is opened", || read().ends_with('\n'));
    let file = read().trim().to_owned();
    assert!(!file.contains(key), "{file}");
    let metadata = std::fs::metadata(&file).expect("a file");
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    let redirect = std::fs::read_to_string(&file).expect("its content");
    assert_has(
        &redirect,
        &[&format!("url=http://{}/{key}/{view}", ui.address)],
    );

    // Not even the key helps another site, a link, or a write that is not an action.
    let stop = "actions/component/shop/stop";
    for headers in [
        "Host: localhost\r\nSec-Fetch-Site: cross-site\r\n",
        "Host: localhost\r\nSec-Fetch-Site: same-site\r\n",
        "Host: localhost\r\nOrigin: http://evil.example\r\n",
        // Browsers send no Sec-Fetch-Site to a name that was rebound to loopback.
        "Host: evil.example\r\nOrigin: http://evil.example\r\n",
    ] {
        for line in [format!("POST /{key}/{stop}"), format!("GET /{key}/v1/logs")] {
            assert_has(&ui.send(&line, headers), &[" 403 "]);
        }
    }
    assert_eq!(ask("POST", &format!("/{stop}")).0, 403);
    for (method, path) in [
        ("GET", stop),
        ("POST", "actions/component/shop/rm"),
        ("POST", "actions/component/--help/stop"),
        ("POST", "actions/component/shop/stop/--no-wait"),
        ("POST", "v1/components/shop/stop"),
        ("POST", "v1/projects/shop/rollback"),
        ("PUT", "v1/components/shop"),
        ("DELETE", "v1/projects/shop"),
    ] {
        assert_eq!(ask(method, &format!("/{key}/{path}")).0, 403, "{path}");
    }
    assert!(!is_stopped(&daemon, "shop"));
    assert_has(&ui.act("POST", "/component/shop/stop"), &["exit code 0"]);
    assert!(is_stopped(&daemon, "shop"));
}

#[test]
#[ignore = "requires root"]
fn another_user_can_neither_use_nor_block_the_dashboard() {
    assert_root();
    let node = &Daemon::start("process");
    let mut command = command(&address(node), &["ui", "--no-open"]);
    command.env("SUDO_UID", "2");
    let ui = Ui::start(command);
    let output_as = |user: u32, script: &str| {
        let mut shell = Command::new("bash");
        outcome(shell.args(["-c", script]).uid(user)).1
    };

    let curl = format!(
        "curl -sS --noproxy '*' {}/{}/v1/overview",
        ui.address, ui.key
    );
    assert_has(&output_as(2, &curl), &["verdict"]);
    let refused = output_as(1, &curl);
    assert!(
        refused.contains("curl: (") && !refused.contains("verdict"),
        "{refused}"
    );

    // More idle connections than `maelctl ui` serves at once. `read` fails with 1 at the end of its
    // input, and with more than 128 if it times out.
    let port = ui.address.port();
    let idle = format!(
        "for _ in {{1..40}}; do exec {{fd}}</dev/tcp/127.0.0.1/{port}; done; read -t 10 -u $fd; echo status=$?."
    );
    assert_has(&output_as(1, &idle), &["status=1."]);
}

#[test]
fn actions_have_the_role_scope_and_name_of_the_caller() {
    let node = &Daemon::start("process");
    deploy(node, "shop", "1");
    deploy(node, "bank", "1");
    let read_only = command(&address(node), &["ui", "--no-open", "--read-only"]);
    let viewer = token(node, "viewer", "view", &[]);
    for ui in [Ui::start(read_only), Ui::with_token(node, &viewer)] {
        assert_eq!(ui.get_json("session")["may_act"], false);
        assert_has(&ui.act("POST", "/project/shop/stop"), &[" 403 "]);
    }

    // Host processes count as privileged.
    let grant = r#"{"role": "deploy", "only": ["shop"], "privileged": true, "valid_ms": 3600000}"#;
    let (_, created) = node.api("POST", "/v1/tokens/alice", grant);
    let created: Value = serde_json::from_str(&created).expect("JSON");
    let ui = Ui::with_token(node, created["token"].as_str().expect("a token"));
    assert_eq!(ui.get_json("session")["may_act"], true);
    assert_has(
        &ui.act("POST", "/project/bank/stop"),
        &["alice", "may not", "exit code 4"],
    );
    assert!(!is_stopped(node, "shop-web") && !is_stopped(node, "bank-web"));
    assert_has(&ui.act("POST", "/project/shop/stop"), &["exit code 0"]);
    assert!(is_stopped(node, "shop-web"));
    let events = Workstation::new().expect(0, node, "events --component shop-web");
    assert_has(&events, &["alice"]);

    // This is also the name of the other project's service.
    deploy(node, "bank-web", "1");
    let ui = Ui::start(command(&address(node), &["ui", "--no-open"]));
    assert_has(&ui.act("POST", "/project/bank-web/stop"), &["exit code 0"]);
    assert!(is_stopped(node, "bank-web-web") && !is_stopped(node, "bank-web"));
}

#[test]
fn a_rollback_names_its_target_and_is_refused_after_another_release() {
    let node = &Daemon::start("process");
    deploy(node, "shop", "1");
    deploy(node, "shop", "2");
    let ui = Ui::start(command(&address(node), &["ui", "--no-open"]));
    let roll_back = |to: &str, plan: &Value| {
        let base = plan["base"].as_str().expect("a base");
        ui.act("POST", &format!("/project/shop/rollback/{to}/{base}"))
    };
    let version =
        || node.get_json("/v1/components/shop-web")["definition"]["env"]["VERSION"].clone();

    let previous = ui.rollback_plan("shop", "previous");
    let first = ui.rollback_plan("shop", "1");
    assert_eq!([&previous["undo_to"], &first["undo_to"]], [1, 1]);
    deploy(node, "shop", "3");
    for response in [roll_back("previous", &previous), roll_back("1", &first)] {
        assert_has(&response, &["has changed since", "exit code 6"]);
    }
    assert_eq!(version(), "3");

    let response = roll_back("1", &ui.rollback_plan("shop", "1"));
    assert_has(&response, &["release 4 is done", "exit code 0"]);
    assert_eq!(version(), "1");
    let releases = &node.get_json("/v1/projects/shop/releases")["items"];
    assert_eq!(releases[0]["changes"], json!(["shop-web: env.VERSION"]));
    assert_eq!(releases[3]["changes"], json!(["shop-web: created"]));
}

#[test]
fn a_rollback_does_not_undo_a_restart() {
    let node = &Daemon::start("process");
    deploy(node, "shop", "1");
    deploy(node, "shop", "2");
    let ui = Ui::start(command(&address(node), &["ui", "--no-open"]));
    assert_has(&ui.act("POST", "/project/shop/restart"), &["exit code 0"]);
    for to in ["previous", "1"] {
        let changes = &ui.rollback_plan("shop", to)["changes"];
        assert_eq!(changes[0]["fields"], json!(["environment.VERSION"]));
    }
    assert_eq!(ui.rollback_plan("shop", "2")["changes"], json!([]));
}

#[test]
fn the_overview_has_the_releases_of_the_projects_that_the_caller_may_see() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    // The job runs in every release that changes it, and decides the outcome.
    for (project, program, code) in [
        ("bank", "true", 0),
        ("shop", "true", 0),
        ("shop", "false", 1),
    ] {
        let job = json!({"command": [program], "x-maelstrom": {"kind": "job", "run": true}});
        let file = json!({"name": project, "services": {"migrate": job}});
        laptop.write("compose.yaml", &file.to_string());
        laptop.expect(code, node, "deploy");
    }
    node.put("components", "alone", r#"{"command": ["true"]}"#);

    let overview = node.get_json("/v1/overview");
    let components = &overview["components"];
    let shop = &overview["projects"]["shop"];
    assert_eq!(components["shop-migrate"]["project"], "shop");
    assert!(components["alone"].is_object() && components["alone"]["project"].is_null());
    assert_eq!(components["bank-migrate"]["completed"], true);
    assert_eq!(components["shop-migrate"]["completed"], false);
    assert_eq!(shop["current"]["number"], 1);
    assert_eq!(shop["latest"]["number"], 2);
    assert_eq!(shop["latest"]["failed"], "shop-migrate");
    assert_eq!(shop["latest"]["in_progress"], false);

    let bank = token(node, "bank", "view", &["bank"]);
    let (_, scoped) = call(node, &bank, "GET overview", &Value::Null);
    assert!(!scoped.contains("shop"), "{scoped}");
    let scoped: Value = serde_json::from_str(&scoped).expect("JSON");
    assert_eq!(scoped["projects"]["bank"]["current"]["number"], 1);
}
