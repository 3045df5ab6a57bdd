//! Behavior that must not depend on the version of Docker or its image store.

use std::process::Command;

use serde_json::json;

use crate::support::daemon::Daemon;
use crate::support::engine::{Engine, IMAGE, Store};
use crate::support::image_registry::ImageRegistry;
use crate::support::machines::DockerHosts;
use crate::support::maelctl;
use crate::support::netns::SWITCH;
use crate::support::workstation::{Workstation, assert_has, outcome};

const STORES: [Store; 2] = [Store::Containerd, Store::Classic];

/// A user who runs `docker` and `maelctl` with one engine.
struct User<'a> {
    laptop: Workstation,
    engine: &'a Engine,
}

impl<'a> User<'a> {
    fn new(engine: &'a Engine) -> Self {
        let laptop = Workstation::new();
        Self { laptop, engine }
    }

    fn run(&self, command: &mut Command) -> String {
        let (code, text) = outcome(command.env("DOCKER_HOST", self.engine.host()));
        assert_eq!(code, 0, "{command:?}: {text}");
        text
    }

    fn docker(&self, line: &str) {
        let mut command = Command::new("docker");
        self.run(
            command
                .args(line.split(' '))
                .current_dir(self.laptop.path("")),
        );
    }

    fn maelctl(&self, node: &Daemon, line: &str) -> String {
        let mut command = self.laptop.command(line);
        self.run(command.env("MAEL_NODE", maelctl::address(node)))
    }

    /// Builds a web server that reports `mark`.
    fn build(&self, name: &str, mark: &str) {
        let dockerfile = format!("FROM {IMAGE}\nENV BIND=0.0.0.0 MARK={mark}\nEXPOSE 8080\n");
        self.laptop.write("Dockerfile", &dockerfile);
        self.docker(&format!("build --tag {name} ."));
    }
}

fn route(node: &Daemon, component: &str) {
    node.route(component, &format!("{component}.test"));
}

#[track_caller]
fn assert_serves(node: &Daemon, component: &str, mark: &str) {
    let (_, env) = node.ask(&format!("{component}.test"), "/env");
    assert_has(&env, &[&format!("MARK={mark}")]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn image_built_on_one_server_starts_on_another_with_either_store() {
    let machines = DockerHosts::with_stores("transfer", &STORES);
    let cluster = machines.cluster();
    for (from, to) in [(0, 1), (1, 0)] {
        let user = User::new(&machines.engines[from]);
        let node = &cluster.nodes[from];
        let name = format!("app{from}");
        user.build(&name, &name);
        let put = format!("comp put {name} --image {name} --constraint node=n{to} --min 1 --wait");
        assert_has(&user.maelctl(node, &put), &["using local image"]);
        route(node, &name);
        assert_serves(node, &name, &name);

        let web = json!({"image": name, "ports": ["8000:8080"], "x-maelstrom": {"constraints": [format!("node=n{to}")]}});
        let project = json!({"name": format!("shop{from}"), "services": {"web": web}});
        user.laptop.write("compose.yaml", &project.to_string());
        user.maelctl(node, &format!("deploy --host shop{from}.test"));
        assert_serves(node, &format!("shop{from}"), &name);
    }
}

/// `maelctl` cannot reach the node's engine here, so nothing is uploaded.
#[test]
#[ignore = "requires root and dockerd"]
fn image_built_on_the_node_survives_the_next_build() {
    let machines = DockerHosts::start("rebuild", 1);
    let cluster = machines.cluster_with(1, &["--parked-containers", "0"]);
    let user = User::new(&machines.engines[0]);
    let node = &cluster.nodes[0];
    let remote = |line: &str| user.laptop.expect(0, node, line);
    user.build("rebuilt", "first");
    assert_has(&remote("comp put web --image rebuilt"), &["on this node"]);
    route(node, "web");

    user.build("rebuilt", "second");
    user.docker("image prune --force");
    assert_serves(node, "web", "first");

    remote("comp set web --image rebuilt --wait");
    assert_serves(node, "web", "second");
    remote("rollback web --yes");
    assert_serves(node, "web", "first");
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn registry_wins_over_a_local_build_and_its_outage_changes_nothing() {
    let machines = DockerHosts::with_stores("pin", &STORES);
    let cluster = machines.cluster_of(1);
    let registry = ImageRegistry::start(SWITCH, None);
    let node = &cluster.nodes[0];
    let image = format!("{}/app:1", registry.address);
    let project =
        json!({"name": "shop", "services": {"web": {"image": image, "ports": ["8000:8080"]}}});
    let users: Vec<_> = machines.engines.iter().map(User::new).collect();
    users[0].build(&image, "pushed");
    users[0].docker(&format!("push {image}"));
    for user in &users {
        user.build(&image, "local");
        user.laptop.write("compose.yaml", &project.to_string());
    }
    let deploy = |user: &User<'_>| {
        let output = user.maelctl(node, "deploy --host shop.test");
        assert_serves(node, "shop", "pushed");
        output.contains("stays pinned")
    };

    assert_eq!(users.iter().map(deploy).collect::<Vec<_>>(), [false, false]);
    drop(registry);
    assert_eq!(users.iter().map(deploy).collect::<Vec<_>>(), [true, true]);
}

/// Runs the tests of the Docker runtime again, on a host with the engine that this machine has
/// installed. On Debian 12, that is the oldest supported version.
#[test]
#[ignore = "requires root and dockerd"]
fn runtime_contract_holds_with_the_classic_store() {
    let machines = DockerHosts::with_stores("classic", &[Store::Classic]);
    let mut tests = Command::new(std::env::current_exe().expect("own path"));
    tests.args(["--ignored", "runtime::docker::", "--test-threads=1"]);
    // The host has no DNS server to say that the registry's name does not exist.
    tests.args(["--skip", "whose_registry_cannot_be_reached"]);
    tests.env("DOCKER_HOST", machines.engines[0].host());
    let (code, text) = machines
        .hosts
        .on(0, || outcome(&mut tests))
        .expect("a host");
    assert_eq!(code, 0, "{text}");
    assert_has(&text, &["an_instance_starts_and_answers ... ok"]);
}
