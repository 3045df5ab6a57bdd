//! `maelctl exec` and `maelctl port-forward` on real daemons, with programs and with containers.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::OpenptFlags;
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, TEST_TIMEOUT, free_port};
use crate::support::image::{self, TestImage};
use crate::support::maelctl::{address, code_and_text, command, maelctl, maelctl_with_input};
use crate::support::successor::SuccessorProcess;
use crate::support::tokens::token;
use crate::support::workstation::{Workstation, assert_has, laptop};

/// Starts two nodes with a scaled-to-zero service `web` constrained to the second.
fn two_nodes(test: &str, idle: &Value) -> Cluster {
    let cluster = Cluster::start(test, 2);
    let web = json!({
        "command": [env!("CARGO_BIN_EXE_maelstromd"), "hello"], "env": {"MARK": "kept"},
        "constraints": ["node=n1"], "idle": idle,
    });
    cluster.nodes[1].put("components", "web", &web);
    cluster.everywhere("/v1/components/web", 200);
    cluster
}

/// Counts processes, including those in containers, whose command line contains `mark`.
fn processes(mark: &str) -> usize {
    let all = std::fs::read_dir("/proc").expect("processes").flatten();
    let lines = all.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let is_marked = |line: &Vec<u8>| String::from_utf8_lossy(line).contains(mark);
    lines.filter(is_marked).count()
}

/// Starts a session that is hard to terminate: it ignores SIGHUP, has a child in another session
/// and never reads its infinite input. Also returns its marker for [`processes`].
fn stubborn(node: &Daemon, args: &[&str]) -> (Child, String) {
    let mark = format!("{}.{}", 100_000 + std::process::id(), free_port());
    let script = format!("trap '' HUP; setsid sleep {mark} & echo running; sleep {mark}");
    let mut client = command(&address(node), args);
    client.args(["-i", "--", "/bin/sh", "-c", &script]);
    client.stdin(File::open("/dev/zero").expect("a device"));
    let client = client.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut client = client.spawn().expect("it runs");
    assert_eq!(first_line(&mut client), "running\n", "{}", node.log());
    (client, mark)
}

/// Opens a pseudoterminal. Returns the user's side and the program's side.
fn open_terminal() -> (File, OwnedFd) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let screen = File::from(rustix::pty::openpt(flags).expect("a terminal"));
    rustix::pty::unlockpt(&screen).expect("unlocked");
    let terminal = rustix::pty::ioctl_tiocgptpeer(&screen, flags).expect("its other side");
    (screen, terminal)
}

fn first_line(client: &mut Child) -> String {
    let mut line = String::new();
    let mut output = BufReader::new(client.stdout.as_mut().expect("a pipe"));
    output.read_line(&mut line).expect("text");
    line
}

fn kill(mut client: Child) {
    client.kill().expect("it runs");
    client.wait().expect("it ends");
}

fn assert_cut_off(client: Child) {
    let ended = client.wait_with_output().expect("it ends");
    let printed = String::from_utf8_lossy(&ended.stderr);
    assert!(printed.contains("was disconnected"), "{printed}");
    assert_eq!(ended.status.code(), Some(125));
}

#[test]
fn a_command_wakes_its_component_on_another_node_and_has_its_own_input_outputs_and_exit_code() {
    let cluster = two_nodes("exec-pipes", &json!("5m"));
    let node = &cluster.nodes[0];
    let script = "echo $MARK $MAELSTROM_INSTANCE_ID; wc -c >&2; exit 7";
    let args = ["exec", "-i", "web", "--", "sh", "-c", script];
    let (code, output, errors) = maelctl_with_input(node, &args, &"x".repeat(3_000_000));
    assert_eq!((code, errors.trim()), (7, "3000000"));
    let instances = cluster.nodes[1].instances();
    let id = instances[0]["id"].as_str().expect("an id");
    assert_eq!(output, format!("kept {id}\n"));

    cluster.until("the other node knows it", || !node.instances().is_empty());
    let (code, output, _) = maelctl(node, &["exec", id, "head", "-c", "3000000", "/dev/zero"]);
    assert_eq!((code, output.len()), (0, 3_000_000));
    let (code, text) = code_and_text(node, &["exec", "web", "nowhere"]);
    assert!(code == 127 && text.contains("cannot run nowhere"), "{text}");
    let (code, text) = code_and_text(node, &["exec", "web-00000000", "true"]);
    assert!(code == 125 && text.contains("web-00000000"), "{text}");
    let (status, text) = node.api("POST", "/v1/exec/web", "{}");
    assert!(status == 400 && text.contains("Upgrade"), "{text}");
    let (_, events) = code_and_text(&cluster.nodes[1], &["events"]);
    assert!(events.contains("a user ran head in this"), "{events}");
}

