//! `maelctl deploy` with directories, zip files and the projects in `examples/`.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use zip::write::{SimpleFileOptions, ZipWriter};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, exchange, http_post};
use crate::support::machines::DockerHosts;
use crate::support::workstation::{Workstation, assert_has, outcome};
use crate::support::{maelctl, sample};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Writes a zip file. Content of the form `-> TARGET` makes a symbolic link.
fn write_zip(laptop: &Workstation, name: &str, entries: &[(&str, &str)]) {
    let mut zip = ZipWriter::new(File::create(laptop.path(name)).expect("a file"));
    let options = SimpleFileOptions::default();
    for (name, content) in entries {
        if let Some(target) = content.strip_prefix("-> ") {
            zip.add_symlink(name, target, options).expect("a link");
        } else {
            zip.start_file(name, options).expect("an entry");
            zip.write_all(content.as_bytes()).expect("written");
        }
    }
    zip.finish().expect("written");
}

/// Waits until every node responds with `text`.
fn await_page(cluster: &Cluster, project: &str, path: &str, text: &str) {
    cluster.until_all(&format!("{project}{path} has {text:?}"), |node| {
        let (status, body) = node.ask(&format!("{project}.localhost"), path);
        status == 200 && body.contains(text)
    });
}

fn write_server(laptop: &Workstation) {
    fs::create_dir_all(laptop.path("site")).expect("a directory");
    fs::copy(sample::testapp(), laptop.path("site/server")).expect("a copy");
}

#[test]
fn a_command_runs_in_its_uploaded_directory_without_secrets_or_ignored_files() {
    let cluster = Cluster::start("deploy-command", 3);
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    write_server(&laptop);
    for name in [
        ".env",
        "lib/.env.local",
        ".git/config",
        "debug.log",
        "notes",
        "dist/a",
        "node_modules/b.log",
        "venv/pyvenv.cfg",
    ] {
        laptop.write(&format!("site/{name}"), "one");
    }
    laptop.write("site/.gitignore", "*.log\ndist\nnode_modules");
    laptop.write("site/.maelignore", "notes\n!dist\n.*ignore");
    laptop.write("site/variables", "API_TOKEN=secret");
    let deploy = "deploy site --command ./server -e PRICE=$HOME --env-file site/variables";
    let mut command = laptop.command(deploy);
    let (code, text) = outcome(
        command
            .env("MAEL_NODE", maelctl::address(node))
            .env_remove("MAEL_ALLOW"),
    );
    assert_eq!(code, 0, "{text}");
    assert_has(&text, &["not uploaded: .env", "http://site.localhost"]);
    assert!(!text.contains("!PATH"), "{text}");
    await_page(&cluster, "site", "/", "");
    let exec = |line: &str| laptop.expect(0, node, &format!("exec site-app -- {line}"));
    let listing = exec("find . -type f -writable");
    let mut files: Vec<_> = listing
        .lines()
        .filter(|line| line.starts_with("./"))
        .collect();
    files.sort_unstable();
    assert_eq!(files, ["./dist/a", "./node_modules/b.log", "./server"]);
    assert_has(&exec("env"), &["PRICE=$HOME", "API_TOKEN=secret"]);
    assert_has(
        &laptop.expect(1, node, "deploy site --command ./server"),
        &["--env-file is required"],
    );

    // The printed file describes the same project.
    laptop.write("site/.maelignore", "notes\n!dist\n.*ignore\ncompose.yaml");
    fs::remove_file(laptop.path("site/.env")).expect("removed");
    laptop.write(
        "site/compose.yaml",
        &laptop.expect(0, node, &format!("{deploy} --print")),
    );
    assert_has(
        &laptop.expect(0, node, "deploy site"),
        &["no changes", "http://site.localhost"],
    );
    assert_has(
        &laptop.expect(2, node, deploy),
        &["already defines the project"],
    );

    laptop.write("site/dist/a", "edited");
    laptop.expect(0, node, "deploy site");
    cluster.until("the edit is live", || {
        laptop
            .run(node, "exec site-app -- cat dist/a")
            .1
            .contains("edited")
    });
}

