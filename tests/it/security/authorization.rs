//! What a deploy token can do in its project, and what keeps it there.

use std::process::Command;

use serde_json::json;

use crate::support::cluster::count;
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::machines::DockerHosts;
use crate::support::maelctl::{self, expect};
use crate::support::tokens::call;
use crate::support::workstation::{Workstation, assert_has, laptop, outcome};

/// The exit code of an authorization failure.
const DENIED: i32 = 4;

/// Creates a `deploy` token and returns the `maelctl` flag that uses it.
fn token(node: &Daemon, arguments: &str) -> String {
    let output = expect(0, node, &format!("token create {arguments} --role deploy"));
    let token = output
        .split_whitespace()
        .find(|word| word.starts_with("maelapi1-"));
    format!("--token {}", token.expect("a token"))
}

#[test]
fn admin_adds_no_privileges_while_an_ordinary_token_covers_the_project() {
    let node = Daemon::start("process");
    let ci = token(&node, "ci --only shop,panel");
    let root = token(&node, "root --only shop --privileged");
    let denied = |line: &str, reason: &str| assert_has(&expect(DENIED, &node, line), &[reason]);
    let plain = "comp put shop --image app:1 --pull never";
    let mount = format!("{plain} --volume /srv:/srv");
    let panel = "comp put panel --image app:1 --pull never --privileged";
    for line in [plain, "cfg put BASH_ENV=x --component panel"] {
        expect(0, &node, &format!("{ci} {line}"));
    }

    denied(&format!("{ci} {mount}"), "with a host path mount");
    for line in [
        mount.as_str(),
        &format!("{mount} --dry-run"),
        &format!("{root} {mount}"),
        "comp set shop --privileged",
    ] {
        denied(line, "token ci can change project shop");
    }
    denied(panel, "token ci can change project panel");

    expect(0, &node, "token rm --yes ci");
    expect(0, &node, panel);
    expect(0, &node, &format!("{root} {mount}"));
    let late = token(&node, "late --only shop");
    for line in [plain, "cfg put BASH_ENV=x --component shop"] {
        denied(
            &format!("{late} {line}"),
            "change project shop, because shop has a host path mount",
        );
    }
}

#[test]
fn token_neither_changes_nor_uses_a_shared_setting() {
    let node = Daemon::start("process");
    let ci = token(&node, "ci");
    expect(0, &node, "cfg put USERS=ann:secret --secret");
    expect(0, &node, "comp put shop --image shop:1 --pull never");
    for (line, reason) in [
        ("cfg put USERS=ci:chosen", "may not change a shared setting"),
        (
            "es put shop -c shop --http-host shop.test --basic-auth USERS",
            "may not use the shared setting USERS",
        ),
    ] {
        assert_has(&expect(DENIED, &node, &format!("{ci} {line}")), &[reason]);
    }
}

#[test]
fn token_keeps_its_route_on_a_shared_host_but_adds_none() {
    let node = Daemon::start("process");
    let shop = token(&node, "shop --only shop");
    for line in [
        "comp put shop --image shop:1 --pull never",
        "comp put bank --command true",
        "es put shop -c shop --http-host a.test",
        "es put bank -c bank --http-host a.test --http-path /bank",
    ] {
        expect(0, &node, line);
    }
    for route in ["/{x}/a/login", "/bank/{x}", "/cart"] {
        let put = format!("{shop} es put shop-new -c shop --http-host a.test --http-path {route}");
        assert_has(
            &expect(DENIED, &node, &put),
            &["hostname a.test, which belongs to project bank"],
        );
    }
    // The route of bank would inherit the policy of `/`.
    let root = format!("{shop} es put shop -c shop --http-host a.test");
    expect(DENIED, &node, &format!("{root} --forward-auth shop/spy"));
    expect(0, &node, &format!("{root} --compress"));
}

#[test]
fn token_cannot_take_the_hosts_or_ports_of_another_project() {
    let node = Daemon::start("process");
    let [shop, bank] = ["shop", "bank"].map(|name| token(&node, &format!("{name} --only {name}")));
    for line in [
        format!("{shop} comp put shop --image shop:1 --pull never"),
        format!("{bank} comp put bank --image bank:1 --pull never --publish 6379:80"),
        format!("{bank} es put bank -c bank --http-host bank.test"),
        format!("{shop} es put shop -c shop --http-host shop.test"),
    ] {
        expect(0, &node, &line);
    }
    let denied = |line: &str, reason| {
        assert_has(&expect(DENIED, &node, &format!("{shop} {line}")), &[reason])
    };
    denied(
        "es put login -c shop --http-host bank.test",
        "hostname bank.test",
    );
    denied("es put raw -c shop --tcp 6379", "port 6379");
    denied(
        "comp put shop --image shop:1 --pull never --publish 6379:80",
        "port 6379",
    );
    denied(
        "comp put shop --image shop:1 --pull never --publish 53:53/udp",
        "port 53",
    );
    let ingress = node.http.port();
    denied(
        &format!("comp set shop --publish {ingress}:80"),
        "which is reserved",
    );
    denied(
        &format!("es put raw -c shop --tcp {ingress}"),
        "which is reserved",
    );
    expect(0, &node, "es put fallback -c bank --http-path /");
    denied(
        "es put login -c shop --http-host other.test",
        "hostname other.test",
    );
    let mesh = json!({"component": "shop", "tcp": {"listen": 61_000}});
    assert_has(
        &node.api("PUT", "/v1/sources/mesh", &mesh.to_string()).1,
        &["reserved"],
    );
}

