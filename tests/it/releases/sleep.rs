//! Projects that sleep and wake as a whole.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, consistently, http_request, raw_response};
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
        "healthcheck": {"test": format!("test -e {ready}"), "interval": "1s", "retries": 30},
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
    assert_has(
        &laptop.expect(0, node, "project ls"),
        &["stopped", "failed"],
    );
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
    assert!(cluster.nodes[2].instances().is_empty(), "a probe woke it");
    // The node answers probes before it has published its status.
    until_asleep(&cluster.nodes[2], "shop");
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
fn an_edit_during_sleep_starts_only_the_new_version_after_its_migration() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let [db, ledger] = ["db", "ledger"].map(|name| laptop.path(name).display().to_string());
    for version in ["v1", "v2"] {
        let mut file = json!({"name": "shop", "services": {
            "db": worker(&laptop, "db", &[]),
            "migrate": {
                "command": ["sh", "-c", format!("test -e {db} && echo migrate >>{ledger}")],
                "depends_on": {"db": {"condition": "service_healthy"}},
            },
            "app": worker(&laptop, version, &[]),
            "proxy": worker(&laptop, "proxy", &["app"]),
        }});
        file["services"]["app"]["depends_on"] =
            json!({"migrate": {"condition": "service_completed_successfully"}});
        laptop.write("compose.yaml", &file.to_string());
        laptop.expect(0, node, "deploy --idle 1s");
        until_asleep(node, "shop");
        let expected = format!("+db migrate +{version} +proxy -");
        let entries = take_ledger(&laptop);
        assert!(entries.starts_with(&expected), "{entries}");
    }
    let events = laptop.expect(0, node, "events");
    assert!(!events.contains("replaced by"), "{events}");
}

#[test]
fn a_service_that_exits_before_its_database_is_ready_fails_no_release_and_no_request() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let mut file = json!({"name": "shop", "services": {
        "db": worker(&laptop, "db", &[]),
        "web": web("shop.example"),
    }});
    let script = &mut file["services"]["db"]["command"][2];
    *script = format!("sleep 3; {}", script.as_str().expect("a script")).into();
    file["services"]["web"]["command"] = json!([
        "sh",
        "-c",
        "test -e $$0 && exec $$1",
        laptop.path("db"),
        sample::testapp()
    ]);
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "deploy --idle 1s");
    until_asleep(node, "shop");
    assert_eq!(node.get("shop.example"), 200);
    let events = laptop.expect(0, node, "events");
    assert_has(&events, &["before shop-db was ready"]);
    assert!(!events.contains("failed"), "{events}");
}

#[test]
fn a_worker_that_listens_on_demand_delays_only_one_wake() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let script = "import os, socket, sys, time
while not os.path.exists(sys.argv[1]): time.sleep(0.02)
server = socket.create_server(('', 0))
os.remove(sys.argv[1])
time.sleep(600)";
    let task = laptop.path("task");
    let file = json!({"name": "shop", "services": {
        "worker": {
            "command": ["python3", "-c", script, task],
            "x-maelstrom": {"start_timeout": "4s"},
        },
        "web": web("shop.example"),
    }});
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "deploy --idle 2s");
    for _ in 0..2 {
        laptop.write("task", "");
        node.until("the worker listens", || {
            node.get("shop.example") == 200 && !task.exists()
        });
        until_asleep(node, "shop");
        assert_eq!(node.get("shop.example"), 200);
    }
    let log = laptop.expect(0, node, "logs shop-worker");
    assert_eq!(log.matches("has not opened the port").count(), 1, "{log}");
}

