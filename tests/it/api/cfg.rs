//! Settings and secrets in a real cluster: written on one node, passed to an instance on another as
//! a variable and as a file. A change fails no request, and no secret is stored or shown in plain
//! text.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::components::{merged, send_request};
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::load::{all_served, under_load};
use crate::support::maelctl::{expect, maelctl_with_input as maelctl};
use crate::support::sample::testapp;

/// The secrets that the tests write in turn. Each is unique enough to be found in any file.
const SECRETS: [&str; 4] = [
    "token-one-7f3a91",
    "token-two-c04b5e",
    "cert-one-91d2aa",
    "cert-two-3be67f",
];

/// A non-secret setting value. The search for leaked secrets must find it, as a positive control.
const PLAIN: &str = "level-plain-55c1d8";

fn put(node: &Daemon, path: &str, value: &str) -> Value {
    let (status, body) = node.api("PUT", &format!("/v1/cfg/{path}"), value);
    assert!((200..300).contains(&status), "put {path}: {status} {body}");
    serde_json::from_str(&body).expect("JSON")
}

fn deploy(node: &Daemon, name: &str, more: Value) {
    let base = json!({"command": [testapp()], "concurrency": 100, "instances": {"max": 1}});
    node.deploy(name, &merged(base, &more));
}

/// Reads an environment variable of the responding instance.
fn variable(node: &Daemon, name: &str) -> String {
    let (_, env) = send_request(node.http, "api", "/env");
    let value = env
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_default().to_owned()
}

/// The index of the node with the only instance.
fn hosting_node(cluster: &Cluster) -> usize {
    let has_own = |node: &Daemon| !node.own_instances().is_empty();
    cluster.nodes.iter().position(has_own).expect("an instance")
}

/// All files below a directory, recursively.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(files(&path))
        } else {
            found.push(path)
        }
    }
    found
}

fn holds(bytes: &[u8], part: &str) -> bool {
    bytes
        .windows(part.len())
        .any(|window| window == part.as_bytes())
}

/// Collects all API responses and `maelctl` output that could leak a setting.
fn shown(node: &Daemon) -> Vec<(String, String)> {
    let paths = [
        "/v1/cfg",
        "/v1/cfg/TOKEN",
        "/v1/cfg/CERT",
        "/v1/cfg/LEVEL",
        "/v1/components",
        "/v1/components/api",
        "/v1/sources",
        "/v1/instances",
        "/v1/nodes",
        "/v1/logs/api?tail=1000",
    ];
    let mut all: Vec<_> = paths
        .iter()
        .map(|path| ((*path).to_owned(), node.api("GET", path, "").1))
        .collect();
    for args in [
        &["cfg", "ls", "-o", "wide"][..],
        &["cfg", "ls", "-o", "json"],
        &["cfg", "show", "TOKEN"],
        &["cfg", "show", "LEVEL"],
        &["comp", "show", "api"],
        &["comp", "show", "api", "-o", "json"],
        &["ps", "-o", "wide"],
        &["logs", "api"],
    ] {
        let (code, out, error) = maelctl(node, args, "");
        assert_eq!(code, 0, "{args:?}: {error}");
        all.push((args.join(" "), out + &error));
    }
    all
}

