//! Projects that sleep and wake as a whole.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, consistently};
use crate::support::machines::DockerHosts;
use crate::support::successor::SuccessorProcess;
use crate::support::workstation::{Workstation, assert_has, laptop};
use crate::support::{cluster, sample};

/// A worker that appends its starts and its slow stops to the file `ledger`.
fn worker(laptop: &Workstation, name: &str, depends_on: &[&str]) -> Value {
    let ledger = laptop.path("ledger");
    let ready = laptop.path(name);
    let [ledger, ready] = [ledger.display(), ready.display()];
    let script = format!(
        "trap 'sleep 0.2; rm {ready}; echo -{name} >>{ledger}; exit' TERM
         echo +{name} >>{ledger}; touch {ready}; while :; do sleep 0.05; done"
    );
    let needs = depends_on
        .iter()
        .map(|name| (name.to_string(), json!({"condition": "service_healthy"})));
    json!({
        "command": ["sh", "-c", script],
        "healthcheck": {"test": format!("test -e {ready}")},
        "deploy": {"update_config": {"order": "stop-first"}},
        "depends_on": needs.collect::<Value>(),
    })
}

fn web(host: &str) -> Value {
    json!({
        "command": [sample::testapp()],
        "x-maelstrom": {"http": {"host": host, "probes": ["/status/204"]}},
    })
}

/// Returns the entries of the ledger, and empties it.
fn take_ledger(laptop: &Workstation) -> String {
    let text = std::fs::read_to_string(laptop.path("ledger")).expect("a ledger");
    laptop.write("ledger", "");
    text.trim().replace('\n', " ")
}

fn is_asleep(node: &Daemon, project: &str) -> bool {
    let prefix = format!("{project}-");
    let is_member = |it: &Value| {
        it["component"]
            .as_str()
            .is_some_and(|it| it.starts_with(&prefix))
    };
    node.get_json(&format!("/v1/projects/{project}"))["asleep"] == true
        && !node.instances().iter().any(is_member)
}

fn until_asleep(node: &Daemon, project: &str) {
    node.until("the project is asleep", || is_asleep(node, project));
}

#[test]
fn project_sleeps_and_wakes_in_order_through_any_node() {
    let cluster = Cluster::start("sleep", 3);
    let laptop = Workstation::new();
    let migrate = format!("echo migrate >>{}", laptop.path("ledger").display());
    let mut file = json!({"name": "shop", "x-maelstrom": {"idle": "1s"}, "services": {
        "db": worker(&laptop, "db", &[]),
        "tasks": worker(&laptop, "tasks", &["db"]),
        "migrate": {"command": ["sh", "-c", migrate]},
        "web": web("shop.example"),
    }});
    file["services"]["web"]["deploy"] = json!({"replicas": 2});
    file["services"]["web"]["depends_on"] =
        json!({"migrate": {"condition": "service_completed_successfully"}});
    laptop.write("compose.yaml", &file.to_string());
    let node = &cluster.nodes[0];
    let warning = "timers inside its containers do not run during sleep";
    assert_has(&laptop.expect(0, node, "deploy"), &[warning]);
    cluster.routed_everywhere("shop-web");
    until_asleep(node, "shop");
    take_ledger(&laptop);

    for node in &cluster.nodes {
        until_asleep(node, "shop");
        assert_eq!(node.ask("shop.example", "/status/204").0, 200);
        assert_eq!(take_ledger(&laptop), "", "a probe woke it");
        assert_eq!(node.get("shop.example"), 200);
        assert!(
            laptop.path("tasks").exists(),
            "served before all were ready"
        );
        until_asleep(node, "shop");
        assert_eq!(take_ledger(&laptop), "+db +tasks -tasks -db");
    }
    for command in ["status", "ps", "project ls"] {
        assert_has(&laptop.expect(0, node, command), &["asleep"]);
    }
    assert_has(
        &laptop.expect(0, node, "events"),
        &["woken by", "shop-db ready after", "unused for 1s"],
    );

    // A request in flight keeps it awake, all on one node, and probes then reach the application.
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| node.ask("shop.example", "/sleep?ms=4000").0);
        node.until("it is awake", || {
            node.ask("shop.example", "/status/204").0 == 204
        });
        let instances = node.instances();
        assert!(
            instances
                .iter()
                .all(|it| it["node"] == instances[0]["node"])
        );
        assert_eq!(slow.join().expect("a status"), 200);
    });
    node.until("it sleeps although it is probed", || {
        node.ask("shop.example", "/status/204").0 == 200
    });
    until_asleep(node, "shop");
    assert_eq!(take_ledger(&laptop), "+db +tasks -tasks -db");

    // A release verifies itself, and a failed one is rolled back.
    file["services"]["web"]["environment"] = json!({"EXIT_AT_ONCE": "3"});
    laptop.write("compose.yaml", &file.to_string());
    let (code, output) = laptop.run(node, "deploy");
    assert!(code != 0 && !output.contains(warning), "{output}");
    until_asleep(node, "shop");
    assert_eq!(node.get("shop.example"), 200);

    laptop.expect(0, node, "stop shop");
    assert_eq!(node.get("shop.example"), 503);
    assert!(!laptop.expect(0, node, "project ls").contains("asleep"));
    laptop.expect(0, node, "start shop");
    until_asleep(node, "shop");
    take_ledger(&laptop);
    laptop.expect(0, node, "start shop");
    assert_has(&take_ledger(&laptop), &["+db +tasks"]);
}

