//! Releases that close a port, or move a URL to another one.

use std::net::TcpStream;
use std::time::Duration;

use crate::support::machines::DockerHosts;
use crate::support::workstation::{assert_has, laptop};

#[test]
#[ignore = "requires root and dockerd"]
fn no_request_fails_while_a_new_version_takes_its_urls_to_other_ports() {
    let machines = DockerHosts::start("moved-ports", 2);
    let cluster = machines.cluster();
    let laptop = laptop();
    let deploy = |code, listens: u16, routed: u16| {
        // Only a release that is meant to fail can afford timeouts that a busy machine exceeds. Its
        // first start must time out well before the deadline, or the failure cannot name the port.
        let (seconds, deadline) = if code == 0 { (60, 60) } else { (6, 25) };
        let file = format!(
            "name: p
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'httpd -p {listens} -h /etc; exec httpd -f -p 8080 -h /etc']
    x-maelstrom:
      http: [{{host: a.test, port: 8080}}, {{host: b.test, port: {routed}}}]
      start_timeout: {seconds}s
      rollout: {{bake_time: 1s, deadline: {deadline}s}}
"
        );
        laptop.write("compose.yaml", &file);
        laptop.expect(code, &cluster.nodes[0], "deploy")
    };
    deploy(0, 9000, 9000);

    std::thread::scope(|scope| {
        let releases = scope.spawn(|| {
            deploy(0, 9001, 9001);
            assert_has(&deploy(1, 9002, 9003), &["rolled back", "port 9003"]);
        });
        while !releases.is_finished() {
            // One of the nodes forwards to the other.
            for node in &cluster.nodes {
                assert_eq!(node.ask("b.test", "/passwd").0, 200);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    });

    let sources = cluster.nodes[0].get_json("/v1/sources").to_string();
    assert!(!sources.contains("former_ports"), "{sources}");
}

#[test]
#[ignore = "requires root and dockerd"]
fn closed_port_fails_a_release_only_if_it_is_routed_and_was_open_before() {
    let machines = DockerHosts::start("idle-port", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
x-base: &base {image: 'sample-web:1', init: true}
services:
  web: {<<: *base, command: httpd -f -p 8080 -h /etc, ports: ['3000:3000', '8081:8080'], x-maelstrom: {http: {port: 3000}}}
  tasks: {<<: *base, entrypoint: busybox sleep 999, expose: [8080]}
  debuggable: {<<: *base, entrypoint: busybox sleep 999, ports: ['9229:9229'], healthcheck: {test: echo, interval: 1s}}
";
    laptop.write("compose.yaml", file);
    laptop.expect(0, node, "deploy");
    assert!(TcpStream::connect((machines.hosts.site(0).host, 8081)).is_ok());
    assert_eq!(node.ask("p.localhost", "/passwd").0, 502);

    laptop.edit("compose.yaml", "-p 8080", "-p 3000");
    laptop.expect(0, node, "deploy");
    assert_eq!(node.ask("p.localhost", "/passwd").0, 200);
    assert_has(&laptop.expect(0, node, "project show p"), &["running"]);

    laptop.edit("compose.yaml", "-p 3000", "-p 8080");
    laptop.edit("compose.yaml", "{http:", "{start_timeout: 5s, http:");
    assert_has(
        &laptop.expect(1, node, "deploy"),
        &["listening on port 8080, not on 3000"],
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn release_that_leads_a_served_url_to_a_closed_port_is_rolled_back() {
    let machines = DockerHosts::start("moved-route", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'httpd -p 9000 -h /etc; exec httpd -f -p 8080 -h /etc']
    expose: [8080, 9000, 9229]
    x-maelstrom: {start_timeout: 12s, rollout: {bake_time: 1s}}
";
    laptop.write("compose.yaml", file);
    let deploy = |site: u16, admin: u16| {
        format!("deploy --host a.test=web:{site} --host b.test=web:{admin}")
    };
    laptop.expect(0, node, &deploy(8080, 9000));

    let expect_rollback = |command: &str, problem: &str| {
        assert_has(&laptop.expect(1, node, command), &["rolled back", problem]);
        for host in ["a.test", "b.test"] {
            assert_eq!(node.ask(host, "/passwd").0, 200, "{host} after {command}");
        }
    };
    // Only a change of the main port starts an instance.
    expect_rollback(&deploy(9229, 9000), "not on 9229");
    expect_rollback(&deploy(8080, 9229), "port 9229, to which b.test/");

    // The port leaves the file and the program, but not the remembered flag.
    laptop.edit("compose.yaml", "httpd -p 9000", "httpd -p 9229");
    laptop.edit("compose.yaml", "9000, ", "");
    expect_rollback("deploy", "nothing is listening on port 9000");

    laptop.expect(0, node, &deploy(8080, 9229));
    assert_eq!(node.ask("b.test", "/passwd").0, 200);
}

#[test]
#[ignore = "requires root and dockerd"]
fn url_never_moves_to_a_closed_port_even_in_a_handover_or_a_halt() {
    let machines = DockerHosts::start("halted-route", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
volumes: {data: {}}
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'httpd -p 9000 -h /etc; exec httpd -f -p 8080 -h /etc']
    expose: [8080, 9000, 9229]
    x-maelstrom: {start_timeout: 10s, rollout: {bake_time: 1s}}
  store:
    image: sample-web:1
    init: true
    entrypoint: [httpd, -f, -h, /etc]
    volumes: ['data:/data']
    environment: {VERSION: one}
    deploy: {update_config: {failure_action: rollback}}
    x-maelstrom: {http: {host: c.test, port: 80}, rollout: {bake_time: 1s}}
";
    laptop.write("compose.yaml", file);
    let deploy = |site: u16, admin: u16| {
        format!("deploy --no-snapshot --host a.test=web:{site} --host b.test=web:{admin}")
    };
    laptop.expect(0, node, &deploy(8080, 9000));

    let fails = |command: &str, outcome: &str| {
        std::thread::scope(|scope| {
            let release = scope.spawn(|| laptop.expect(1, node, command));
            let mut is_over = false;
            while !is_over {
                is_over = release.is_finished();
                for host in ["a.test", "b.test"] {
                    assert_eq!(node.ask(host, "/passwd").0, 200, "{host} in {command}");
                }
                std::thread::sleep(Duration::from_millis(200));
            }
            assert_has(&release.join().expect("exit code 1"), &[outcome, "9229"]);
        });
    };

    // The volume is handed over to a service of another name.
    laptop.edit("compose.yaml", "  store:", "  renamed:");
    fails(&(deploy(8080, 9229) + " --prune"), "rolled back");
    let log = node.log();
    let before_failure = log.split("release 2 failed").next().expect("a log");
    let handover = before_failure
        .split("release 2 started")
        .last()
        .expect("a log");
    assert!(
        handover.contains("kind=\"source\""),
        "c.test has not moved: {handover}"
    );
    laptop.edit("compose.yaml", "  renamed:", "  store:");

    laptop.edit("compose.yaml", "action: rollback", "action: pause");
    laptop.edit("compose.yaml", "one}", "two}");
    fails(&deploy(8080, 9229), "left in place");
    // The same mistake fails again, although nothing else is left to change.
    fails(&deploy(8080, 9229), "b.test");

    // The main port moves, which a route follows unless it names its own.
    laptop.edit("compose.yaml", "two}", "three}");
    fails(&deploy(9229, 9000), "left in place");
    node.until("the new version has taken over", || {
        node.get_json("/v1/components/p-web/rollout")["phase"] == "ready"
    });
    assert_eq!(node.ask("a.test", "/passwd").0, 200);
    laptop.expect(0, node, "es pause --hold source/p-web");
    laptop.expect(0, node, "es resume source/p-web");
    assert_eq!(node.ask("a.test", "/passwd").0, 200);

    laptop.expect(0, node, &deploy(8080, 9000));
    assert_eq!(node.ask("a.test", "/passwd").0, 200);
}

#[test]
#[ignore = "requires root and dockerd"]
fn urls_stay_on_their_ports_if_a_stop_first_release_halts_on_mistyped_ones() {
    let machines = DockerHosts::start("mistyped-ports", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let deploy = |code, version: u8, site: u16, admin: u16| {
        let file = format!(
            "name: p
volumes: {{data: {{}}}}
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, 'httpd -p 9000 -h /etc; exec httpd -f -p 8080 -h /etc']
    environment: {{VERSION: {version}}}
    volumes: ['data:/data']
    deploy: {{update_config: {{failure_action: pause}}}}
    x-maelstrom:
      http: [{{host: a.test, port: {site}}}, {{host: b.test, port: {admin}}}]
      start_timeout: 10s
      rollout: {{bake_time: 1s, deadline: 12s}}
"
        );
        laptop.write("compose.yaml", &file);
        laptop.expect(code, node, "deploy --no-snapshot")
    };
    deploy(0, 1, 8080, 9000);

    assert_has(&deploy(1, 2, 8008, 9009), &["left in place"]);
    for host in ["a.test", "b.test"] {
        node.until(host, || node.ask(host, "/passwd").0 == 200);
    }

    deploy(0, 3, 8080, 9000);
    assert_eq!(node.ask("a.test", "/passwd").0, 200);
}

#[test]
#[ignore = "requires root and dockerd"]
fn urls_follow_a_halted_release_that_opens_its_new_ports_late() {
    let machines = DockerHosts::start("late-ports", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = |prelude: &str, site: u16, admin: u16| {
        format!(
            "name: p
volumes: {{data: {{}}}}
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [sh, -c, '{prelude}httpd -p {admin} -h /etc; exec httpd -f -p {site} -h /etc']
    volumes: ['data:/data']
    deploy: {{update_config: {{failure_action: pause}}}}
    x-maelstrom:
      http: [{{host: a.test, port: {site}}}, {{host: b.test, port: {admin}}}]
      start_timeout: 8s
      rollout: {{bake_time: 1s}}
"
        )
    };
    laptop.write("compose.yaml", &file("", 8080, 9000));
    laptop.expect(0, node, "deploy --no-snapshot");

    // The new version migrates its data for longer than the release waits.
    let migration = "until [ -e /data/done ]; do busybox sleep 1; done; ";
    laptop.write("compose.yaml", &file(migration, 3000, 3001));
    let output = laptop.expect(1, node, "deploy --no-snapshot");
    assert_has(&output, &["left in place"]);

    let done = machines.engines[0].volumes().join("p_data/_data/done");
    std::fs::write(done, "").expect("the volume exists");
    for host in ["a.test", "b.test"] {
        node.until(host, || node.ask(host, "/passwd").0 == 200);
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn renamed_service_keeps_its_url_although_an_optional_service_fails() {
    let machines = DockerHosts::start("renamed-route", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let file = "name: p
services:
  web:
    image: sample-web:1
    init: true
    entrypoint: [httpd, -f, -h, /etc]
    x-maelstrom: {http: {host: a.test, port: 80}, rollout: {bake_time: 1s}}
";
    laptop.write("compose.yaml", file);
    laptop.expect(0, node, "deploy");

    let optional = "    depends_on: {cache: {condition: service_started, required: false}}
  cache: {image: 'sample-web:1', entrypoint: [httpd, --typo]}
";
    laptop.write(
        "compose.yaml",
        &(file.replace("  web:", "  site:") + optional),
    );
    laptop.expect(0, node, "deploy --prune");

    assert_eq!(node.ask("a.test", "/passwd").0, 200);
}
