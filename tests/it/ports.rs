//! Ports that are not HTTP: TCP event sources and ports that Docker publishes.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::Duration;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::cluster::sample::testapp;
use crate::support::daemon::{Daemon, free_port};
use crate::support::netns::Hosts;
use crate::support::workstation::{Workstation, assert_has};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Sends a line, and returns the first line of the response.
fn ping(host: IpAddr, port: u16) -> io::Result<String> {
    let (mut stream, mut line) = (TcpStream::connect((host, port))?, String::new());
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
    node.put("components", "echo", &echo.to_string());
}

#[test]
fn tcp_source_enforces_its_allowlist_and_sends_a_proxy_header() {
    let (node, laptop, port) = (Daemon::start("process"), Workstation::new(), free_port());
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
    let (hosts, laptop) = (Hosts::build(1), Workstation::new());
    hosts.enter_switch().expect("the switch");
    let cluster = Cluster::start_on("appear-local", hosts.sites(), "process", &[]);
    let (node, host) = (&cluster.nodes[0], hosts.site(0).host);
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
