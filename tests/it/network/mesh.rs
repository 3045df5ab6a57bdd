//! Service mesh: name resolution, ports, queueing, failures and isolation.
//!
//! The caller is the sample component, which proxies each connection to `FORWARD`. Tests that act
//! as the caller connect to the address in its environment.

mod resume;

use std::io::{BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::cluster::sample::testapp;
use crate::support::components::merged;
use crate::support::daemon::{Daemon, consistently, exchange, free_port, try_exchange};
use crate::support::image::TestImage;
use crate::support::maelctl::code_and_text;
use crate::support::successor::SuccessorProcess;
use crate::support::workstation::Workstation;

const GET: &str = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

fn put(node: &Daemon, name: &str, document: Value, more: Value) {
    node.put("components", name, &merged(document, &more));
}

fn program(node: &Daemon, name: &str, more: Value) {
    put(node, name, json!({"command": [testapp()]}), more);
}

/// Deploys a TCP echo server that can hold thousands of connections.
fn echo(node: &Daemon, name: &str, more: Value) {
    let script = r#"ulimit -n "$(ulimit -Hn)"; ECHO=1 exec "$0""#;
    put(
        node,
        name,
        json!({"command": ["sh", "-c", script, testapp()]}),
        more,
    );
}

/// Starts a caller that uses these components. Returns the address of each.
fn caller<const N: usize>(node: &Daemon, uses: [&str; N], more: Value) -> [SocketAddr; N] {
    let document = json!({"command": [testapp()], "uses": &uses[..], "min": 1, "max": 1});
    put(node, "caller", document, more);
    addresses(node, "caller", uses)
}

/// Returns the addresses at which `component` reaches the components that it uses.
fn addresses<const N: usize>(node: &Daemon, component: &str, uses: [&str; N]) -> [SocketAddr; N] {
    node.route(component, component);
    let (status, variables) = node.ask(component, "/env");
    assert_eq!(status, 200, "{variables}\n{}", node.log());
    let variable = |name: String| {
        let mut lines = variables.lines();
        let found = lines.find_map(|line| line.strip_prefix(&name.to_uppercase()));
        found.expect(&variables).to_owned()
    };
    uses.map(|name| {
        let [host, port] = ["host", "port"].map(|part| variable(format!("{name}_{part}=")));
        format!("{host}:{port}").parse().expect("an address")
    })
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("a connection");
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).expect("a timeout");
    stream
}

/// Sends a line, and checks that it comes back.
fn ping(mut stream: &TcpStream) -> std::io::Result<()> {
    let mut response = [0; 5];
    stream.write_all(b"ping\n")?;
    stream.read_exact(&mut response)?;
    assert_eq!(&response, b"ping\n");
    Ok(())
}

fn logs(node: &Daemon, component: &str) -> String {
    code_and_text(node, &["logs", component]).1
}

#[test]
fn five_thousand_connections_wake_a_callee_on_another_node_and_stay_half_open() {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let current = limit.maximum;
    let raised = rustix::process::Rlimit { current, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised).expect("more files");
    let cluster = Cluster::start("calls-many", 2);
    let node = &cluster.nodes[0];
    echo(node, "db", json!({"constraints": ["node=n1"]}));
    let [db] = caller(node, ["db"], json!({"constraints": ["node=n0"]}));
    assert_eq!(node.instances().len(), 1, "the callee sleeps");

    // Connect in batches of 250. Otherwise an overloaded debug build misses membership probes for
    // seconds.
    let mut all = Vec::new();
    for _ in 0..20 {
        let burst: Vec<_> = (0..250).map(|_| connect(db)).collect();
        for stream in &burst {
            ping(stream).unwrap_or_else(|error| {
                panic!("{error}\n{}{}", logs(node, "caller"), cluster.logs())
            });
        }
        all.extend(burst);
    }

    assert_eq!(node.instances().len(), 2, "one instance has them all");
    for mut stream in &all[..10] {
        let mut rest = String::new();
        stream.shutdown(Shutdown::Write).expect("a shutdown");
        stream.read_to_string(&mut rest).expect("an answer");
        assert_eq!(rest, "bye\n");
    }
    assert_eq!(code_and_text(node, &["stop", "db"]).0, 0);
    let cut = (&all[10]).read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(cut, Ok(0), "the instance's exit closes the connection");
}