#[test]
fn a_session_thaws_its_instance_and_keeps_it_awake_until_its_client_or_node_is_killed() {
    let mut cluster = two_nodes("exec-kill", &json!({"freeze": "100ms", "stop": "5m"}));
    let near = &cluster.nodes[0];
    let far = &cluster.nodes[1];
    assert_eq!(maelctl(near, &["exec", "web", "true"]).0, 0);
    cluster.until("it is frozen", || near.states() == ["frozen"]);

    let (client, mark) = stubborn(near, &["exec", "web"]);
    // Run `sleep 1` in a second session to let ten idle timeouts elapse.
    assert_eq!(maelctl(far, &["exec", "web", "sleep", "1"]).0, 0);
    assert_eq!(far.instances()[0]["connections"], 1);
    assert_eq!(far.states(), ["ready"]);
    kill(client);
    cluster.until("nothing is left", || processes(&mark) == 0);
    cluster.until("it is frozen again", || far.states() == ["frozen"]);

    let (client, mark) = stubborn(near, &["exec", "web"]);
    cluster.kill_9(0);
    assert_cut_off(client);
    cluster.until("nothing is left", || processes(&mark) == 0);
}

#[test]
fn a_terminal_follows_the_size_of_the_local_one_which_is_restored_after_a_hangup() {
    let daemon = Daemon::start("process");
    daemon.put(
        "components",
        "job",
        r#"{"kind": "job", "command": ["false"]}"#,
    );
    let (code, text) = code_and_text(&daemon, &["exec", "job", "true"]);
    assert!(
        code == 125 && text.contains("run --entrypoint sh job"),
        "{text}"
    );

    let (mut screen, terminal) = open_terminal();
    let resize = |ws_row, ws_col| {
        let ws_xpixel = 0;
        let ws_ypixel = 0;
        let size = Winsize {
            ws_row,
            ws_col,
            ws_xpixel,
            ws_ypixel,
        };
        tcsetwinsize(&terminal, size).expect("resized");
    };
    let modes = || tcgetattr(&terminal).expect("modes").local_modes;
    resize(30, 100);
    let script =
        "trap 'stty size' WINCH; trap 'echo caught' INT; stty size; while :; do sleep 0.05; done";
    let socket = format!("unix:{}/maelstrom.sock", daemon.dir.display());
    let mut client = command(
        &socket,
        &["run", "--entrypoint=", "-it", "job", "sh", "-c", script],
    );
    let end = || terminal.try_clone().expect("a copy");
    let mut client = client.stdin(end()).stdout(end()).spawn().expect("it runs");
    rustix::io::ioctl_fionbio(&screen, true).expect("it does not block");
    let mut keys = screen.try_clone().expect("a copy");
    let mut shown = Vec::new();
    let mut until_shown = |text: &str| {
        daemon.until(text, || {
            // Ignore the error: reading the terminal fails once no more output is available.
            let _ = screen.read_to_end(&mut shown);
            String::from_utf8_lossy(&shown).contains(text)
        });
    };
    until_shown("30 100");
    assert!(!modes().contains(LocalModes::ICANON));
    resize(40, 120);
    kill_process(Pid::from_child(&client), Signal::WINCH).expect("it runs");
    until_shown("40 120");
    keys.write_all(b"\x03").expect("Ctrl-C");
    until_shown("caught");

    kill_process(Pid::from_child(&client), Signal::HUP).expect("it runs");
    assert_eq!(client.wait().expect("it ends").code(), Some(129));
    assert!(modes().contains(LocalModes::ICANON | LocalModes::ECHO));
    let instances = || std::fs::read_dir(daemon.dir.join("instances")).expect("a folder");
    daemon.until("the instance is gone", || instances().count() == 0);
}

