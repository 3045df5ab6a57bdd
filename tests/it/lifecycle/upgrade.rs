//! Tests daemon handover to a successor under load, as in a package upgrade.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::components::testapp_with;
use crate::support::daemon::{Daemon, free_port};
use crate::support::load::{all_served, under_load};
use crate::support::sample;
use crate::support::successor::SuccessorProcess;

fn put(daemon: &Daemon) {
    daemon.deploy("api", &testapp_with(&json!({"concurrency": 100})));
}

#[test]
fn a_replaced_daemon_refuses_no_connection_finishes_its_requests_and_leaves_instances_running() {
    let daemon = Daemon::start("process");
    put(&daemon);
    assert_eq!(daemon.get("api.localhost"), 200);
    let instance = daemon.instances()[0]["id"].clone();
    std::thread::scope(|scope| {
        // This request outlasts the whole daemon handover, even on a busy machine.
        let long = scope.spawn(|| daemon.ask("api.localhost", "/sleep?ms=15000"));
        daemon.until("the long request is under way", || {
            daemon.instances()[0]["in_flight"].as_u64() >= Some(1)
        });
        let mut successor = None;
        let responses = under_load(&[daemon.http; 4], "/", || {
            successor = Some(SuccessorProcess::upgrade(&daemon));
        });
        let after = daemon.instances();
        assert_eq!(
            (after.len(), &after[0]["id"]),
            (1, &instance),
            "{}",
            daemon.log()
        );
        assert!(
            !long.is_finished(),
            "the long request was to outlast the change"
        );
        let (status, body) = long.join().expect("a thread");
        assert_eq!((status, body.is_empty()), (200, false), "the long request");
        assert!(
            responses.iter().all(|(status, _)| *status == 200),
            "{responses:?}\n{}",
            daemon.log()
        );
    });
}

/// Puts a job that logs its start and exit, and keeps running until the file `end` appears.
fn put_patient_job(daemon: &Daemon, name: &str) {
    let dir = daemon.dir.display();
    let said = said(&daemon.dir, name);
    let script = format!(
        "echo begin >> {0}; until test -e {dir}/end; do sleep 0.05; done; echo end >> {0}; \
         echo all saved",
        said.display()
    );
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    daemon.put("components", name, &job);
}

fn said(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("said-by-{name}"))
}

#[test]
fn jobs_run_once_although_their_daemon_is_replaced_and_then_killed() {
    let daemon = Daemon::start("process");
    let dir = daemon.dir.clone();
    put_patient_job(&daemon, "backup");
    put_patient_job(&daemon, "import");
    let source = json!({"component": "backup", "cron": {"schedule": "0 0 1 1 *", "retries": 1}});
    daemon.put("sources", "backup", &source);
    let invoke = "/v1/invoke/import?async=true";
    assert_eq!(daemon.api("POST", invoke, "").0, 202);
    assert_eq!(daemon.api("POST", "/v1/sources/backup/run", "").0, 200);
    let have_said = |text: &str| {
        let read = |name| std::fs::read_to_string(said(&dir, name)).unwrap_or_default();
        ["backup", "import"].map(read) == [text, text]
    };
    daemon.until("the jobs run", || have_said("begin\n"));
    let successor = SuccessorProcess::upgrade(&daemon);
    successor.signal("KILL");
    daemon.until("it is gone", || !successor.lives());
    let mut before = daemon;
    let daemon = Daemon::start_in(std::mem::take(&mut before.dir), "process", &[]);
    std::fs::write(dir.join("end"), "").expect("written");
    daemon.until("their results are known", || {
        let runs = daemon.get_json("/v1/sources/backup/runs");
        runs["items"][0]["status"] == "ok" && daemon.get_json("/v1/queues")["items"] == json!([])
    });
    assert!(have_said("begin\nend\n"), "{}", daemon.log());
    let runs = daemon.get_json("/v1/sources/backup/runs");
    let runs = runs["items"].as_array().expect("a list");
    assert_eq!(
        (runs.len(), &runs[0]["attempt"]),
        (1, &json!(1)),
        "{runs:?}"
    );
    assert_eq!(runs[0]["output"], "all saved\n");
}

