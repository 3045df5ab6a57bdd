//! Admin API authorization: tokens over TLS, roles, name scopes and audit attribution.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::cluster::dir;
use crate::support::daemon::Daemon;
use crate::support::maelctl::{address, command, expect, maelctl_at, spawn};
use crate::support::tokens::{call, token};
use crate::support::workstation::{assert_has, outcome};

/// Admin-only endpoints. Deliberately duplicated here so that a one-line change cannot lower a
/// required role.
const ONLY_ADMIN: &str = "PUT alerts/x, DELETE alerts/x, POST alerts/x/test, GET backup/file, PUT certificates/x, \
    GET backup, PUT backup, DELETE backup, POST backup/run, \
    DELETE certificates/x, PATCH nodes/x, DELETE nodes/x, POST nodes/x/cordon, POST nodes/x/drain, POST nodes/x/unfence, \
    POST nodes/x/uncordon, POST queues/x/peek, POST queues/x/purge, POST queues/x/redrive, GET rotation, \
    POST rotation, GET tokens, POST tokens/x, DELETE tokens/x, DELETE volumes/x, POST volumes/x/move, \
    POST volumes/x/accept, POST doctor, POST doctor/discard/x";

/// Runs `maelctl` as a remote client that has only the token.
fn remote(token: &str, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_maelctl"));
    command
        .env_clear()
        .env("HOME", "/nonexistent")
        .env("MAEL_TOKEN", token);
    command.args(line.split_whitespace());
    command
}

#[test]
fn each_endpoint_enforces_its_minimum_role() {
    let node = Daemon::start("process");
    let tokens = ["view", "deploy", "admin"].map(|role| token(&node, role, role, &[]));
    let uploader = token(&node, "lego", "certificates", &[]);
    let document = node.get_json("/v1/openapi.json");
    let mut only_admin: Vec<_> = ONLY_ADMIN.split(", ").collect();
    for (path, item) in document["paths"].as_object().expect("paths") {
        for method in item
            .as_object()
            .expect("methods")
            .keys()
            .filter(|key| *key != "parameters")
        {
            let line = format!(
                "{} {}",
                method.to_uppercase(),
                path[4..].replace("{name}", "x")
            );
            let least = match only_admin.iter().position(|endpoint| *endpoint == line) {
                Some(at) => (only_admin.swap_remove(at), 2).1,
                None if [
                    "GET calls/x",
                    "GET projects/x/checkout",
                    "GET volumes/x/operations/{id}",
                ]
                .contains(&&*line) =>
                {
                    1
                }
                None => usize::from(method != "get"),
            };
            let (_, body) = call(&node, &uploader, &format!("{line}?unknown=1"), &Value::Null);
            assert_eq!(
                body.contains("may not"),
                line != "PUT certificates/x",
                "{line}: {body}"
            );
            for (role, token) in tokens.iter().enumerate() {
                // Add an unknown query parameter, so that authorized requests are rejected before
                // the handler has any side effects.
                let (status, body) = call(&node, token, &format!("{line}?unknown=1"), &Value::Null);
                assert_eq!(
                    body.contains("may not"),
                    role < least,
                    "{line}, role {role}: {status} {body}"
                );
            }
        }
    }
    assert_eq!(only_admin, [""; 0]);
}

