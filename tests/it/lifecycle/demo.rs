//! `maelstromd demo`. `scripts/smoke` runs the commands that it prints, and those of the quickstart.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use serde_json::json;
use tempfile::TempDir;

use crate::support::daemon::{self, TEST_TIMEOUT, back_off, enter_netns, free_port, get, kill};
use crate::support::engine::IMAGE;
use crate::support::machines::DockerHosts;
use crate::support::maelctl::maelctl_at;
use crate::support::workstation::{Workstation, assert_has, outcome};

/// The last words of the first screen, without and with Docker.
const SCREEN_ENDS: [&str; 2] = ["with --docker.", "with their data."];

/// A demo with one node.
struct Demo {
    child: Child,
    http: SocketAddr,
    api: SocketAddr,
    /// Its `TMPDIR`.
    tmp: TempDir,
}

impl Demo {
    fn command(http: SocketAddr, api: SocketAddr, tmp: &TempDir) -> Command {
        let mut command = Command::new(daemon::binary());
        command.args(["demo", &format!("--http={http}"), &format!("--api={api}")]);
        command.env("TMPDIR", tmp.path()).stdin(Stdio::null());
        command
    }

    /// Returns the demo and its first screen. Its output is closed afterwards, as a terminal may be.
    fn start(change: impl FnOnce(&mut Command) -> &mut Command) -> (Self, String) {
        let [http, api] = [free_port(), free_port()].map(|port| ([127, 0, 0, 1], port).into());
        let tmp = tempfile::tempdir().expect("a directory");
        let mut command = Self::command(http, api, &tmp);
        let spawned = change(&mut command).stdout(Stdio::piped()).spawn();
        let mut child = spawned.expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let demo = Self {
            child,
            http,
            api,
            tmp,
        };

        let mut screen = String::new();
        for line in output.lines() {
            let line = line.expect("output");
            screen += &format!("{line}\n");
            if SCREEN_ENDS.iter().any(|end| line.ends_with(end)) {
                return (demo, screen);
            }
        }
        panic!("the demo has ended:\n{screen}");
    }

    fn url(&self) -> String {
        format!("http://{}", self.api)
    }

    /// Ends the demo with a signal, and checks that it leaves neither its node nor files.
    fn end(mut self, signal: &str) {
        kill(self.child.id(), signal).expect("it runs");
        assert_eq!(self.child.wait().expect("it ends").code(), Some(0));
        assert!(TcpStream::connect(self.http).is_err(), "the node runs");
        let files: Vec<_> = fs::read_dir(&self.tmp).expect("a directory").collect();
        assert!(files.is_empty(), "{files:?}");
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill(self.child.id(), "TERM");
            let _ = self.child.wait();
        }
    }
}

/// Asserts that a screen fits 80 by 24, even with the line that builds `maelctl`, a `PATH` that wraps,
/// and the cursor.
fn assert_fits(screen: &str, demo: &Demo) {
    let screen = screen.replace(&*demo.tmp.path().to_string_lossy(), "/tmp");
    assert!(screen.lines().count() <= 21, "{screen}");
    for line in screen.lines().filter(|line| !line.contains("PATH=")) {
        assert!(line.len() <= 80, "{line}");
    }
}

#[test]
fn the_first_screen_fits_a_small_terminal_and_closing_it_cleans_up() {
    let (demo, screen) = Demo::start(|command| command.arg("--nodes=1"));
    assert_fits(&screen, &demo);
    assert_has(
        &screen,
        &["curl", "maelctl ui", "kill -9", "--join", "quickstart"],
    );

    let request = daemon::http_request("GET /", "hello.localhost", "");
    let (_, body) = daemon::try_send(demo.http, &request);
    let pid = body.split(['(', ')']).nth(1).expect(&body);
    let status = format!("/proc/{}/status", pid.trim_start_matches("process "));
    assert!(File::open(&status).is_ok(), "{status}");

    demo.end("HUP");
    let left = fs::read_to_string(status).unwrap_or_default();
    assert!(left.is_empty() || left.contains("zombie"), "{left}");
}

