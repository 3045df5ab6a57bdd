//! Direct services: their addresses, their node and their isolation.

use std::process::Command;
use std::time::Duration;

use crate::support::daemon::{Daemon, consistently};
use crate::support::machines::DockerHosts;
use crate::support::successor::SuccessorProcess;
use crate::support::workstation::{Workstation, assert_has, laptop, outcome};

const SHOP: &str = "name: shop
x-app: &app {image: 'sample-web:1', command: httpd -f -p 8080 -h /etc, restart: always}
services:
  web: {<<: *app, ports: ['8000:8080'], depends_on: [api]}
  api: {<<: *app, expose: [8080], environment: [VERSION=1]}
";

/// Makes `web` of [`SHOP`] exit unless `api`, which declares no port, has finished its slow start.
const SLOW_API: &str = "services:
  web:
    command: sh -c 'wget -qO- http://api:8080/hostname && exec httpd -f -p 8080'
    restart: 'no'
    depends_on: {api: {condition: service_healthy}}
  api:
    command: sh -c 'sleep 3; exec httpd -f -p 8080 -h /etc'
    expose: !reset []
    healthcheck: {test: 'wget -qO- http://127.0.0.1:8080/hostname'}
";

/// The hosts on which a project has containers.
fn hosts_of(machines: &DockerHosts, hosts: &[usize], project: &str) -> Vec<(usize, usize)> {
    let count = |host| {
        let names = machines.docker(host, "ps --format {{.Names}}");
        (host, names.matches(&format!("-{project}-")).count())
    };
    hosts
        .iter()
        .copied()
        .map(count)
        .filter(|host| host.1 > 0)
        .collect()
}

