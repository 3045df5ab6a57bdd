//! The runtime trusts nothing that a workload controls, and leaks nothing of the node to it.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::support::assert_root;
use crate::support::cluster::dir;
use crate::support::daemon::{Daemon, free_port};
use crate::support::engine::{Engine, IMAGE, Store};
use crate::support::image::TestImage;
use crate::support::maelctl::{code_and_text, expect};
use crate::support::netns::Hosts;
use crate::support::parking::until_parked;
use crate::support::workstation::{assert_has, outcome};

#[test]
fn processes_do_not_inherit_the_daemons_descriptors() {
    let node = Daemon::start_changed(dir("inherited-fd"), "process", |command| {
        let mut script = Command::new("sh");
        script.args(["-c", "exec \"$@\" 7</etc/passwd", "sh"]);
        script.arg(command.get_program()).args(command.get_args());
        script.envs(
            command
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        script
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        *command = script;
    });
    let job = json!({"kind": "job", "command": ["ls", "-l", "/proc/self/fd/"]});
    node.put("components", "fds", &job);
    let text = expect(0, &node, "run fds");
    assert!(
        text.contains("1 -> ") && !text.contains("/etc/passwd"),
        "{text}"
    );
}

/// Runs `curl` as an unprivileged user and returns its output.
fn curl_as_another_user(args: &[&str]) -> String {
    let mut curl = Command::new("curl");
    outcome(curl.args(["-sS", "--noproxy", "*"]).args(args).uid(1)).1
}

#[test]
#[ignore = "requires root"]
fn another_user_cannot_use_the_admin_api() {
    assert_root();
    let node = Daemon::start("process");
    // The test created the directory, so apply the mode the daemon would use.
    fs::set_permissions(&node.dir, Permissions::from_mode(0o700)).expect("a mode");
    let url = format!("http://{}/v1/version", node.api);
    let socket = node.dir.join("maelstrom.sock").display().to_string();

    let text =
        curl_as_another_user(&[&url]) + &curl_as_another_user(&["--unix-socket", &socket, &url]);

    assert_has(&text, &["unless the client runs as root", "curl: (7)"]);
    assert!(!text.contains("node_id"), "{text}");
}

#[test]
#[ignore = "requires root"]
fn another_user_cannot_send_events_to_a_function() {
    assert_root();
    let node = Daemon::start("process");
    let script = "while curl -s --noproxy '*' $AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation/next; do :; done";
    let function = json!({"kind": "function", "command": ["sh", "-c", script], "min": 1});
    node.put("components", "function", &function);
    node.until("it waits for an event", || node.states() == ["ready"]);
    let instances = node.instances();
    let address = instances[0]["address"].as_str().expect("an address");

    let text = curl_as_another_user(&["-d", "1", address]);

    assert!(
        text.contains("curl: (52)") || text.contains("curl: (56)") || text.contains("curl: (55)"),
        "{text}"
    );
}

#[test]
#[ignore = "requires root"]
fn a_program_cannot_make_the_node_connect_to_the_admin_api_for_it() {
    assert_root();
    let node = Daemon::start("process");
    let api = node.ports.api;
    let server = "exec busybox httpd -f -p 127.0.0.1:$PORT";
    let callee = json!({"command": ["sh", "-c", server], "expose": [api]});
    node.put("components", "deputy", &callee);
    let script =
        format!("curl -sS --noproxy '*' -H 'Host: localhost' http://$DEPUTY_HOST:{api}/v1/tokens");
    let caller = json!({"kind": "job", "command": ["sh", "-c", script], "uses": ["deputy"]});
    node.put("components", "caller", &caller);

    assert_has(
        &expect(0, &node, "run caller"),
        &["access denied for user nobody"],
    );
}

fn succeed(line: &str) {
    let status = Command::new("sh").args(["-c", line]).status();
    assert!(status.expect("a shell").success(), "{line}");
}

/// Starts a node on the first host, with an engine of its own that has [`IMAGE`].
fn busybox_node(network: &Hosts, data: &std::path::Path, name: &str) -> (Engine, Daemon) {
    let site = network.site(0);
    let netns = site.netns.clone().expect("a namespace");
    let engine = Engine::start(data.to_owned(), netns, Store::Containerd).expect("an engine");
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_path_with_name("/bin/busybox", "busybox")
        .expect("busybox");
    engine
        .import(&tar.into_inner().expect("a tarball"))
        .expect("an image");
    let host = engine.host();
    let node = Daemon::start_at(dir(name), "docker", site, &["--docker-host", &host]);
    (engine, node)
}

#[test]
#[ignore = "requires root and dockerd"]
fn neighbouring_machine_reaches_a_container_only_at_its_published_port() {
    assert_root();
    let network = Hosts::build(2);
    let data = tempfile::tempdir().expect("a directory");
    let (_engine, node) = busybox_node(&network, data.path(), "neighbour");
    let web = json!({
        "image": IMAGE, "pull": "never", "entrypoint": ["/busybox", "httpd", "-f", "-p", "8080"],
        "port": 8080, "publish": ["9000:8080"], "min": 1, "max": 1, "stop": {"grace": "1s"},
    });
    node.put("components", "web", &web);
    node.until("it is ready", || node.states() == ["ready"]);
    let address = node.instances()[0]["address"].clone();
    let container: SocketAddr = address.as_str().expect("text").parse().expect("an address");
    let host = node.site.host;
    // Docker leaves this policy if forwarding was enabled before it started.
    let forward = || succeed("iptables -P FORWARD ACCEPT; iptables -t raw -F; iptables -F DOCKER");
    network.on(0, forward).expect("a namespace");
    let reach = || {
        succeed(&format!("ip route add {} via {host}", container.ip()));
        [SocketAddr::new(host, 9000), container]
            .map(|address| TcpStream::connect_timeout(&address, Duration::from_secs(5)).is_ok())
    };
    assert_eq!(network.on(1, reach).expect("a namespace"), [true, false]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn default_network_blocks_the_metadata_service_except_dns() {
    const ADDRESSES: &str = "169.254.169.254 169.254.42.42 168.63.129.16 100.100.100.200";
    assert_root();
    // The addresses are local to a private network namespace, so no packet reaches a real service.
    let network = Hosts::build(1);
    let listen = || {
        for address in ADDRESSES.split(' ') {
            succeed(&format!("ip address add {address} dev lo"));
        }
        [53, 80].map(|port| TcpListener::bind(("0.0.0.0", port)).expect("a port"))
    };
    let _listeners = network.on(0, listen).expect("a namespace");
    let data = tempfile::tempdir().expect("a directory");
    let (_engine, node) = busybox_node(&network, data.path(), "metadata");

    let script = format!(
        "for address in {ADDRESSES}; do for port in 80 53; do \
         (/busybox nc -w 5 $address $port -e /busybox true && echo $port open || echo $port blocked) & \
         done; done; wait"
    );
    for (name, network, expected) in [
        ("denied", None, "80 blocked"),
        ("allowed", Some("bridge"), "80 open"),
    ] {
        let mut job = json!({
            "kind": "job", "image": IMAGE, "pull": "never", "entrypoint": ["/busybox", "sh", "-c", script],
        });
        if let Some(network) = network {
            job["network"] = network.into();
        }
        node.put("components", name, &job);
        let output = expect(0, &node, &format!("run {name}"));
        let counts = [expected, "53 open"].map(|line| output.matches(line).count());
        assert_eq!(counts, [4, 4], "{output}");
    }

    // A start restores the rule after a firewall reload, even in a container that was parked before.
    until_parked(&node, "denied", 0);
    let flush = || {
        Command::new("iptables")
            .args(["-t", "mangle", "-F"])
            .status()
    };
    assert!(
        network
            .on(0, flush)
            .expect("a namespace")
            .expect("iptables")
            .success()
    );
    assert_has(&expect(0, &node, "run denied"), &["80 blocked"]);
}

#[test]
#[ignore = "requires root and Docker"]
fn container_without_environment_still_has_its_port_checked() {
    assert_root();
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let port = free_port();
    let script = "exec env -i /bin/sh -c 'echo cleared$((1+1)); while :; do sleep 1; done'";
    let victim = json!({
        "kind": "service", "image": image.name, "pull": "never", "entrypoint": ["/bin/sh", "-c", script],
        "init": false, "network": "host", "port": port, "min": 1, "start_timeout": "10s", "stop": {"grace": "1s"},
    });
    node.put("components", "no-env", &victim);
    let logs = || code_and_text(&node, &["logs", "no-env"]).1;
    node.until("the victim runs", || logs().contains("cleared2"));
    let mut thief = Command::new("busybox");
    thief.args(["httpd", "-f", "-p", &format!("127.0.0.1:{port}")]);
    let mut thief = thief.current_dir("/").uid(1).spawn().expect("busybox");

    let is_detected = || {
        node.api("GET", "/v1/events", "")
            .1
            .contains("unrelated process")
    };
    node.until("the start ends", || {
        is_detected() || node.states() == ["ready"]
    });
    thief.kill().expect("it is killed");
    thief.wait().expect("a status");
    assert!(is_detected(), "{}", logs());
}