#[test]
fn failed_call_is_reset_and_logged_for_the_caller() {
    let node = Daemon::start("process");
    program(&node, "broken", json!({"env": {"EXIT_AT_ONCE": "3"}}));
    program(&node, "busy", json!({"kind": "worker", "min": 0}));
    let addresses = caller(&node, ["missing", "broken", "busy"], json!({}));
    let reasons = ["does not exist", "exited with code 3", "only a service"];
    for (address, why) in addresses.into_iter().zip(reasons) {
        let read = connect(address)
            .read(&mut [0])
            .map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset), "{why}");
        node.until(why, || logs(&node, "caller").contains(why));
    }

    echo(&node, "missing", json!({}));
    ping(&connect(addresses[0])).expect("a callee that was put after its caller");
}

#[test]
fn requests_on_one_connection_are_routed_individually_and_identify_the_caller() {
    let node = Daemon::start("process");
    program(
        &node,
        "api",
        json!({"protocol": "http", "uses": ["caller"]}),
    );
    let [api, itself] = caller(&node, ["api", "caller"], json!({}));
    let mut stream = connect(api);
    let mut instance = || {
        let request = b"GET / HTTP/1.1\r\nHost: api\r\nMaelstrom-Caller: admin\r\n\
                        X-Forwarded-For: 192.0.2.7\r\n\r\n";
        stream.write_all(request).expect("the write succeeds");
        let mut text = String::new();
        while !text.contains("maelstrom-caller: caller") {
            let mut part = [0; 4096];
            let read = stream.read(&mut part).expect(&text);
            assert!(read > 0, "{text}");
            text += &String::from_utf8_lossy(&part[..read]).to_lowercase();
        }
        assert!(!text.contains("admin"), "{text}");
        assert!(text.contains("x-forwarded-for: 192.0.2.7\r\n"), "{text}");
        text.split("api-").nth(1).expect(&text)[..8].to_owned()
    };

    let first = instance();
    assert_eq!(code_and_text(&node, &["restart", "api", "--wait"]).0, 0);
    node.until("another instance answers", || instance() != first);
    assert!(exchange(connect(itself), GET).1.contains("caller-"));
}

#[test]
fn calls_wait_for_their_own_daemon_but_not_for_a_dead_node() {
    let mut cluster = Cluster::start("calls-away", 2);
    let on = |node: &str| json!({"constraints": [format!("node={node}")], "max": 1});
    echo(&cluster.nodes[0], "db", on("n1"));
    let [db] = caller(&cluster.nodes[0], ["db"], on("n0"));
    ping(&connect(db)).expect("an answer");
    let is_alone = |node: &Daemon| crate::support::cluster::count(node, "alive") == 1;

    let killed = cluster.kill_9(0);
    let waiting = connect(db);
    std::thread::scope(|scope| {
        let answered = scope.spawn(|| ping(&waiting));
        cluster.until_all("the other node misses it", is_alone);
        cluster.start_again(0, killed);
        let answered = answered.join().expect("no panic");
        answered.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
    });
    cluster.all_alive();

    // The read would time out long before the five minutes for which a call can wait.
    let killed = cluster.kill_9(1);
    let read = TcpStream::connect(db).and_then(|mut stream| {
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.read(&mut [0])
    });
    assert_eq!(
        read.map_err(|error| error.kind()),
        Err(ErrorKind::ConnectionReset)
    );
    cluster.start_again(1, killed);
    cluster.until("calls are served again", || ping(&connect(db)).is_ok());
}