#[test]
fn an_upgrade_ends_open_sessions_and_their_temporary_instances() {
    let daemon = Daemon::start("process");
    daemon.put(
        "components",
        "job",
        r#"{"kind": "job", "command": ["false"]}"#,
    );
    let (client, mark) = stubborn(&daemon, &["run", "--entrypoint=", "job"]);
    daemon.signal("USR2");
    let _successor = SuccessorProcess::of(&daemon);
    assert_cut_off(client);
    let instances = || std::fs::read_dir(daemon.dir.join("instances")).expect("a folder");
    daemon.until("nothing is left", || {
        processes(&mark) + instances().count() == 0
    });
}

#[test]
#[ignore = "requires Docker"]
fn sessions_in_containers_leave_nothing_behind_also_if_the_daemon_is_killed() {
    let image = TestImage::get();
    let daemon = Daemon::start("docker");
    let name = format!("exec{}", std::process::id());
    let service = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "stop": {"grace": "1s"},
        "volumes": [format!("{}:/data", daemon.dir.display())], "host_access": true,
    });
    daemon.put("components", &name, &service);
    let containers = || image::containers(&format!("maelstrom.component={name}")).len();
    let script = "echo $BIND; cat >/data/note; echo wrong >&2; exit 3";
    let args = ["exec", "-i", &name, "--", "/bin/sh", "-c", script];
    let outcome = maelctl_with_input(&daemon, &args, "shared");
    assert_eq!(outcome, (3, "0.0.0.0\n".into(), "wrong\n".into()));

    let (_screen, terminal) = open_terminal();
    let script = "test -t 1 && cat /data/note";
    let args = ["exec", "-t", &name, "/bin/sh", "-c", script];
    let output = command(&address(&daemon), &args).stdin(terminal).output();
    let output = output.expect("it runs");
    assert_eq!(
        (output.status.code(), output.stdout),
        (Some(0), b"shared".to_vec())
    );

    let args = [
        "run",
        "--entrypoint=/bin/sh",
        &name,
        "--",
        "-c",
        "cat /data/note",
    ];
    assert_eq!(code_and_text(&daemon, &args), (0, "shared".into()));
    daemon.until("the new container is gone", || containers() == 1);

    let (client, mark) = stubborn(&daemon, &["exec", &name]);
    kill(client);
    daemon.until("nothing is left", || processes(&mark) == 0);

    let (client, mark) = stubborn(&daemon, &["run", "--entrypoint=", &name]);
    assert_eq!((containers(), daemon.instances().len()), (2, 1));
    let dir = daemon.kill_9();
    assert_cut_off(client);
    let daemon = Daemon::start_in(dir, "docker", &[]);
    daemon.until("nothing is left", || {
        (processes(&mark), containers()) == (0, 1)
    });
    assert_eq!(daemon.instances().len(), 1);
}

#[test]
fn a_forwarded_port_wakes_its_component_on_another_node_and_says_why_a_connection_fails() {
    let cluster = two_nodes("port-forward", &json!("5m"));
    let near = &cluster.nodes[0];
    let port = free_port();
    let set = ["comp", "set", "web", "--port", &port.to_string()];
    assert_eq!(maelctl(near, &set).0, 0);
    let mut client = command(
        &address(near),
        &["port-forward", "web", &format!(":{port}")],
    );
    let client = client.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut client = client.spawn().expect("it runs");
    let line = first_line(&mut client);
    let local = line.split(' ').nth(1).expect("an address");
    let local: SocketAddr = local.parse().expect("an address");
    cluster.until("the other node has the port", || {
        cluster.nodes[1].get_json("/v1/components/web")["definition"]["port"] == port
    });
    // The server closes its side only after receiving our half-close.
    let mut connection = TcpStream::connect(local).expect("it listens");
    connection
        .set_read_timeout(Some(TEST_TIMEOUT))
        .expect("a limit");
    connection
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .expect("sent");
    connection.shutdown(Shutdown::Write).expect("closed");
    let response = std::io::read_to_string(connection).expect("its end");
    assert!(response.contains("Hello from web-"), "{response}");

    assert_eq!(maelctl(near, &["stop", "web"]).0, 0);
    let _refused = TcpStream::connect(local).expect("it listens");
    let mut errors = BufReader::new(client.stderr.take().expect("a pipe")).lines();
    let printed = errors.next().expect("a line").expect("text");
    kill(client);
    assert!(printed.contains("is stopped"), "{printed}");
}