/// The address that `name` has in `component`, or nothing while that is not running.
fn lookup(laptop: &Workstation, node: &Daemon, component: &str, name: &str) -> String {
    let (_, text) = laptop.run(
        node,
        &format!("exec {component} -- nslookup -type=a {name}."),
    );
    let answer = text.split_once("Name:").unwrap_or_default().1;
    let address = answer.split_once("Address: ").unwrap_or_default().1;
    address.trim().to_owned()
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_release_stops_nothing_in_vain_and_ends() {
    let machines = DockerHosts::start("in-vain", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let deploy = |code, change: &str, flags: &str| {
        laptop.write("change.yaml", &format!("services: {{{change}}}"));
        let line = format!("deploy --yes -f compose.yaml -f change.yaml {flags}");
        laptop.expect(code, node, line.trim())
    };
    let stateful = SHOP.replace("expose:", "volumes: ['data:/data'], expose:");
    laptop.write(
        "compose.yaml",
        &format!("{stateful}volumes: {{data: {{}}}}"),
    );
    laptop.expect(0, node, "deploy");
    let containers = || machines.docker(0, "ps --quiet --filter name=-shop-");
    let before = containers();

    let typo = "api: {environment: [VERSION=2]}, web: {image: 'localhost:1/sample-web:2'}";
    assert_has(&deploy(1, typo, ""), &["shop-web", "cannot get the image"]);
    let nowhere = "api: {deploy: {placement: {constraints: [node.labels.zone==moon]}}}";
    assert_has(&deploy(6, nowhere, ""), &["nothing was changed"]);
    assert_eq!(containers(), before);

    let broken = "api: {healthcheck: {test: [CMD, no-such-program], interval: 1s, retries: 2}}";
    assert_has(&deploy(1, broken, ""), &["no-such-program", "rolled back"]);

    laptop.expect(0, node, "node cordon n0 --force");
    deploy(0, "api: {environment: [VERSION=2]}", "");
    assert_has(
        &laptop.expect(0, node, "exec shop-api -- env"),
        &["VERSION=2"],
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_name_keeps_its_address_until_its_service_is_scaled() {
    let machines = DockerHosts::start("addresses", 1);
    // The host reaches the first free subnet of Docker's pools through a gateway.
    let route = ["route", "add", "172.18.0.0/24", "dev", "lo"];
    let added = machines
        .hosts
        .on(0, || outcome(Command::new("ip").args(route)));
    assert_eq!(added.expect("a host").0, 0);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.write("compose.yaml", SHOP);
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &["direct, on node n0 and the project's networks: shop-api, shop-web"],
    );
    let api = || lookup(&laptop, node, "shop-web", "api");
    let address = api();
    assert!(address.starts_with("172.18.1."), "{address}");
    assert_has(
        &laptop.expect(0, node, "exec shop-api -- hostname -i"),
        &[&address],
    );

    laptop.edit("compose.yaml", "VERSION=1", "VERSION=2");
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &["api will be unavailable"],
    );
    let fetch = format!("-- timeout 3 wget -qO- http://{address}:8080/hostname");
    assert_has(
        &laptop.expect(0, node, &format!("exec shop-web {fetch}")),
        &["api"],
    );

    // Another project has the same network name, and no way in.
    let other = "name: other
services: {spy: {image: 'sample-web:1', expose: [8080]}}
networks: {default: {name: shop_default, external: true}}";
    laptop.write("other.yaml", other);
    laptop.expect(0, node, "deploy -f other.yaml --allow other-projects");
    assert_ne!(laptop.run(node, &format!("exec other-spy {fetch}")).0, 0);
    assert!(lookup(&laptop, node, "other-spy", "api").starts_with("127."));
    let intruder =
        r#"{"image": "sample-web:1", "max": 1, "min": 1, "project": "shop", "direct": true}"#;
    let (_, refusal) = node.api("PUT", "/v1/components/shop-intruder", intruder);
    assert_has(&refusal, &["is not a service of project shop"]);
    let rules = machines.hosts.on(0, || {
        outcome(Command::new("iptables").args(["-t", "mangle", "-S"])).1
    });
    assert_has(
        &rules.expect("a host"),
        &["169.254.0.0/16 -i br-maelstrom+"],
    );

    laptop.expect(0, node, "stop shop-api");
    assert_eq!(api(), address, "the name of a stopped service");
    laptop.expect(0, node, "start shop-api");

    let web = || machines.docker(0, "ps --quiet --filter name=shop-web");
    let before = web();
    assert_has(
        &laptop.expect(0, node, "scale shop-api 2"),
        &["restarting shop-web"],
    );
    node.until("web is restarted, and calls api through the mesh", || {
        let fetch = "exec shop-web -- timeout 9 wget -qO- http://api:8080/hostname";
        web() != before && api().starts_with("127.") && laptop.run(node, fetch).0 == 0
    });

    for project in ["shop", "other"] {
        laptop.expect(0, node, &format!("project rm {project} --yes"));
    }
    node.until("the networks are removed", || {
        !machines.docker(0, "network ls").contains("shop_default")
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_project_without_data_leaves_a_drained_or_dead_node_as_a_whole() {
    let machines = DockerHosts::start("relocates", 3);
    let mut cluster = machines.cluster_with(3, &["--memory", "1GiB"]);
    let laptop = laptop();
    laptop.write(
        "compose.yaml",
        &SHOP.replace("restart: always", "mem_reservation: 600m"),
    );
    assert_has(
        &laptop.expect(1, &cluster.nodes[0], "deploy"),
        &["project shop fits no node", "spread the project"],
    );
    laptop.write(
        "compose.yaml",
        &SHOP.replace("ports: ['8000:8080']", "expose: [8080]"),
    );
    laptop.write("compose.override.yaml", SLOW_API);
    laptop.expect(0, &cluster.nodes[0], "deploy");
    let [(first, 2)] = hosts_of(&machines, &[0, 1, 2], "shop")[..] else {
        panic!("the services run apart");
    };

    let containers = || machines.docker(first, "ps --quiet");
    let before = containers();
    cluster.nodes[first].signal("USR2");
    let _successor = SuccessorProcess::of(&cluster.nodes[first]);
    cluster.all_alive();
    consistently(Duration::from_secs(3), "an upgrade moves nothing", || {
        hosts_of(&machines, &[0, 1, 2], "shop") == [(first, 2)] && containers() == before
    });

    let drained = laptop.expect(
        0,
        &cluster.nodes[first],
        &format!("node drain n{first} --wait"),
    );
    assert!(!drained.contains("can only run on"), "{drained}");
    let mut second = first;
    cluster.until("the project has moved", || {
        if let [(host, 2)] = hosts_of(&machines, &[0, 1, 2], "shop")[..] {
            second = host;
        }
        second != first
    });

    let last = 3 - first - second;
    let _data = cluster.nodes.remove(second).kill_9();
    let node = &cluster.nodes[last - usize::from(last > second)];
    node.until("the last node serves the project", || {
        laptop
            .run(node, "exec shop-api -- timeout 3 nc web 8080 -e true")
            .0
            == 0
            && lookup(&laptop, node, "shop-web", "api").starts_with("172.18.")
    });
    assert_eq!(hosts_of(&machines, &[first, last], "shop"), [(last, 2)]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_project_returns_to_a_lost_node_that_has_kept_running_it() {
    let machines = DockerHosts::start("returns", 2);
    let cluster = machines.cluster();
    let laptop = laptop();
    laptop.write(
        "compose.yaml",
        &SHOP.replace("ports: ['8000:8080']", "expose: [8080]"),
    );
    laptop.expect(0, &cluster.nodes[0], "deploy");
    let hosts = || hosts_of(&machines, &[0, 1], "shop");
    let [(home, 2)] = hosts()[..] else {
        panic!("the services run apart");
    };
    let containers = || machines.docker(home, "ps --quiet");
    let before = containers();

    cluster.nodes[home].signal("STOP");
    cluster.until("the other node runs a copy", || hosts() == [(0, 2), (1, 2)]);
    cluster.nodes[home].signal("CONT");

    cluster.until("the copy has stopped", || hosts() == [(home, 2)]);
    assert_eq!(containers(), before);

    // After a release, the node that returns has only an outdated copy.
    let other = 1 - home;
    cluster.nodes[home].signal("STOP");
    cluster.until("the other node runs a copy", || hosts() == [(0, 2), (1, 2)]);
    laptop.edit("compose.yaml", "VERSION=1", "VERSION=2");
    laptop.expect(0, &cluster.nodes[other], "deploy");
    cluster.nodes[home].signal("CONT");
    cluster.until("the outdated copy has stopped", || hosts() == [(other, 2)]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_port_stays_private_however_it_loses_its_route() {
    let machines = DockerHosts::start("unrouted", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let run = |line: &str| laptop.expect(0, &cluster.nodes[0], line);
    let write = |routed: &[&str]| {
        let service = |(name, port): (&str, u16)| {
            let http = format!("x-maelstrom: {{http: {{host: {name}.test}}}}");
            let http = if routed.contains(&name) { &http } else { "" };
            let app = "image: 'sample-web:1', init: true, command: httpd -f -p 8080";
            format!("  {name}: {{{app}, ports: ['{port}:8080'], {http}}}\n")
        };
        let services = [("a", 8000), ("b", 8001)].map(service).concat();
        laptop.write("compose.yaml", &format!("name: p\nservices:\n{services}"));
    };
    write(&["a", "b"]);
    run("deploy");

    run("es rm p-a");
    write(&[]);
    run("deploy --prune");
    assert_has(&run("deploy"), &["no changes"]);

    let ports = machines.docker(0, "ps --format {{.Ports}}");
    assert!(!ports.contains("->"), "{ports}");
    assert_eq!(cluster.nodes[0].instances().len(), 2);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_failing_check_or_a_final_exit_is_reported_and_restarts_nothing() {
    let machines = DockerHosts::start("unhealthy", 1);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    let file = "name: p
services:
  web:
    image: sample-web:1
    command: httpd -f -p 8080 -h /etc
    ports: ['8000:8080']
    healthcheck: {test: '! test -e /tmp/fail', interval: 200ms}
  once: {image: 'sample-web:1', command: sh -c 'until test -e /tmp/fail; do sleep 0.2; done; exit 3', restart: 'no'}
";
    laptop.write("compose.yaml", file);
    let node = &cluster.nodes[0];
    laptop.expect(0, node, "deploy --host p.test");
    let web = || machines.docker(0, "ps --quiet --filter name=p-web");
    let before = web();
    laptop.expect(0, node, "exec p-web -- touch /tmp/fail");
    laptop.run(node, "exec p-once -- touch /tmp/fail");
    let has = |node: &Daemon, key: &str| node.get_json("/v1/overview")["problems"][key].is_object();
    node.until("both are reported", || {
        has(node, "unhealthy/p-web") && has(node, "crash/p-once")
    });
    consistently(Duration::from_secs(3), "nothing is restarted", || {
        let all = machines.docker(0, "ps --quiet");
        all == before && node.ask("p.test", "/hostname").0 == 200
    });

    let stopped = cluster.kill_9(0);
    cluster.start_again(0, stopped);
    let node = &cluster.nodes[0];
    node.until("the next daemon serves it", || {
        node.ask("p.test", "/hostname").0 == 200
    });
    assert_eq!(web(), before);
    laptop.expect(0, node, "exec p-web -- rm /tmp/fail");
    node.until("it is healthy again", || !has(node, "unhealthy/p-web"));

    laptop.edit("compose.yaml", "until test", "exit 4; until test");
    assert_has(
        &laptop.expect(1, node, "deploy"),
        &["code 4", "rolled back"],
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_restart_keeps_the_containers_and_their_files() {
    let machines = DockerHosts::start("restart", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let file = "name: p
x-app: &app
  image: sample-web:1
  init: true
  command: sh -c 'echo run >>/tmp/runs; exec httpd -f -p 8080 -h /tmp'
  expose: [8080]
services:
  db: {<<: *app}
  pool: {<<: *app, scale: 2}
  web:
    <<: *app
    depends_on: {db: {condition: service_started, restart: true}, pool: {condition: service_started, restart: true}}
    x-maelstrom: {http: {host: p.test}}
";
    laptop.write("compose.yaml", file);
    let node = &cluster.nodes[0];
    laptop.expect(0, node, "deploy");
    let runs = |service: &str| {
        let text = laptop.expect(0, node, &format!("exec {service} -- cat /tmp/runs"));
        text.lines().filter(|line| *line == "run").count()
    };

    for (command, expected) in [
        ("restart web", [1, 2]),
        ("restart db", [2, 3]),
        ("restart pool", [2, 4]),
        ("restart --yes", [3, 5]),
    ] {
        laptop.expect(0, node, command);
        assert_eq!(["db", "web"].map(runs), expected, "{command}");
    }

    assert_eq!(node.api("POST", "/v1/components/p-web/restart", "").0, 200);
    node.until("it has run once more, and no request fails", || {
        let (status, body) = node.ask("p.test", "/runs");
        assert_eq!(status, 200, "{body}");
        body.matches("run").count() == 6
    });
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_published_port_moves_only_if_an_operator_agrees() {
    let machines = DockerHosts::start("pinned-port", 2);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write(
        "compose.yaml",
        &SHOP.replace("restart: always", "init: true"),
    );
    let node = &cluster.nodes[0];
    assert_has(&laptop.expect(0, node, "deploy"), &["pins its project"]);
    let is_open =
        |host| std::net::TcpStream::connect((machines.hosts.site(host).host, 8000)).is_ok();
    let first = usize::from(is_open(1));
    let second = 1 - first;

    laptop.expect(0, node, &format!("node cordon n{first}"));
    laptop.edit("compose.yaml", "VERSION=1", "VERSION=2");
    laptop.expect(0, node, "deploy");
    let drain = format!("node drain n{first} --wait --move-volumes");
    assert_has(
        &laptop.expect(9, node, &drain),
        &["changes the address", "--yes"],
    );
    assert_eq!(hosts_of(&machines, &[0, 1], "shop"), [(first, 2)]);
    assert_has(
        &laptop.expect(0, node, &format!("{drain} --yes")),
        &["point DNS"],
    );
    node.until("the port has moved", || is_open(second) && !is_open(first));
    laptop.expect(0, &cluster.nodes[first], &format!("node uncordon n{first}"));

    let _data = cluster.nodes.remove(second).kill_9();
    let node = &cluster.nodes[0];
    node.until("status reports the outage", || {
        laptop
            .run(node, "status")
            .1
            .contains("affects shop-api, shop-web")
    });
    consistently(Duration::from_secs(3), "the port stays", || !is_open(first));
    laptop.expect(0, node, &format!("node rm n{second} --yes"));
    node.until("the project leaves a removed node", || is_open(first));
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_drain_leaves_a_project_whose_subnet_is_taken_at_the_destination() {
    let machines = DockerHosts::start("taken-net", 2);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.expect(0, node, "node cordon n1");
    for (name, number, anchor) in [
        ("port", 5, "ports: ['8000:8080']"),
        ("data", 6, "volumes: ['data:/data']"),
    ] {
        let file = format!(
            "services:
  web: {{image: 'sample-web:1', command: httpd -f -p 8080 -h /etc, init: true, {anchor}}}
networks: {{default: {{ipam: {{config: [{{subnet: 10.{number}.0.0/24}}]}}}}}}
volumes: {{data: {{}}}}"
        );
        laptop.write("compose.yaml", &file);
        laptop.expect(0, node, &format!("deploy -p {name} --allow network"));
    }
    laptop.expect(0, node, "node uncordon n1");
    let running = || machines.docker(0, "ps --quiet");
    let before = running();

    // Volumes move first.
    machines.docker(1, "network create --subnet 10.6.0.0/16 six");
    machines.docker(1, "network create --subnet 10.5.0.0/16 five");
    let drain = || laptop.expect(9, node, "node drain n0 --yes --wait");
    assert_has(&drain(), &["Docker network six on node n1"]);
    assert_eq!(running(), before);
    machines.docker(1, "network rm six");
    assert_has(&drain(), &["moved", "Docker network five on node n1"]);
    assert_eq!(hosts_of(&machines, &[0, 1], "port"), [(0, 1)]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_project_fits_beside_the_networks_and_containers_of_its_host() {
    let machines = DockerHosts::start("fits-host", 1);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let docker = |line: &str| machines.docker(0, line);
    let copy = "docker save sample-web:1 | docker --host $0 load";
    let copied = outcome(Command::new("sh").args(["-c", copy, &machines.engines[0].host()]));
    assert_eq!(copied.0, 0, "{}", copied.1);
    docker("network create --subnet 10.6.0.0/16 legacy");
    docker("run -d --init --name old --network legacy sample-web:1 httpd -f -p 8080 -h /etc");
    let file = "name: p
x-app: &app {image: 'sample-web:1', command: httpd -f -p 8080 -h /etc, init: true, expose: [8080]}
services:
  db: {<<: *app, container_name: database, networks: {default: {ipv4_address: 10.5.0.2, aliases: [pool]}}}
  api: {<<: *app, networks: {default: {aliases: [pool]}}}
  web: {<<: *app, container_name: old, networks: [default, legacy]}
networks:
  default: {driver_opts: {com.docker.network.driver.mtu: 1400}, ipam: {config: [{subnet: 10.5.0.0/24}]}}
  legacy: {external: true}
";
    laptop.write("compose.yaml", file);
    assert_has(
        &laptop.run(node, "deploy").1,
        &["requires network=10.5.0.0/24"],
    );
    let deploy = "deploy --allow network";
    let remedy = "x-maelstrom: {network: legacy, constraints: [node=n0]}";
    assert_has(&laptop.expect(6, node, deploy), &[remedy]);
    laptop.edit("compose.yaml", "legacy]}", &format!("legacy], {remedy}}}"));
    assert_has(&laptop.expect(0, node, deploy), &["container_name"]);
    for name in ["old", "db"] {
        laptop.expect(
            0,
            node,
            &format!("exec p-web -- wget -qO- {name}:8080/hostname"),
        );
    }
    laptop.expect(0, node, "run db -- wget -qO- db:8080/hostname");
    let interface = || docker("exec database ip address show eth0");
    assert_has(&interface(), &["mtu 1400", "10.5.0.2/24"]);
    node.until("the alias has both addresses", || {
        let answer = lookup(&laptop, node, "p-api", "pool");
        answer.contains("10.5.0.2") && answer.contains("10.5.0.3")
    });

    laptop.edit("compose.yaml", "1400", "1300");
    laptop.expect(0, node, deploy);
    assert_has(&interface(), &["mtu 1300", "10.5.0.2/24"]);
    let lan = format!("24}}, {{subnet: {}/24}}", machines.hosts.site(0).host);
    laptop.edit("compose.yaml", "24}", &lan);
    assert_has(&laptop.expect(6, node, deploy), &["would cut node n0 off"]);
    laptop.edit("compose.yaml", &lan, "24}");
    let staging = laptop.expect(3, node, "deploy -p staging --dry-run");
    assert_has(
        &staging,
        &[
            "database, which another project has",
            "choose another subnet",
        ],
    );

    let id = || docker("ps --quiet --filter name=^database$");
    let before = id();
    let stopped = cluster.kill_9(0);
    cluster.start_again(0, stopped);
    let node = &cluster.nodes[0];
    node.until("it is adopted", || {
        laptop.run(node, "exec p-db -- true").0 == 0
    });
    assert_eq!(id(), before);
    docker("kill database");
    node.until("it runs again under its name", || id() == before);
}

#[test]
#[ignore = "requires root and dockerd"]
fn the_retry_of_a_first_release_keeps_its_hostname_and_publishes_no_port() {
    let machines = DockerHosts::start("retry", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    let mistyped = SHOP.replace("sample-web:1", "127.0.0.1:1/sample-web:1");
    laptop.write("compose.yaml", &mistyped);
    assert_has(
        &laptop.expect(1, node, "deploy --host shop.test"),
        &["rolled back"],
    );
    laptop.write("compose.yaml", SHOP);
    let text = laptop.expect(0, node, "deploy");
    assert!(!text.contains("publishes"), "{text}");
    assert_eq!(node.ask("shop.test", "/hostname").0, 200);
}