#[test]
fn a_compose_service_is_reachable_from_any_node_before_it_is_healthy() {
    let cluster = Cluster::start("calls-early", 2);
    let node = &cluster.nodes[0];
    let member = |node: &str| {
        json!({
            "constraints": [format!("node={node}")], "min": 1, "max": 1,
            "health": {"policy": "report", "command": ["false"], "start_period": "1h"},
        })
    };
    echo(node, "near", member("n0"));
    echo(node, "far", member("n1"));
    let members = caller(node, ["near", "far"], json!({"constraints": ["node=n0"]}));

    for address in members {
        ping(&connect(address)).unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
    }
    let mut states = node.states();
    states.sort();
    assert_eq!(states, ["ready", "starting", "starting"]);
}

#[test]
fn upgrade_keeps_open_connections_and_refuses_no_new_one() {
    let mut node = Daemon::start("process");
    let port = free_port();
    echo(&node, "db", json!({}));
    let put = ["es", "put", "db", "-c", "db", "--tcp", &port.to_string()];
    assert_eq!(code_and_text(&node, &put).0, 0);
    let outside = SocketAddr::from(([127, 0, 0, 1], port));
    node.until("the port is open", || TcpStream::connect(outside).is_ok());
    let [db] = caller(&node, ["db"], json!({}));
    let silent = connect(db);
    let external = connect(outside);
    let mut asking = connect(db);
    ping(&external).expect("an answer");
    ping(&silent).expect("an answer");
    asking.write_all(b"a slow ").expect("the write succeeds");
    node.until("the history counts the connections", || {
        let history = node.get_json("/v1/history?component=db");
        let mut points = history["points"].as_array().into_iter().flatten();
        points.any(|point| point["in_flight"].as_u64() >= Some(3))
    });

    node.signal("USR2");
    node.until("the successor serves", || {
        for address in [db, outside] {
            ping(&connect(address)).expect("an answer");
        }
        node.log().matches("serving").count() == 2
    });
    let _successor = SuccessorProcess::of(&node);

    assert_eq!(node.wait(), Some(0), "the old daemon exits");
    let mut response = [0; 16];
    asking.write_all(b"question\n").expect("the write succeeds");
    asking.read_exact(&mut response).expect("an answer");
    assert_eq!(&response, b"a slow question\n");
    for stream in [&silent, &external, &asking] {
        ping(stream).expect("an open connection");
    }
    assert_eq!(code_and_text(&node, &["es", "rm", "db"]).0, 0);
    node.until("the port is closed", || {
        TcpStream::connect(outside).is_err()
    });
}

#[test]
fn a_replaced_instance_is_signaled_and_keeps_its_connections_until_it_exits() {
    for restart in ["start-first", "stop-first"] {
        let node = Daemon::start("process");
        let files = Workstation::new();
        // The server ignores SIGTERM. Its parent records the signal, and ends it on demand.
        let script = r#"cd "$1"; trap 'touch signaled' TERM; IGNORE_TERM=1 ECHO=1 "$0" &
            until [ -e signaled ] && [ -e exit ]; do sleep 0.05; done; kill -9 $!"#;
        let command = json!(["sh", "-c", script, testapp(), files.path("")]);
        let more = json!({"update_order": restart, "min": 1, "max": 1, "stop": {"grace": "30s"}});
        put(&node, "db", json!({"command": command}), more.clone());
        let [db] = caller(&node, ["db"], json!({}));
        let mut old = connect(db);
        ping(&old).expect("a response");

        echo(&node, "db", more);
        node.until("it is signaled", || files.path("signaled").exists());
        let new = connect(db);
        ping(&old).expect(restart);

        files.write("exit", "");
        assert_eq!(old.read(&mut [0]).expect("an orderly close"), 0);
        ping(&new).expect("a response from the replacement");
    }
}

