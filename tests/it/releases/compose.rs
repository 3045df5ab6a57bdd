//! Applies the compose files in `tests/projects` unmodified, on nodes whose Docker engines lack the
//! images. The host's engine acts as the client's.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::machines::DockerHosts;
use crate::support::workstation::{Workstation, assert_has, laptop, outcome};

mod direct;
mod mounts;

/// A sample project under test.
struct SampleProject<'a> {
    laptop: &'a Workstation,
    cluster: &'a Cluster,
    name: &'static str,
    file: &'static str,
}

impl SampleProject<'_> {
    fn node(&self) -> &Daemon {
        &self.cluster.nodes[0]
    }

    fn run(&self, code: i32, command: &str) -> String {
        self.laptop.expect(code, self.node(), command)
    }

    fn apply(&self, code: i32, more: &str) -> String {
        let Self { file, name, .. } = self;
        let line = format!("deploy -f {file} -p {name} --host {name}.localhost {more}");
        self.run(code, line.trim())
    }

    /// Fetches a page from the last node, waiting for the route to replicate.
    fn page(&self, path: &str) -> String {
        let node = self.cluster.nodes.last().expect("a node");
        let mut response = (0, String::new());
        node.until("the route is there", || {
            response = node.ask(&format!("{}.localhost", self.name), path);
            response.0 != 404
        });
        assert_eq!(response.0, 200, "{}: {}", self.name, response.1);
        response.1
    }

    fn exec(&self, service: &str, command: &str) -> String {
        self.run(0, &format!("exec {}-{service} -- {command}", self.name))
    }
}

fn one_service(sample: &SampleProject<'_>) {
    // A failed first release has already seeded the volume, which must be visible and removable.
    sample.laptop.write("data/notes/old", "a first try");
    let broken = "services: {notes: {entrypoint: [sh, -c, exit 1]}}";
    sample.laptop.write("broken.yaml", broken);
    assert_has(&sample.apply(1, "-f broken.yaml"), &["left in place"]);
    sample.run(0, "project rm notes --yes");
    sample.node().until("the volume is removed", || {
        sample
            .laptop
            .run(sample.node(), "volume rm notes_data_notes --yes")
            .0
            == 0
    });
    sample.laptop.write("data/notes/old", "from the laptop");
    assert_has(
        &sample.apply(0, ""),
        &[
            "is converted to volume notes_data_notes",
            "http://notes.localhost",
        ],
    );
    assert_has(&sample.page("/"), &["hello from notes"]);
    assert_has(&sample.exec("notes", "cat /data/old"), &["from the laptop"]);
    assert_has(&sample.apply(0, ""), &["no changes"]);
    sample.laptop.write("data/notes/old", "changed later");
    sample
        .laptop
        .edit(sample.file, "APP_NAME=notes", "APP_NAME=notes2");
    assert_has(
        &sample.apply(0, ""),
        &[
            "environment.APP_NAME",
            "notes will be unavailable",
            "volumes are kept",
        ],
    );
    assert_has(&sample.exec("notes", "cat /data/old"), &["changed later"]);
}

fn web_and_db(sample: &SampleProject<'_>) {
    sample.apply(0, "");
    // The deploy itself has requested its new route once.
    assert_has(&sample.page("/"), &["hello from shop", "visits 2"]);
    sample.laptop.edit(
        sample.file,
        "    expose:",
        "    labels: [new=1]\n    expose:",
    );
    let plan = sample.run(3, "deploy --dry-run -f 02-web-and-db.yaml -p shop");
    assert!(
        plan.contains("component shop-db") && !plan.contains("component shop-web"),
        "{plan}"
    );
    sample.apply(0, "");
    assert_has(&sample.page("/"), &["visits 3"]);

    let upgrade = "services:
  db: {image: 'sample-db:2', build: upgrade}
  web: {entrypoint: [sh, -c, exit 1]}";
    sample
        .laptop
        .write("upgrade/Dockerfile", "FROM sample-db:1\nENV DB_VERSION=2\n");
    sample.laptop.write("upgrade.yaml", upgrade);
    assert_has(
        &sample.apply(1, "-f upgrade.yaml"),
        &["not rolled back: shop-db"],
    );
    assert_has(&sample.exec("db", "env"), &["DB_VERSION=2"]);
    assert_has(&sample.page("/"), &["visits 4"]);
}

