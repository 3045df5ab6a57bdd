//! `maelctl ui` and the dashboard's data, against a real daemon. Dashboard rendering is tested in
//! `tests/browser/page.py`.

use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::support::daemon::{Daemon, KillOnDrop, exchange, request};
use crate::support::maelctl::{address, command};
use crate::support::tokens::{call, token};
use crate::support::workstation::Workstation;

/// Splits a dashboard URL into its socket address, access key and view path.
fn parts(url: &str) -> (SocketAddr, String, String) {
    let parts: Vec<&str> = url.trim().splitn(5, '/').collect();
    let address = parts[2].parse().expect("an address");
    (address, parts[3].to_owned(), parts[4].to_owned())
}

#[test]
fn ui_proxies_only_dashboard_reads_and_requires_the_key() {
    let daemon = Daemon::start("process");
    // Let `sh` write the script: a write descriptor opened by this process could leak into a forked
    // child and make execution fail with `ETXTBSY`.
    let browser = daemon.dir.join("browser");
    let opened = daemon.dir.join("opened");
    let script = format!("#!/bin/sh\necho \"$1\" > {}\n", opened.display());
    let written = std::process::Command::new("sh")
        .args(["-c", "printf %s \"$1\" > \"$0\""])
        .arg(&browser)
        .arg(script)
        .status();
    assert!(written.expect("sh runs").success());
    std::fs::set_permissions(&browser, std::fs::Permissions::from_mode(0o755)).expect("its mode");
    let mut command = command(&address(&daemon), &["ui", "/c/shop?at=yesterday 14:05"]);
    command.env("BROWSER", &browser).stdout(Stdio::piped());
    let mut ui = KillOnDrop(command.spawn().expect("it runs"));
    let mut url = String::new();
    let mut output = BufReader::new(ui.0.stdout.take().expect("a pipe"));
    output.read_line(&mut url).expect("a line");
    let (port, key, view) = parts(&url);
    let ask = |method: &str, path: &str| {
        let stream = TcpStream::connect(port).expect("it listens");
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
        "v1/projects/shop/releases",
    ] {
        assert_eq!(ask("GET", &format!("/{key}/{path}")).0, 200, "{path}");
        assert_eq!(ask("GET", &format!("/{path}")).0, 403, "{path}");
        assert_eq!(ask("GET", &format!("/x{key}/{path}")).0, 403, "{path}");
        assert_eq!(ask("POST", &format!("/{key}/{path}")).0, 403, "{path}");
    }
    for path in [
        "v1/backup",
        "v1/cfg",
        "page/../v1/backup",
        "page/..%2Fv1%2Fbackup",
        "v1/sources/../runs",
        "v1/components/shop/connect",
        "v1/projects/shop/spec",
    ] {
        assert_eq!(ask("GET", &format!("/{key}/{path}")).0, 403, "{path}");
    }

    // The browser must get a single-use ticket instead of the key, because other users can read its
    // command line.
    let read = || std::fs::read_to_string(&opened).unwrap_or_default();
    daemon.until("the browser is opened", || read().ends_with('\n'));
    let (_, ticket, _) = parts(&read());
    assert_ne!(ticket, key);
    assert_eq!(ask("GET", &format!("/{ticket}/")).0, 303);
    assert_eq!(ask("GET", &format!("/{ticket}/")).0, 403);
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