#[test]
fn secret_replicates_and_rotates_without_failed_requests_or_leaks() {
    // Enable debug logging for dependencies as well, because they could also leak a secret.
    let mut cluster = Cluster::start_with("cfg", 3, &["--log", "debug,quinn=warn"]);
    let first = &cluster.nodes[0];
    put(first, "TOKEN?secret=true", SECRETS[0]);
    put(first, "CERT?secret=true", SECRETS[2]);
    put(first, "LEVEL", PLAIN);
    deploy(
        first,
        "api",
        json!({"cfg": ["TOKEN", "LEVEL", {"name": "CERT", "file": "cert.pem", "env": "CERT_FILE"}]}),
    );
    cluster.routed_everywhere("api");
    for name in ["TOKEN", "CERT", "LEVEL"] {
        cluster.everywhere(&format!("/v1/cfg/{name}"), 200);
    }
    assert_eq!(
        send_request(first.http, "api", "/").0,
        200,
        "{}",
        cluster.logs()
    );
    let home = hosting_node(&cluster);
    let other = &cluster.nodes[(home + 1) % 3];
    assert_eq!(
        (variable(other, "TOKEN"), variable(other, "LEVEL")),
        (SECRETS[0].to_owned(), PLAIN.to_owned())
    );
    let certificate = || {
        send_request(
            other.http,
            "api",
            &format!("/read?path={}", variable(other, "CERT_FILE")),
        )
        .1
    };
    assert_eq!(certificate(), SECRETS[2]);
    let before = variable(other, "MAELSTROM_INSTANCE_ID");

    let ingresses: Vec<_> = cluster
        .nodes
        .iter()
        .flat_map(|node| [node.http; 2])
        .collect();
    let responses = under_load(&ingresses, "/", || {
        put(other, "TOKEN?secret=true", SECRETS[1]);
        cluster.until("the new token is in use", || {
            variable(other, "TOKEN") == SECRETS[1]
        });
        put(other, "CERT?secret=true", SECRETS[3]);
        cluster.until("the new certificate is in use", || {
            certificate() == SECRETS[3]
        });
        cluster.until("the replaced instances have drained", || {
            other.instances().len() == 1
        });
    });
    all_served(&cluster, &responses);
    assert_ne!(variable(other, "MAELSTROM_INSTANCE_ID"), before);

    let mut controls = 0;
    for node in &cluster.nodes {
        for (what, text) in shown(node) {
            SECRETS.iter().for_each(|secret| {
                assert!(!text.contains(secret), "{what} shows a secret: {text}")
            });
            controls += usize::from(text.contains(PLAIN));
        }
    }
    assert!(
        controls >= 3 * 4,
        "the API shows what is plain, {controls} times"
    );
    let mut stores = 0;
    for node in &cluster.nodes {
        let files = files(&node.dir);
        assert!(
            files.iter().any(|file| file.ends_with("daemon.log")) && files.len() > 3,
            "{files:?}"
        );
        for file in files {
            let bytes = std::fs::read(&file).unwrap_or_default();
            let found = SECRETS.iter().find(|secret| holds(&bytes, secret));
            assert_eq!(found, None, "{} holds a secret", file.display());
            stores += usize::from(file.ends_with("registry.redb") && holds(&bytes, PLAIN));
        }
    }
    assert_eq!(
        stores, 3,
        "a value that is no secret is in the store of every node"
    );

    let id = |node: &Daemon| node.get_json("/v1/version")["node_id"].clone();
    let ids: Vec<_> = cluster.nodes.iter().map(id).collect();
    let has_files = |id: &Value| {
        let root = crate::support::contract::files_root(id.as_str().expect("an id"));
        root.is_some_and(|root| root.read_dir().expect("a directory").count() > 0)
    };
    // Look up the hosting node again, because the replacement instance may run on a different node.
    assert!(
        has_files(&ids[hosting_node(&cluster)]),
        "its file is in memory"
    );
    // Stop the nodes gracefully one after the other. The instance moves until no node is left.
    for dir in cluster.nodes.drain(..).map(Daemon::stop) {
        std::fs::remove_dir_all(&dir).expect("a data directory");
    }
    assert!(!ids.iter().any(has_files));
}

#[test]
#[ignore = "requires Docker"]
fn a_secret_of_a_container_is_in_none_of_our_files_even_at_trace_level() {
    let image = TestImage::get();
    let dir = std::env::temp_dir().join(format!("maelstrom-cfg-docker-{}", std::process::id()));
    let node = Daemon::start_in(dir, "docker", &["--log", "trace"]);
    put(&node, "TOKEN?secret=true", SECRETS[0]);
    put(&node, "CERT?secret=true", SECRETS[2]);
    put(&node, "LEVEL", PLAIN);
    let document = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "rollout": {"bake_time": "0s"},
        "cfg": ["TOKEN", "LEVEL", "CERT=/etc/tls/cert.pem", {"name": "CERT", "file": "cert.pem", "env": "CERT_FILE"}],
    });
    node.deploy("api", &document);
    assert_eq!(
        send_request(node.http, "api", "/").0,
        200,
        "{}",
        node.get_json("/v1/components/api")
    );
    assert_eq!(
        (variable(&node, "TOKEN"), variable(&node, "LEVEL")),
        (SECRETS[0].to_owned(), PLAIN.to_owned())
    );
    for path in [variable(&node, "CERT_FILE"), "/etc/tls/cert.pem".to_owned()] {
        assert_eq!(
            send_request(node.http, "api", &format!("/read?path={path}")).1,
            SECRETS[2],
            "{path}"
        );
    }
    put(&node, "CERT?secret=true", SECRETS[3]);
    node.until("the new one is in use", || {
        send_request(node.http, "api", "/read?path=/etc/tls/cert.pem").1 == SECRETS[3]
    });
    node.until("the old one is gone", || node.instances().len() == 1);
    for (what, text) in shown(&node) {
        SECRETS
            .iter()
            .for_each(|secret| assert!(!text.contains(secret), "{what} shows a secret: {text}"));
    }
    assert!(node.log().contains("TRACE"), "it logs much");
    let mut controls = 0;
    for file in files(&node.dir) {
        let bytes = std::fs::read(&file).unwrap_or_default();
        let found = SECRETS.iter().find(|secret| holds(&bytes, secret));
        assert_eq!(found, None, "{} holds a secret", file.display());
        controls += usize::from(holds(&bytes, PLAIN));
    }
    assert!(controls > 0, "what is no secret is found");
}