#[test]
fn an_empty_directory_gets_an_example_that_is_also_found_from_elsewhere() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let refusal = laptop.expect(2, node, "deploy");
    let example = refusal.split("\n\n").nth(1).expect(&refusal);
    // The registry is not needed for a plan.
    let example = example.replace("nginx:alpine", "localhost:1/web");
    laptop.write("shop/compose.yaml", &example);
    laptop.write("shop/src/main.c", "");
    laptop.write("other/.env", "COMPOSE_FILE=shop.yaml");
    laptop.write("other/shop.yaml", &example);
    for dir in ["shop", "shop/src", "other"] {
        let mut command = laptop.command("deploy --dry-run -p shop");
        command.env("MAEL_NODE", maelctl::address(node));
        let (code, plan) = outcome(command.current_dir(laptop.path(dir)));
        assert_eq!(code, 3, "{dir}: {plan}");
        assert_has(&plan, &["http://shop.localhost/"]);
    }
}

#[test]
fn other_commands_imply_the_project_that_deploy_selects() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let file = "services: {app: {command: echo, x-maelstrom: {kind: job}}}";
    laptop.write("shop/compose.yaml", file);
    laptop.write("shop/src/main.c", "");
    laptop.write("shop/web/Dockerfile", "FROM scratch");
    laptop.write("orders/app.py", "");
    for project in ["shop", "web", "orders"] {
        laptop.expect(0, node, &format!("deploy shop -p {project}"));
    }
    let run = |dir: &str, line: &str| {
        let mut command = laptop.command(line);
        command.env("MAEL_NODE", maelctl::address(node));
        outcome(command.current_dir(laptop.path(dir))).1
    };
    for (dir, project) in [
        ("shop", "shop"),
        ("shop/src", "shop"),
        ("shop/web", "web"),
        ("orders", "orders"),
    ] {
        assert_eq!(run(dir, "project show -o name").trim(), project);
        let component = run(dir, "comp show app -o name");
        assert_eq!(component.trim(), format!("{project}-app"));
    }
    assert_has(&run("", "comp show app"), &["component app does not exist"]);
}

/// Starts a proxy that cuts each connection after the client has sent 64 KiB.
fn lossy_proxy(upstream: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || -> io::Result<()> {
        for client in listener.incoming() {
            let client = client?;
            let server = TcpStream::connect(upstream)?;
            for (from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
                std::thread::spawn(move || {
                    let _ = io::copy(&mut (&from).take(64 << 10), &mut to);
                    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
                });
            }
        }
        Ok(())
    });
    address
}

#[test]
fn bad_code_is_refused_and_the_running_version_stays() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    write_server(&laptop);
    let deploy = "deploy site --command ./server";
    laptop.expect(0, &node, deploy);
    let version = || {
        node.get_json("/v1/components/site-app")["version"]
            .as_str()
            .expect("a version")
            .to_owned()
    };
    let before = version();

    write_zip(&laptop, "parent.zip", &[("a/../../evil", "x")]);
    write_zip(&laptop, "absolute.zip", &[("/evil", "x")]);
    write_zip(
        &laptop,
        "link.zip",
        &[("etc", "-> /etc"), ("etc/evil", "x")],
    );
    laptop.write("text.zip", "not an archive");
    laptop.write("huge/app.py", "");
    let video = File::create(laptop.path("huge/video")).expect("a file");
    video.set_len(2 << 30).expect("a sparse file");
    laptop.write("image/Dockerfile", "FROM scratch\nCOPY . /app");
    laptop.write("image/.env", "TOKEN=1");
    fs::create_dir(laptop.path("linked")).expect("a directory");
    std::os::unix::fs::symlink("../image/.env", laptop.path("linked/compose.yaml"))
        .expect("a link");
    for (code, arguments, message) in [
        (2, "site", "no Compose file or Dockerfile"),
        (2, "huge --handler main.handler", "contains no main.py"),
        (2, "huge --handler app.py", "FILE.FUNCTION"),
        (1, "huge --handler app.handler", "at file \"video\""),
        (1, "parent.zip --command x", "contains `..`"),
        (1, "absolute.zip --command x", "is an absolute path"),
        (1, "link.zip --command x", "not a directory"),
        (1, "text.zip --command x", "invalid Zip archive"),
        (1, "linked --print", "outside the project directory"),
        (1, "--print -f a.yaml -f b.yaml", "cannot read a.yaml"),
    ] {
        assert_has(
            &laptop.expect(code, &node, &format!("deploy -p site {arguments}")),
            &[message],
        );
    }
    assert_has(
        &laptop.expect(0, &node, "deploy image --print"),
        &["build:"],
    );

    laptop.write("site/new", "new");
    let (code, text) = outcome(
        laptop
            .command(deploy)
            .env("MAEL_NODE", format!("http://{}", lossy_proxy(node.api))),
    );
    assert_ne!(code, 0, "{text}");
    assert_has(&text, &["retrying the upload", "nothing was changed"]);
    assert_eq!((version(), node.get("site.localhost")), (before, 200));
    laptop.expect(0, &node, deploy);
}