#[test]
fn deploy_token_cannot_escalate_to_the_node_or_leave_its_scope() {
    let node = Daemon::start("process");
    for line in [
        "comp put bank --image bank:1 --pull never",
        "comp put shop-root --command true",
        "es put bank -c bank --http-host bank.test",
        "cfg put SHARED=hush --secret",
        "cfg put SHARED=own --component shop-shadow",
        "comp put shop-agent --image agent:1 --pull never --privileged --volume shop-agent:/app",
        "comp put shop-backup --kind job --command true",
    ] {
        expect(0, &node, line);
    }
    let token = token(&node, "ci", "deploy", &["shop*"]);
    let image =
        |field: &str, value: Value| json!({"image": "shop:1", "pull": "never", field: value});
    let host =
        |host: &str, path: &str| json!({"component": "shop", "http": {"host": host, "path": path}});
    for (line, body) in [
        ("PUT components/shop", image("min", json!(0))),
        ("PUT sources/shop", host("shop.test", "/")),
        (
            "PUT components/shop-shadow",
            image("cfg", json!(["SHARED"])),
        ),
    ] {
        let (status, text) = call(&node, &token, line, &body);
        assert!(status < 300, "{line}: {text}");
    }
    let put = "PUT components/shop";
    for (line, body, why) in [
        (put, json!({"command": ["id"]}), "the daemon's user"),
        (
            put,
            image("volumes", json!(["/etc:/etc"])),
            "a host path mount",
        ),
        (
            put,
            image("volumes", json!(["bank-data:/data"])),
            "volume bank-data",
        ),
        (
            put,
            image("network", json!("host")),
            "a host or custom Docker network",
        ),
        (put, image("privileged", json!(true)), "privileged"),
        (put, image("cap_add", json!(["SYS_ADMIN"])), "cap_add"),
        (
            put,
            image("sysctls", json!({"net.ipv4.conf.all.proxy_arp": "1"})),
            "a sysctl",
        ),
        (put, image("uses", json!(["bank"])), "component bank"),
        (put, image("peers", json!(["bank"])), "component bank"),
        (
            put,
            image("cfg", json!(["SHARED"])),
            "shared setting SHARED",
        ),
        (
            "DELETE cfg/SHARED?component=shop-shadow",
            Value::Null,
            "shared setting SHARED",
        ),
        (
            put,
            image("volumes", json!(["shop-agent:/app"])),
            "volume shop-agent, which belongs to project shop-agent",
        ),
        (
            put,
            image("uses", json!(["shop-backup"])),
            "component shop-backup, which belongs to project shop-backup",
        ),
        (
            "PUT projects/shop",
            json!({"components": {"bank": {"service": "x", "definition": {}}}}),
            "project bank",
        ),
        (
            "PATCH components/shop",
            json!({"privileged": true}),
            "privileged",
        ),
        (
            "PUT components/bank",
            image("min", json!(0)),
            "project bank",
        ),
        ("GET components/bank", Value::Null, "project bank"),
        ("GET components/bank/paths", Value::Null, "project bank"),
        ("GET logs?components=shop,bank", Value::Null, "API for bank"),
        ("GET logs", Value::Null, "logs API for all components"),
        ("GET logs/shop?release=bank/1", Value::Null, "project bank"),
        ("POST exec/shop-root", Value::Null, "the daemon's user"),
        ("DELETE cfg/SHARED", Value::Null, "use a shared setting"),
        (
            "PUT sources/login",
            host("bank.test", "/login"),
            "hostname bank.test",
        ),
        (
            "PUT sources/bank",
            host("shop.test", "/bank"),
            "project bank",
        ),
        ("PUT sources/all", host("*.test", "/"), "hostname *.test"),
    ] {
        let (_, text) = call(&node, &token, line, &body);
        assert!(
            text.contains("may not") && text.contains(why),
            "{line} {body}: {text}"
        );
    }
    for list in ["GET components", "GET sources", "GET cfg"] {
        let (_, text) = call(&node, &token, list, &Value::Null);
        assert!(
            !text.contains("bank") && !text.contains(r#""secret":true"#),
            "{list}: {text}"
        );
    }
}

#[test]
fn deploy_token_cannot_exec_into_an_earlier_revision() {
    let node = Daemon::start("process");
    let privileged = json!({"kind": "job", "command": ["sleep", "600"]});
    node.put("components", "shop", &privileged);
    let mut run = spawn(&node, &["run", "shop"]);
    node.until("it runs", || node.states() == ["ready"]);
    let old = node.instances()[0]["id"]
        .as_str()
        .expect("an ID")
        .to_owned();
    // A job that has started finishes under its own definition.
    let plain = json!({"kind": "job", "image": "shop:1", "pull": "never"});
    node.put("components", "shop", &plain);

    let mut exec = command(&address(&node), &["exec", &old, "--", "id"]);
    exec.env("MAEL_TOKEN", token(&node, "ci", "deploy", &["shop"]));
    let refused = exec.output().expect("it runs");
    run.kill().expect("a process");
    run.wait().expect("a status");

    assert_has(
        &String::from_utf8_lossy(&refused.stderr),
        &["earlier definition"],
    );
}

#[test]
#[ignore = "requires curl"]
fn ci_deploys_over_tls_with_one_variable_until_its_token_is_revoked() {
    // A node bound to the wildcard address uses TLS even for local clients.
    let start = |name: &str| {
        let node = Daemon::start_changed(dir(name), "process", |command| {
            let mut args: Vec<_> = command
                .get_args()
                .map(|word| word.to_string_lossy().into_owned())
                .collect();
            let at = args
                .iter()
                .position(|word| word == "--api")
                .expect("a flag")
                + 1;
            args[at] = args[at].replace("127.0.0.1", "0.0.0.0");
            *command = Command::new(command.get_program());
            command.args(args).stderr(Stdio::null());
        });
        let socket = format!("unix:{}", node.dir.join("maelstrom.sock").display());
        let port = node.ports.api;
        (node, socket, port)
    };
    let (node, socket, port) = start("tls-api");
    let (_other, _, other_port) = start("tls-api-other");
    let local = |line: &str| {
        let (code, output, errors) = maelctl_at(&socket, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{line}: {errors}");
        output
    };
    let token = local("token create ci --role deploy --only shop --for 90d");
    let run = |line: &str| outcome(&mut remote(token.trim(), line));
    for line in [
        "comp put shop --image shop:1 --pull never",
        "comp set shop --env KEY=hush",
    ] {
        let (code, text) = run(line);
        assert_eq!(code, 0, "{line}: {text}");
    }
    let events = local("events -o wide");
    assert_has(
        &events,
        &["changed env", "(by token ci from 127.0.0.1)", "(by user "],
    );
    assert!(!events.contains("hush"), "{events}");
    assert_has(
        &run(&format!("--node https://127.0.0.1:{other_port} comp ls")).1,
        &["cannot verify that the server belongs to the token's cluster"],
    );
    let url = format!("https://127.0.0.1:{port}/v1/version");
    assert_has(
        &outcome(Command::new("curl").args(["-sk", "--noproxy", "*", &url])).1,
        &["requires an API token"],
    );
    assert!(!holds(&node.dir.join("registry.redb"), token.trim()));

    let mut follower = remote(token.trim(), "events -f")
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    std::io::Read::read_exact(follower.stdout.as_mut().expect("a pipe"), &mut [0])
        .expect("an event");
    local("token rm --yes ci");
    assert_has(&run("comp ls").1, &["revoked"]);
    node.until("the open connection is cut", || {
        follower.try_wait().expect("our child").is_some()
    });

    let short = local("token create short --role view --for 1s");
    node.until("it expires", || {
        outcome(&mut remote(short.trim(), "comp ls"))
            .1
            .contains("expired at")
    });
}

#[test]
fn token_revocation_cascades_to_tokens_it_created() {
    let node = Daemon::start("process");
    let create = |with: &str, name: &str| {
        let (_, view) = call(
            &node,
            with,
            &format!("POST tokens/{name}"),
            &json!({"role": "admin", "valid_ms": 3_600_000}),
        );
        serde_json::from_str::<Value>(&view).expect("JSON")["token"]
            .as_str()
            .expect("a token")
            .to_owned()
    };
    let [ann, bob] = ["ann", "bob"].map(|name| token(&node, name, "admin", &[]));
    let spare = create(&create(&ann, "monitoring"), "spare");
    assert_has(
        &expect(0, &node, "token rm --yes ann"),
        &["token monitoring revoked", "cluster rotate"],
    );
    assert_has(
        &call(&node, &spare, "GET version", &Value::Null).1,
        &["revoked"],
    );
    assert_eq!(call(&node, &bob, "GET version", &Value::Null).0, 200);
}

fn holds(file: &Path, text: &str) -> bool {
    let bytes = std::fs::read(file).expect("a file");
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

#[test]
fn registry_password_is_never_stored_in_plaintext_and_put_is_idempotent() {
    let node = Daemon::start("process");
    let document = json!({"image": "x:1", "pull": "never", "credentials": {"username": "u", "password": "Pa55word-XYZ"}});
    let versions = [(); 2].map(|()| {
        node.put("components", "private", &document);
        node.get_json("/v1/projects/private/releases")["items"]
            .as_array()
            .map(Vec::len)
    });
    assert_eq!(versions, [Some(1); 2]);
    assert!(holds(&node.dir.join("registry.redb"), "private"));
    assert!(!holds(&node.dir.join("registry.redb"), "Pa55word-XYZ"));
}

#[test]
fn mount_exposing_cluster_credentials_needs_explicit_flag() {
    let node = Daemon::start("process");
    for path in [
        "/var/run/docker.sock",
        "/run",
        "/",
        &node.dir.display().to_string(),
    ] {
        let put = format!("comp put agent --image agent:1 --pull never --volume {path}:/there");
        assert_has(&expect(1, &node, &put), &["--host-access"]);
        expect(0, &node, &format!("{put} --host-access"));
        expect(0, &node, "comp rm agent");
    }
}

#[test]
fn node_labels_and_name_set_by_cli_persist_and_affect_placement() {
    let node = Daemon::start_in(
        dir("labels"),
        "process",
        &["--name", "old", "--label", "zone=a,disk=hdd"],
    );
    let document =
        json!({"kind": "worker", "command": ["sleep", "1000"], "constraints": ["zone=b"]});
    node.put("components", "picky", &document);
    assert_has(
        &expect(0, &node, "node set old --label zone=b --unset-label disk"),
        &["node old has zone=b\n"],
    );
    node.until("the label places the instance", || {
        node.states() == ["ready"]
    });
    expect(0, &node, "node set old --name new");
    let node = Daemon::start_in(
        node.stop(),
        "process",
        &["--name", "old", "--label", "zone=a,disk=hdd"],
    );
    assert_eq!(
        node.get_json("/v1/nodes/new")["labels"],
        json!({"zone": "b"})
    );
}

#[test]
fn a_scoped_token_gets_the_verdict_of_its_own_components() {
    let node = Daemon::start("process");
    node.put("components", "bank", r#"{"command": "false", "min": 1}"#);
    let [bank, shop] = ["bank", "shop"].map(|name| token(&node, name, "view", &[name]));
    let overview = |token: &str| call(&node, token, "GET overview", &Value::Null).1;

    node.until("the owner sees the problem", || {
        overview(&bank).contains("crash/bank")
    });

    let other = overview(&shop);
    assert!(
        other.contains("Healthy") && !other.contains("bank"),
        "{other}"
    );
}