#[test]
fn requests_at_any_moment_are_served_and_a_restart_leaves_the_project_asleep() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let file = json!({"name": "shop", "services": {
        "db": worker(&laptop, "db", &[]),
        "tasks": worker(&laptop, "tasks", &["db"]),
        "web": web("shop.example"),
    }});
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, &node, "deploy --idle 1s");
    for delay in (900..1700).step_by(100) {
        std::thread::sleep(Duration::from_millis(delay));
        assert_eq!(node.get("shop.example"), 200, "after {delay} ms");
    }
    until_asleep(&node, "shop");
    let ledger = take_ledger(&laptop);
    let mut running = Vec::new();
    for entry in ledger.split(' ') {
        match entry.split_at(1) {
            ("+", name) => running.push(name),
            (_, name) => assert_eq!(running.pop(), Some(name), "{ledger}"),
        }
        assert!(["db", "tasks"].starts_with(&running), "{ledger}");
    }
    assert_has(&laptop.expect(0, &node, "deploy"), &["no changes"]);

    laptop.expect(0, &node, "deploy --idle 1h");
    let node = Daemon::start_in(node.stop(), "process", &[]);
    until_asleep(&node, "shop");
    consistently(Duration::from_secs(2), "it stays asleep", || {
        is_asleep(&node, "shop")
    });
    laptop.expect(0, &node, "exec tasks -- true");
    assert!(laptop.path("db").exists());

    let node = Daemon::start_in(node.stop(), "process", &[]);
    until_asleep(&node, "shop");
    laptop.expect(0, &node, "comp set shop-web --env VERSION=2 --wait");
    node.until("the change is tried", || node.states() == ["ready"; 3]);

    laptop.expect(0, &node, "deploy --idle never");
    let node = Daemon::start_in(node.stop(), "process", &[]);
    node.until("it starts by itself", || node.states() == ["ready"; 3]);
}

#[test]
fn an_upgrade_leaves_each_project_as_it_is() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    for (name, idle) in [("awake", "1h"), ("asleep", "1s")] {
        let file = json!({"name": name, "services": {"web": web(name)}});
        laptop.write("compose.yaml", &file.to_string());
        laptop.expect(0, node, &format!("deploy --idle {idle}"));
    }
    until_asleep(node, "asleep");
    let ids = || -> Vec<_> { node.instances().iter().map(|it| it["id"].clone()).collect() };
    let before = ids();
    assert!(before.len() == 1 && before[0].is_string(), "{before:?}");
    let _successor = SuccessorProcess::upgrade(node);
    assert_eq!(node.ask("awake", "/status/204").0, 204);
    assert_eq!(node.ask("asleep", "/status/204").0, 200);
    consistently(Duration::from_secs(2), "no instance changes", || {
        ids() == before
    });
    assert_eq!(node.get("asleep"), 200);
}

#[test]
fn probes_fail_while_the_node_of_a_sleeping_project_is_down() {
    let mut cluster = Cluster::start("sleep-down", 3);
    let laptop = Workstation::new();
    let mut file = json!({"name": "shop", "services": {"web": web("shop.example")}});
    file["services"]["web"]["x-maelstrom"]["constraints"] = json!(["node=n2"]);
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, &cluster.nodes[0], "deploy --idle 1s");
    until_asleep(&cluster.nodes[0], "shop");
    let probe = |cluster: &Cluster| cluster.nodes[0].ask("shop.example", "/status/204").0;
    assert_eq!(probe(&cluster), 200);
    let host = cluster.kill_9(2);
    cluster.until("the probe fails", || probe(&cluster) == 503);
    cluster.start_again(2, host);
    cluster.until("the probe succeeds", || probe(&cluster) == 200);
    assert!(is_asleep(&cluster.nodes[2], "shop"));
}

