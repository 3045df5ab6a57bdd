//! Differential test: runs the project shapes in `tests/differential` under Docker Compose and on a
//! three-node cluster, and compares what they observe. `SHAPE=NAME` runs a single shape.
//!
//! `tests/differential/edits` does the same for random edits on one node. `SEED=N SEQUENCES=1`
//! repeats a sequence, and `JOBS` sets how many run at once.

#![expect(clippy::print_stdout, reason = "shows what was compared")]

use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use crate::support::image_registry::ImageRegistry;
use crate::support::machines::DockerHosts;
use crate::support::maelctl;
use crate::support::netns::SWITCH;
use crate::support::workstation::{Workstation, outcome};

const NODES: usize = 3;
const CONCURRENT_SHAPES: usize = 3;

#[test]
#[ignore = "requires root, dockerd and docker-compose"]
fn projects_behave_as_under_docker_compose() {
    compare("shapes", &[]);
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, etcd, Redis, nginx, Caddy and Traefik"]
fn real_programs_behave_as_under_docker_compose() {
    compare("programs", &["--https", "--acme-ca", "none"]);
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn random_edits_behave_as_under_docker_compose() {
    compare_edits("edits", &format!("topology {}", random_sequences()));
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn random_upgrades_behave_as_under_docker_compose() {
    compare_edits("upgrades", &format!("shop {}", random_sequences()));
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn a_short_series_of_upgrades_behaves_as_under_docker_compose() {
    compare_edits("series", "shop --from 2903 --edits 2");
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn random_restarts_behave_as_under_docker_compose() {
    compare_edits("restarts", &format!("restarts {}", random_sequences()));
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn random_commands_behave_as_under_docker_compose() {
    compare_edits("commands", &format!("commands {}", random_sequences()));
}

#[test]
#[ignore = "requires root, dockerd, docker-compose, docker-registry and Python 3"]
fn a_series_of_commands_behaves_as_under_docker_compose() {
    compare_edits("day", "commands --from 1");
}

/// The flags for new sequences, or for those that the environment names.
fn random_sequences() -> String {
    let setting =
        |name: &str, default: u64| std::env::var(name).unwrap_or_else(|_| default.to_string());
    let now = UNIX_EPOCH.elapsed().expect("a time after 1970");
    let seed = setting("SEED", now.as_secs());
    println!("SEED={seed}");
    let sequences = setting("SEQUENCES", 4);
    format!(
        "--from {seed} --sequences {sequences} --jobs {}",
        setting("JOBS", 4)
    )
}

/// Runs `tests/differential/edits` with these arguments.
fn compare_edits(test: &str, arguments: &str) {
    // The first host is the node, and the second runs Docker Compose.
    let mut machines = DockerHosts::start(test, 2);
    let registry = ImageRegistry::start(SWITCH, None);
    let mut cluster = machines.cluster_of(1);
    let laptop = Workstation::new();
    let mut command = Command::new("python3");
    command
        .arg("-B")
        .arg(sources().join("edits"))
        .args(arguments.split(' '))
        .env("INGRESS", cluster.nodes[0].http.to_string())
        .env("RESET_BUTTON", laptop.path("reset"))
        .env("REGISTRY", registry.address.to_string())
        .stdin(Stdio::null())
        .env("MAELCTL", env!("CARGO_BIN_EXE_maelctl"))
        .env("MAEL_NODE", maelctl::address(&cluster.nodes[0]))
        .env("XDG_CONFIG_HOME", laptop.path("config"))
        .env("XDG_CACHE_HOME", laptop.path("cache"))
        .env("no_proxy", "*");
    for (index, tool) in ["MAELSTROM", "COMPOSE"].into_iter().enumerate() {
        let engine = machines.engines[index].host();
        build_image(&laptop, &engine);
        let address = machines.hosts.site(index).host.to_string();
        command
            .env(format!("{tool}_DOCKER_HOST"), engine)
            .env(format!("{tool}_ADDRESS"), address);
    }
    let button = UnixListener::bind(laptop.path("reset")).expect("a socket");
    button.set_nonblocking(true).expect("a socket");
    // The output is not captured, so that a long run shows its progress.
    let mut driver = command.spawn().expect("python3 starts");
    while driver.try_wait().expect("a child").is_none() {
        match button.accept() {
            Ok(_pressed) => machines.reboot(&mut cluster, 0),
            Err(_) => std::thread::sleep(Duration::from_millis(100)),
        }
    }
    let status = driver.wait().expect("a child");
    assert!(status.success(), "sequences differ: {arguments}");
}

fn sources() -> PathBuf {
    maelstrom_testing::root().join("tests/differential")
}

/// Builds `parity:1` on the engine with this `DOCKER_HOST`.
fn build_image(laptop: &Workstation, engine: &str) {
    let dir = laptop.path("image");
    std::fs::create_dir_all(&dir).expect("a directory");
    let build =
        r#"cp "$0"/{Dockerfile,serve} "$(command -v busybox)" .; docker build -t parity:1 ."#;
    let (code, output) = outcome(
        Command::new("bash")
            .args(["-ec", build])
            .arg(sources())
            .current_dir(dir)
            .env("DOCKER_HOST", engine)
            .env("no_proxy", "*"),
    );
    assert_eq!(code, 0, "{output}");
}

/// Runs the scripts in a directory of `tests/differential`, on daemons with these `flags`.
fn compare(directory: &str, flags: &[&str]) {
    let sources = sources();
    // The last host runs Docker Compose, and builds the images for both tools.
    let machines = DockerHosts::start(directory, NODES as u8 + 1);
    let cluster = machines.cluster_with(NODES, flags);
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
    build_image(&laptop, &engine);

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