/// Nodes without base images, and a laptop whose own Docker engine has stand-ins for them.
struct Setup {
    cluster: Cluster,
    laptop: Workstation,
    docker_host: String,
    _machines: DockerHosts,
}

impl Setup {
    fn start(test: &str, nodes: u8, images: &[&str]) -> Self {
        let machines = DockerHosts::start(test, nodes + 1);
        let docker_host = machines.engines[usize::from(nodes)].host();
        let mut import = Command::new(format!("{ROOT}/tests/support/base-images.sh"));
        let (code, text) = outcome(
            import
                .arg(sample::tools_dir())
                .args(images)
                .env("DOCKER_HOST", &docker_host),
        );
        assert_eq!(code, 0, "{text}");
        Self {
            cluster: machines.cluster_of(nodes.into()),
            laptop: Workstation::new(),
            docker_host,
            _machines: machines,
        }
    }

    fn run(&self, code: i32, line: &str) -> String {
        let mut command = self.laptop.command(line);
        command
            .env("MAEL_NODE", maelctl::address(&self.cluster.nodes[0]))
            .env_remove("MAEL_ALLOW");
        let (found, text) = outcome(
            command
                .env("DOCKER_HOST", &self.docker_host)
                .env("DB_PASSWORD", "example"),
        );
        assert_eq!(found, code, "maelctl {line}:\n{text}");
        text
    }

    fn deploy_example(&self, name: &str, flags: &str) -> String {
        std::os::unix::fs::symlink(format!("{ROOT}/examples/{name}"), self.laptop.path(name))
            .expect("a link");
        let text = self.run(0, format!("deploy {name} {flags}").trim_end());
        assert!(!text.contains("warning:"), "{text}");
        text
    }

    fn post(&self, project: &str, path: &str, body: &str) -> u16 {
        let host = format!("{project}.localhost");
        let request = http_post(path, &host, "", body);
        let mut status = 0;
        self.cluster.until("the route exists", || {
            let stream = self.cluster.nodes[0].connect(&host);
            status = exchange(stream, &request).0;
            status != 404
        });
        status
    }
}