#[test]
fn a_browser_gets_a_waiting_page_through_any_node_and_the_last_use_is_shown() {
    let cluster = Cluster::start("sleep-page", 2);
    let laptop = Workstation::new();
    let mut file = json!({"name": "shop", "services": {"web": web("shop.example")}});
    let script = "while test -e $$0; do sleep 0.05; done; exec $$1";
    file["services"]["web"]["command"] =
        json!(["sh", "-c", script, laptop.path("slow"), sample::testapp()]);
    laptop.write("compose.yaml", &file.to_string());
    let node = &cluster.nodes[0];
    laptop.expect(0, node, "deploy --idle 1s");
    cluster.routed_everywhere("shop-web");
    until_asleep(node, "shop");
    laptop.write("slow", "");
    let navigations = [
        "sec-fetch-mode: navigate\r\n",
        "upgrade-insecure-requests: 1\r\n",
    ];
    std::thread::scope(|scope| {
        let others = [
            ("POST /", navigations[0]),
            ("GET /", "accept: text/html\r\n"),
        ]
        .map(|(line, headers)| scope.spawn(move || node.send(line, "shop.example", headers).0));
        for (node, headers) in cluster.nodes.iter().zip(navigations) {
            let page = raw_response(node.http, &http_request("GET /", "shop.example", headers));
            let page = page.to_lowercase();
            assert_has(
                &page,
                &[
                    " 503 ",
                    "retry-after: 1",
                    "no-store",
                    "\"refresh\"",
                    "starting",
                ],
            );
            assert!(!page.contains("shop"), "{page}");
        }
        assert_has(&laptop.expect(0, node, "project ls"), &["starting"]);
        std::fs::remove_file(laptop.path("slow")).expect("the file");
        assert_eq!(others.map(|it| it.join().expect("a status")), [200; 2]);
    });
    laptop.expect(0, node, "deploy --idle 1h");
    cluster.until_all("the last use is shown", |node| {
        assert_eq!(node.ask("shop.example", "/count?secret").0, 200);
        let text = laptop.expect(0, node, "project show");
        let parts = [
            "running",
            "GET /count from 127.0.0.1",
            "unless it is used again",
        ];
        parts.iter().all(|part| text.contains(part))
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_service_keeps_its_container_until_it_is_changed_broken_or_removed() {
    let mut machines = DockerHosts::start("kept", 1);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write(
        "p/compose.yaml",
        "x-maelstrom: {idle: 1s}
volumes: {data: {}}
services:
  store: {image: 'sample-web:1', entrypoint: [httpd, -f], volumes: ['data:/data'], container_name: store, init: true}
  web:
    image: sample-web:1
    entrypoint: [sh, -c, '[ ! -e /tmp/lock ] && printf x >>/tmp/runs && echo run=$$(cat /tmp/runs). && exec httpd -f -p 8080 -h /tmp']
    ports: ['8080:8080']
    environment: {VERSION: one}
    init: true
",
    );
    let runs = |node: &Daemon| {
        until_asleep(node, "p");
        node.ask("p.example", "/runs").1
    };
    laptop.expect(0, &cluster.nodes[0], "deploy p --host p.example");
    until_asleep(&cluster.nodes[0], "p");
    machines.docker(0, "volume prune --all --force");
    machines.docker(0, "image prune --all --force");
    assert_eq!(runs(&cluster.nodes[0]), "xx");
    machines.reboot(&mut cluster, 0);
    let node = &cluster.nodes[0];
    let run = |line: &str| laptop.expect(0, node, line);
    assert_eq!(runs(node), "xxx");
    run("stop p");
    run("start p");
    run("exec p-web -- busybox touch /tmp/lock");
    let log = run("logs p-web");
    for line in ["run=x.", "run=xx.", "run=xxx.", "run=xxxx."] {
        assert_eq!(log.matches(line).count(), 1, "{log}");
    }
    assert!(!run("events").contains("recreated"));

    until_asleep(node, "p");
    node.until("a new container serves", || {
        node.ask("p.example", "/runs").0 == 200
    });
    assert_has(&run("events"), &["failed three starts in a row"]);
    for kind in ["network", "container"] {
        until_asleep(node, "p");
        machines.docker(0, &format!("{kind} prune --force"));
        assert_eq!(runs(node), "x", "after the {kind} was pruned");
    }
    assert_has(&run("events"), &["the previous one was removed"]);

    let store = || machines.docker(0, "inspect --format {{.Id}} store");
    let before = store();
    laptop.edit("p/compose.yaml", "[httpd, -f]", "[httpd, --typo]");
    assert_has(
        &laptop.run(node, "deploy p --no-snapshot").1,
        &["was rolled back"],
    );
    node.until("the project serves again", || {
        node.ask("p.example", "/runs").0 == 200 && node.states() == ["ready", "ready"]
    });
    assert_eq!(store(), before, "{}", run("events"));
    laptop.edit("p/compose.yaml", "[httpd, --typo]", "[httpd, -f]");

    laptop.edit("p/compose.yaml", "one}", "two}");
    run("deploy p");
    let count = || machines.docker(0, "ps --all --quiet").lines().count();
    node.until("the old container is gone", || count() == 2);
    until_asleep(node, "p");
    run("project rm --yes p");
    run("volume rm --yes p_data");
    node.until("nothing is left", || {
        count() == 0 && !machines.docker(0, "network ls").contains("p_default")
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_wake_waits_for_every_declared_port_that_was_open() {
    let machines = DockerHosts::start("sleep-ports", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.write("p/Dockerfile", "FROM sample-web:1\nEXPOSE 4369 7000");
    laptop.write(
        "p/compose.yaml",
        "x-maelstrom: {idle: 5s}
x-broker: &broker
  init: true
  entrypoint: [sh, -c, 'httpd -p 4369 -h /etc; busybox sleep 4; exec httpd -f -p 7000 -h /etc']
services:
  in-file: {<<: *broker, image: 'sample-web:1', expose: [7000]}
  in-image: {<<: *broker, build: .}
  web: {image: 'sample-web:1', init: true, ports: ['8080:8080']}
",
    );
    laptop.expect(0, node, "deploy -f p/compose.yaml --host p.test");
    until_asleep(node, "p");

    node.get("p.test");
    for service in ["in-file", "in-image"] {
        let filter = format!("ps -q --filter name=p-{service}");
        let container = machines.docker(0, &filter);
        let fetch = format!(
            "exec {} busybox wget -qO- 127.0.0.1:7000/passwd",
            container.trim()
        );
        assert_has(&machines.docker(0, &fetch), &["root"]);
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn with_consent_a_published_port_stays_open_while_its_project_sleeps() {
    let machines = DockerHosts::start("sleep-tcp", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "services:
  git: {image: 'sample-web:1', init: true, ports: ['2222:8080']}
";
    laptop.write("compose.yaml", file);
    let answers = || {
        let address = (machines.hosts.site(0).host, 2222);
        let mut response = String::new();
        TcpStream::connect(address).is_ok_and(|mut stream| {
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").is_ok()
                && stream.read_to_string(&mut response).is_ok()
                && response.starts_with("HTTP/")
        })
    };

    let text = laptop.expect(0, node, "deploy -p p --idle 2s");
    assert_has(
        &text,
        &["is not published", "--allow tcp-ports", "every node"],
    );
    assert!(!answers());

    laptop.expect(0, node, "deploy -p p --allow tcp-ports");
    assert_has(&laptop.expect(0, node, "deploy -p p"), &["no changes"]);
    until_asleep(node, "p");
    assert!(answers());

    let text = laptop.expect(0, node, "deploy -p q --idle 2s --allow tcp-ports");
    assert_has(&text, &["taken by event source p-git-tcp-2222"]);

    // Docker takes the port over from the source, and gives it back.
    for (flags, has_source) in [("never", false), ("2s --allow tcp-ports", true)] {
        laptop.expect(0, node, &format!("deploy -p p --timeout 1m --idle {flags}"));
        let sources = laptop.expect(0, node, "es ls");
        assert_eq!(sources.contains("tcp-2222"), has_source, "{sources}");
        node.until("the port answers", answers);
    }

    laptop.edit("compose.yaml", "git:", "forge:");
    laptop.expect(0, node, "deploy -p p --prune --allow tcp-ports");
    node.until("the renamed service has the port", answers);
}

#[test]
#[ignore = "requires root and dockerd"]
fn sleep_keeps_volumes_and_addresses_and_only_calls_from_outside_are_use() {
    let machines = DockerHosts::start("sleep-calls", 1);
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