#[test]
fn a_second_demo_fails_and_leaves_the_first_alone() {
    let (first, _) = Demo::start(|command| command.arg("--nodes=1"));
    let set = maelctl_at(&first.url(), &["comp", "set", "hello", "--env", "MINE=1"]);
    assert_eq!(set.0, 0, "{set:?}");

    let other_http = ([127, 0, 0, 1], free_port()).into();
    for (http, taken) in [(first.http, first.http), (other_http, first.api)] {
        let mut second = Demo::command(http, first.api, &first.tmp);
        let (code, text) = outcome(second.arg("--nodes=1"));
        assert_eq!(code, 1, "{text}");
        assert_has(&text, &[&format!("cannot listen on {taken}")]);
    }

    let (_, shown, _) = maelctl_at(&first.url(), &["comp", "show", "hello"]);
    assert_has(&shown, &["MINE"]);
    assert_eq!(get(first.http, "hello.localhost"), 200);
    first.end("INT");
}

/// A machine with Docker, on which somebody tries the demo.
struct Laptop {
    files: Workstation,
    machines: DockerHosts,
}

impl Laptop {
    /// Writes a project with a build, two networks, a named volume, a mounted directory and a job.
    fn new(test: &str) -> Self {
        let machines = DockerHosts::start(test, 1);
        let files = Workstation::new();
        files.write(
            "Dockerfile",
            &format!("FROM {IMAGE}\nENV BIND=0.0.0.0 PORT=8080\nVOLUME /cache\n"),
        );
        files.write(".dockerignore", "*");
        files.write("uploads/note", "uploaded");

        let web = json!({
            "build": ".", "ports": ["8080:8080"], "stop_grace_period": "1s", "networks": ["default", "back"],
            "volumes": ["data:/data", "./uploads:/uploads"], "container_name": "${NAME:-front}",
        });
        let report = json!({"image": IMAGE, "entrypoint": ["/bin/sh", "-c", "true"], "x-maelstrom": {"kind": "job"}});
        let project = json!({
            "services": {"web": web, "report": report}, "volumes": {"data": {}}, "networks": {"back": {}},
        });
        files.write("compose.yaml", &project.to_string());
        Self { files, machines }
    }

    /// Moves this thread to the machine, and starts the demo there.
    fn start_demo(&self) -> (Demo, String) {
        let netns = self.machines.hosts.site(0).netns.expect("a namespace");
        enter_netns(&netns).expect("on the machine");
        let host = self.machines.engines[0].host();
        Demo::start(|command| command.arg("--docker").env("DOCKER_HOST", host))
    }

    #[track_caller]
    fn expect(&self, code: i32, node: &str, line: &str) -> String {
        let mut command = self.files.command(line);
        command.env("DOCKER_HOST", self.machines.engines[0].host());
        let (found, text) = outcome(command.env("MAEL_NODE", node));
        assert_eq!(found, code, "maelctl {line}:\n{text}");
        text
    }

    fn docker(&self, line: &str) -> String {
        self.machines.docker(0, line)
    }