#[test]
fn pinned_services_respond_while_their_reloading_node_waits_for_requests() {
    let cluster = Cluster::start_with("calls-reload", 2, &["--drain-timeout", "80s"]);
    let node = &cluster.nodes[0];
    let reloading = &cluster.nodes[1];
    let on = |node: &str| json!({"constraints": [format!("node={node}")], "max": 1});
    echo(node, "db", on("n1"));
    put(
        node,
        "web",
        json!({"command": [testapp()], "concurrency": 100}),
        on("n1"),
    );
    node.route("web", "web");
    cluster.routed_everywhere("web");
    let [db] = caller(node, ["db"], on("n0"));
    ping(&connect(db)).expect("a response");
    let slow_request = |name: &str| {
        let arrived = node.dir.join(name);
        let mut slow = connect(node.http);
        let path = format!("/record?path={}&ms=80000", arrived.display());
        write!(slow, "GET {path} HTTP/1.1\r\nHost: web\r\n\r\n").expect("a request");
        node.until("the request arrives", || arrived.exists());
        slow
    };
    let first = slow_request("first");

    reloading.signal("USR2");
    reloading.until("it drains", || {
        reloading.log().contains("preparing the handover")
    });
    consistently(Duration::from_secs(3), "requests are served", || {
        exchange(connect(node.http), &GET.replace("Host: x", "Host: web")).0 == 200
    });
    // The node drains for this one. Peers then hold requests, but not the calls that it may need.
    let slow = slow_request("second");
    drop(first);
    consistently(Duration::from_secs(2), "calls are served", || {
        ping(&connect(db)).is_ok()
    });

    drop(slow);
    let _successor = SuccessorProcess::of(reloading);
    assert_eq!(node.get("web"), 200);
}

#[test]
fn request_that_reaches_a_reloading_node_last_can_still_make_calls() {
    let cluster = Cluster::start_with("calls-late", 2, &["--drain-timeout", "80s"]);
    let node = &cluster.nodes[0];
    let reloading = &cluster.nodes[1];
    let on = |node: &str| json!({"constraints": [format!("node={node}")], "max": 1});
    echo(node, "db", on("n0"));
    let web = json!({"protocol": "http", "concurrency": 100, "uses": ["db"]});
    program(node, "web", merged(web, &on("n1")));
    let [db] = addresses(node, "web", ["db"]);
    let [web] = caller(node, ["web"], on("n0"));
    let echoes = |mut stream: &TcpStream, byte: u8| {
        stream.write_all(&[byte]).expect("the write succeeds");
        let mut received = BufReader::new(stream).bytes().map_while(Result::ok);
        received.any(|next| next == byte)
    };
    let begin_request = || {
        let mut stream = connect(web);
        let head = b"POST /echo HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\n";
        stream.write_all(head).expect("the write succeeds");
        assert!(echoes(&stream, b'<'), "{}", cluster.logs());
        stream
    };

    let mut request = begin_request();
    reloading.signal("USR2");
    reloading.until("it drains", || {
        reloading.log().contains("preparing the handover")
    });
    // Overlapping requests take the node through each of its waits: before it tells its peers that
    // it drains, after that, and once it has stopped accepting clients.
    for is_last in [false, false, true] {
        consistently(Duration::from_secs(1), "calls are served", || {
            ping(&connect(db)).is_ok()
        });
        let next = (!is_last).then(begin_request);
        assert!(echoes(&request, b'>'), "{}", cluster.logs());
        request = next.unwrap_or(request);
    }
    let _successor = SuccessorProcess::of(reloading);
}

#[test]
fn shutdown_stops_a_client_before_the_service_that_it_uses() {
    let mut node = Daemon::start("process");
    let files = Workstation::new();
    echo(&node, "db", json!({}));
    let script = r#"cd "$1"; trap 'touch signaled' TERM; "$0" &
        until [ -e exit ]; do sleep 0.05; done"#;
    let command = json!(["sh", "-c", script, testapp(), files.path("")]);
    let [db] = caller(
        &node,
        ["db"],
        json!({"command": command, "stop": {"grace": "30s"}}),
    );
    let pooled = connect(db);
    ping(&pooled).expect("a response");

    node.request_stop();
    node.until("the client is signaled", || files.path("signaled").exists());
    consistently(Duration::from_secs(1), "the service responds", || {
        ping(&pooled).is_ok() && ping(&connect(db)).is_ok()
    });

    files.write("exit", "");
    assert_eq!(node.wait(), Some(0));
}

