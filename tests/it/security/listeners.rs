//! Runs each attack on the daemon's memory against each listener and protocol.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::support::cluster::dir;
use crate::support::daemon::{Daemon, free_port, http_request, try_send};
use crate::support::maelctl::expect;
use crate::support::sample::{testapp, testfunction};

/// What the daemon may grow by, in MiB. Without limits, each attack but the first takes more.
const GROWTH_MAX: u64 = 300;

const ATTACKER: [u8; 4] = [127, 0, 7, 7];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Listener {
    Ingress,
    Mesh,
    MeshInvoke,
    Invoke,
    Metrics,
    Admin,
}

#[derive(Debug, Clone, Copy)]
enum Attack {
    Silence,
    UnfinishedHead,
    UnfinishedBody,
    Http2UnfinishedHead,
    Http2LargeHeads,
    Http2UnreadBodies,
    /// Each byte of a body is in a read buffer of its own.
    Http2SparseBodies,
}

impl Listener {
    fn attacks(self) -> Vec<Attack> {
        let mut all = vec![
            Attack::Silence,
            Attack::UnfinishedHead,
            Attack::UnfinishedBody,
        ];
        if matches!(self, Self::Ingress | Self::Mesh) {
            all.extend([
                Attack::Http2UnfinishedHead,
                Attack::Http2LargeHeads,
                Attack::Http2UnreadBodies,
                Attack::Http2SparseBodies,
            ]);
        }
        all
    }

    /// The method and path of a request whose body is read, if any is.
    fn upload(self) -> &'static str {
        match self {
            Self::Ingress | Self::Mesh => "POST /echo",
            Self::MeshInvoke | Self::Invoke => "POST /2015-03-31/functions/evil/invocations",
            Self::Metrics => "GET /metrics",
            Self::Admin => "PUT /v1/components/x",
        }
    }

    fn probe(self) -> &'static str {
        match self {
            Self::Ingress | Self::Mesh => "GET /",
            Self::MeshInvoke | Self::Invoke => "POST /2015-03-31/functions/good/invocations",
            Self::Metrics => "GET /metrics",
            Self::Admin => "GET /v1/version",
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame");
    let length = length.to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The HPACK block of `POST /` for the host `stuck`, with many fields of one byte each.
fn header_block(fields: usize) -> Vec<u8> {
    let mut block = b"\x83\x86\x84\x01\x05stuck\x40\x01a\x00".to_vec();
    block.resize(block.len() + fields, 0xbe);
    block
}

impl Attack {
    /// The number of connections, and what each of them sends.
    fn plan(self, listener: Listener) -> (usize, Vec<u8>) {
        // A window of zero keeps the responses on the node.
        let settings = frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
        let http2 = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*settings].concat();
        let head = format!("{} HTTP/1.1\r\nHost: localhost\r\n", listener.upload());
        let streams = |count: u32| (0..count).map(|number| 2 * number + 1);
        match self {
            Self::Silence => (3000, Vec::new()),
            Self::UnfinishedHead => {
                let value = "x".repeat(60 << 10);
                (6000, format!("{head}Cookie: {value}").into())
            }
            Self::UnfinishedBody => {
                let body = " ".repeat(3 << 20);
                let request = format!("{head}Content-Length: 4000000\r\n\r\n{body}");
                (120, request.into())
            }
            Self::Http2UnfinishedHead => {
                let block = frame(1, 0, 1, &header_block(1900));
                (2500, [http2, block].concat())
            }
            Self::Http2LargeHeads => {
                let heads = streams(200).flat_map(|id| frame(1, 4, id, &header_block(900)));
                (40, http2.into_iter().chain(heads).collect())
            }
            Self::Http2UnreadBodies => {
                let uploads = streams(4).flat_map(|id| {
                    let data = frame(0, 0, id, &[0; 16_000]).repeat(15);
                    [frame(1, 4, id, &header_block(0)), data].concat()
                });
                (450, http2.into_iter().chain(uploads).collect())
            }
            Self::Http2SparseBodies => {
                let data = [frame(0, 0, 1, &[0]), frame(99, 0, 0, &[0; 16_000])].concat();
                let head = frame(1, 4, 1, &header_block(0));
                (40, [http2, head, data.repeat(1000)].concat())
            }
        }
    }

    fn run(self, listener: Listener, address: SocketAddr) -> Vec<TcpStream> {
        let (connections, bytes) = self.plan(listener);
        let connect = |_| {
            let socket =
                net::socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
            net::bind(&socket, &SocketAddr::from((ATTACKER, 0))).expect("a port");
            net::connect(&socket, &address).expect("a connection");
            let mut stream = TcpStream::from(socket);
            let timeout = Some(Duration::from_secs(5));
            stream.set_write_timeout(timeout).expect("a timeout");
            stream.set_read_timeout(timeout).expect("a timeout");
            // The node may close any of these connections at any time.
            if matches!(self, Self::Http2UnreadBodies) {
                // Its first frames raise the windows.
                _ = stream.write_all(&bytes[..39]);
                _ = stream.read(&mut [0; 64]);
                _ = stream.write_all(&[&frame(4, 1, 0, &[]), &bytes[39..]].concat());
            } else {
                _ = stream.write_all(&bytes);
            }
            stream
        };
        (0..connections).map(connect).collect()
    }
}