#[test]
#[ignore = "requires root, dockerd and the Lambda runtime clients"]
fn a_python_handler_gets_a_url_on_three_nodes_and_survives_bad_edits() {
    let setup = Setup::start("py-handler", 3, &["python"]);
    let Setup {
        cluster, laptop, ..
    } = &setup;
    laptop.write(
        "hello/handler.py",
        "def handler(event, context): return 'first'",
    );
    let deploy = "deploy hello --handler handler.handler";
    assert_has(&setup.run(0, deploy), &["http://hello.localhost"]);
    await_page(cluster, "hello", "/any/path", "first");

    assert_has(
        &setup.run(1, "deploy hello --handler handler.typo"),
        &["Handler 'typo' missing"],
    );
    laptop.write("hello/requirements.txt", "./dep-1-py3-none-any.whl");
    assert_has(
        &setup.run(1, deploy),
        &["docker build", "dep-1-py3-none-any.whl"],
    );
    await_page(cluster, "hello", "/", "first");

    write_zip(
        laptop,
        "hello/dep-1-py3-none-any.whl",
        &[
            ("dep.py", "TEXT = 'installed'"),
            (
                "dep-1.dist-info/METADATA",
                "Metadata-Version: 2.1\nName: dep\nVersion: 1\n",
            ),
            (
                "dep-1.dist-info/WHEEL",
                "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
            ),
            ("dep-1.dist-info/RECORD", ""),
        ],
    );
    laptop.edit(
        "hello/handler.py",
        "return 'first'",
        "import dep; return dep.TEXT",
    );
    setup.run(0, deploy);
    await_page(cluster, "hello", "/", "installed");
    laptop.edit("hello/handler.py", "TEXT", "TEXT.upper()");
    assert_has(&setup.run(0, deploy), &["1 of 1 layers and files"]);
    await_page(cluster, "hello", "/", "INSTALLED");

    let code = "import a, b, os\ndef run(event, context): return f'{a.X} {b.X} {os.listdir()}'";
    write_zip(
        laptop,
        "zipped.zip",
        &[("app.py", code), (".env", "A=1"), (".git/config", "")],
    );
    write_zip(
        laptop,
        "first.zip",
        &[("python/a.py", "X = 1"), ("python/b.py", "X = 1")],
    );
    laptop.write("second/python/b.py", "X = 2");
    setup.run(
        0,
        "deploy zipped.zip --handler app.run --layer first.zip --layer second",
    );
    await_page(cluster, "zipped", "/", "1 2 ['app.py']");

    setup.run(
        0,
        "comp put local --kind job --image python:3.13-slim --command python3 --constraint node=n2",
    );
    cluster.everywhere("/v1/components/local", 200);
    assert_has(&setup.run(0, "run local -- --version"), &["Python 3"]);
}

#[test]
#[ignore = "requires root, dockerd, Postgres and the Lambda runtime clients"]
fn the_examples_a_nodejs_handler_and_a_dockerfile_deploy() {
    let setup = Setup::start("examples", 1, &["python", "node", "postgres"]);
    let Setup {
        cluster, laptop, ..
    } = &setup;
    setup.deploy_example("cron-job", "");
    assert_has(&setup.run(0, "es ls"), &["cron-job-report"]);
    assert_has(&setup.run(0, "run cron-job-report"), &["Report for"]);

    assert_has(
        &setup.deploy_example("python-routes", ""),
        &["http://python-routes.localhost"],
    );
    await_page(cluster, "python-routes", "/todos", "Write a function");
    await_page(cluster, "python-routes", "/todos/2", "Deploy it");

    setup.deploy_example("node-queue", "");
    assert_eq!(setup.post("node-queue", "/orders", r#"{"id": 7}"#), 202);
    cluster.until("the order is handled", || {
        setup
            .run(0, "logs node-queue-orders")
            .contains("shipped order 7")
    });

    setup.deploy_example("postgres-app", "--host postgres-app.localhost");
    await_page(cluster, "postgres-app", "/", "Visits: 0");
    assert_eq!(setup.post("postgres-app", "/", ""), 200);
    await_page(cluster, "postgres-app", "/", "Visits: 1");

    laptop.write(
        "js/index.js",
        "exports.handler = async () => require('dep')",
    );
    laptop.write(
        "js/package.json",
        r#"{"dependencies": {"dep": "file:dep"}, "scripts": {"prepare": "husky"}}"#,
    );
    laptop.write(
        "js/dep/package.json",
        r#"{"name": "dep", "version": "1.0.0"}"#,
    );
    laptop.write("js/dep/index.js", "module.exports = 'installed'");
    laptop.write("js/node_modules/dep/index.js", "module.exports = 'stale'");
    setup.run(0, "deploy js --handler index.handler");
    await_page(cluster, "js", "/", "installed");

    laptop.write(
        "web/Dockerfile",
        "FROM python:3.13-slim\nSTOPSIGNAL SIGINT\nCMD exec python3 -m http.server 7000",
    );
    setup.run(0, "deploy web");
    await_page(cluster, "web", "/", "Directory listing");
}
