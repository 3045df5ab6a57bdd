//! Which image a project runs, with a real registry: at a deploy, on a schedule, and after a handover.

use std::fs::Permissions;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{self, Cluster};
use crate::support::daemon::{Daemon, consistently};
use crate::support::engine::{Engine, IMAGE, Store};
use crate::support::image_registry::ImageRegistry;
use crate::support::machines::DockerHosts;
use crate::support::maelctl;
use crate::support::netns::SWITCH;
use crate::support::workstation::{Workstation, assert_has, outcome};

/// The bcrypt hash of the password `hush-letmein` of the user `team`.
const USERS: &str = "team:$2y$05$abcdefghijklmnopqrstuupvNMIqCfCu2.d8bgqTYEoWii0ecIbpa";

/// A user with a Docker engine of their own.
struct User<'a> {
    laptop: Workstation,
    engine: &'a Engine,
    token: String,
}

impl<'a> User<'a> {
    fn new(engine: &'a Engine) -> Self {
        // Logins are the user's own, but BuildKit may be installed only in the caller's configuration.
        let laptop = Workstation::new();
        if let Ok(shared) = std::env::var("DOCKER_CONFIG") {
            let config = json!({"cliPluginsExtraDirs": [format!("{shared}/cli-plugins")]});
            laptop.write(".config/docker/config.json", &config.to_string());
        }
        Self {
            laptop,
            engine,
            token: String::new(),
        }
    }

    fn run(&self, code: i32, command: &mut Command) -> String {
        command.env("DOCKER_HOST", self.engine.host());
        let (found, text) =
            outcome(command.env("DOCKER_CONFIG", self.laptop.path(".config/docker")));
        assert_eq!(found, code, "{command:?}: {text}");
        text
    }

    fn docker(&self, line: &str) -> String {
        self.run(
            0,
            Command::new("docker")
                .args(line.split(' '))
                .current_dir(self.laptop.path("")),
        )
    }

    /// No command may show a secret.
    fn maelctl(&self, code: i32, node: &Daemon, line: &str) -> String {
        let mut command = self.laptop.command(line);
        command.envs(
            [("MAEL_TOKEN", &self.token)]
                .into_iter()
                .filter(|it| !it.1.is_empty()),
        );
        let text = self.run(code, command.env("MAEL_NODE", maelctl::address(node)));
        assert!(!text.contains("hush"), "{text}");
        text
    }

    /// Publishes a web server that reports `mark`. With the mark `broken`, it cannot start.
    fn push(&self, name: &str, mark: &str) {
        let entrypoint = if mark == "broken" {
            "ENTRYPOINT [\"/missing\"]"
        } else {
            ""
        };
        self.laptop.write(
            "published/Dockerfile",
            &format!("{}{entrypoint}", dockerfile(mark)),
        );
        self.docker(&format!("build --tag {name} published"));
        self.docker(&format!("push {name}"));
    }
}

fn dockerfile(mark: &str) -> String {
    format!("FROM {IMAGE}\nENV BIND=0.0.0.0 MARK={mark}\nEXPOSE 8080\n")
}

fn env(node: &Daemon, service: &str) -> String {
    node.ask(&format!("{service}.test"), "/env").1
}

/// A service with a route of its name.
fn service(name: &str, more: &str) -> String {
    format!(
        "  {name}: {{{more}, x-maelstrom: {{http: {{host: {name}.test, port: 8080}}, rollout: {{bake_time: 0s}}}}}}\n"
    )
}

fn project(node: &Daemon) -> Value {
    node.get_json("/v1/projects/shop")
}

fn until_release(cluster: &Cluster, number: u32, state: &str) {
    cluster.until_within(
        Duration::from_secs(120),
        &format!("release {number} is {state}"),
        || {
            let mut views = cluster.nodes.iter().map(project);
            views.all(|it| it["number"] == number && it["state"] == state)
        },
    );
}

