//! Rollouts on real nodes under load: a bad definition is rolled back, earlier revisions are kept,
//! and `maelctl` reports the progress.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, index_of};
use crate::support::components::merged;
use crate::support::daemon::Daemon;
use crate::support::full_disk::ClusterDisks;
use crate::support::load::{all_served, under_load};
use crate::support::maelctl::code_and_text as maelctl;
use crate::support::sample::testapp;

/// Parses the first JSON document in the combined output of `maelctl`, in which stdout precedes
/// stderr.
fn first_json(text: &str) -> Value {
    let mut documents = serde_json::Deserializer::from_str(text).into_iter();
    documents.next().and_then(Result::ok).unwrap_or_default()
}

fn put(node: &Daemon, more: Value) {
    let base = json!({"command": [testapp()], "concurrency": 100, "min": 1, "max": 1});
    node.put("components", "api", &merged(base, &more));
}

fn rollout(node: &Daemon) -> Value {
    node.get_json("/v1/components/api/rollout")
}

fn state(node: &Daemon) -> String {
    rollout(node)["state"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// The releases of the component, newest first.
fn history(node: &Daemon) -> Vec<Value> {
    node.list("/v1/projects/api/releases")
}

fn start(test: &str) -> Cluster {
    let cluster = Cluster::start(test, 3);
    put(&cluster.nodes[0], json!({"env": {"MARK": "1"}}));
    cluster.nodes[0].route("api", "api.localhost");
    cluster.routed_everywhere("api");
    cluster.until_all("all know that it runs", |node| state(node) == "done");
    cluster
}

#[test]
fn a_failing_definition_is_rolled_back_while_the_previous_one_serves_every_request() {
    let cluster = start("taken-back");
    let ingresses = cluster.ingresses();
    let rolled_back = |number: u64, reason: &str| {
        cluster.until_all("all say that it was rolled back", |node| {
            let view = rollout(node);
            view["state"] == "rolled-back"
                && view["release"] == number
                && view["ready"] == 1
                && view["old"] == 0
        });
        let history = history(&cluster.nodes[1]);
        assert_eq!(history[0]["number"], number, "{history:?}");
        assert_eq!(history[0]["state"], "failed", "{history:?}");
        let current = history.iter().find(|release| release["current"] == true);
        assert_eq!(current.expect("a release")["number"], 1, "{history:?}");
        let problem = history[0]["problem"].to_string();
        assert!(problem.contains(reason), "{problem}");
        let env = cluster.nodes[2].ask("api.localhost", "/env").1;
        assert!(env.contains("MARK=1"), "{env}");
    };
    let responses = under_load(&ingresses, "/", || {
        put(
            &cluster.nodes[0],
            json!({"env": {"MARK": "2", "EXIT_AT_ONCE": "7"}}),
        );
        rolled_back(2, "api: ");
        // Deploy a revision that runs but never passes its health check.
        put(
            &cluster.nodes[1],
            json!({"env": {"MARK": "3"}, "health": "/status/500", "start_timeout": "300ms"}),
        );
        rolled_back(3, "api: ");
        // Deploy a revision that is still starting when the rollout deadline expires.
        put(
            &cluster.nodes[2],
            json!({"env": {"MARK": "4", "NEVER_LISTEN": "1"}, "rollout": {"deadline": "1s"}}),
        );
        rolled_back(4, "not ready within 1s");
        // Deploy a revision that opens its port and then fails to load.
        let broken = json!({"env": {"MARK": "5", "FAILS_TO_LOAD": "400"}});
        put(&cluster.nodes[0], broken);
        rolled_back(5, "api: ");
        // The same, but its port is closed again right after the first probe.
        let broken = json!({"env": {"MARK": "6", "CLOSES_PORT": "1"}});
        put(&cluster.nodes[1], broken);
        rolled_back(6, "api: ");
    });
    all_served(&cluster, &responses);
}

#[test]
fn short_lived_revision_is_a_valid_rollback_target() {
    let cluster = start("soon-replaced");
    // The new version serves at first, so no old instance is left by the time it fails.
    let serves_for_a_while = r#""$0" & sleep 2; kill $!; exit 3"#;
    let command = json!(["sh", "-c", serves_for_a_while, testapp()]);
    put(&cluster.nodes[0], json!({"command": command}));
    cluster.until("the first definition serves again", || {
        // Requests keep the rollout in progress for its bake time.
        cluster.nodes[0].get("api.localhost");
        // Until it has been replaced, an instance of the new version may serve once more.
        let view = rollout(&cluster.nodes[2]);
        view["state"] == "rolled-back" && view["ready"] == 1 && view["old"] == 0
    });
    let env = cluster.nodes[2].ask("api.localhost", "/env").1;
    assert!(env.contains("MARK=1"), "{env}");
}

#[test]
fn revisions_survive_a_crash_of_all_nodes_and_undo_restores_any_of_them() {
    let mut cluster = start("kept");
    // Wait for each revision to replicate, because the next change is made on a different node.
    let all_have = |cluster: &Cluster, count: usize| {
        cluster.until_all(&format!("all have {count} revisions"), |node| {
            history(node).len() == count
        });
    };
    for mark in 2..=3 {
        let env = format!("MARK={mark}");
        let command = testapp().display().to_string();
        let args = [
            "comp",
            "put",
            "api",
            "--command",
            &command,
            "--env",
            &env,
            "--min",
            "1",
            "--max",
            "1",
            "--wait",
        ];
        let (code, text) = maelctl(&cluster.nodes[mark % 3], &args);
        assert!(
            code == 0 && text.contains("done"),
            "{code} {text}\n{}",
            cluster.logs()
        );
        all_have(&cluster, mark);
    }
    // A change of scale creates no revision.
    put(&cluster.nodes[0], json!({"env": {"MARK": "3"}, "max": 2}));
    cluster.until("all have it", || {
        let max = |node: &Daemon| {
            node.get_json("/v1/components/api")["definition"]["instances"]["max"].clone()
        };
        cluster.nodes.iter().all(|node| max(node) == 2)
    });
    all_have(&cluster, 3);
    let gone: Vec<_> = (0..3).map(|_| cluster.kill_9(0)).collect();
    for (index, site) in gone.into_iter().enumerate() {
        cluster.start_again(index, site);
    }
    cluster.all_alive();
    let numbers = |node: &Daemon| {
        history(node)
            .into_iter()
            .map(|release| release["number"].as_u64().unwrap_or(0))
            .collect::<Vec<_>>()
    };
    cluster
        .nodes
        .iter()
        .for_each(|node| assert_eq!(numbers(node), [3, 2, 1]));
    let (code, text) = maelctl(&cluster.nodes[0], &["rollback", "api", "--yes"]);
    assert!(
        code == 0 && text.contains("rolls back to release 2") && text.contains("release 4"),
        "{code} {text}\n{}",
        cluster.logs()
    );
    assert!(
        cluster.nodes[0]
            .ask("api.localhost", "/env")
            .1
            .contains("MARK=2")
    );
    all_have(&cluster, 4);
    let (code, text) = maelctl(
        &cluster.nodes[1],
        &["rollback", "api", "--yes", "--to", "1"],
    );
    assert_eq!(code, 0, "{text}");
    assert!(
        cluster.nodes[1]
            .ask("api.localhost", "/env")
            .1
            .contains("MARK=1")
    );
    all_have(&cluster, 5);
    let (code, text) = maelctl(&cluster.nodes[1], &["project", "show", "api", "-o", "json"]);
    let newest = &first_json(&text)["releases"][0];
    assert_eq!(
        (code, &newest["number"], &newest["current"]),
        (0, &json!(5), &json!(true)),
        "{text}"
    );
    assert_eq!(newest["undo_to"], 1, "{text}");
    let (code, text) = maelctl(
        &cluster.nodes[2],
        &["rollback", "api", "--yes", "--to", "9"],
    );
    assert!(
        code == 5 && text.contains("release 9 of api did not succeed, or is no longer kept"),
        "{code} {text}"
    );
    assert_eq!(maelctl(&cluster.nodes[2], &["comp", "rm", "api"]).0, 0);
    let (code, text) = maelctl(&cluster.nodes[2], &["project", "show", "api"]);
    assert!(
        code == 5 && text.contains("project api does not exist"),
        "{code} {text}"
    );
    put(&cluster.nodes[2], json!({}));
    assert_eq!(
        numbers(&cluster.nodes[2]),
        [1],
        "a new component begins anew"
    );
    let (code, text) = maelctl(&cluster.nodes[2], &["rollback", "api", "--yes"]);
    assert!(
        code == 5 && text.contains("has no earlier release"),
        "{code} {text}"
    );
}

#[test]
fn put_with_wait_ends_with_the_exit_code_that_scripts_expect() {
    let daemon = Daemon::start("process");
    let command = testapp().display().to_string();
    let put = |more: &[&str]| {
        let args = [
            "comp",
            "put",
            "api",
            "--command",
            &command,
            "--min",
            "1",
            "--start-timeout",
            "10s",
            "--wait",
        ];
        maelctl(&daemon, &[&args[..], more].concat())
    };
    let (code, text) = put(&["-o", "json"]);
    let view = first_json(&text);
    assert_eq!(
        (code, &view["state"], &view["release"]),
        (0, &json!("done"), &json!(1)),
        "{text}"
    );
    let (code, text) = put(&["--env", "NEVER_LISTEN=1", "--timeout", "300ms"]);
    assert!(
        code == 7 && text.contains("timed out after 300ms: component api is not ready yet"),
        "{code} {text}"
    );
    let (code, text) = put(&["--env", "EXIT_AT_ONCE=3", "--rollback", "false"]);
    assert!(
        code == 1 && text.contains("release 3 failed") && text.contains("3 start attempts failed"),
        "{code} {text}"
    );
    let (code, text) = put(&["--env", "EXIT_AT_ONCE=4"]);
    assert!(
        code == 1 && text.contains("release 4 failed and was rolled back"),
        "{code} {text}"
    );
    let (code, text) = maelctl(&daemon, &["project", "show", "api", "--wait"]);
    assert!(code == 1 && text.contains("release 4"), "{code} {text}");
    let (code, text) = maelctl(&daemon, &["comp", "show", "api"]);
    assert!(
        code == 0 && text.contains("release 4 failed"),
        "{code} {text}"
    );
    assert_eq!(
        maelctl(
            &daemon,
            &[
                "comp",
                "put",
                "api",
                "--command",
                "x",
                "--rollout-order",
                "serial"
            ]
        )
        .0,
        1
    );
}

#[test]
fn the_first_start_of_a_new_component_waits_until_its_node_knows_it() {
    let cluster = Cluster::start("start-new", 3);
    let node = &cluster.nodes[0];
    for number in 0..15 {
        let name = format!("api{number}");
        let document = json!({"command": [testapp()]});
        node.put("components", &name, &document);
        let (status, response) = node.api("POST", &format!("/v1/components/{name}/start"), "");
        assert_eq!(status, 200, "{response}");
    }
    cluster.until("all have an instance", || node.instances().len() == 15);
}

#[test]
fn a_definition_that_fails_at_its_first_event_is_rolled_back_even_if_no_old_instance_was_left() {
    let daemon = Daemon::start("process");
    put(&daemon, json!({"min": 0, "env": {"MARK": "1"}}));
    daemon.route("api", "api.localhost");
    assert_eq!(daemon.get("api.localhost"), 200);
    daemon.until("it has served for a while", || {
        rollout(&daemon)["healthy"] == true
    });
    put(
        &daemon,
        json!({"min": 0, "env": {"MARK": "1"}, "idle": "1s"}),
    );
    daemon.until("nothing runs", || daemon.instances().is_empty());
    put(
        &daemon,
        json!({"min": 0, "env": {"MARK": "2", "EXIT_AT_ONCE": "1"}}),
    );
    assert_eq!(
        (state(&daemon).as_str(), rollout(&daemon)["release"].clone()),
        ("rolling", json!(2))
    );
    daemon.until("it is answered again", || {
        daemon.get("api.localhost") == 200
    });
    assert!(daemon.ask("api.localhost", "/env").1.contains("MARK=1"));
    let history = history(&daemon);
    let problem = history[0]["problem"].to_string();
    assert!(problem.contains("3 start attempts failed"), "{problem}");
    assert_eq!(history[1]["current"], true, "{history:?}");
}

#[test]
fn a_routed_service_is_not_ready_while_it_answers_502_or_503() {
    let daemon = Daemon::start("process");
    let upstream = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = upstream.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        let mut statuses = [502, 503, 502, 503].into_iter();
        for mut stream in upstream.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            // A TCP probe sends nothing.
            if lines.take_while(|line| !line.is_empty()).count() > 0 {
                let status = statuses.next().unwrap_or(200);
                let head = "Content-Length: 0\r\nConnection: close";
                _ = write!(stream, "HTTP/1.1 {status} Status\r\n{head}\r\n\r\n");
            }
        }
    });
    put(&daemon, json!({"min": 0, "env": {"FORWARD": address}}));
    daemon.route("api", "api.localhost");

    assert_eq!(daemon.get("api.localhost"), 200);
}

