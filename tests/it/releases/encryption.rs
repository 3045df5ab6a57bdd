//! Values from env files, which are encrypted inside their definitions, with the process runtime.

use std::process::Command;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::workstation::{Workstation, assert_has};
use crate::support::{line_count, sample};

/// A project in which `hook` is the value of two variables and of a header.
fn write_project(laptop: &Workstation, hook: &str, version: u32) {
    let (app, dir) = (sample::testapp(), laptop.path(""));
    let (app, dir) = (app.display(), dir.display());
    let file = format!(
        "name: shop
services:
  web:
    command: [{app}]
    env_file: [{{path: web.env, required: false}}]
    environment: {{HOOK: '{hook}', VERSION: '{version}'}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    x-maelstrom:
      http: {{host: shop.example}}
      cron: {{schedule: '@yearly', path: '/record?path={dir}/requests', headers: {{x-run: '{hook}'}}}}
  migrate:
    command: [sh, -c, 'echo $$HOOK >> {dir}/runs']
    environment: {{HOOK: '{hook}'}}
"
    );
    laptop.write("compose.yaml", &file);
}

fn environment(node: &Daemon) -> String {
    node.ask("shop.example", "/env").1
}

fn instance_ids(node: &Daemon) -> Vec<Value> {
    let all = node.instances().into_iter();
    let of_web = all.filter(|it| it["component"] == "shop-web");
    of_web.map(|it| it["id"].clone()).collect()
}

#[track_caller]
fn assert_hidden(laptop: &Workstation, node: &Daemon) {
    let commands = [
        "comp show shop-web",
        "comp ls -o json",
        "es show shop-web-cron",
        "es ls -o json",
        "project show shop -o json",
        "events",
    ];
    let mut shown = commands.map(|line| laptop.expect(0, node, line)).concat();
    for path in ["projects/shop/spec", "projects/shop/releases", "overview"] {
        shown += &node.get_json(&format!("/v1/{path}")).to_string();
    }

    assert!(
        !shown.contains("hush") && !shown.contains("\\u0000"),
        "{shown}"
    );
    assert_has(&shown, &["(encrypted)"]);
}

#[track_caller]
fn assert_header_is_sent(laptop: &Workstation, node: &Daemon, value: &str) {
    laptop.write("requests", "");
    laptop.expect(0, node, "es run shop-web-cron");
    node.until("the schedule has sent its header", || {
        let requests = std::fs::read_to_string(laptop.path("requests")).expect("a file");
        requests.contains(&format!("x-run: {value}"))
    });
}

#[test]
fn values_from_env_files_are_neither_stored_nor_shown_and_a_rollback_reverts_them() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    write_project(&laptop, "${HOOK}", 1);
    let key = "hush".repeat(20_000);
    let write_env = |n: u32| {
        laptop.write(".env", &format!("HOOK=hush-hook-{n}"));
        let text =
            format!("LEVEL=\"hush-level-{n}\\n\"\nAPI_TOKEN=hush-token-{n}\nPRIVATE_KEY={key}");
        laptop.write("web.env", &text);
    };

    write_env(1);
    let mut output = laptop.expect(0, node, "deploy");
    let first = ["HOOK=hush-hook-1\n", "LEVEL=hush-level-1\n\n", &key];
    assert_has(&environment(node), &first);
    assert_header_is_sent(&laptop, node, "hush-hook-1");
    assert_has(&laptop.expect(0, node, "deploy --dry-run"), &["no changes"]);

    write_env(2);
    output += &laptop.expect(0, node, "deploy");
    assert_has(&output, &["environment.LEVEL", "cron.headers"]);
    assert_has(&environment(node), &["LEVEL=hush-level-2"]);

    output += &laptop.expect(0, node, "rollback shop --yes");
    assert_has(&environment(node), &first);
    assert_has(&environment(node), &["API_TOKEN=hush-token-2"]);
    assert_header_is_sent(&laptop, node, "hush-hook-1");

    assert!(!output.contains("hush"), "{output}");
    assert_hidden(&laptop, node);
    let mut searched = 0;
    for entry in node.dir.read_dir().expect("a directory").flatten() {
        // An unoptimized search of the large files would take a minute.
        let has = |text: &str| {
            let mut grep = Command::new("grep");
            grep.args(["-qsF", "--devices=skip", text])
                .arg(entry.path());
            grep.status().expect("grep runs").success()
        };
        assert!(!has("hush-") && !has("hushhush"), "{entry:?}");
        searched += usize::from(has("PRIVATE_KEY"));
    }
    assert!(searched > 0, "no file has the cluster state");
}