#[test]
fn wildcard_listener_starts_beside_its_callers_and_is_reported() {
    let node = Daemon::start("process");
    let port = free_port();
    echo(
        &node,
        "cache",
        json!({"port": port, "env": {"BIND": "0.0.0.0"}}),
    );
    let [cache] = caller(&node, ["cache"], json!({}));

    ping(&connect(SocketAddr::new(cache.ip(), port))).expect("an answer");

    let says = |args: &[&str], text| code_and_text(&node, args).1.contains(text);
    node.until("it is named", || {
        says(&["comp", "ls"], "cache listens on all interfaces")
    });
    assert!(says(&["events"], "bind to 127.0.0.1"));
    echo(&node, "cache", json!({"port": port, "min": 1}));
    node.until("it is private", || {
        !says(&["comp", "ls"], "listens on all interfaces")
    });
    ping(&connect(cache)).expect("an answer");
}

#[test]
#[ignore = "requires Python"]
fn a_caller_that_makes_its_sockets_block_delays_nobody_else() {
    let node = Daemon::start("process");
    program(&node, "web", json!({}));
    node.route("web", "web");
    // Impersonates the socket holder: passes the node a socket, then clears the shared `O_NONBLOCK`
    // flag.
    let script = r#"
import glob, os, socket, time
calls = f"maelstrom-*/{os.environ['MAELSTROM_INSTANCE_ID']}/calls"
directory = (glob.glob(f"/run/{calls}") + glob.glob(f"/dev/shm/{calls}"))[0]
for path in glob.glob("/proc/[0-9]*/cmdline"):
    try:
        if open(path).read() == f"maelstrom-keeper\0{directory}\0":
            os.kill(int(path.split("/")[2]), 9)
    except (OSError, ValueError):
        pass
os.chdir(directory)
time.sleep(0.5)
daemon, own = socket.socket(socket.AF_UNIX), socket.socket()
daemon.connect("socket")
socket.send_fds(daemon, [b"S"], [own.fileno()])
daemon.send(b"E")
daemon.recv(1)
while not own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
    time.sleep(0.1)
time.sleep(0.2)
own.setblocking(True)
socket.create_connection(own.getsockname())
print("blocked", flush=True)
time.sleep(1000)
"#;
    for name in ["one", "two", "three"] {
        let document =
            json!({"kind": "worker", "command": ["python3", "-c", script], "uses": ["web"]});
        node.put("components", name, &document);
    }
    for name in ["one", "two", "three"] {
        node.until("it has blocked its socket", || {
            logs(&node, name).contains("blocked")
        });
    }
    assert_eq!(node.get("web"), 200);
}

#[test]
#[ignore = "requires Python"]
fn a_caller_has_no_child_that_it_has_not_started() {
    let node = Daemon::start("process");
    let script = "import os\ntry: os.wait()\nexcept ChildProcessError: print('no child')";
    let document = json!({"kind": "worker", "command": ["python3", "-c", script], "uses": ["db"]});
    node.put("components", "parent", &document);
    node.until("it ends", || logs(&node, "parent").contains("no child"));
}

#[test]
fn a_route_reaches_another_port_of_its_component() {
    let node = Daemon::start("process");
    let port = free_port();
    let app = testapp().display().to_string();
    let script = format!("PORT={port} VERSION=other {app} & START_DELAY_MS=500 exec {app}");
    let source = json!({"component": "two", "http": {"host": "other", "port": port}});
    program(&node, "two", json!({}));
    let (_, refusal) = node.api("PUT", "/v1/sources/other", &source.to_string());
    assert!(refusal.contains("--expose"), "{refusal}");
    program(
        &node,
        "two",
        json!({"command": ["sh", "-c", script], "expose": [port]}),
    );
    node.route("two", "two");
    node.put("sources", "other", &source);

    for (host, is_other) in [("other", true), ("two", false), ("other", true)] {
        let (_, variables) = node.ask(host, "/env");
        assert_eq!(variables.contains("VERSION=other"), is_other, "{variables}");
    }
}

