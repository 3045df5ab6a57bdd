//! Differential test: runs the project shapes in `tests/differential` under Docker Compose and on a
//! three-node cluster, and compares what they observe. `SHAPE=NAME` runs a single shape.

#![expect(clippy::print_stdout, reason = "shows what was compared")]

use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use crate::support::machines::DockerHosts;
use crate::support::maelctl;
use crate::support::netns::SWITCH;
use crate::support::workstation::{Workstation, outcome};

const NODES: usize = 3;
const CONCURRENT_SHAPES: usize = 3;

#[test]
#[ignore = "requires root, dockerd and docker-compose"]
fn projects_behave_as_under_docker_compose() {
    compare("shapes");
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, etcd, Redis, nginx and Traefik"]
fn real_programs_behave_as_under_docker_compose() {
    compare("programs");
}

/// Runs the scripts in a directory of `tests/differential`.
fn compare(directory: &str) {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential");
    // The last host runs Docker Compose, and builds the images for both tools.
    let machines = DockerHosts::start(directory, NODES as u8 + 1);
    let cluster = machines.cluster_of(NODES);
    let laptop = Workstation::new();
    let engine = machines.engines[NODES].host();
    let node = maelctl::address(&cluster.nodes[0]);
    let bash = |dir: PathBuf| {
        std::fs::create_dir_all(&dir).expect("a directory");
        let mut command = Command::new("bash");
        command
            .current_dir(dir)
            .stdin(Stdio::null())
            .env("DOCKER_HOST", &engine)
            .env("MAELCTL", env!("CARGO_BIN_EXE_maelctl"))
            .env("MAEL_NODE", &node)
            .env("XDG_CONFIG_HOME", laptop.path("config"))
            .env("XDG_CACHE_HOME", laptop.path("cache"))
            .env("no_proxy", "*");
        command
    };
    let build =
        r#"cp "$0"/{Dockerfile,serve} "$(command -v busybox)" .; docker build -t parity:1 ."#;
    let (code, output) = outcome(
        bash(laptop.path("image"))
            .args(["-ec", build])
            .arg(&sources),
    );
    assert_eq!(code, 0, "{output}");

    let _outside = TcpListener::bind((SWITCH, 9999)).expect("a free port");
    let sites = machines.hosts.sites();
    let run = |tool: &str, hosts: Range<usize>, shape: &Path| {
        let socket = machines.engines[hosts.start].socket();
        let hosts: Vec<_> = sites[hosts]
            .iter()
            .map(|site| site.host.to_string())
            .collect();
        bash(laptop.path(tool).join(shape.file_stem().expect("a name")))
            .args([&sources.join("run.sh"), Path::new(tool), shape])
            .env("HOSTS", hosts.join(" "))
            .env("SOCKET", socket)
            .env("OUTSIDE", format!("{SWITCH} 9999"))
            .output()
            .expect("bash starts")
    };
    let differs = |shape: &PathBuf| {
        let expected = run("compose", NODES..NODES + 1, shape);
        let actual = run("maelstrom", 0..NODES, shape);
        let is_equal = expected.status.success()
            && actual.status.success()
            && !expected.stdout.is_empty()
            && expected.stdout == actual.stdout;
        if !is_equal {
            for (tool, output) in [("docker compose", expected), ("maelstrom", actual)] {
                println!(
                    "==== {} under {tool}: {}\n{}---- stderr\n{}",
                    shape.display(),
                    output.status,
                    String::from_utf8_lossy(&output.stdout),
                    String::from_utf8_lossy(&output.stderr),
                );
            }
        }
        !is_equal
    };

    let entries = std::fs::read_dir(sources.join(directory)).expect("the shapes");
    let mut shapes: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    if let Some(name) = std::env::var_os("SHAPE") {
        shapes.retain(|shape| shape.file_stem() == Some(name.as_os_str()));
    }
    assert!(!shapes.is_empty(), "no such shape");
    shapes.sort();
    let pending = Mutex::new(shapes);
    let next = || pending.lock().expect("not poisoned").pop();
    let different = std::thread::scope(|scope| {
        let work = || std::iter::from_fn(next).filter(differs).collect::<Vec<_>>();
        [(); CONCURRENT_SHAPES]
            .map(|()| scope.spawn(work))
            .map(|worker| worker.join().expect("no panic"))
            .concat()
    });
    assert!(different.is_empty(), "these shapes differ: {different:?}");
}