    /// Describes all containers, volumes, networks and named images.
    fn objects(&self) -> Vec<String> {
        let lists = [
            "ps --all --format {{.ID}},{{.Names}},{{.State}}",
            "volume ls --format {{.Name}},{{.Driver}}",
            "network ls --format {{.ID}},{{.Name}}",
            "image ls --filter dangling=false --format {{.ID}},{{.Repository}}:{{.Tag}}",
        ];
        let text = lists.map(|line| self.docker(line)).concat();
        let mut objects: Vec<_> = text.lines().map(str::to_owned).collect();
        objects.sort();
        objects
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn with_docker_a_project_sleeps_wakes_and_leaves_nothing() {
    let laptop = Laptop::new("demo");
    let before = laptop.objects();
    let (demo, screen) = laptop.start_demo();
    assert_fits(&screen, &demo);
    assert_has(&screen, &["one node"]);

    let node = demo.url();
    laptop.expect(0, &node, "-p shop deploy --host app.localhost --idle 10s");
    assert_eq!(get(demo.http, "app.localhost"), 200);
    laptop.expect(0, &node, "-p shop run report");
    // Outside a project, a container is on the network that all nodes share.
    laptop.expect(
        0,
        &node,
        &format!("comp put alone --image {IMAGE} --env BIND=0.0.0.0 --wait"),
    );

    // A project is listed as asleep while its containers are still stopping.
    let start = Instant::now();
    while !laptop.expect(0, &node, "project ls").contains("asleep")
        || !laptop.docker("ps --quiet --filter name=front").is_empty()
    {
        assert!(start.elapsed() < 2 * TEST_TIMEOUT, "the project is awake");
        back_off(start);
    }
    assert_eq!(get(demo.http, "app.localhost"), 200);
    assert_has(
        &laptop.objects().join("\n"),
        &["front,running", "shop_data", "shop_back", "shop-web:latest"],
    );

    demo.end("INT");
    assert_eq!(laptop.objects(), before);
}

#[test]
#[ignore = "requires root and dockerd"]
fn with_docker_it_refuses_and_keeps_what_others_have_created() {
    let laptop = Laptop::new("guest");
    let cluster = laptop.machines.cluster();
    let real = &cluster.nodes[0];
    let real_address = crate::support::maelctl::address(real);
    laptop.files.write(".env", "NAME=live");
    laptop.expect(0, &real_address, "-p live deploy --host live.localhost");
    laptop.files.write(".env", "NAME=front");
    let put_alone = format!("comp put alone --image {IMAGE} --env BIND=0.0.0.0 --min 1 --wait");
    laptop.expect(0, &real_address, &put_alone);

    let label = "--label com.docker.compose.project=stopped";
    laptop.docker(&format!("create --name stopped-web-1 {label} {IMAGE}"));
    laptop.docker(&format!("create --name mine {IMAGE}"));
    laptop.docker("network create routed_back");
    laptop.docker("volume create stored_data");
    for name in ["stored-web", "other-web"] {
        laptop.docker(&format!("tag {IMAGE} {name}"));
    }
    let rows = laptop.machines.volume_dir(0, "stored_data").join("rows");
    fs::write(&rows, "precious").expect("written");
    let before = laptop.objects();

    let (demo, _) = laptop.start_demo();
    let node = demo.url();
    let refuses = |line: &str, object: &str| {
        assert_has(&laptop.expect(6, &node, line), &[object, "`-p NAME`"]);
    };
    refuses("-p stored deploy", "volume stored_data");
    refuses("-p routed deploy", "network routed_back");
    refuses("-p stopped deploy", "container stopped-web-1");
    refuses("-p live deploy --no-build", "live");
    refuses(
        &format!("comp put reader --image {IMAGE} --volume live_data:/data:ro"),
        "volume live_data",
    );
    laptop.files.write(".env", "NAME=mine");
    refuses("-p named deploy", "container mine");
    laptop.files.write(".env", "NAME=front");
    assert_has(&laptop.expect(1, &node, &put_alone), &["network maelstrom"]);
    laptop.expect(0, &node, "-p other deploy --host app.localhost");
    assert_eq!(get(demo.http, "app.localhost"), 200);

    // What appears while the demo runs is not the demo's either, even if it was expected.
    laptop.expect(
        0,
        &node,
        &format!("comp put late --kind job --image {IMAGE} --volume late:/data"),
    );
    laptop.docker("volume create late");
    let (_, output, errors) = maelctl_at(&node, &["run", "late"]);
    assert_has(&(output + &errors), &["already has the volume late"]);
    let late_tag = format!("maelstrom-chaos:maelstrom-{}", "0".repeat(32));
    laptop.docker(&format!("tag {IMAGE} {late_tag}"));

    demo.end("TERM");
    assert_eq!(laptop.docker("volume rm late"), "late\n");
    assert_has(&laptop.docker(&format!("rmi {late_tag}")), &["Untagged"]);
    assert_eq!(laptop.objects(), before);
    assert_eq!(fs::read_to_string(rows).expect("kept"), "precious");
    assert_eq!(real.get("live.localhost"), 200);
}