#[test]
fn files_are_copied_through_another_node_and_a_process_keeps_its_user() {
    let cluster = two_nodes("cp", &json!("5m"));
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    let large = "line\n".repeat(600_000);
    let remote = format!("web:{}", laptop.path("remote").display());
    laptop.write("site/deep/large", &large);
    std::os::unix::fs::symlink("deep/large", laptop.path("site/link")).expect("a link");
    laptop.expect(0, node, &format!("cp site {remote}"));
    laptop.expect(0, node, &format!("cp {remote} back"));
    laptop.expect(0, node, &format!("cp -L {remote}/link ."));
    for (name, is_link) in [("back/link", true), ("link", false)] {
        assert!(std::fs::read_to_string(laptop.path(name)).expect(name) == large);
        assert_eq!(laptop.path(name).is_symlink(), is_link);
    }
    let (_, archive, _) = maelctl(node, &["cp", &format!("{remote}/deep/."), "-"]);
    assert_eq!(
        maelctl_with_input(node, &["cp", "-", &remote], &archive).0,
        0
    );
    assert!(laptop.path("remote/large").is_file());
    for line in [
        format!("cp {remote}/missing ."),
        format!("cp {remote} missing/a"),
        format!("cp missing {remote}"),
        format!("cp site {remote}/missing/a"),
    ] {
        assert_has(&laptop.expect(1, node, &line), &["missing", "No such file"]);
    }
    assert_has(
        &laptop.expect(125, node, "exec -u root web id"),
        &["only to containers"],
    );
}

#[test]
#[ignore = "requires Docker"]
fn containers_allow_another_user_and_copying_without_a_shell() {
    let image = TestImage::get();
    let node = &Daemon::start("docker");
    let laptop = Workstation::new();
    let name = format!("cp{}", std::process::id());
    let service = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "stop": {"grace": "1s"}, "user": "1000",
    });
    node.put("components", &name, &service);
    let run = |code, line: &str| laptop.expect(code, node, &line.replace("NAME", &name));
    assert_has(
        &run(0, "exec NAME /bin/sh -c cat</proc/self/status"),
        &["Uid:\t1000"],
    );
    assert_has(
        &run(0, "exec -u 7:8 NAME /bin/sh -c cat</proc/self/status"),
        &["Uid:\t7", "Gid:\t8"],
    );
    assert_has(&run(125, "exec -u unknown NAME true"), &["unknown"]);
    laptop.write("note", "not a shell");
    assert_has(&run(1, "cp -u 1000 note NAME:/bin"), &["Permission denied"]);
    run(0, "cp note NAME:/bin/sh");
    run(126, "exec NAME /bin/sh");
    run(0, "cp -L NAME:bin/sh back");
    assert_eq!(
        std::fs::read(laptop.path("back")).expect("a file"),
        b"not a shell"
    );
}

#[test]
fn a_one_off_command_on_another_node_has_its_own_input_variables_directory_and_exit_code() {
    let cluster = two_nodes("run", &json!("5m"));
    let script = "echo $MARK $A; pwd; cat; exit 7";
    let args = [
        "run", "--rm", "-T", "-e", "A=b=c", "-w", "/usr", "web", "sh", "-c", script,
    ];
    let outcome = maelctl_with_input(&cluster.nodes[0], &args, "input");
    assert_eq!(outcome, (7, "kept b=c\n/usr\ninput".into(), String::new()));
    assert!(cluster.nodes[1].instances().is_empty());
}