fn healthy_first(sample: &SampleProject<'_>) {
    assert_has(
        &sample.apply(1, ""),
        &["03-healthy-first.yaml:13: variable DB_PASSWORD has no value"],
    );
    let output = sample.apply(0, "--env-file 03.env") + &sample.run(0, "comp show crm-server");
    assert!(!output.contains("s3cret"), "{output}");
    assert_has(&sample.page("/"), &["hi from crm", "visits 2"]);
    assert_has(&sample.exec("server", "env"), &["COST=5$\n"]);
}

fn workers(sample: &SampleProject<'_>) {
    let named = "--host chat.localhost=web:8080";
    assert_has(&sample.apply(1, ""), &["loopback port", named]);
    assert_has(
        &sample.run(0, &format!("deploy -f {} -p chat {named}", sample.file)),
        &["starts 1 instance", "maelctl port-forward chat-db 5432"],
    );
    let done = || {
        sample
            .page("/")
            .rsplit("done ")
            .next()
            .and_then(|count| count.trim().parse::<u32>().ok())
    };
    let before = done().expect("a count");
    sample
        .node()
        .until("the workers go on", || done() >= Some(before + 2));
    sample.exec("worker", "touch /uploads/shared");
    sample.exec("web", "ls /uploads/shared");
}

fn migration(sample: &SampleProject<'_>) {
    sample.apply(0, "");
    assert_has(&sample.page("/"), &["schema 7"]);
    sample.exec("web", "touch /files/owned");
    sample
        .laptop
        .edit(sample.file, "DB_HOST: db", "DB_HOST: 127.0.0.9");
    assert_has(
        &sample.apply(1, ""),
        &[
            "was rolled back",
            "library-migrate: the job exited with code 1",
        ],
    );
    assert_has(&sample.page("/"), &["schema 7"]);
    sample
        .laptop
        .edit(sample.file, "DB_HOST: 127.0.0.9", "DB_HOST: db");
    assert_has(&sample.apply(0, ""), &["no changes"]);
}

fn proxy_with_config(sample: &SampleProject<'_>) {
    sample.apply(0, "");
    assert_has(&sample.page("/api"), &["hello from api"]);
    assert_has(&sample.page("/live"), &["hello from live"]);
    sample
        .laptop
        .write("06/routes.conf", "/api=stream:8080 /live=api:8080\n");
    assert_has(
        &sample.apply(0, ""),
        &["files at /etc/proxy/routes.conf", "1 of 1 layers and files"],
    );
    assert_has(&sample.page("/api"), &["hello from live"]);
    sample.run(0, "rollback front --yes");
    assert_has(&sample.page("/api"), &["hello from api"]);
}

fn built_here(sample: &SampleProject<'_>) {
    assert_has(&sample.apply(0, ""), &["./07 is converted to volume"]);
    assert_has(&sample.page("/"), &["hello from built"]);
    assert_has(&sample.apply(0, ""), &["no changes"]);
    sample.laptop.write("07/hello", "a second build");
    // The manifest, the configuration, one layer, and the mount's index and archive are uploaded.
    assert_has(&sample.apply(0, ""), &["new digest", "(5 of "]);
    assert_has(&sample.exec("web", "cat /src/hello"), &["a second build"]);
}

fn secrets_and_users(sample: &SampleProject<'_>) {
    let password = std::fs::read_to_string(sample.laptop.path("08.txt")).expect("a file");
    let output =
        sample.apply(0, "") + &sample.run(0, "comp show safe-web") + &sample.exec("web", "env");
    assert!(!output.contains(password.trim()), "{output}");
    assert_has(&sample.page("/"), &["visits 2"]);
    assert_has(
        &sample.exec("web", "cat /proc/self/status"),
        &["Uid:\t1000", "NoNewPrivs:\t1"],
    );
    assert_has(
        &sample.run(1, "exec safe-web -- touch /new"),
        &["Read-only"],
    );

    // The source of a secret decides who reads it, unless the service's entry does.
    let source = sample.laptop.path("private.txt");
    sample.laptop.write("private.txt", "hush");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(source, private).expect("a file");
    let file = "secrets: {private: {file: private.txt}}
services: {web: {secrets: [private, {source: private, target: own, uid: '1000', mode: 0400}]}}";
    sample.laptop.write("private.yaml", file);
    sample.apply(0, "-f private.yaml");
    assert_has(&sample.exec("web", "cat /run/secrets/own"), &["hush"]);
    assert_has(
        &sample.run(1, "exec safe-web -- cat /run/secrets/private"),
        &["Permission denied"],
    );
}