#[test]
fn undo_reverts_the_definition_and_not_settings() {
    let daemon = Daemon::start("process");
    put(&daemon, json!({"env": {"MARK": "1"}}));
    put(&daemon, json!({"env": {"MARK": "2"}}));
    let set = ["cfg", "put", "LEVEL=debug", "--component", "api"];
    assert_eq!(maelctl(&daemon, &set).0, 0);
    let (code, text) = maelctl(&daemon, &["rollback", "api", "--yes"]);
    assert_eq!(code, 0, "{text}");
    let component = daemon.get_json("/v1/components/api");
    assert_eq!(component["definition"]["env"]["MARK"], "1", "{text}");
}

#[test]
fn undo_after_an_automatic_rollback_says_that_nothing_is_left_to_undo() {
    let daemon = Daemon::start("process");
    put(&daemon, json!({"env": {"MARK": "1"}}));
    daemon.until("it serves", || state(&daemon) == "done");
    put(&daemon, json!({"env": {"EXIT_AT_ONCE": "7"}}));
    daemon.until("it is rolled back", || state(&daemon) == "rolled-back");
    let (code, text) = maelctl(&daemon, &["rollback", "api", "--yes"]);
    let expected = "release 2 failed and was already rolled back";
    assert!(code != 0 && text.contains(expected), "{code}: {text}");
}