/// Waits until the tags have been looked up twice more, so that one check has begun after now.
fn two_checks(node: &Daemon) {
    for _ in 0..2 {
        let last = project(node)["updates"]["checked_at"].clone();
        node.until("a check", || project(node)["updates"]["checked_at"] != last);
    }
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn a_token_and_a_clone_or_only_a_token_are_enough_to_run_a_project() {
    let machines = DockerHosts::start("handover", 2);
    let cluster = machines.cluster_of(1);
    let node = &cluster.nodes[0];
    let registry = ImageRegistry::start(SWITCH, Some(USERS));
    let image = format!("{}/wiki:1", registry.address);
    let clone = |mark| {
        let user = User::new(&machines.engines[1]);
        let web = service(
            "web",
            "build: app, env_file: .env, secrets: [signing], volumes: ['./conf:/conf:ro', './uploads:/uploads']",
        );
        let wiki = service(
            "wiki",
            &format!("image: '{image}', volumes: ['data:/data']"),
        );
        let login = "x-maelstrom: {credentials: {username: team, password: '${REGISTRY_LOGIN}'}, ";
        let wiki = wiki.replace("x-maelstrom: {", login);
        user.laptop.write(
            "compose.yaml",
            &format!("name: shop\nvolumes: {{data: {{}}}}\nsecrets: {{signing: {{file: signing.key}}}}\nservices:\n{web}{wiki}"),
        );
        user.laptop.write("app/Dockerfile", &dockerfile(mark));
        user.laptop.write("conf/web.conf", "configured");
        user.laptop.write("uploads/logo", "seeded");
        user
    };

    let owner = clone("first");
    owner.docker(&format!(
        "login {} -u team -p hush-letmein",
        registry.address
    ));
    owner.push(&image, "old");
    owner
        .laptop
        .write(".env", "API_KEY=hush-first\nREGISTRY_LOGIN=hush-letmein\n");
    owner.laptop.write("signing.key", "hush-signing");
    owner.maelctl(0, node, "deploy --no-snapshot");
    let token = |line: &str| {
        let text = owner.maelctl(0, node, &format!("token create {line} --role deploy"));
        text.lines().last().expect("a token").to_owned()
    };

    let second = User {
        token: token("ci --only shop"),
        ..clone("second")
    };
    assert_has(
        &second.maelctl(0, node, "deploy --no-snapshot"),
        &["using the cluster's values of API_KEY, REGISTRY_LOGIN, signing"],
    );
    assert_has(&env(node, "web"), &["MARK=second", "API_KEY=hush-first"]);

    let third = User {
        token: second.token,
        ..User::new(&machines.engines[1])
    };
    owner.push(&image, "new");
    third.laptop.write("key", "hush-rotated\n");
    third.maelctl(0, node, "secret put -p shop API_KEY --file key");
    assert_has(&env(node, "web"), &["MARK=second", "API_KEY=hush-rotated"]);
    assert_has(&env(node, "wiki"), &["MARK=old"]);
    let signing = || node.ask("web.test", "/read?path=/run/secrets/signing").1;
    assert_eq!(signing(), "hush-signing");
    third.maelctl(0, node, "secret put -p shop signing --file key");
    assert_eq!(signing(), "hush-rotated\n");

    let plan = third.maelctl(0, node, "deploy -p shop --stored --pull --no-snapshot");
    assert!(!plan.contains("change shop-web"), "{plan}");
    assert_has(&env(node, "wiki"), &["MARK=new"]);

    third.maelctl(0, node, "project show shop --save-files shop");
    let read = |path| std::fs::read(path).expect("a file");
    assert_eq!(
        read(third.laptop.path("shop/compose.yaml")),
        read(owner.laptop.path("compose.yaml"))
    );

    let previews = User {
        token: token("previews --only shop--*"),
        ..clone("preview")
    };
    for (code, line) in [
        (1, "deploy --preview pr-1"),
        (4, "deploy -p shop --stored"),
        (4, "secret ls -p shop"),
    ] {
        previews.maelctl(code, node, line);
    }
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn a_copy_stands_in_for_a_registry_that_refuses_unless_a_pull_is_asked_for() {
    let machines = DockerHosts::with_stores(
        "stand-in",
        &[Store::Containerd, Store::Containerd, Store::Classic],
    );
    let cluster = machines.cluster_of(1);
    let node = &cluster.nodes[0];
    let registry = ImageRegistry::start(SWITCH, Some(USERS));
    let image = format!("{}/wiki:1", registry.address);
    let [first, second] = [1, 2].map(|index| User::new(&machines.engines[index]));
    for (user, mark) in [(&second, "older"), (&first, "newer")] {
        user.docker(&format!(
            "login {} -u team -p hush-letmein",
            registry.address
        ));
        user.push(&image, mark);
        let wiki = service(
            "wiki",
            &format!("image: '{image}', volumes: ['data:/data']"),
        );
        user.laptop.write(
            "compose.yaml",
            &format!("name: shop\nvolumes: {{data: {{}}}}\nservices:\n{wiki}"),
        );

        assert_has(
            &user.maelctl(1, node, "deploy --pull"),
            &["cannot pull", "denied the node access", "credentials"],
        );
    }

    assert_has(
        &first.maelctl(0, node, "deploy"),
        &["stands in", "denied the node access"],
    );
    assert_has(
        &second.maelctl(0, node, "deploy"),
        &["keeps its image", "no changes"],
    );
    assert_has(&env(node, "wiki"), &["MARK=newer"]);

    // An image that no registry has had is a build, even for a service with a volume.
    for (user, mark) in [(&first, "built"), (&second, "rebuilt")] {
        user.laptop.write("Dockerfile", &dockerfile(mark));
        user.docker(&format!("build --tag {image} ."));
        user.maelctl(0, node, "deploy --pull --no-snapshot");
        assert_has(&env(node, "wiki"), &[&format!("MARK={mark}")]);
    }
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn a_moved_tag_is_deployed_on_schedule_and_a_broken_one_is_rolled_back_once() {
    let machines = DockerHosts::start("updates", 2);
    let cluster = machines.cluster_of(1);
    let node = &cluster.nodes[0];
    let registry = ImageRegistry::start(SWITCH, None);
    let [app, db] = ["app", "db"].map(|name| format!("{}/{name}:1", registry.address));
    let user = User::new(&machines.engines[1]);
    user.push(&app, "first");
    user.push(&db, "first");
    let services = service("web", &format!("image: '{app}'"))
        + &service("db", &format!("image: '{db}', volumes: ['data:/data']"));
    let top = "name: shop\nx-maelstrom: {update: '@every 2s'}\nvolumes: {data: {}}";
    user.laptop
        .write("compose.yaml", &format!("{top}\nservices:\n{services}"));
    user.maelctl(0, node, "deploy");

    user.push(&db, "second");
    user.push(&app, "second");
    until_release(&cluster, 2, "done");
    assert_has(&env(node, "web"), &["MARK=second"]);
    assert_has(&env(node, "db"), &["MARK=first"]);
    assert_has(&user.maelctl(0, node, "project ls"), &["shop-db"]);
    assert_has(
        &user.maelctl(0, node, "deploy -p shop --stored"),
        &["no changes"],
    );

    user.push(&app, "broken");
    until_release(&cluster, 3, "failed");
    two_checks(node);
    assert_eq!(project(node)["number"], 3);
    assert_has(&env(node, "web"), &["MARK=second"]);
    node.until("it is a problem", || {
        node.get_json("/v1/overview")
            .to_string()
            .contains("cannot update its images")
    });

    user.maelctl(0, node, "rollback --to 1 --yes");
    user.push(&app, "third");
    two_checks(node);
    assert_has(
        &project(node)["updates"]["held"]["shop-web"].to_string(),
        &["rolled back"],
    );
    assert_eq!(project(node)["number"], 4);
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn an_update_leaves_a_sleeping_project_asleep_and_a_stopped_one_alone() {
    let mut machines = DockerHosts::start("sleeping-update", 2);
    let mut cluster = machines.cluster_of(1);
    let registry = ImageRegistry::start(SWITCH, None);
    let app = format!("{}/app:1", registry.address);
    {
        let user = User::new(&machines.engines[1]);
        user.push(&app, "first");
        let web = service("web", &format!("image: '{app}'"));
        let top = "name: shop\nx-maelstrom: {update: '@every 2s', idle: 7d}";
        user.laptop
            .write("compose.yaml", &format!("{top}\nservices:\n{web}"));
        user.maelctl(0, &cluster.nodes[0], "deploy");
    }
    machines.reboot(&mut cluster, 0);
    let node = &cluster.nodes[0];
    let user = User::new(&machines.engines[1]);
    let is_asleep = || project(node)["asleep"] == true;
    node.until("it is asleep", is_asleep);

    user.push(&app, "second");
    until_release(&cluster, 2, "done");
    node.until("it is asleep again", is_asleep);
    assert_has(&env(node, "web"), &["MARK=second"]);

    user.maelctl(0, node, "stop shop");
    user.push(&app, "third");
    two_checks(node);
    assert_has(
        &project(node)["updates"]["held"]["shop-web"].to_string(),
        &["stopped"],
    );
    assert_eq!(project(node)["number"], 2);
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn two_nodes_that_both_update_a_project_converge_on_one_release() {
    let machines = DockerHosts::start("split-update", 2);
    let cluster = machines.cluster();
    let registry = ImageRegistry::start(SWITCH, None);
    let app = format!("{}/app:1", registry.address);
    let user = User::new(&machines.engines[0]);
    user.push(&app, "first");
    let web = service("web", &format!("image: '{app}', deploy: {{mode: global}}"));
    let restarted = "deploy: {mode: global}, environment: {BIND: 0.0.0.0}, depends_on: {web: {condition: service_started, restart: true}}";
    let front = service("front", &format!("image: '{IMAGE}', {restarted}"));
    let top = "name: shop\nx-maelstrom: {update: '@every 2s'}";
    user.laptop
        .write("compose.yaml", &format!("{top}\nservices:\n{web}{front}"));
    user.maelctl(0, &cluster.nodes[0], "deploy");
    until_release(&cluster, 1, "done");

    machines.hosts.split(&[0], &[1]);
    cluster.until_all("each node is alone", |node| {
        cluster::count(node, "alive") == 1
    });
    user.push(&app, "second");
    until_release(&cluster, 2, "done");

    machines.hosts.heal();
    cluster.all_alive();
    two_checks(&cluster.nodes[0]);
    until_release(&cluster, 2, "done");
    let ids: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| project(node)["release"].clone())
        .collect();
    assert_eq!(ids[0], ids[1]);
    consistently(
        Duration::from_secs(3),
        "each service was replaced once on each node",
        || {
            cluster.nodes.iter().all(|node| {
                let log = node.log();
                assert_has(&log, &["release 2 started"]);
                ["shop-web-", "shop-front-"].iter().all(|name| {
                    log.lines()
                        .filter(|line| line.contains("ready after") && line.contains(name))
                        .count()
                        == 2
                })
            })
        },
    );
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_node_loads_only_the_layers_that_it_lacks_with_either_store() {
    let machines = DockerHosts::with_stores(
        "layers",
        &[Store::Containerd, Store::Classic, Store::Containerd],
    );
    let cluster = machines.cluster_with(2, &["--log", "info,maelstrom_runtime=debug"]);
    let user = User::new(&machines.engines[2]);
    let web = service("web", "build: ., deploy: {mode: global}");
    user.laptop
        .write("compose.yaml", &format!("name: shop\nservices:\n{web}"));
    for mark in ["first", "second"] {
        user.laptop
            .write("Dockerfile", &(dockerfile(mark) + "COPY code /code\n"));
        user.laptop.write("code", mark);
        user.maelctl(0, &cluster.nodes[0], "deploy");
    }

    for node in &cluster.nodes {
        assert_has(&env(node, "web"), &["MARK=second"]);
        assert_has(&node.log(), &["left out the layers that Docker has"]);
    }
}

/// A front for `registry`. It answers a request with 503 if `refuses` says so for its first bytes.
fn overloaded(
    registry: SocketAddr,
    refuses: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind((SWITCH, 0)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let refuses = Arc::new(refuses);
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(registry)?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 8192];
        while let length @ 1.. = client.read(&mut buffer)? {
            if refuses(&String::from_utf8_lossy(&buffer[..length])) {
                client
                    .write_all(b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n")?;
            } else {
                server.write_all(&buffer[..length])?;
            }
        }
        server.shutdown(Shutdown::Both)
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    address
}

#[test]
#[ignore = "requires root, dockerd and docker-registry"]
fn a_release_uses_the_digest_of_its_plan_and_outlasts_an_overloaded_registry() {
    let machines = DockerHosts::start("overloaded", 2);
    let cluster = machines.cluster_of(1);
    let node = &cluster.nodes[0];
    let registry = ImageRegistry::start(SWITCH, None);
    let user = User::new(&machines.engines[1]);
    user.push(&format!("{}/app:1", registry.address), "planned");

    // It resolves the tag only once, and serves no blob until it has recovered.
    let is_resolved = AtomicBool::new(false);
    let has_recovered = Arc::new(AtomicBool::new(false));
    let front = overloaded(registry.address, {
        let has_recovered = Arc::clone(&has_recovered);
        move |request| {
            is_resolved.fetch_or(request.contains("/manifests/sha256"), Relaxed);
            (request.contains("/manifests/1 ") && is_resolved.load(Relaxed))
                || (request.contains("/blobs/") && !has_recovered.load(Relaxed))
        }
    });
    let web = service("web", &format!("image: '{front}/app:1'"));
    user.laptop
        .write("compose.yaml", &format!("name: shop\nservices:\n{web}"));

    user.maelctl(0, node, "deploy --pull --detach");
    node.until("it retries", || node.log().contains("retrying a pull"));
    has_recovered.store(true, Relaxed);
    until_release(&cluster, 1, "done");
    assert_has(&env(node, "web"), &["MARK=planned"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn a_deploy_uploads_what_any_builder_has_built_and_the_variant_for_the_nodes() {
    let machines = DockerHosts::start("builders", 2);
    let cluster = machines.cluster_of(1);
    let node = &cluster.nodes[0];
    let user = User::new(&machines.engines[1]);
    let services = service("web", "build: .") + &service("tool", "image: tool");
    user.laptop.write(
        "compose.yaml",
        &format!("name: shop\nservices:\n{services}"),
    );
    let tool = dockerfile("$TARGETARCH")
        .replace("FROM", "FROM --platform=$BUILDPLATFORM")
        .replace("ENV", "ARG TARGETARCH\nENV");
    user.laptop.write("Dockerfile", &tool);
    user.docker("build --tag tool --platform linux/s390x,linux/amd64,linux/arm64,linux/riscv64 .");
    user.laptop.write("Dockerfile", &dockerfile("stale"));
    user.docker("build --tag shop-web .");

    // Like a builder with the `docker-container` driver, it keeps a result in its cache unless told otherwise.
    let builder = r#"#!/bin/sh
case "$*" in build*--load*) ;; build*) set -- "$@" --output=type=cacheonly ;; esac
PATH="${PATH#*:}" exec docker "$@"
"#;
    user.laptop.write("bin/docker", builder);
    std::fs::set_permissions(
        user.laptop.path("bin/docker"),
        Permissions::from_mode(0o755),
    )
    .expect("executable");
    let path = std::env::var("PATH").expect("a PATH");
    user.laptop.write("Dockerfile", &dockerfile("fresh"));
    let mut deploy = user.laptop.command("deploy");
    deploy.env(
        "PATH",
        format!("{}:{path}", user.laptop.path("bin").display()),
    );
    user.run(0, deploy.env("MAEL_NODE", maelctl::address(node)));

    assert_has(&env(node, "web"), &["MARK=fresh"]);
    let native = user.docker("version --format {{.Server.Arch}}");
    assert_has(&env(node, "tool"), &[&format!("MARK={}", native.trim())]);
}