#[test]
fn only_a_privileged_token_releases_a_project_with_a_privileged_member() {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    let write = |version: &str| {
        let job = |version: &str, privileged: bool| {
            json!({
                "image": "shop:1", "privileged": privileged, "environment": {"V": version},
                "x-maelstrom": {"kind": "job", "pull": "never", "cron": {"schedule": "0 2 1 1 *"}},
            })
        };
        let services = json!({"report": job(version, false), "backup": job("1", true)});
        laptop.write(
            "compose.yaml",
            &json!({"name": "shop", "services": services}).to_string(),
        );
    };
    let root = token(&node, "root --only shop --privileged");
    write("1");
    assert_has(
        &laptop.expect(1, &node, &format!("{root} deploy")),
        &["`--allow privileged`"],
    );
    laptop.expect(0, &node, &format!("{root} deploy --allow privileged"));

    let ci = token(&node, "ci --only shop");
    write("2");
    for line in ["deploy", "rollback shop --yes", "project rm shop --yes"] {
        assert_has(
            &laptop.expect(DENIED, &node, &format!("{ci} {line}")),
            &["may not change project shop, because shop-backup has privileged"],
        );
    }
    laptop.expect(0, &node, &format!("{root} deploy"));
}

#[test]
#[ignore = "requires Docker"]
fn privileged_token_deploys_and_runs_a_bind_mount() {
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let host = Workstation::new();
    host.write("data/marker", "");
    let root = token(&node, "root --only shop --privileged");
    let job = json!({
        "kind": "job", "image": image.name, "pull": "never",
        "entrypoint": ["/bin/sh", "-c", "echo /host/*"],
        "volumes": [format!("{}:/host:ro", host.path("data").display())],
    });
    let secret = root.trim_start_matches("--token ");
    let (status, body) = call(&node, secret, "PUT components/shop", &job);
    assert!(status < 300, "{body}");
    assert_has(
        &expect(0, &node, &format!("{root} run shop")),
        &["/host/marker"],
    );
}

const PRODUCTION: &str = "name: shop
x-common: &common
  restart: unless-stopped
  stop_grace_period: 1s
  secrets: [db_password]
  logging: {driver: json-file, options: {max-size: 10m, max-file: '3'}}
services:
  web:
    <<: *common
    image: sample-ci
    build: .
    depends_on: [db]
    ports: ['80:8080']
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE]
    environment: {DB_HOST: db, DB_PASSWORD_FILE: /run/secrets/db_password}
    volumes: ['/etc/localtime:/etc/localtime:ro', './static:/static:ro']
  db:
    <<: *common
    image: sample-db:1
    expose: [5432]
    environment: {DB_PASSWORD_FILE: /run/secrets/db_password}
    volumes: ['data:/data']
secrets:
  db_password: {file: ./password.txt}
volumes:
  data:
";

/// A reader that no volume pins, so that a later release could move it to any node.
const READER: &str = "services:
  reader:
    image: sample-web:1
    volumes: ['host:/host:ro']
    x-maelstrom: {constraints: ['node!=n1']}
volumes:
  host:
";

#[test]
#[ignore = "requires root and dockerd"]
fn project_token_deploys_and_rolls_back_a_production_file_while_a_node_is_down() {
    let machines = DockerHosts::start("ci", 3);
    let mut cluster = machines.cluster();
    let laptop = laptop();
    let ci = token(&cluster.nodes[0], "ci --only shop");
    // Without the consent that other tests give.
    let run = |code: i32, node: &Daemon, line: &str| {
        let mut command = laptop.command(&format!("{ci} {line}"));
        command.env_remove("MAEL_ALLOW");
        let (found, text) = outcome(command.env("MAEL_NODE", maelctl::address(node)));
        assert_eq!(found, code, "{line}: {text}");
        text
    };
    let foreign = json!({"Name": "shop_host"});
    machines.engines[1].call("POST", "/volumes/create", Some(&foreign));
    laptop.write("reader.yaml", READER);
    assert_has(
        &run(
            DENIED,
            &cluster.nodes[0],
            "deploy --dry-run -f reader.yaml -p shop",
        ),
        &["volume shop_host on node n1, which has driver options or was not created by Maelstrom"],
    );

    cluster.kill_9(2);
    let node = &cluster.nodes[0];
    cluster.until("a node is down", || count(node, "down") == 1);
    laptop.write("shop/compose.yaml", PRODUCTION);
    laptop.write("shop/Dockerfile", "FROM sample-web:1\nENV APP_NAME=first\n");
    laptop.write("shop/password.txt", "hush");
    laptop.write("shop/static/style.css", "uploaded");
    let apply = "deploy -f shop/compose.yaml --host shop.test";
    // The count of visits is in the database, which every release must keep.
    let mut visits = 0;
    let mut assert_serves = |version: &str| {
        let page = node.ask("shop.test", "/").1;
        assert_has(&page, &[&format!("hello from {version}")]);
        let mut words = page.split_whitespace().skip_while(|word| *word != "visits");
        let count: u32 = words.nth(1).expect(&page).parse().expect("a count");
        assert!(count > std::mem::replace(&mut visits, count), "{page}");
    };

    run(0, node, apply);
    assert_serves("first");
    assert_has(
        &run(0, node, "exec shop-web -- cat /static/style.css"),
        &["uploaded"],
    );
    laptop.edit("shop/Dockerfile", "first", "second");
    run(0, node, apply);
    assert_serves("second");
    run(0, node, "rollback shop --yes");
    assert_serves("first");
    outcome(Command::new("docker").args(["rmi", "sample-ci"]));
}