#[test]
fn a_rolling_daemon_upgrade_serves_every_request_at_every_node() {
    let cluster = Cluster::start("upgrade", 3);
    put(&cluster.nodes[0]);
    cluster.routed_everywhere("api");
    let ingresses = cluster.ingresses();
    let mut successors = Vec::new();
    let responses = under_load(&ingresses, "/", || {
        for node in &cluster.nodes {
            successors.push(SuccessorProcess::upgrade(node));
            cluster.all_alive();
        }
    });
    all_served(&cluster, &responses);
}

/// Starts two nodes, of which only the first can run `api`.
fn pinned(test: &str) -> Cluster {
    let cluster = Cluster::start(test, 2);
    let owner = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let component = json!({"command": [sample::testapp()], "constraints": ["node=n0"]});
    owner.deploy("api", &component);
    cluster.until("it is served", || other.get("api.localhost") == 200);
    cluster
}

#[test]
fn a_successor_holds_requests_for_a_peer_whose_upgrade_began_earlier() {
    let cluster = pinned("upgrade-overlap");
    let owner = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    owner.signal("USR2");
    let paused = SuccessorProcess::of(owner);
    paused.signal("STOP");
    other.signal("USR2");
    let _successor = SuccessorProcess::of(other);
    std::thread::scope(|scope| {
        let request = scope.spawn(|| other.get("api.localhost"));
        // Requests are being served once this one is answered.
        other.get("unknown.localhost");
        paused.signal("CONT");
        assert_eq!(request.join().expect("a response"), 200);
    });
}

#[test]
fn nodes_that_reload_at_once_take_turns() {
    let cluster = pinned("upgrade-together");
    let mut successors = Vec::new();
    let responses = under_load(&[cluster.nodes[1].http; 4], "/", || {
        for node in &cluster.nodes {
            node.signal("USR2");
        }
        for node in &cluster.nodes {
            successors.push(SuccessorProcess::of(node));
            node.until("it answers", || node.is_responsive());
        }
        cluster.all_alive();
    });
    all_served(&cluster, &responses);
    let has_waited = |node: &Daemon| node.log().contains("while another node is restarting");
    assert!(cluster.nodes.iter().any(has_waited));
}

#[test]
fn requests_at_other_nodes_wait_for_the_upgrade_of_the_only_eligible_node() {
    let cluster = pinned("upgrade-pinned");
    let owner = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let mut successors = Vec::new();
    let responses = under_load(&[other.http; 2], "/", || {
        successors.push(SuccessorProcess::upgrade(owner));
        cluster.all_alive();
    });
    all_served(&cluster, &responses);
    drop(successors);
    assert_eq!(other.get("api.localhost"), 503);
}