#[test]
fn undo_after_an_automatic_rollback_keeps_the_last_good_definition() {
    let daemon = Daemon::start("process");
    for mark in ["1", "2"] {
        put(&daemon, json!({"env": {"MARK": mark}}));
        daemon.until("it serves", || state(&daemon) == "done");
    }
    put(&daemon, json!({"env": {"EXIT_AT_ONCE": "7"}}));
    daemon.until("it is rolled back", || state(&daemon) == "rolled-back");

    let (code, text) = maelctl(&daemon, &["rollback", "api", "--yes"]);
    let command = "`maelctl rollback api --to 1`";
    assert!(code == 6 && text.contains(command), "{code}: {text}");
    let component = daemon.get_json("/v1/components/api");
    assert_eq!(component["definition"]["env"]["MARK"], "2");
}

#[test]
fn a_setting_with_which_instances_fail_is_not_reported_as_rolled_back() {
    let daemon = Daemon::start("process");
    let script = format!("test $MODE = good && exec {}; exit 4", testapp().display());
    let set = |value: &str| assert_eq!(maelctl(&daemon, &["cfg", "put", value]).0, 0);
    set("MODE=good");
    put(
        &daemon,
        json!({"command": ["sh", "-c", script], "cfg": ["MODE"]}),
    );
    daemon.until("it serves", || state(&daemon) == "done");
    set("MODE=bad");
    let events = || daemon.api("GET", "/v1/events", "").1;
    daemon.until("the likely reason is told", || {
        events().contains("check for changed settings")
    });
    assert!(
        !events().contains("was rolled back to release"),
        "{}",
        events()
    );
    assert_eq!(state(&daemon), "failed");
}

