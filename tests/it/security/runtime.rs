//! The runtime trusts nothing that a workload controls, and leaks nothing of the node to it.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::assert_root;
use crate::support::cluster::dir;
use crate::support::daemon::{Daemon, free_port};
use crate::support::engine::{Engine, IMAGE, Store};
use crate::support::image::TestImage;
use crate::support::maelctl::{code_and_text, expect};
use crate::support::netns::Hosts;
use crate::support::workstation::assert_has;
use crate::users;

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
    node.put("components", "fds", &job.to_string());
    let text = expect(0, &node, "run fds");
    assert!(
        text.contains("1 -> ") && !text.contains("/etc/passwd"),
        "{text}"
    );
}

#[test]
#[ignore = "requires root"]
fn forged_environment_and_process_group_do_not_prove_port_ownership() {
    assert_root();
    let (node, port) = (users::node("forged-env"), free_port());
    let victim =
        json!({"command": ["sleep", "1000"], "port": port, "min": 1, "start_timeout": "10s"});
    node.put("components", "forged-env", &victim.to_string());
    let mut found = None;
    node.until("the victim runs", || {
        let mut all = procfs::process::all_processes().expect("/proc").flatten();
        found = all.find_map(|process| {
            let stat = process.stat().ok()?;
            let is_victim = stat.comm == "sleep" && stat.ppid.cast_unsigned() == node.pid();
            let env = is_victim.then(|| process.environ())?.ok()?;
            (!env.is_empty()).then_some((process.pid, env))
        });
        found.is_some()
    });
    let (group, env) = found.expect("the victim");
    let mut thief = Command::new("busybox");
    thief.args(["httpd", "-f", "-p", &format!("127.0.0.1:{port}")]);
    thief.envs(env).process_group(group).current_dir("/").uid(1);
    let mut thief = thief.spawn().expect("busybox");

    // The thief is killed with the instance that it impersonates.
    node.until("the start fails", || {
        assert_ne!(node.states(), ["ready"]);
        matches!(thief.try_wait(), Ok(Some(_)))
    });
    assert_eq!(thief.wait().expect("a status").code(), None);
}

#[test]
#[ignore = "requires root"]
fn symlinks_in_tmp_are_resolved_as_the_functions_user() {
    assert_root();
    let node = users::node("tmp-link");
    let [private, public] =
        [(0o700, "private-data\n"), (0o755, "public-data\n")].map(|(mode, text)| {
            let parent = tempfile::tempdir_in("/tmp").expect("a directory");
            let file = parent.path().join("file");
            fs::write(&file, text).expect("a file");
            fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("a mode");
            fs::set_permissions(&parent, Permissions::from_mode(mode)).expect("a mode");
            // Root owns the link, so the result does not depend on `fs.protected_symlinks`.
            let link = tempfile::Builder::new().make_in("/tmp", |path| symlink(&file, path));
            (link.expect("a link"), parent)
        });
    let command = json!(["cat", private.0.path(), public.0.path()]);
    let function = json!({"kind": "function", "command": command, "min": 1});
    node.put("components", "tmp-link", &function.to_string());
    let logs = || code_and_text(&node, &["logs", "tmp-link"]).1;
    node.until("it reads the public file", || {
        logs().contains("public-data")
    });
    assert!(!logs().contains("private-data"), "{}", logs());
}

#[test]
#[ignore = "requires root and dockerd"]
fn default_network_blocks_the_metadata_service_except_dns() {
    const ADDRESS: &str = "169.254.169.254";
    assert_root();
    // The address is local to a private network namespace, so no packet reaches a real service.
    let network = Hosts::build(1);
    let listen = || {
        let added = Command::new("ip")
            .args(["address", "add", ADDRESS, "dev", "lo"])
            .status();
        assert!(added.expect("ip").success());
        [53, 80].map(|port| TcpListener::bind((ADDRESS, port)).expect("a port"))
    };
    let _listeners = network.on(0, listen).expect("a namespace");
    let (site, data) = (network.site(0), tempfile::tempdir().expect("a directory"));
    let netns = site.netns.clone().expect("a namespace");
    let engine =
        Engine::start(data.path().to_owned(), netns, Store::Containerd).expect("an engine");
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_path_with_name("/bin/busybox", "busybox")
        .expect("busybox");
    engine
        .import(&tar.into_inner().expect("a tarball"))
        .expect("an image");
    let host = engine.host();
    let node = Daemon::start_at(dir("metadata"), "docker", site, &["--docker-host", &host]);

    let script = format!(
        "for port in 80 53; do /busybox nc -w 5 {ADDRESS} $port -e /busybox true \
         && echo $port open || echo $port blocked; done"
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
        node.put("components", name, &job.to_string());
        assert_has(
            &expect(0, &node, &format!("run {name}")),
            &[expected, "53 open"],
        );
    }

    // A start restores the rule after a firewall reload, even in a container that was parked before.
    crate::parking::until_parked(&node, "denied", 0);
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
    let (image, node, port) = (TestImage::get(), Daemon::start("docker"), free_port());
    let script = "exec env -i /bin/sh -c 'echo cleared$((1+1)); while :; do sleep 1; done'";
    let victim = json!({
        "kind": "service", "image": image.name, "pull": "never", "entrypoint": ["/bin/sh", "-c", script],
        "init": false, "network": "host", "port": port, "min": 1, "start_timeout": "10s", "stop": {"grace": "1s"},
    });
    node.put("components", "no-env", &victim.to_string());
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
