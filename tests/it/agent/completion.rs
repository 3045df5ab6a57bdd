//! Completion and readiness of Compose services.

use std::time::Duration;

use crate::support::daemon::{Daemon, consistently};
use crate::support::engine::IMAGE;
use crate::support::line_count;
use crate::support::machines::DockerHosts;
use crate::support::workstation::{assert_has, laptop};

/// Unlike the sample, this image exposes no port.
const PORTLESS_IMAGE: &str = "FROM scratch\nCOPY --from=sample-web:1 /bin /bin\n";

fn completed(node: &Daemon, service: &str) -> u64 {
    let view = node.get_json(&format!("/v1/components/p-{service}"));
    view["completed"].as_u64().unwrap_or(0)
}

#[test]
#[ignore = "requires root and dockerd"]
fn service_that_exits_with_0_runs_once_per_revision() {
    let machines = DockerHosts::start("completes", 2);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write("out/runs", "");
    let file = format!(
        "name: p
x-base: &base {{image: 'sample-web:1', volumes: ['{}:/out']}}
services:
  once: {{<<: *base, command: sh -c 'echo once >>/out/runs', ports: ['80:8080'], environment: [TOKEN=one]}}
  pair: {{<<: *base, command: sh -c 'mkdir /out/first || sleep 2; echo pair >>/out/runs', scale: 2}}
",
        laptop.path("out").display()
    );
    laptop.write("project/compose.yaml", &file);
    let runs = || {
        let text = std::fs::read_to_string(laptop.path("out/runs")).expect("a file");
        ["once", "pair"].map(|name| text.matches(name).count())
    };
    let apply = "deploy -f project/compose.yaml --allow all";
    let node = &cluster.nodes[0];
    assert_has(&laptop.expect(0, node, apply), &["completed"]);
    node.until("both replicas complete", || completed(node, "pair") == 2);
    assert_has(
        &laptop.expect(0, node, apply),
        &["no changes", "p-once has completed"],
    );
    assert_eq!(runs(), [1, 2]);
    laptop.edit("project/compose.yaml", "echo once", "echo newer");
    laptop.expect(0, node, apply);
    laptop.expect(0, node, "rollback p --yes");
    assert_eq!(runs(), [1, 2], "a rollback repeats nothing");
    laptop.edit("project/compose.yaml", "echo newer", "echo once");
    laptop.edit("project/compose.yaml", "TOKEN=one", "TOKEN=two");
    for (command, count) in [
        (apply, 2),
        ("start p-once", 3),
        ("restart p-once --wait", 4),
    ] {
        laptop.expect(0, node, command);
        cluster.until(command, || {
            runs() == [count, 2]
                && cluster
                    .nodes
                    .iter()
                    .all(|node| completed(node, "once") == 1)
        });
    }
    for index in 0..2 {
        let stopped = cluster.kill_9(index);
        cluster.start_again(index, stopped);
    }
    cluster.all_alive();
    consistently(Duration::from_secs(3), "nothing runs again", || {
        runs() == [4, 2]
    });
    assert_has(
        &laptop.expect(0, &cluster.nodes[0], "comp ls"),
        &["completed"],
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_service_that_fails_runs_again_only_if_it_is_a_server_or_asks_to() {
    let machines = DockerHosts::start("fails", 1);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write("out/runs", "");
    laptop.write("project/script/Dockerfile", PORTLESS_IMAGE);
    let file = format!(
        "name: p
x-base: &base
  init: true
  volumes: ['{}:/out']
  command: sh -c 'echo $$HOSTNAME >>/out/runs; until test -e /out/$$HOSTNAME; do sleep 0.1; done; exit 3'
services:
  import: {{<<: *base, build: script}}
  unseen: {{<<: *base, build: script, restart: on-failure}}
  twice: {{<<: *base, build: script, restart: 'on-failure:2'}}
  server: {{<<: *base, image: 'sample-web:1'}}
  slow: {{image: 'sample-web:1', init: true, command: sh -c 'sleep 2; exec httpd -f -p 8080 -h /etc'}}
  early: {{build: script, init: true, command: sh -c 'wget -qO- http://slow:8080/hostname && exec sleep 999'}}
",
        laptop.path("out").display()
    );
    laptop.write("project/compose.yaml", &file);
    let runs = || {
        let text = std::fs::read_to_string(laptop.path("out/runs")).expect("a file");
        ["import", "unseen", "twice", "server"].map(|name| text.matches(name).count())
    };
    let problem = |node: &Daemon, service: &str| {
        let overview = node.get_json("/v1/overview");
        let text = overview["problems"][format!("crash/p-{service}")]["text"].as_str();
        text.unwrap_or_default().to_owned()
    };
    let has_failed = |node: &Daemon, service: &str| {
        problem(node, service).contains(&format!("`maelctl start p-{service}`"))
    };

    // The release succeeds only if `early` is retried.
    let apply = "deploy -f project/compose.yaml --allow all";
    let node = &cluster.nodes[0];
    laptop.expect(0, node, apply);
    laptop.edit("project/compose.yaml", ", restart: on-failure}", "}");
    assert_has(
        &laptop.expect(0, node, apply),
        &["restart limit: none -> auto", "p-unseen will stay down"],
    );
    assert_eq!(runs(), [1, 1, 1, 1]);

    laptop.write("out/import", "");
    laptop.write("out/twice", "");
    node.until("both are problems", || {
        has_failed(node, "import") && has_failed(node, "twice")
    });
    assert_eq!(runs(), [1, 1, 3, 1]);
    assert_has(
        &laptop.expect(0, node, "project show p"),
        &["degraded", "p-import: failed"],
    );

    let unseen = machines.docker(0, "ps --quiet --filter name=p-unseen");
    let stopped = cluster.kill_9(0);
    laptop.write("out/unseen", "");
    machines.docker(0, &format!("wait {}", unseen.trim()));
    cluster.start_again(0, stopped);
    let node = &cluster.nodes[0];
    node.until("the next daemon knows all failures", || {
        ["import", "unseen", "twice"]
            .iter()
            .all(|it| has_failed(node, it))
    });
    assert_eq!(runs(), [1, 1, 3, 1]);

    laptop.expect(0, node, "stop p-twice");
    node.until("a stop ends the problem", || !has_failed(node, "twice"));
    std::fs::remove_file(laptop.path("out/import")).expect("removed");
    laptop.expect(0, node, "start p-import");
    node.until("a start ends the problem", || !has_failed(node, "import"));
    assert_has(
        &laptop.expect(1, node, "start p-unseen"),
        &["exited with code 3"],
    );

    laptop.write("out/server", "");
    node.until("the server is restarted", || runs()[3] > 2);
    assert_eq!(runs()[..3], [2, 2, 3]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn scripts_that_start_and_fail_together_do_not_excuse_each_other() {
    let machines = DockerHosts::start("scripts", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    laptop.write("out/runs", "");
    laptop.write("project/script/Dockerfile", PORTLESS_IMAGE);
    let file = format!(
        "name: p
x-base: &base
  build: script
  volumes: ['{}:/out']
  command: sh -c 'echo run >>/out/runs; until test $$(grep -c run /out/runs) -ge 2; do sleep 0.1; done; exit 3'
services:
  seed: {{<<: *base}}
  import: {{<<: *base}}
",
        laptop.path("out").display()
    );
    laptop.write("project/compose.yaml", &file);

    let node = &cluster.nodes[0];
    let text = laptop.expect(1, node, "deploy -f project/compose.yaml --allow all");
    assert_has(&text, &["exited with code 3"]);
    node.until("both stay down", || {
        completed(node, "seed") + completed(node, "import") == 2
    });
    assert_eq!(line_count(&laptop.path("out/runs")), 2);
}

#[test]
#[ignore = "requires root and dockerd"]
fn only_an_exit_without_a_signal_is_a_completion() {
    let mut machines = DockerHosts::start("signaled", 1);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write("out/keep", "");
    let file = format!(
        "name: p
services:
  web:
    image: sample-web:1
    command: sh -c 'trap \"exit 0\" TERM; httpd -p 8080; until test -e /out/end; do sleep 0.1; done; echo >>/out/end'
    expose: [8080]
    volumes: ['{}:/out']
",
        laptop.path("out").display()
    );
    laptop.write("project/compose.yaml", &file);
    laptop.expect(
        0,
        &cluster.nodes[0],
        "deploy -f project/compose.yaml --allow all",
    );
    let mut seen: Vec<serde_json::Value> = Vec::new();
    let mut next_run = |node: &Daemon| {
        node.until("a new run is ready", || {
            let ready = node
                .instances()
                .into_iter()
                .find(|instance| instance["state"] == "ready");
            let new =
                ready.filter(|it| seen.iter().all(|old| old["started_at"] != it["started_at"]));
            seen.extend(new.clone());
            new.is_some()
        });
        let handle = seen.last().and_then(|run| run["handle"].as_str());
        format!("/containers/{}", handle.expect("a container"))
    };
    let engine = &mut machines.engines[0];

    engine.call("POST", &(next_run(&cluster.nodes[0]) + "/stop"), None);

    let container = next_run(&cluster.nodes[0]);
    let stopped = cluster.kill_9(0);
    engine.call("POST", &(container + "/stop"), None);
    cluster.start_again(0, stopped);

    next_run(&cluster.nodes[0]);
    engine.stop();
    engine.begin().expect("Docker restarts");

    let container = next_run(&cluster.nodes[0]);
    let stopped = cluster.kill_9(0);
    laptop.write("out/end", "");
    engine.call("POST", &(container + "/wait"), None);
    cluster.start_again(0, stopped);
    cluster.until("it has completed", || {
        completed(&cluster.nodes[0], "web") == 1
    });
    assert_eq!(
        std::fs::read(laptop.path("out/end")).expect("a file"),
        b"\n"
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn worker_is_not_ready_while_docker_has_yet_to_report_its_exit() {
    let machines = DockerHosts::start("late-exit", 1);
    let cluster = machines.cluster();
    let node = &cluster.nodes[0];
    let laptop = laptop();
    let file = "name: p
services:
  worker: {image: 'sample-web:1', entrypoint: [sh, -c, 'busybox sleep 3; exit 1']}
";
    laptop.write("compose.yaml", file);
    laptop.expect(0, node, "deploy --detach");
    node.until("it has started", || {
        node.instances().iter().any(|it| it["address"].is_string())
    });

    machines.engines[0].signal("STOP");
    std::thread::sleep(Duration::from_secs(7));
    let log = node.log();
    machines.engines[0].signal("CONT");

    assert!(!log.contains("ready after"), "{log}");
}

#[test]
#[ignore = "requires root and dockerd"]
fn dependents_wait_for_a_new_database_but_not_for_an_optional_service_that_fails() {
    let machines = DockerHosts::start("init-server", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    // Like that of PostgreSQL, the health check passes before the port opens.
    let file = "name: p
x-base: &base {image: 'sample-web:1', init: true}
x-done: &done {condition: service_completed_successfully}
services:
  db: {<<: *base, entrypoint: [sh, -c, 'busybox sleep 4; exec httpd -f -p 5432 -h /etc'], healthcheck: {test: echo}}
  migrate: {<<: *base, entrypoint: 'busybox wget -O- db:5432/passwd', depends_on: {db: {condition: service_healthy}}}
  cache: {<<: *base, healthcheck: {test: exit 1, interval: 1s, retries: 1}}
  warm: {<<: *base, entrypoint: [sh, -c, exit 1]}
  web:
    <<: *base
    expose: [8080]
    depends_on: {migrate: *done, warm: {<<: *done, required: false}, cache: {condition: service_healthy, required: false}}
";
    laptop.write("compose.yaml", file);

    assert_has(
        &laptop.expect(0, node, "deploy --timeout 2m"),
        &[
            "p-migrate: job completed",
            "p-web: 1 ready",
            "warning: p-cache has failed",
            "warning: p-warm has failed",
        ],
    );

    // Visitors require a service with a route.
    let route = "cache: {x-maelstrom: {http: {host: cache.test, port: 8080}}, <<: *base,";
    laptop.edit("compose.yaml", "cache: {<<: *base,", route);
    laptop.edit("compose.yaml", "test: exit 1", "test: exit 2");
    let text = laptop.expect(1, node, "deploy --timeout 2m");
    assert_has(&text, &["p-cache"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn release_explains_why_services_are_not_ready() {
    let machines = DockerHosts::start("not-ready", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
services:
  check: {image: 'sample-web:1', expose: [8080], healthcheck: {test: 'curl -u ${PASSWORD} localhost'}}
  port: {image: 'sample-web:1', ports: ['80:80']}
";
    laptop.write("compose.yaml", file);
    laptop.write(".env", "PASSWORD=hunter2hunter2");
    laptop.expect(0, node, "deploy --detach --host p.test");
    node.until("both causes are shown", || {
        let (_, text) = laptop.run(node, "project show p");
        assert!(
            !text.contains("hunter2") && !text.contains("--port"),
            "{text}"
        );
        text.contains("curl: not found") && text.contains("8080 as the container port in `ports`")
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_deploy_tries_each_new_route() {
    let machines = DockerHosts::start("new-routes", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let file = "name: p
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'httpd -p 8443 -h /tmp; httpd -p 443 -h /tmp; echo >/tmp/index.html; exec busybox nc -ll -p 2022 -e echo SSH-2.0-sftp']
    expose: [443, 2022, 8443]
";
    laptop.write("compose.yaml", file);

    let flags = "--host plain.test=web:8443 --host ssh.test=web:2022 --host tls.test=web:443";
    let text = laptop.expect(0, &cluster.nodes[0], &format!("deploy {flags}"));
    assert_has(
        &text,
        &[
            "web gives no HTTP response for ssh.test/",
            "web answers without TLS for tls.test/",
        ],
    );
    assert!(!text.contains("for plain.test/"), "{text}");
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_former_volume_of_an_image_stays_mounted_unless_it_hides_files() {
    let machines = DockerHosts::start("former-volume", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
services:
  web: {build: ., init: true}
  db: {build: ., image: 'postgres:0', init: true}
";
    laptop.write("compose.yaml", file);
    let deploy = |version: &str, more: &str| {
        laptop.write("version", version);
        laptop.write(
            "Dockerfile",
            &format!("FROM sample-web:1\nCOPY version /code/\nCOPY version /moved/old/\n{more}"),
        );
        laptop.expect(0, node, "deploy")
    };
    let read = |service: &str, path: &str| {
        laptop.expect(0, node, &format!("exec {service} -- busybox cat {path}"))
    };

    deploy("v1", "VOLUME /code /data /moved/old");
    laptop.expect(0, node, "exec web -- busybox cp /code/version /data/");
    let text = deploy("v2", "VOLUME /moved");
    assert_has(
        &text,
        &["p-web.code is not mounted", "p-web.data stays mounted"],
    );
    assert_eq!(read("web", "/code/version"), "v2");
    assert_eq!(read("web", "/data/version"), "v1");
    assert_eq!(read("web", "/moved/old/version"), "v1");
    assert_eq!(read("db", "/code/version"), "v1");

    laptop.expect(0, node, "rollback p --yes");
    laptop.expect(
        0,
        node,
        "exec web -- busybox cp /code/version /code/written",
    );
    deploy("v3", "");
    laptop.expect(0, node, "rollback p --yes");
    assert_eq!(read("web", "/code/written"), "v1");
}

#[test]
#[ignore = "requires root and dockerd"]
fn the_data_in_a_volume_of_an_image_outlasts_renames_replicas_and_images() {
    let machines = DockerHosts::start("image-data", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let run = |code, line: &str| laptop.expect(code, &cluster.nodes[0], line);
    let write = |service: &str, path: &str, more: &str| {
        laptop.write("Dockerfile", &format!("FROM sample-web:1\nVOLUME {path}"));
        let service = format!("{service}: {{build: ., image: 'store:1', init: true, {more}}}");
        laptop.write("compose.yaml", &format!("name: p\nservices: {{{service}}}"));
    };

    write("db", "/data", "scale: 2");
    assert_has(&run(1, "deploy"), &["`VOLUME /data`", "--allow-empty"]);
    write("db", "/data", "");
    run(0, "deploy");
    run(0, "exec db -- sh -c >/data/row");

    write("db", "/moved", "");
    assert_has(&run(1, "deploy"), &["`VOLUME /moved`", "--allow-empty"]);
    write("db", "/data", "scale: 2");
    assert_has(&run(6, "deploy"), &["would lose volume"]);
    write("store", "/data", "");
    let refusal = run(6, "deploy --prune");
    let name = refusal.split('`').find(|part| part.starts_with("name: "));

    write("store", "/data", "volumes: ['data:/data']");
    let volumes = format!(
        "volumes: {{data: {{{}}}}}\nservices:",
        name.expect(&refusal)
    );
    laptop.edit("compose.yaml", "services:", &volumes);
    run(0, "deploy --prune");
    run(0, "exec store -- busybox cat /data/row");

    // The project remembers that it has allowed these replicas.
    write("cache", "/data", "scale: 2");
    run(0, "deploy --prune --allow-empty");
    run(0, "scale cache=3");
    run(0, "comp set p-cache --env A=1");
    write("cache", "/data", "scale: 2, environment: [A=2]");
    run(0, "deploy");
    write("other", "/data", "scale: 2");
    assert_has(&run(1, "deploy --prune"), &["`VOLUME /data`"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn scaling_a_completed_service_runs_each_replica_once() {
    let machines = DockerHosts::start("scale-completed", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let run = |line: &str| laptop.expect(0, &cluster.nodes[0], line);
    let runs = || run("logs mail --tail all").matches("MAILED").count();
    let file = "name: p\nservices: {mail: {image: 'sample-web:1', command: sh -c 'echo MAILED'}}";
    laptop.write("compose.yaml", file);
    run("deploy");

    run("scale mail=2");
    cluster.until("both have completed", || {
        completed(&cluster.nodes[0], "mail") == 2 && cluster.nodes[0].instances().is_empty()
    });
    assert_eq!(runs(), 3);
}

#[test]
#[ignore = "requires root and dockerd"]
fn the_volume_of_an_image_is_checked_on_every_path_before_anything_starts() {
    let machines = DockerHosts::start("image-check", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let run = |code, line: &str| laptop.expect(code, &cluster.nodes[0], line);
    machines.docker(0, &format!("create --name base {IMAGE}"));
    for (image, path) in [
        ("checked:1", "/data"),
        ("checked:2", "/moved"),
        ("checked-fork:1", "/data"),
    ] {
        let commit = format!("/commit?container=base&repo={image}&changes=VOLUME%20{path}");
        machines.engines[0].call("POST", &commit, None);
    }
    let write = |services: &[(&str, &str, &str)]| {
        let service = |(name, image, more): &(&str, &str, &str)| {
            format!(
                "  {name}: {{image: '{image}', pull_policy: never, environment: [BIND=0.0.0.0], {more}}}\n"
            )
        };
        let services: String = services.iter().map(service).collect();
        laptop.write(
            "compose.yaml",
            &format!("name: p\nvolumes: {{v: {{}}}}\nservices:\n{services}"),
        );
    };

    let put = "comp put pool --image checked:1 --pull never --env BIND=0.0.0.0 --max 2";
    assert_has(&run(1, put), &["`VOLUME /data`", "--allow-empty"]);
    run(0, &format!("{put} --min 1 --allow-empty --wait"));
    run(0, "restart pool --detach");

    let [on_data, elsewhere] = ["volumes: ['v:/data']", "volumes: ['v:/other']"];
    write(&[
        ("db", "checked:1", elsewhere),
        ("copy", IMAGE, "volumes_from: [db]"),
    ]);
    assert_has(&run(1, "deploy"), &["`volumes_from`", "`VOLUME /data`"]);

    write(&[("db", "checked:1", on_data)]);
    run(0, "deploy");
    write(&[("db", "checked:2", on_data)]);
    assert_has(&run(1, "deploy"), &["`VOLUME /moved`", "volume p_v"]);
    write(&[("db", "checked:1", elsewhere)]);
    assert_has(&run(1, "deploy"), &["`VOLUME /data`", "`name: p_v`"]);
    run(0, "stop db");
    assert_has(
        &run(1, "comp set p-db --image checked:2"),
        &["`VOLUME /moved`"],
    );
    write(&[("store", "checked-fork:1", "")]);
    assert_has(&run(1, "deploy --prune"), &["replaces p-db", "`name: p_v`"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn an_instance_that_is_still_starting_gives_its_address_to_its_replacement() {
    let machines = DockerHosts::start("replace-starting", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let run = |line: &str| laptop.expect(0, &cluster.nodes[0], line);
    let file = "name: p
services:
  db: {image: 'sample-web:1', init: true, expose: [8080], volumes: ['data:/data']}
volumes: {data: {}}
";
    laptop.write("compose.yaml", file);
    run("deploy");

    // The change must arrive during Docker's call that starts the container.
    for delay in (0..400).step_by(40) {
        run("stop db");
        run("start --detach db");
        std::thread::sleep(Duration::from_millis(delay));
        run(&format!("comp set db --env DELAY={delay}"));
        run("start db");
    }
    let events = run("events --tail 1000");
    assert!(!events.contains("failed"), "{events}");
}
