//! What releases and commands make of a failing health check.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::daemon::{Daemon, consistently};
use crate::support::machines::DockerHosts;
use crate::support::maelctl::code_and_text as maelctl;
use crate::support::sample::testapp;
use crate::support::workstation::{assert_has, laptop};

/// A site with a volume, and so replaced stop-first. It listens after `DELAY` seconds.
const SITE: &str = "name: p
volumes: {data: {}}
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'busybox sleep $$DELAY; exec httpd -f -p 8080 -h /etc']
    environment: {DELAY: 0}
    ports: ['8080:8080']
    volumes: ['data:/data']
    healthcheck: {test: 'wget -qO- http://127.0.0.1:8080/passwd || exit 1', interval: 1s, retries: 2}
";

#[test]
#[ignore = "requires root and dockerd"]
fn a_failing_check_fails_the_release_of_a_service_only_once_it_listens() {
    let machines = DockerHosts::start("unhealthy", 1);
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    let laptop = laptop();
    let deploy = "deploy --host p.test --no-snapshot";
    laptop.write("compose.yaml", &SITE.replace("DELAY: 0", "DELAY: 5"));
    laptop.expect(0, node, deploy);

    let broken = SITE.replace("wget -qO-", "no-such-program");
    laptop.write("compose.yaml", &broken);
    assert_has(
        &laptop.expect(1, node, deploy),
        &["rolled back", "unhealthy", "exited with code 1"],
    );

    let halting = "    deploy: {update_config: {failure_action: pause}}\n";
    laptop.write("compose.yaml", &(broken + halting));
    assert_has(&laptop.expect(1, node, deploy), &["left in place"]);
    assert_eq!(node.ask("p.test", "/passwd").0, 200);
}

#[test]
fn a_health_path_fails_a_rollout_unless_it_says_that_the_server_is_starting() {
    let daemon = Daemon::start("process");
    let state = |name: &str| {
        let rollout = daemon.get_json(&format!("/v1/components/{name}/rollout"));
        rollout["state"].clone()
    };
    for (name, path) in [("starting", "/status/503"), ("missing", "/status/404")] {
        let health = json!({"path": path, "interval": "100ms"});
        let server = json!({"command": [testapp()], "min": 1, "health": health});
        daemon.put("components", name, &server);
    }

    daemon.until("the rollout fails", || state("missing") == "failed");
    consistently(Duration::from_secs(2), "the other goes on", || {
        state("starting") != "failed"
    });
}

#[test]
fn a_command_fails_if_its_service_runs_but_fails_its_check() {
    let daemon = Daemon::start("process");
    let broken = daemon.dir.join("broken");
    // Later checks would never reach the threshold in time.
    let health = json!({
        "command": ["test", "!", "-e", broken], "policy": "report",
        "interval": "2s", "timeout": "3s", "failures": 1000,
    });
    let server = json!({"command": [testapp()], "min": 1, "health": health, "start_timeout": "3s"});
    daemon.deploy("web", &server);
    daemon.until("it is rolled out", || {
        daemon.get_json("/v1/components/web/rollout")["healthy"] == true
    });
    assert_eq!(maelctl(&daemon, &["stop", "web"]).0, 0);

    std::fs::write(&broken, "").expect("written");
    let (code, text) = maelctl(&daemon, &["start", "web"]);
    assert!(
        code == 1 && text.contains("fails its health check"),
        "{code} {text}"
    );
    assert_eq!(daemon.get("web.localhost"), 200);

    std::fs::remove_file(&broken).expect("removed");
    let (code, text) = maelctl(&daemon, &["start", "web"]);
    assert_eq!(code, 0, "{text}");
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_stopped_container_that_has_lost_a_network_is_replaced() {
    let machines = DockerHosts::start("no-network", 1);
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    let laptop = laptop();
    laptop.write("compose.yaml", SITE);
    laptop.expect(0, node, "deploy --host p.test");
    let container = || {
        node.instances()[0]["handle"]
            .as_str()
            .expect("an ID")
            .to_owned()
    };
    let first = container();

    laptop.expect(0, node, "restart p");
    assert_eq!(container(), first);

    laptop.expect(0, node, "stop p");
    let networks = || {
        let line = format!("inspect --format {{{{.NetworkSettings.Networks|json}}}} {first}");
        let text = machines.docker(0, &line);
        serde_json::from_str::<BTreeMap<String, Value>>(&text).expect(&text)
    };
    for network in networks().keys() {
        machines.docker(0, &format!("network disconnect {network} {first}"));
    }
    assert_eq!(networks(), BTreeMap::new());
    laptop.expect(0, node, "start p");
    assert_ne!(container(), first);
    assert_eq!(node.ask("p.test", "/passwd").0, 200);
}