#[test]
fn missing_setting_is_reported_with_a_hint_and_component_recovers() {
    let node = Daemon::start("process");
    deploy(
        &node,
        "api",
        json!({"cfg": ["GREETING"], "instances": {"min": 1, "max": 1}}),
    );
    let problem = || {
        node.get_json("/v1/components/api")["problem"]["message"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    node.until("it fails", || !problem().is_empty());
    for part in [
        "setting GREETING",
        "component api",
        "`maelctl cfg put GREETING=VALUE`",
    ] {
        assert!(problem().contains(part), "{part} is not in {}", problem());
    }
    let (status, body) = node.ask("api.localhost", "/");
    assert!(
        status == 503 && body.contains("setting GREETING"),
        "{status} {body}"
    );
    put(&node, "GREETING", "hello");
    node.until("it starts by itself", || node.states() == ["ready"]);
    assert_eq!(variable(&node, "GREETING"), "hello");

    let (code, _, error) = maelctl(&node, &["cfg", "rm", "--yes", "GREETING"], "");
    assert!(
        code == 6 && error.contains("component api") && error.contains("--force"),
        "{code} {error}"
    );
    // A component-scoped setting overrides the global one, which can then be removed. Scoped
    // settings apply even if the definition does not list them.
    put(&node, "GREETING?component=api", "own");
    put(&node, "EXTRA?component=api", "unnamed");
    node.until("both are in use", || {
        (variable(&node, "GREETING"), variable(&node, "EXTRA")) == ("own".into(), "unnamed".into())
    });
    assert_eq!(maelctl(&node, &["cfg", "rm", "--yes", "GREETING"], "").0, 0);
    assert_eq!(
        maelctl(
            &node,
            &["cfg", "rm", "--yes", "GREETING", "--component", "api"],
            ""
        )
        .0,
        6
    );
    assert_eq!(
        maelctl(
            &node,
            &["cfg", "rm", "--yes", "EXTRA", "--component", "api"],
            ""
        )
        .0,
        0
    );
    node.until("it is taken away", || variable(&node, "EXTRA").is_empty());
    assert_eq!(
        maelctl(
            &node,
            &[
                "cfg",
                "rm",
                "--yes",
                "GREETING",
                "--component",
                "api",
                "--force"
            ],
            ""
        )
        .0,
        0
    );
    node.until("it cannot start any more", || {
        problem().contains("setting GREETING")
    });

    put(&node, "GREETING?component=api", "again");
    let (code, text, _) = maelctl(&node, &["comp", "rm", "api"], "");
    assert!(
        code == 0 && text.contains("setting GREETING of component api removed"),
        "{text}"
    );
    assert_eq!(node.get_json("/v1/cfg")["items"], json!([]));
}

#[test]
fn settings_are_put_listed_shown_and_removed_on_the_command_line() {
    let node = Daemon::start("process");
    let run = |args: &[&str], stdin: &str| maelctl(&node, &[&["cfg"], args].concat(), stdin);
    assert_eq!(
        run(&["put", "LEVEL=debug", "--dry-run"], "").1,
        "setting LEVEL created (dry run)\n"
    );
    let (code, text, note) = run(&["put", "LEVEL=debug"], "");
    assert_eq!((code, &*text), (0, "setting LEVEL created\n"));
    assert!(note.contains("nothing uses LEVEL yet"), "{note}");
    assert_eq!(
        run(&["put", "LEVEL=debug"], "").1,
        "setting LEVEL unchanged\n"
    );
    assert_eq!(
        run(&["put", "LEVEL=debug", "--dry-run"], "").1,
        "setting LEVEL unchanged (dry run)\n"
    );
    assert_eq!(
        run(&["put", "LEVEL=trace", "--dry-run"], "").1,
        "setting LEVEL updated (dry run)\n"
    );
    assert_eq!(node.get_json("/v1/cfg/LEVEL")["value"], "debug");
    let secret = [
        "put",
        "TOKEN",
        "--secret",
        "--file",
        "-",
        "--component",
        "api",
    ];
    let (code, text, warning) = run(&secret, "hush-hush\n");
    assert!(
        code == 0
            && text == "secret TOKEN created\n"
            && warning.contains("component api does not exist yet")
    );
    let (_, _, warning) = run(&["put", "TOKEN=hush-again", "--component", "api"], "");
    assert!(warning.contains("remains a secret"), "{warning}");
    let (_, shown, _) = run(&["show", "TOKEN", "--component", "api", "-o", "json"], "");
    let shown: Value = serde_json::from_str(&shown).expect("JSON");
    assert_eq!(
        (&shown["secret"], &shown["value"], &shown["size"]),
        (&json!(true), &Value::Null, &Value::Null)
    );
    let (_, list, _) = run(&["ls"], "");
    assert!(
        list.contains("debug") && list.contains("(secret)") && !list.contains("hush"),
        "{list}"
    );
    let version = shown["version"].as_str().expect("a version");
    let large = "x".repeat(64 * 1024);
    for (code, args, stdin, part) in [
        (2, &["put", "LEVEL"][..], "", "--file"),
        (2, &["put", "a/b=hush"], "", "variable name"),
        (
            1,
            &["put", "BIG", "--file", "-"],
            large.as_str(),
            "64512 bytes",
        ),
        (6, &["put", "LEVEL=x", "--if-absent"], "", "already exists"),
        (
            6,
            &["put", "LEVEL=x", "--if-absent", "--dry-run"],
            "",
            "already exists",
        ),
        (
            6,
            &["put", "LEVEL=x", "--if-version", version],
            "",
            "version",
        ),
        (5, &["show", "LEVLE"], "", "did you mean LEVEL?"),
        (
            5,
            &["rm", "--yes", "TOKEN"],
            "",
            "setting TOKEN does not exist",
        ),
    ] {
        let (found, _, error) = run(args, stdin);
        assert!(
            found == code && error.contains(part) && !error.contains("hush"),
            "{args:?}: {found} {error}"
        );
    }
    let (status, body) = node.api("PUT", "/v1/cfg/BIG?secret=true", &large);
    assert!(
        status == 413 && body.contains("65536 bytes") && body.contains("64512"),
        "{status} {body}"
    );
    assert_eq!(
        run(&["rm", "--yes", "LEVEL"], "").1,
        "setting LEVEL removed\n"
    );
    assert_eq!(
        run(&["rm", "--yes", "TOKEN", "--component", "api"], "").1,
        "setting TOKEN of component api removed\n"
    );
}

#[test]
fn after_a_crash_instances_are_adopted_and_secrets_can_be_decrypted() {
    let node = Daemon::start("process");
    put(&node, "TOKEN?secret=true", SECRETS[0]);
    deploy(
        &node,
        "api",
        json!({"cfg": ["TOKEN"], "instances": {"min": 1, "max": 1}}),
    );
    node.until("it is ready", || node.states() == ["ready"]);
    let before = variable(&node, "MAELSTROM_INSTANCE_ID");
    let ports = node.ports;
    let node = Daemon::start_at(node.kill_9(), "process", ports, &[]);
    node.until("it is ready again", || node.states() == ["ready"]);
    assert_eq!(
        (
            variable(&node, "MAELSTROM_INSTANCE_ID"),
            variable(&node, "TOKEN")
        ),
        (before, SECRETS[0].to_owned())
    );
    put(&node, "TOKEN?secret=true", SECRETS[1]);
    node.until("the new one is in use", || {
        variable(&node, "TOKEN") == SECRETS[1]
    });
}

#[test]
fn secret_command_always_encrypts_and_lists_only_secrets() {
    let node = Daemon::start("process");
    expect(0, &node, "cfg put LEVEL=debug");
    expect(0, &node, "cfg put REPLACED=plain");
    for name in ["NEW", "REPLACED"] {
        expect(0, &node, &format!("secret put {name}={}", SECRETS[0]));
        let setting = node.get_json(&format!("/v1/cfg/{name}"));
        assert_eq!(setting["secret"], true, "{setting}");
        assert_eq!(setting["value"], Value::Null);
    }
    assert_eq!(expect(0, &node, "secret ls -o name"), "NEW\nREPLACED\n");
}

#[test]
fn a_missing_setting_and_the_users_of_a_new_one_are_named() {
    let node = Daemon::start("process");
    let put = ["comp", "put", "api", "--command", "true", "--cfg", "LEVEL"];
    let (_, _, note) = maelctl(&node, &put, "");
    assert!(note.contains("setting LEVEL does not exist"), "{note}");
    let (_, _, note) = maelctl(&node, &["cfg", "put", "LEVEL=debug"], "");
    assert!(note.contains("LEVEL is used by api"), "{note}");
}