#[test]
fn a_daemon_whose_successor_would_not_start_keeps_running() {
    let dir = std::env::temp_dir().join(format!("maelstrom-upgrade-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a directory");
    let settings = dir.join("maelstrom.toml");
    std::fs::write(&settings, "log = \"info\"\n").expect("written");
    let daemon = Daemon::start_in(dir, "process", &["--config", &settings.to_string_lossy()]);
    put(&daemon);
    std::fs::write(&settings, "lgo = \"info\"\n").expect("written");
    daemon.signal("USR2");
    daemon.until("it says why", || daemon.log().contains("did you mean log?"));
    assert_eq!(daemon.get("api.localhost"), 200);
}

#[test]
fn no_port_of_a_daemon_is_free_for_others_while_it_is_replaced() {
    let daemon = Daemon::start("process");
    let socket = daemon.dir.join("maelstrom.sock");
    daemon.until("it serves", || daemon.log().contains("serving node="));
    daemon.signal("USR2");
    daemon.until("the successor serves", || {
        assert!(UdpSocket::bind(daemon.peer).is_err(), "the port for peers");
        assert!(TcpListener::bind(daemon.api).is_err(), "the admin API");
        assert!(TcpListener::bind(daemon.http).is_err(), "the HTTP port");
        assert!(UnixStream::connect(&socket).is_ok(), "the unix socket");
        daemon.log().matches("serving node=").count() == 2
    });
    let successor = SuccessorProcess::of(&daemon);
    assert_eq!(daemon.api("GET", "/v1/nodes", "").0, 200);
    successor.signal("TERM");
    daemon.until("it has ended", || !successor.lives());
    assert!(!socket.exists());
}

#[test]
fn upgrade_can_narrow_and_widen_a_bind_address() {
    let port = free_port();
    let dir = std::env::temp_dir().join(format!("maelstrom-addresses-{port}"));
    std::fs::create_dir_all(&dir).expect("a directory");
    let settings = dir.join("maelstrom.toml");
    let listen_on = |host: &str| {
        let text = format!("lambda_api = \"{host}:{port}\"\n");
        std::fs::write(&settings, text).expect("written");
    };
    let accepts =
        |host: u8| TcpStream::connect(SocketAddr::from(([127, 0, 0, host], port))).is_ok();
    listen_on("0.0.0.0");
    let daemon = Daemon::start_in(dir, "process", &["--config", &settings.to_string_lossy()]);
    assert!(accepts(1) && accepts(2));
    listen_on("127.0.0.1");
    daemon.signal("USR2");
    let first = SuccessorProcess::of(&daemon);
    daemon.until("one address is left", || accepts(1) && !accepts(2));
    listen_on("0.0.0.0");
    first.signal("USR2");
    daemon.until("all addresses are back", || accepts(1) && accepts(2));
    // Wait for the first successor to exit, because the second successor's PID is logged only then.
    // The PID is needed to stop that process when the test ends.
    daemon.until("the first successor has ended", || !first.lives());
    drop(SuccessorProcess::of(&daemon));
}

/// Runs a daemon in this process, with an extra listener that fails in the mode read from stdin.
fn serve_with_failing_listener(flags: &str) {
    use std::time::Duration;

    use clap::{Args as _, FromArgMatches as _};
    use maelstrom_daemon::config::RawConfig;
    use maelstrom_io::connections::{Connections, Limits, Server};

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let limits = Limits {
        name: "doomed",
        connections: 1,
        linger: Duration::ZERO,
        drain: Duration::ZERO,
    };
    let entered = runtime.enter();
    let _server = Server::spawn(Connections::new(limits, Default::default()), async {
        let how = std::io::read_to_string(std::io::stdin()).expect("a pipe");
        assert_ne!(how, "panicked");
    });
    drop(entered);
    let matches = RawConfig::augment_args(clap::Command::default()).get_matches_from(flags.lines());
    let config = RawConfig::from_arg_matches(&matches).and_then(|raw| raw.resolve(None));
    maelstrom_daemon::serve(config.expect("valid flags")).expect("it serves");
}

#[test]
fn a_daemon_whose_listener_fails_exits_and_the_next_one_adopts_its_instances() {
    use std::io::Write as _;

    // No known input makes a daemon task fail, so the test re-executes itself as a daemon with a
    // failing listener.
    const FLAGS: &str = "FAILING_DAEMON_FLAGS";
    if let Ok(flags) = std::env::var(FLAGS) {
        return serve_with_failing_listener(&flags);
    }
    let mut daemon = Daemon::start("process");
    put(&daemon);
    assert_eq!(daemon.get("api.localhost"), 200);
    let instance = daemon.instances()[0]["id"].clone();
    for how in ["panicked", "exited"] {
        let dir = daemon.kill_9();
        let (input, mut trigger) = std::io::pipe().expect("a pipe");
        let mut failing = Daemon::start_changed(dir.clone(), "process", |command| {
            let flags = command
                .get_args()
                .collect::<Vec<_>>()
                .join(std::ffi::OsStr::new("\n"));
            *command = std::process::Command::new(std::env::current_exe().expect("a path"));
            command
                .args(["--exact", "--include-ignored", "--nocapture"])
                .arg(std::thread::current().name().expect("the name of the test"))
                .env(FLAGS, flags)
                .stdin(input)
                .stdout(std::process::Stdio::null())
                .stderr(std::fs::File::create(dir.join("daemon.log")).expect("a log"));
        });
        assert_eq!(failing.get("api.localhost"), 200);

        trigger.write_all(how.as_bytes()).expect("sent");
        drop(trigger);

        assert_eq!(failing.wait(), Some(1), "{}", failing.log());
        assert!(failing.log().contains(&format!("task `doomed` {how}")));
        daemon = Daemon::start_in(std::mem::take(&mut failing.dir), "process", &[]);
        assert_eq!(daemon.get("api.localhost"), 200);
        assert_eq!(daemon.instances()[0]["id"], instance);
    }
}

#[test]
fn the_watchdog_is_pinged_after_an_upgrade_and_during_a_drain() {
    use std::io::Write as _;
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;

    use crate::support::daemon::{AWS_TEST_ENV, TEST_TIMEOUT};

    let sockets = tempfile::tempdir().expect("a directory");
    let path = sockets.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("a socket");
    let (sender, notifications) = std::sync::mpsc::sync_channel(10_000);
    // Keep draining the fake systemd notification socket, or the daemon would block when sending to
    // it.
    std::thread::spawn(move || {
        let mut buffer = [0; 256];
        while let Ok(length) = systemd.recv(&mut buffer) {
            let _ = sender.send(buffer[..length].to_vec());
        }
    });
    let wait_for = |text: &str| {
        let mut all = std::iter::from_fn(|| notifications.recv_timeout(TEST_TIMEOUT).ok());
        assert!(
            all.any(|notification| notification.starts_with(text.as_bytes())),
            "no {text}"
        );
    };
    let dir = crate::support::cluster::dir("watchdog");
    let mut daemon = Daemon::start_changed(dir.clone(), "process", |command| {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", "export WATCHDOG_PID=$$; exec \"$@\"", "sh"])
            .arg(command.get_program())
            .args(command.get_args())
            .envs(AWS_TEST_ENV)
            .env("WATCHDOG_USEC", "400000")
            .env("NOTIFY_SOCKET", &path)
            .stdin(std::process::Stdio::null())
            .stderr(std::fs::File::create(dir.join("daemon.log")).expect("a log"));
        *command = shell;
    });
    wait_for("WATCHDOG=1");
    put(&daemon);
    let (status, env) = daemon.ask("api.localhost", "/env");
    assert_eq!(status, 200);
    assert!(
        !env.contains("WATCHDOG") && !env.contains("NOTIFY"),
        "{env}"
    );

    daemon.signal("USR2");
    let successor = SuccessorProcess::of(&daemon);
    assert_eq!(daemon.wait(), Some(0));

    let mut request = TcpStream::connect(daemon.http).expect("it accepts");
    let head = b"GET /sleep?ms=600000 HTTP/1.1\r\nHost: api.localhost\r\n\r\n";
    request.write_all(head).expect("sent");
    daemon.until("the request is in flight", || {
        daemon
            .instances()
            .iter()
            .any(|instance| instance["in_flight"] == 1)
    });
    successor.signal("TERM");
    wait_for("STOPPING=1");
    (0..5).for_each(|_| wait_for("WATCHDOG=1"));
    drop(request);
    daemon.until("it has stopped", || !successor.lives());
    assert!(!daemon.log().contains("task `"), "{}", daemon.log());
}