fn limits_and_profiles(sample: &SampleProject<'_>) {
    sample.apply(0, "");
    let instances = sample.run(0, "ps -o name");
    assert_eq!(instances.matches("limits-web-").count(), 2, "{instances}");
    assert!(!instances.contains("tools"), "{instances}");
    // Check PID 1, not the exec'd command: `runc exec` before 1.1.13 sometimes raises the soft
    // limit (runc issue 4195).
    assert_has(
        &sample.exec("web", "grep files /proc/1/limits"),
        &["4096", "8192"],
    );
}

fn not_as_it_is(sample: &SampleProject<'_>) {
    let output = sample.apply(1, "");
    let lines = output.lines().filter_map(|line| {
        line.strip_prefix("error: 10-not-as-it-is.yaml:")?
            .split(':')
            .next()
    });
    assert_eq!(
        lines.collect::<Vec<_>>(),
        ["5", "10", "17", "20"],
        "{output}"
    );
    sample.run(5, "project show refused");
}

type SampleCheckFn = fn(&SampleProject<'_>);

const SAMPLES: [(&str, &str, SampleCheckFn); 10] = [
    ("notes", "01-one-service.yaml", one_service),
    ("shop", "02-web-and-db.yaml", web_and_db),
    ("crm", "03-healthy-first.yaml", healthy_first),
    ("chat", "04-workers.yaml", workers),
    ("library", "05-migration.yaml", migration),
    ("front", "06-proxy-with-config.yaml", proxy_with_config),
    ("built", "07-built-here.yaml", built_here),
    ("safe", "08-secrets-and-users.yaml", secrets_and_users),
    ("limits", "09-limits-and-profiles.yaml", limits_and_profiles),
    ("refused", "10-not-as-it-is.yaml", not_as_it_is),
];

fn run_samples(test: &str, nodes: u8) {
    let machines = DockerHosts::start(test, nodes);
    let cluster = &machines.cluster();
    let laptop = &laptop();
    // Use a per-test image name, because two tests build this sample from files that they modify.
    laptop.edit(
        "07-built-here.yaml",
        "    build:",
        &format!("    image: sample-{test}\n    build:"),
    );
    // Add a per-test label to the Dockerfile. Otherwise builds from different tests would share
    // cache entries, which changes their images.
    laptop.edit(
        "07/Dockerfile",
        "ARG VERSION",
        &format!("LABEL test={test}\nARG VERSION"),
    );
    // Run at most four samples concurrently to limit load, because the sample applications time out
    // calls after three seconds.
    std::thread::scope(|scope| {
        for part in SAMPLES.chunks(3) {
            scope.spawn(move || {
                part.iter().for_each(|(name, file, check)| {
                    check(&SampleProject {
                        laptop,
                        cluster,
                        name,
                        file,
                    })
                })
            });
        }
    });
    outcome(Command::new("docker").args(["rmi", &format!("sample-{test}")]));
}

#[test]
#[ignore = "requires root and dockerd"]
fn sample_projects_work_on_one_node() {
    run_samples("samples1", 1);
}

#[test]
#[ignore = "requires root and dockerd"]
fn sample_projects_work_on_three_nodes() {
    run_samples("samples3", 3);
}

#[test]
#[ignore = "requires root and dockerd"]
fn container_options_take_effect_after_one_consent() {
    let machines = DockerHosts::start("options", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.write(
        "compose.yaml",
        r#"name: opt
x-shell: &shell {image: 'sample-web:1', command: sh, tty: true, stdin_open: true, stop_grace_period: 1s}
services:
  tools:
    <<: *shell
    command: [sh, -c, 'tty; printf "%040000d|\n" 0; printf "%01100000d" 0; exec sh']
    dns_search: example.test
    group_add: [4242]
    oom_score_adj: 900
    pid: host
    volumes: ['ram:/ram', '/var/run/docker.sock:/docker.sock']
  host1: {<<: *shell, network_mode: host, uts: host}
  host2: {<<: *shell, network_mode: host, hostname: other}
  offline: {<<: *shell, network_mode: none}
volumes:
  ram: {driver_opts: {type: tmpfs, device: tmpfs, o: size=3m}}
"#,
    );
    let allow = "--allow host-access,host-namespaces,network,volume-drivers";
    assert_has(&laptop.expect(1, node, "deploy"), &[allow]);
    // `host-paths` comes from MAEL_ALLOW.
    laptop.expect(0, node, &format!("deploy {allow}"));
    let exec = |line: &str| laptop.expect(0, node, &format!("exec opt-{line}"));
    assert_has(
        &exec(
            "tools -- cat /etc/resolv.conf /proc/mounts /proc/self/status /proc/self/oom_score_adj",
        ),
        &[
            "search example.test",
            "size=3072k",
            "/docker.sock",
            "4242",
            "\n900",
        ],
    );
    assert_has(&exec("tools -- ps"), &["dockerd"]);
    assert_has(&exec("host2 -- hostname"), &["other"]);
    assert!(!exec("offline -- ls /sys/class/net").contains("eth0"));
    let mut logs = String::new();
    node.until(
        "output without a line feed is not buffered indefinitely",
        || {
            logs = laptop.expect(0, node, "logs opt-tools");
            logs.len() > 1_000_000
        },
    );
    assert_has(
        &logs,
        &["/dev/pts/0\n", &format!("{}|\n", "0".repeat(40_000))],
    );

    node.until("the driver volume expects no snapshots", || {
        let volumes = node.get_json("/v1/volumes");
        let mut volumes = volumes["items"].as_array().into_iter().flatten();
        volumes.any(|volume| volume["name"] == "opt_ram" && volume["protection"]["error"].is_null())
            && node.get_json("/v1/overview")["volumes"]["opt_ram"].is_null()
    });
    laptop.edit("compose.yaml", "size=3m", "size=4m");
    assert_has(
        &laptop.expect(3, node, "deploy --dry-run --allow all"),
        &["cannot change the driver or options of existing volume opt_ram"],
    );
    laptop.edit("compose.yaml", "size=4m", "size=3m");

    laptop.edit("compose.yaml", "network_mode: none", "gpus: all");
    assert_has(
        &laptop.expect(1, node, "deploy --allow devices"),
        &["node set NODE --label engine/gpu=true"],
    );
    laptop.expect(0, node, "node set n0 --label engine/gpu=true");
    node.until("the labeled node is eligible", || {
        let (code, plan) = laptop.run(node, "deploy --dry-run");
        code == 3 && !plan.contains("no node")
    });
}

#[test]
#[ignore = "requires root and dockerd"]
fn uploaded_image_survives_loss_of_the_receiving_node() {
    let machines = DockerHosts::start("blobs", 3);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    laptop.write("site/index.html", "sent along");
    laptop.write(
        "compose.yaml",
        "name: site
services:
  web:
    image: sample-web:1
    entrypoint: []
    command: httpd -f -p 81
    working_dir: /site
    cap_drop: [MKNOD]
    extra_hosts: ['mail:192.0.2.25']
    devices: ['/dev/zero:/dev/other']
    shm_size: 3m
    ports: ['8000:81']
    volumes: ['./site:/site:ro']
    deploy: {placement: {constraints: [node.hostname == n0]}}
",
    );
    laptop.expect(
        0,
        &cluster.nodes[0],
        "deploy --allow devices --host site.localhost",
    );
    let facts = laptop.expect(
        0,
        &cluster.nodes[0],
        "exec site-web -- grep -h . /etc/hosts /proc/mounts /proc/self/status",
    );
    assert_has(
        &facts,
        &[
            "192.0.2.25\tmail",
            "size=3072k",
            "CapEff:\t00000000a00405fb",
        ],
    );
    laptop.expect(0, &cluster.nodes[0], "exec site-web -- ls /dev/other");

    let count =
        |node: &Daemon| std::fs::read_dir(node.dir.join("blobs")).map_or(0, Iterator::count);
    let poorest = if count(&cluster.nodes[1]) < count(&cluster.nodes[2]) {
        1
    } else {
        2
    };
    let _data = cluster.nodes.remove(0).kill_9();
    let node = &cluster.nodes[poorest - 1];
    laptop.expect(
        0,
        node,
        &format!("comp set site-web --constraint node=n{poorest} --wait"),
    );
    assert_eq!(
        node.ask("site.localhost", "/"),
        (200, "sent along".to_owned())
    );
    let blobs = |node: &Daemon| {
        let files = std::fs::read_dir(node.dir.join("blobs"))
            .into_iter()
            .flatten()
            .flatten();
        files
            .filter(|file| file.path().extension().is_none())
            .count()
    };
    node.until("both nodes that are left have all blobs", || {
        blobs(&cluster.nodes[0]) == blobs(&cluster.nodes[1])
    });
}

#[test]
#[ignore = "requires Docker"]
fn build_arguments_reach_the_build_and_run_nothing_on_the_host() {
    use std::os::unix::fs::PermissionsExt as _;

    use crate::support::image::{self, TestImage};

    let base = TestImage::get();
    let laptop = Workstation::new();
    let node = Daemon::start("docker");
    laptop.write("tools/docker", "#!/bin/sh\n: >ran\n");
    let executable = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(laptop.path("tools/docker"), executable).expect("a file");
    let steps = "ARG NPM_TOKEN\nARG GIT_ASKPASS\nLABEL seen=$NPM_TOKEN,$GIT_ASKPASS";
    laptop.write("Dockerfile", &format!("FROM {}\n{steps}\n", base.name));
    let built = TestImage {
        name: format!("{}-args", base.name),
    };
    let args = serde_json::json!({"PATH": "./tools:pwd=", "GIT_ASKPASS": "tools/docker", "NPM_TOKEN": "hush"});
    let web = serde_json::json!({"image": built.name, "build": {"args": args}});
    laptop.write(
        "compose.yaml",
        &format!("name: args\nservices:\n  web: {web}\n"),
    );

    let (code, text) = laptop.run(&node, "deploy --dry-run --build");

    assert!(!laptop.path("ran").exists(), "{text}");
    assert_eq!(code, 3, "{text}");
    assert_has(&text, &["build argument GIT_ASKPASS is visible"]);
    assert!(!text.contains("NPM_TOKEN is visible"), "{text}");
    let shown = image::json("GET", &format!("/images/{}/json", built.name), None);
    assert_eq!(shown["Config"]["Labels"]["seen"], "hush,tools/docker");
}

#[test]
#[ignore = "requires Docker"]
fn inline_dockerfile_is_built_in_the_directory_of_its_included_file() {
    use crate::support::image::{self, TestImage};

    let base = TestImage::get();
    let laptop = Workstation::new();
    let node = Daemon::start("docker");
    let built = TestImage {
        name: format!("{}-inline", base.name),
    };
    let build = serde_json::json!({
        "dockerfile_inline": format!("FROM {}\nCOPY marker /\nLABEL seen=inline", base.name),
        "extra_hosts": ["db=10.0.0.1"],
        "shm_size": "128m",
        "ulimits": {"nofile": 1024},
    });
    let part = serde_json::json!({"services": {"web": {"image": built.name, "build": build}}});
    laptop.write("part/marker", "");
    laptop.write("part/web.yaml", &part.to_string());
    laptop.write("compose.yaml", "{name: inline, include: [part/web.yaml]}");

    let (code, text) = laptop.run(&node, "deploy --dry-run --build");

    assert_eq!(code, 3, "{text}");
    let shown = image::json("GET", &format!("/images/{}/json", built.name), None);
    assert_eq!(shown["Config"]["Labels"]["seen"], "inline");
}

#[test]
fn only_volumes_of_spread_services_are_reported_as_separate_copies() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    for mode in ["replicated", "global"] {
        laptop.write(
            "compose.yaml",
            &format!(
                "name: p\nservices: {{a: {{image: x, volumes: [/d], deploy: {{mode: {mode}}}}}}}"
            ),
        );
        let plan = laptop.expect(3, node, "deploy --dry-run");
        assert_has(&plan, &["no node can run"]);
        assert_eq!(plan.contains("separate copy"), mode == "global", "{plan}");
    }
}