#[test]
fn rejected_requests_wake_nothing_and_a_schedule_wakes_all() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let job = format!("sleep 3; echo job >>{}", laptop.path("ledger").display());
    let mut file = json!({"name": "shop", "x-maelstrom": {"idle": "1s"}, "services": {
        "db": worker(&laptop, "db", &[]),
        "web": web("shop.example"),
        "report": {
            "command": ["sh", "-c", job],
            "x-maelstrom": {"kind": "job", "cron": {"schedule": "0 0 1 1 *"}},
        },
    }});
    file["services"]["web"]["x-maelstrom"]["http"]["allow"] = json!(["192.0.2.0/24"]);
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, &node, "deploy");
    until_asleep(&node, "shop");
    take_ledger(&laptop);

    assert_eq!(node.get("shop.example"), 403);
    assert_eq!(take_ledger(&laptop), "");
    laptop.expect(0, &node, "es run report");
    node.until("the job has run", || {
        std::fs::read_to_string(laptop.path("ledger")).is_ok_and(|it| it.contains("job"))
    });
    until_asleep(&node, "shop");
    assert_eq!(take_ledger(&laptop), "+db job -db");
}

#[test]
fn wake_takes_the_memory_of_the_longest_idle_project_but_not_of_one_in_use() {
    let node = &Daemon::start_in(
        cluster::dir("sleep-memory"),
        "process",
        &["--memory", "260Mi"],
    );
    let laptop = Workstation::new();
    for name in ["a", "b", "c"] {
        let mut file = json!({"name": name, "services": {"web": web(name)}});
        file["services"]["migrate"] = json!({"command": ["true"], "mem_reservation": "1m"});
        file["services"]["web"]["depends_on"] =
            json!({"migrate": {"condition": "service_completed_successfully"}});
        laptop.write("compose.yaml", &file.to_string());
        laptop.expect(0, node, "deploy --idle 1h");
    }
    until_asleep(node, "a");
    assert_eq!(node.get("b"), 200);
    assert_eq!(node.get("a"), 200);
    until_asleep(node, "c");
    assert!(!is_asleep(node, "b"));

    // An open event stream is use.
    let streams = ["a", "b"].map(|host| {
        let mut stream = node.connect(host);
        let request = format!("GET /events?ms=600000 HTTP/1.1\r\nhost: {host}\r\n\r\n");
        std::io::Write::write_all(&mut stream, request.as_bytes()).expect("sent");
        std::io::Read::read_exact(&mut stream, &mut [0]).expect("a response");
        stream
    });
    let (status, body) = node.ask("c", "/");
    assert_eq!(status, 503);
    assert_has(&node.explained(body), &["needs 128"]);
    assert_eq!(node.ask("c", "/status/204").0, 503);
    assert!(!is_asleep(node, "a") && !is_asleep(node, "b"));
    node.until("the failed wake is a problem", || {
        laptop.run(node, "status").1.contains("needs 128")
    });
    drop(streams);
    node.until("it wakes once there is room", || node.get("c") == 200);
}

#[test]
#[ignore = "requires root and dockerd"]
fn sleep_keeps_volumes_and_addresses_and_only_calls_from_outside_are_use() {
    let machines = DockerHosts::start("sleep", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.write("p/Dockerfile", "FROM sample-web:1\nVOLUME /declared");
    laptop.write(
        "p/compose.yaml",
        "x-maelstrom: {idle: 2s}
networks: {shared: {external: true}}
services:
  store:
    build: .
    entrypoint: [sh, -c, 'busybox hostname -i >>/declared/log; exec httpd -f -p 8080 -h /declared']
    expose: [8080]
    stop_grace_period: 1s
  web:
    image: sample-web:1
    entrypoint: [sh, -c, 'busybox wget -O /tmp/log store:8080/log && exec httpd -f -p 8080 -h /tmp']
    ports: ['8080:8080']
    networks: [default, shared]
    stop_grace_period: 1s
    depends_on: [store]
  poller:
    image: sample-web:1
    entrypoint: [sh, -c, 'while :; do busybox wget -qO /dev/null web:8080/log; busybox sleep 0.2; done']
    stop_grace_period: 1s
",
    );
    laptop.write(
        "q/compose.yaml",
        "networks: {shared: {external: true}}
services:
  client: {image: 'sample-web:1', networks: [shared], stop_grace_period: 1s}
",
    );
    let run = |line: &str| laptop.expect(0, node, line);
    run("deploy p --host p.example");
    run("deploy q --allow other-projects");
    until_asleep(node, "p");
    let log = run("exec q-client -- busybox wget -qO- web:8080/log");
    let addresses: Vec<_> = log.lines().collect();
    assert!(addresses.len() > 1, "{log}");
    assert!(addresses.iter().all(|it| *it == addresses[0]), "{log}");
    until_asleep(node, "p");
    assert_eq!(
        node.ask("p.example", "/log").1.lines().count(),
        addresses.len() + 1
    );
}