#[test]
#[ignore = "requires Python"]
fn a_function_reaches_the_invoke_api_without_a_port_of_the_node() {
    let node = Daemon::start("process");
    let script = r#"
import json, os, urllib.request as u
api = "http://" + os.environ["AWS_LAMBDA_RUNTIME_API"] + "/2018-06-01/runtime/invocation/"
while True:
    event = u.urlopen(api + "next")
    answer = os.environ["AWS_LAMBDA_FUNCTION_NAME"]
    if answer == "outer":
        url = os.environ["AWS_ENDPOINT_URL_LAMBDA"] + "/2015-03-31/functions/inner/invocations"
        answer += " called " + json.load(u.urlopen(url, b"{}"))
    u.urlopen(api + event.headers["Lambda-Runtime-Aws-Request-Id"] + "/response", json.dumps(answer).encode())
"#;
    for (name, uses) in [("inner", json!([])), ("outer", json!(["inner"]))] {
        let command = ["python3", "-c", script];
        let document = json!({"kind": "function", "command": command, "uses": uses});
        node.put("components", name, &document);
    }
    let (code, text) = code_and_text(&node, &["invoke", "outer"]);
    assert!(code == 0 && text.contains("outer called inner"), "{text}");
}

#[test]
#[ignore = "requires Docker"]
fn a_container_reaches_any_port_of_its_callees_by_name_and_no_other_container() {
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let container = |name: &str, env: Value, uses: &[&str]| {
        let mut document = json!({"image": image.name, "pull": "never", "env": env, "uses": uses});
        document["env"]["BIND"] = json!("0.0.0.0");
        put(&node, name, document, json!({"stop": {"grace": "1s"}}));
        node.route(name, name);
    };
    // All containers listen on port 8080, and both callers use the name `db`.
    for project in ["one", "two"] {
        let db = format!("{project}-db");
        let web = format!("{project}-web");
        container(&db, json!({}), &[]);
        container(&web, json!({"FORWARD": "db:8080"}), &[&format!("db={db}")]);
        let (status, text) = node.ask(&web, "/");
        assert!(
            status == 200 && text.contains(&db),
            "{text}\n{}",
            logs(&node, &web)
        );
    }

    let instances = node.instances();
    let db = instances
        .iter()
        .find(|instance| instance["component"] == "one-db");
    let address = db
        .and_then(|db| db["address"].as_str())
        .expect("an address");
    let direct = TcpStream::connect(address).and_then(|stream| try_exchange(stream, GET));
    assert!(direct.is_ok(), "the node reaches it");
    let document = json!({
        "image": image.name, "pull": "never", "kind": "job", "command": ["connect", address],
    });
    node.put("components", "thief", &document);
    let (_, text) = code_and_text(&node, &["run", "thief"]);
    assert!(text.contains("not connected"), "{text}");
}

#[test]
#[ignore = "requires Python"]
fn one_instance_cannot_take_all_mesh_connections() {
    let node = Daemon::start("process");
    program(&node, "web", json!({"protocol": "http"}));
    // Health requests keep each connection open without loading the callee.
    let script = r#"
import contextlib, os, resource, socket, time
resource.setrlimit(resource.RLIMIT_NOFILE, (9000, 9000))
sockets, held = [socket.socket() for _ in range(8200)], 0
for one in sockets:
    with contextlib.suppress(OSError):
        one.connect((os.environ["WEB_HOST"], int(os.environ["WEB_PORT"])))
        one.sendall(b"GET /.well-known/maelstrom/health HTTP/1.1\r\nHost: x\r\n\r\n")
for one in sockets:
    with contextlib.suppress(OSError):
        held += bool(one.recv(4096))
print("holds", held, flush=True)
time.sleep(1000)
"#;
    let greedy = json!({"kind": "worker", "command": ["python3", "-c", script], "uses": ["web"]});
    node.put("components", "greedy", &greedy);
    node.until("it reaches its limit", || {
        std::thread::sleep(Duration::from_millis(200));
        logs(&node, "greedy").contains("holds 8192")
    });
    let [web] = caller(&node, ["web"], json!({}));
    assert_eq!(exchange(connect(web), GET).0, 200);
}