/// After `fault` has hit the component's owner, another node must run its rollout and binding controllers.
fn check_owner_failover(test: &str, fault: impl FnOnce(&Cluster, usize)) {
    let cluster = start(test);
    let owner = |node: &Daemon| node.get_json("/v1/components/api/explain")["counted_by"].clone();
    let first = owner(&cluster.nodes[0]);
    let other = (index_of(&first) + 1) % 3;
    let node = &cluster.nodes[other];
    let pinned = [format!("node=n{other}")];
    put(node, json!({"constraints": pinned, "env": {"MARK": "2"}}));
    cluster.until("it has left the owner", || {
        state(node) == "done" && rollout(node)["old"] == 0
    });

    fault(&cluster, index_of(&first));

    cluster.until("it has another owner", || owner(node) != first);
    put(
        node,
        json!({"constraints": pinned, "env": {"EXIT_AT_ONCE": "7"}}),
    );
    cluster.until("it is rolled back", || state(node) == "rolled-back");
    // No node is named `late` yet, so the put cannot bind the component, and must not end it.
    assert_eq!(maelctl(node, &["stop", "api"]).0, 0);
    put(node, json!({"constraints": ["node=late"]}));
    let third = format!("/v1/nodes/n{}", (other + 1) % 3);
    let id = node.get_json(&third)["id"].clone();
    assert_eq!(node.api("PATCH", &third, r#"{"name": "late"}"#).0, 200);
    cluster.until("it is bound", || {
        node.get_json("/v1/components/api")["home"]["id"] == id
    });
}

#[test]
fn rollouts_and_bindings_fail_over_when_the_owner_crashes() {
    check_owner_failover("owner-crash", |cluster, owner| {
        cluster.nodes[owner].signal("KILL")
    });
}

#[test]
#[ignore = "requires root"]
fn rollouts_and_bindings_fail_over_when_the_disk_of_the_owner_is_full() {
    let disks = ClusterDisks::mount("owner-full", 3);
    check_owner_failover("owner-full", |cluster, owner| disks.fill(cluster, owner));
}