#[test]
fn running_a_service_of_an_inactive_profile_changes_no_other_service() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let run = |code, line: &str| laptop.expect(code, node, line);
    laptop.write(
        "compose.yaml",
        "name: shop
services:
  web: {environment: {PASSWORD: old-secret}, x-maelstrom: {command: [sleep, '600']}}
  tool: {profiles: [tools], depends_on: [web], x-maelstrom: {command: [echo, first]}}
  job: {profiles: [tools], x-maelstrom: {kind: job, command: [echo, fixed]}}
  broken: {profiles: [tools], build: missing, privileged: true}",
    );
    run(0, "deploy");
    run(5, "comp show tool");
    let release = || node.get_json("/v1/projects/shop")["number"].clone();
    let instance = node.instances()[0]["id"].clone();
    laptop.edit("compose.yaml", "old-secret", "new-secret");
    assert_has(&run(0, "run tool"), &["first\n"]);
    assert!(run(0, "run tool -- echo other").ends_with("other\n"));
    assert_eq!(release(), 2);
    laptop.edit("compose.yaml", "first", "second");
    assert_has(&run(0, "run tool"), &["second\n"]);
    assert_eq!(node.instances().len(), 1);
    assert_eq!(node.instances()[0]["id"], instance);
    assert_has(&run(0, "run web printenv PASSWORD"), &["old-secret"]);
    assert_has(&run(0, "run job"), &["fixed"]);
    let replaced = run(0, "run -e A=more job -- printenv A");
    assert!(replaced.ends_with("more\n") && !replaced.contains("fixed"));
    assert_has(
        &run(125, "run --env-file more.env web"),
        &["--env-from-file"],
    );
    assert_has(&run(125, "run typo"), &["component typo"]);
    assert!(!run(0, "deploy").contains("no longer in the project"));
    run(0, "deploy --prune");
    run(5, "comp show tool");
}

#[test]
#[ignore = "requires Docker"]
fn one_off_containers_keep_their_entrypoint_and_need_consent_and_authorization() {
    let node = &Daemon::start("docker");
    let laptop = laptop();
    let name = format!("oneoff{}", std::process::id());
    laptop.write(".env", &format!("COMPOSE_PROJECT_NAME={name}"));
    laptop.write("site/index.html", "deployed");
    laptop.write(
        "tool/Dockerfile",
        r#"FROM sample-web:1
VOLUME /scratch
ENTRYPOINT ["busybox", "env", "VIA=entrypoint"]
CMD ["sh", "-c", "echo default $VIA"]"#,
    );
    laptop.write(
        "compose.yaml",
        "services:
  web:
    image: sample-web:1
    entrypoint: [busybox]
    command: httpd -f -p 81 -h /site
    init: true
    ports: ['8000:81']
    volumes: ['./site:/site']
  tool:
    profiles: [tools]
    build: tool
    container_name: ${COMPOSE_PROJECT_NAME}-fixed
    ports: ['8001:80']
    restart: always
    healthcheck: {test: 'false'}
    volumes: ['./site:/site']
  root: {profiles: [tools], image: 'sample-web:1', privileged: true}",
    );
    let ci = token(node, "ci", "deploy", &[&name]);
    let other = token(node, "other", "deploy", &["other"]);
    let run = |code, line: &str| laptop.expect(code, node, &format!("--token {ci} {line}"));
    assert!(!run(0, "deploy --host one-off.localhost").contains("building"));
    assert_has(&run(0, "run -u 7:8 web id"), &["uid=7", "gid=8"]);
    assert_has(&run(0, "run -w /site web cat index.html"), &["deployed"]);

    laptop.write("site/index.html", "only local");
    assert_has(&run(0, "run tool"), &["default entrypoint"]);
    assert_has(
        &run(0, "run -e A=1 tool busybox env"),
        &["VIA=entrypoint", "A=1"],
    );
    assert!(!run(0, "run --entrypoint busybox tool env").contains("VIA="));
    assert!(run(0, "run tool busybox wget -qO- web:81").ends_with("deployed"));
    assert_eq!(node.get_json(&format!("/v1/projects/{name}"))["number"], 2);

    laptop.expect(125, node, &format!("--token {other} run tool"));
    assert_has(&run(125, "run root"), &["--allow"]);
    assert_has(
        &run(125, "run --allow privileged root"),
        &["token", "privileged"],
    );
    laptop.expect(5, node, "comp show root");
    // The idle job must not block a deployment that changes the users of its volume.
    laptop.edit(
        "compose.yaml",
        "  root:",
        "  new: {extends: web, ports: !reset []}\n  root:",
    );
    run(0, "deploy");
    assert!(run(0, "run tool cat /site/index.html").ends_with("only local"));
    run(0, "project rm --yes");
}
