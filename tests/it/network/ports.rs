//! Ports that are not HTTP: TCP event sources and ports that Docker publishes.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::cluster::sample::testapp;
use crate::support::daemon::{Daemon, free_port};
use crate::support::engine::IMAGE;
use crate::support::machines::DockerHosts;
use crate::support::netns::{Hosts, SWITCH};
use crate::support::workstation::{Workstation, assert_has};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Sends a line, and returns the first line of the response.
fn ping(host: IpAddr, port: u16) -> io::Result<String> {
    let mut stream = TcpStream::connect((host, port))?;
    let mut line = String::new();
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(b"ping\n")?;
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}

fn is_reset(host: IpAddr, port: u16) -> bool {
    ping(host, port).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

fn put_echo(node: &Daemon) {
    let echo = json!({"command": [testapp()], "env": {"ECHO": "1"}});
    node.put("components", "echo", &echo);
}

#[test]
fn tcp_source_enforces_its_allowlist_and_sends_a_proxy_header() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let port = free_port();
    put_echo(&node);
    let put = format!("es put echo -c echo --tcp {port} --proxy-protocol v1 --allow");
    laptop.expect(0, &node, &format!("{put} 10.0.0.0/8"));
    node.until("the client is rejected", || is_reset(LOCALHOST, port));
    assert!(node.instances().is_empty());

    laptop.expect(0, &node, &format!("{put} 127.0.0.1"));
    node.until("the client is accepted", || ping(LOCALHOST, port).is_ok());
    let header = ping(LOCALHOST, port).expect("a response");
    assert_has(
        &header,
        &["PROXY TCP4 127.0.0.1 127.0.0.1 ", &format!(" {port}\n")],
    );
}

#[test]
#[ignore = "requires root"]
fn remote_client_appears_as_localhost_only_with_consent() {
    let hosts = Hosts::build(1);
    let laptop = Workstation::new();
    hosts.enter_switch().expect("the switch");
    let cluster = Cluster::start_on("appear-local", hosts.sites(), "process", &[]);
    let node = &cluster.nodes[0];
    let host = hosts.site(0).host;
    put_echo(node);
    let put = "es put echo -c echo --tcp 6379";
    assert_has(&laptop.expect(0, node, put), &["--appear-local"]);
    node.until("the client is rejected", || is_reset(host, 6379));
    assert!(node.instances().is_empty());

    laptop.expect(0, node, &format!("{put} --appear-local"));
    node.until("the client is accepted", || {
        ping(host, 6379).is_ok_and(|line| line == "ping\n")
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn published_ports_keep_client_addresses_and_their_bind_address() {
    let machines = DockerHosts::start("publish", 2);
    let cluster = machines.cluster();
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    let hosts = &machines.hosts;
    let apply = |code, port: u16| {
        let mail = json!({
            "image": IMAGE,
            "environment": {"TELL_PEER": "1", "BIND": "0.0.0.0", "PORT": "25"},
            "ports": [format!("{port}:25"), "25:25/udp", "127.0.0.1:26:25"],
            "stop_grace_period": "0s",
            "x-maelstrom": {"pull": "never"},
        });
        laptop.write(
            "compose.yaml",
            &json!({"services": {"mail": mail}}).to_string(),
        );
        laptop.expect(code, node, "deploy -p p")
    };
    let plan = apply(0, 25);
    assert_has(
        &plan,
        &[
            "open to other machines and projects on node n",
            "stop-first",
        ],
    );
    let index = usize::from(plan.contains("on node n1"));
    let host = hosts.site(index).host;
    let client = SWITCH.to_string();
    assert_eq!(ping(host, 25).expect("a response"), client);
    let udp = UdpSocket::bind((SWITCH, 0)).expect("a socket");
    let mut buffer = [0; 64];
    udp.set_read_timeout(Some(Duration::from_secs(60)))
        .expect("a timeout");
    udp.send_to(b"?", (host, 25)).expect("a route");
    let length = udp.recv(&mut buffer).expect("a response");
    assert_eq!(&buffer[..length], client.as_bytes());
    ping(host, 26).expect_err("a loopback port");
    hosts
        .on(index, || ping(LOCALHOST, 26))
        .expect("a host")
        .expect("a response");

    assert_has(&apply(6, 8080), &["used by a listener of node"]);
    for line in [
        format!("comp put other --image {IMAGE} --publish 25:25 --constraint node=n{index}"),
        "es put other -c p-mail --tcp 25".to_owned(),
    ] {
        let (code, text) = laptop.run(node, &line);
        assert!(code != 0 && text.contains("component p-mail"), "{text}");
    }
    let _taken = hosts.on(index, || TcpListener::bind("0.0.0.0:27").expect("a port"));
    assert_has(&apply(1, 27), &["address already in use"]);
    node.until("the release is rolled back", || ping(host, 25).is_ok());

    laptop.expect(0, node, &format!("node drain n{index} --yes"));
    node.until("the other node takes over", || {
        ping(hosts.site(1 - index).host, 25).is_ok()
    });
}

#[test]
fn tcp_source_on_a_taken_port_is_a_problem_until_the_port_is_free() {
    let node = Daemon::start("process");
    let port = free_port();
    let taken = TcpListener::bind((LOCALHOST, port)).expect("a free port");
    put_echo(&node);
    let source = json!({"component": "echo", "tcp": {"listen": port}});
    node.put("sources", "echo", &source);
    let is_reported = || node.get_json("/v1/overview")["problems"]["listener/echo"].is_object();
    node.until("it is reported", is_reported);
    drop(taken);
    node.until("it is resolved", || !is_reported());
}

#[test]
fn plan_rejects_a_tcp_source_on_a_port_that_the_release_publishes() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let file = "services:
  a: {image: a, ports: ['2222:22'], x-maelstrom: {pull: never, instances: {global: true}, publish: ['2222:22']}}
  b: {image: b, x-maelstrom: {pull: never, tcp: {listen: 2222, port: 22}}}
";
    laptop.write("compose.yaml", file);
    assert_has(
        &laptop.expect(6, &node, "deploy --dry-run -p p"),
        &["p-a publishes port 2222"],
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn own_proxy_gets_ports_80_and_443_unless_the_node_listens_on_them() {
    let machines = DockerHosts::start("own-proxy", 1);
    let laptop = Workstation::new();
    let proxy =
        json!({"image": IMAGE, "ports": ["80:80", "443:443"], "x-maelstrom": {"pull": "never"}});
    laptop.write(
        "compose.yaml",
        &json!({"services": {"proxy": proxy}}).to_string(),
    );
    for (listener, code, expected) in [
        ("0.0.0.0:81", 3, &["publishes 80:80, 443:443"][..]),
        ("0.0.0.0:80", 6, &["80 is already used", "--host HOST"]),
        ("0.0.0.0:443", 6, &["443 is already used", "upstream_tls"]),
    ] {
        let cluster = machines.cluster_with(1, &["--metrics", listener]);
        assert_has(
            &laptop.expect(code, &cluster.nodes[0], "deploy --dry-run -p p"),
            expected,
        );
    }
}
