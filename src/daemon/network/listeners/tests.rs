//! Tests for listening sockets and their handover.

use std::net::Ipv4Addr;

use rustix::net::sockopt;

use super::handover::receive;
use super::*;

fn sockets() -> Sockets {
    let address = (Ipv4Addr::LOCALHOST, 0).into();
    let open = |flag: &str, address, socket| BoundSocket {
        flag: flag.to_owned(),
        address,
        socket,
    };
    let tcp = bind_tcp(address).expect("bound");
    let udp = bind_udp(address).expect("bound");
    Sockets {
        sources: SourcePorts {
            ip: Ipv4Addr::LOCALHOST.into(),
            open: Arc::default(),
        },
        open: vec![
            open("--http", Address::Tcp(address), tcp),
            open("--peer", Address::Udp(address), udp),
        ],
        has_predecessor: false,
        predecessor: None,
    }
}

#[test]
fn sockets_are_passed_with_their_flags_and_addresses() {
    let sockets = sockets();
    let (_, input) = sockets.share().expect("shared");
    let received = receive(&input).expect("received");
    let known = |open: &BoundSocket| {
        let port = net::getsockname(&open.socket).expect("bound");
        (open.flag.clone(), open.address.clone(), port)
    };
    let all = |open: &[BoundSocket]| open.iter().map(known).collect::<Vec<_>>();
    assert_eq!(all(&received), all(&sockets.open));
}

#[tokio::test]
async fn new_port_listens_immediately_only_in_a_successor() {
    let listener = || ListenerConfig {
        flag: "--https",
        what: "HTTPS requests",
        address: Address::Tcp((Ipv4Addr::LOCALHOST, 0).into()),
    };
    for has_predecessor in [false, true] {
        let mut sockets = sockets();
        sockets.has_predecessor = has_predecessor;
        let socket = sockets.open(&listener()).await.expect("bound");
        let is_listening = || sockopt::socket_acceptconn(&socket).expect("a socket");
        assert_eq!(is_listening(), has_predecessor);
        sockets.tcp(listener()).await.expect("it listens");
        assert!(is_listening());
    }
}

#[test]
fn two_flags_may_have_one_port_only_at_different_addresses() {
    let listener = |flag, address: &str| ListenerConfig {
        flag,
        what: "requests",
        address: Address::Tcp(address.parse().expect("an address")),
    };
    for (http, metrics, is_allowed) in [
        ("127.0.0.1:80", "127.0.0.1:80", false),
        ("127.0.0.1:80", "0.0.0.0:80", false),
        ("[::]:80", "127.0.0.1:80", false),
        ("0.0.0.0:80", "[::1]:80", true),
        ("127.0.0.1:80", "127.0.0.2:80", true),
        ("127.0.0.1:80", "127.0.0.1:81", true),
        ("127.0.0.1:0", "127.0.0.1:0", true),
    ] {
        let both = [listener("--http", http), listener("--metrics", metrics)];
        let checked = check_distinct(&both);
        assert_eq!(checked.is_ok(), is_allowed, "{http} and {metrics}");
    }
}