/// The highest resident memory of the daemon so far, in MiB.
fn peak_memory(node: &Daemon) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("it runs");
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    let kib: u64 = words.nth(1).expect("a peak").parse().expect("a number");
    kib >> 10
}

/// Starts a node. Returns the listener's address for the attacker, and for another client.
fn start(listener: Listener, attack: Attack) -> (Daemon, [SocketAddr; 2]) {
    let [invoke, metrics] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let flags = format!("--trusted-proxies none --lambda-api {invoke} --metrics {metrics}");
    let flags: Vec<_> = flags.split(' ').collect();
    let node = Daemon::start_in(dir("listeners"), "process", &flags);
    let web = json!({"command": [testapp()], "protocol": "http", "min": 1, "max": 1});
    node.put("components", "web", &web);
    // Requests wait for it, so that nobody reads their bodies.
    let stuck = json!({"command": ["sleep", "999"], "protocol": "http", "buffer": false, "max": 1});
    node.put("components", "stuck", &stuck);
    for (component, host) in [("web", "localhost"), ("stuck", "stuck")] {
        node.route(component, host);
    }
    let target = match attack {
        Attack::Http2UnreadBodies | Attack::Http2SparseBodies => "stuck",
        Attack::Silence
        | Attack::UnfinishedHead
        | Attack::UnfinishedBody
        | Attack::Http2UnfinishedHead
        | Attack::Http2LargeHeads => "web",
    };
    let addresses = [("evil", target), ("good", "web")].map(|(caller, callee)| {
        let function = json!({"kind": "function", "command": [testfunction()], "uses": [callee], "min": 1, "max": 1});
        node.put("components", caller, &function);
        let variables = expect(0, &node, &format!(r#"invoke {caller} -d {{"do":"env"}}"#));
        let variable = |name: &str| {
            let (_, rest) = variables.split_once(&format!("{name}=")).expect(&variables);
            let rest = rest.trim_start_matches("http://");
            let is_address = |c: &char| c.is_ascii_digit() || ".:".contains(*c);
            rest.chars().take_while(is_address).collect::<String>()
        };
        let callee = callee.to_uppercase();
        let address = match listener {
            Listener::Ingress => return node.http,
            Listener::Invoke => return invoke,
            Listener::Metrics => return metrics,
            Listener::Admin => return node.api,
            Listener::MeshInvoke => variable("AWS_ENDPOINT_URL_LAMBDA"),
            Listener::Mesh => ["HOST", "PORT"].map(|part| variable(&format!("{callee}_{part}"))).join(":"),
        };
        address.parse().expect("an address")
    });
    (node, addresses)
}

#[test]
fn no_client_exhausts_the_memory_or_locks_others_out_of_any_listener() {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum;
    setrlimit(Resource::Nofile, Rlimit { current, ..limit }).expect("more files");
    let mut faults = Vec::new();
    for listener in [
        Listener::Ingress,
        Listener::Mesh,
        Listener::MeshInvoke,
        Listener::Invoke,
        Listener::Metrics,
        Listener::Admin,
    ] {
        for attack in listener.attacks() {
            let (node, [attacked, other]) = start(listener, attack);
            let before = peak_memory(&node);
            let _open = attack.run(listener, attacked);
            let cookie = format!("Cookie: {}\r\n", "x".repeat(30 << 10));
            let (status, _) =
                try_send(other, &http_request(listener.probe(), "localhost", &cookie));
            // The node may still be reading what the kernel has accepted.
            let mut peak = 0;
            while std::mem::replace(&mut peak, peak_memory(&node)) < peak {
                std::thread::sleep(Duration::from_millis(500));
            }
            let growth = peak - before;
            let row = format!("{listener:?}, {attack:?}: {growth} MiB, status {status}");
            println!("{row}");
            if growth >= GROWTH_MAX || status != 200 {
                faults.push(row);
            }
        }
    }
    assert_eq!(faults, [""; 0]);
}