#[test]
fn a_shown_definition_keeps_its_encrypted_values_and_gives_them_to_no_other() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    write_project(&laptop, "${HOOK}", 1);
    laptop.write(".env", "HOOK=hush-hook");
    laptop.expect(0, node, "deploy");

    for (kind, name) in [("components", "shop-web"), ("sources", "shop-web-cron")] {
        let shown = &node.get_json(&format!("/v1/{kind}/{name}"))["definition"];
        node.put(kind, name, shown);
        let (status, text) = node.api("PUT", &format!("/v1/{kind}/twin"), &shown.to_string());
        assert!(status >= 400 && text.contains("give the value"), "{text}");
    }
    assert_header_is_sent(&laptop, node, "hush-hook");

    laptop.expect(0, node, "comp set shop-web --env VERSION=2 --wait");
    node.until("the new version has the value", || {
        let text = environment(node);
        text.contains("VERSION=2") && text.contains("HOOK=hush-hook")
    });
    assert_hidden(&laptop, node);
}

#[test]
fn encrypting_stored_values_is_no_change_restarts_nothing_and_covers_the_history() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    // Values that the file spells out are stored as earlier versions stored all of them.
    for (hook, version) in [("hush-old", 1), ("hush-hook", 2), ("hush-hook", 3)] {
        write_project(&laptop, hook, version);
        laptop.expect(0, node, "deploy");
    }
    node.until("one instance is left", || instance_ids(node).len() == 1);
    let state = || {
        let number = node.get_json("/v1/projects/shop")["number"].clone();
        (instance_ids(node), line_count(&laptop.path("runs")), number)
    };
    let before = state();

    write_project(&laptop, "${HOOK}", 3);
    laptop.write(".env", "HOOK=hush-hook");
    let plan = laptop.expect(0, node, "deploy --dry-run");
    assert_has(&plan, &["no changes", "get encrypted"]);
    assert_has(
        &laptop.expect(0, node, "comp show shop-web"),
        &["hush-hook"],
    );

    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
    assert_hidden(&laptop, node);
    assert!(!laptop.expect(0, node, "deploy").contains("get encrypted"));
    assert_header_is_sent(&laptop, node, "hush-hook");
    assert_eq!(state(), before);

    let plan = laptop.expect(0, node, "rollback shop --to 2 --yes");
    assert!(!plan.contains("HOOK"), "{plan}");
    laptop.expect(0, node, "rollback shop --to 1 --yes");
    assert_has(&environment(node), &["HOOK=hush-old"]);
    assert_hidden(&laptop, node);
}

#[test]
fn stored_values_are_encrypted_only_while_every_node_is_up() {
    let mut cluster = Cluster::start("encrypt-later", 2);
    let laptop = Workstation::new();
    write_project(&laptop, "hush-hook", 1);
    laptop.expect(0, &cluster.nodes[0], "deploy");
    write_project(&laptop, "${HOOK}", 1);
    laptop.write(".env", "HOOK=hush-hook");

    // The node might return with a version that cannot read them.
    assert_eq!(cluster.nodes[1].terminate(), Some(0));
    let node = &cluster.nodes[0];
    node.until("the other node has left", || {
        laptop.expect(0, node, "node ls").contains("left")
    });
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
    assert_has(
        &laptop.expect(0, node, "comp show shop-web"),
        &["hush-hook"],
    );

    laptop.expect(0, node, "node rm n1 --yes");
    laptop.expect(0, node, "deploy");
    assert_hidden(&laptop, node);
}

#[test]
fn a_release_encrypts_the_stored_values_of_the_services_that_it_leaves_alone() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    write_project(&laptop, "hush-hook", 1);
    laptop.expect(0, node, "deploy");
    let before = instance_ids(node);

    write_project(&laptop, "${HOOK}", 1);
    laptop.write(".env", "HOOK=hush-hook");
    laptop.edit(
        "compose.yaml",
        "services:",
        "services:\n  other: {command: [sleep, '600']}",
    );
    laptop.expect(0, node, "deploy");
    assert_hidden(&laptop, node);
    assert_eq!(instance_ids(node), before);
}

#[test]
fn a_build_that_could_copy_an_env_file_is_refused_until_it_is_allowed() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    laptop.write("compose.yaml", "name: shop\nservices: {web: {build: .}}");
    laptop.write("Dockerfile", "FROM scratch\nCOPY . /app");
    laptop.write(".env", "HOOK=https://hooks.test/hush");

    let refusal = laptop.expect(1, node, "deploy --yes --allow build");
    let remedies = [
        "add the line `.env` to .dockerignore",
        "--allow plain-secrets",
    ];
    assert_has(&refusal, &remedies);
    laptop.expect(5, node, "project show shop");

    let plan = laptop.expect(3, node, "deploy --dry-run --allow plain-secrets");
    assert_has(&plan, &["shop-web requires plain-secrets=.env"]);
}
