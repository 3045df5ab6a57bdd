//! The files and variables that the cluster keeps, with which a token is enough to run a project.

use std::fs;

use crate::support::daemon::Daemon;
use crate::support::workstation::{Workstation, assert_has, outcome};
use crate::support::{maelctl, sample};

/// A checkout without its env files. It has a byte order mark and Windows line endings.
fn clone() -> Workstation {
    let laptop = Workstation::new();
    let file = format!(
        "\u{feff}name: shop # the shop
include: [jobs/compose.yaml]
services:
  web:
    command: [{}]
    env_file: web.env
    environment: {{DATABASE: '${{DATABASE_URL:?}}', REGION: '${{REGION}}', LEVEL: '${{LEVEL:-info}}'}}
    x-maelstrom: {{http: {{host: shop.test}}, rollout: {{bake_time: 0s}}}}
",
        sample::testapp().display()
    );
    laptop.write("compose.yaml", &file.replace('\n', "\r\n"));
    let jobs = "services:
  sign:
    command: [sh, -c, 'cat notes.txt']
    x-maelstrom: {kind: job, run: false, code: .}
";
    laptop.write("jobs/compose.yaml", jobs);
    laptop.write("jobs/notes.txt", "uploaded");
    laptop
}

/// Deploys the project from its owner's checkout.
fn owner(node: &Daemon) -> Workstation {
    let laptop = clone();
    let env =
        "DB_PASSWORD=hush-first\nDATABASE_URL=postgres://shop:${DB_PASSWORD}@db\nOTHER_TOOL=mine\n";
    laptop.write(".env", env);
    laptop.write("web.env", "API_KEY=hush-leaked\nCOLOR=red\n");

    let mut deploy = laptop.command("deploy");
    let (code, text) = outcome(
        deploy
            .env("MAEL_NODE", maelctl::address(node))
            .env("REGION", "north"),
    );
    assert_eq!(code, 0, "{text}");
    laptop
}

#[track_caller]
fn assert_env(node: &Daemon, lines: &[&str]) {
    assert_has(&node.ask("shop.test", "/env").1, lines);
}

#[test]
fn a_fresh_clone_uses_the_variables_of_the_cluster() {
    let node = &Daemon::start("process");
    let owner = owner(node);
    let reads = || {
        owner
            .expect(0, node, "events")
            .matches("variables were read")
            .count()
    };
    let listed = owner.expect(0, node, "cfg ls -p shop -o name");
    assert_eq!(
        listed,
        "API_KEY\nCOLOR\nDATABASE_URL\nDB_PASSWORD\nREGION\n"
    );
    assert_has(
        &owner.expect(0, node, "cfg show -p shop API_KEY"),
        &["(secret)"],
    );
    assert_has(
        &owner.expect(5, node, "cfg show -p shop API_KYE"),
        &["cfg ls -p shop"],
    );
    assert_eq!(reads(), 0);

    let colleague = clone();
    let output = colleague.expect(0, node, "deploy");
    assert_has(
        &output,
        &["no changes", "using the cluster's values of API_KEY, COLOR"],
    );
    assert!(!output.contains("hush"), "{output}");
    assert_eq!(reads(), 1);

    // An empty directory must not take the place of the file.
    let mounting = clone();
    mounting.edit(
        "compose.yaml",
        "services:",
        "services:\r\n  app: {image: app, volumes: ['./.env:/.env:ro']}",
    );
    assert_has(
        &mounting.expect(1, node, "deploy"),
        &["keeps its values, but not the file"],
    );

    // A local value wins, but a file that is present must be complete.
    colleague.write("web.env", "API_KEY=hush-leaked\nCOLOR=\n");
    assert_has(&colleague.expect(1, node, "deploy"), &["--unset COLOR"]);
    colleague.write("web.env", "COLOR=blue\nEMPTY=\n");
    assert_has(&colleague.expect(1, node, "deploy"), &["--unset API_KEY"]);
    colleague.expect(0, node, "deploy --unset API_KEY");
    let typo = colleague.expect(0, node, "cfg put -p shop LEVLE=debug");
    assert_has(&typo, &["LEVLE, but its files do not use it"]);
    assert_has(&colleague.expect(0, node, "deploy"), &["no changes"]);
    assert_env(
        node,
        &[
            "COLOR=blue",
            "REGION=north",
            "DATABASE=postgres://shop:hush-first@db",
        ],
    );

    // Neither another project nor a preview gets them.
    for deploy in ["deploy -p other", "deploy --preview pr-1"] {
        assert_has(
            &colleague.expect(1, node, deploy),
            &["DATABASE_URL has no value"],
        );
    }
}

#[test]
fn a_replaced_credential_returns_only_by_name_and_not_by_a_rollback() {
    let node = &Daemon::start("process");
    let owner = owner(node);
    let nobody = Workstation::new();

    nobody.expect(0, node, "secret put -p shop DB_PASSWORD=hush-second");
    nobody.expect(0, node, "cfg put -p shop LEVEL=debug");
    assert_env(
        node,
        &["DATABASE=postgres://shop:hush-second@db", "LEVEL=debug"],
    );

    let refusal = owner.expect(6, node, "deploy");
    assert_has(&refusal, &["--reuse DB_PASSWORD"]);
    assert!(!refusal.contains("hush"), "{refusal}");

    owner.expect(0, node, "rollback --to 1 --yes");
    owner.expect(6, node, "deploy");
    nobody.expect(0, node, "deploy -p shop --stored");
    assert_env(
        node,
        &["DATABASE=postgres://shop:hush-second@db", "LEVEL=info"],
    );

    let reused = owner.expect(0, node, "deploy --reuse DB_PASSWORD");
    assert_has(&reused, &["your value of DB_PASSWORD replaces"]);
    assert_env(node, &["DATABASE=postgres://shop:hush-first@db"]);
    nobody.expect(0, node, "cfg rm -p shop COLOR --yes");
    assert!(!node.ask("shop.test", "/env").1.contains("COLOR"));
}

#[test]
fn a_secret_of_any_name_stays_one_and_no_command_undoes_another() {
    let node = &Daemon::start("process");
    let owner = owner(node);
    let nobody = Workstation::new();
    assert_has(
        &nobody.expect(2, node, "secret put -p shop API_KEY="),
        &["is empty"],
    );

    nobody.expect(0, node, "secret put -p shop COLOR=hush-blue");
    assert_has(&owner.expect(6, node, "deploy"), &["--reuse COLOR"]);
    owner.expect(0, node, "rollback --to 1 --yes");
    assert_env(node, &["COLOR=hush-blue"]);

    nobody.expect(
        0,
        node,
        "secret put API_KEY=hush-direct --component shop-web",
    );
    assert_has(
        &nobody.expect(6, node, "deploy -p shop --stored"),
        &["--reuse API_KEY"],
    );
    nobody.expect(0, node, "secret put -p shop API_KEY=hush-direct");

    nobody.expect(0, node, "comp set shop-web --env EXTRA=1 --wait");
    assert_has(
        &nobody.expect(6, node, "cfg put -p shop LEVEL=debug"),
        &["shop-web differs"],
    );
    assert_env(node, &["EXTRA=1", "API_KEY=hush-direct"]);
}

#[test]
fn a_stored_project_deploys_from_anywhere_and_its_files_come_back_as_typed() {
    let node = &Daemon::start("process");
    let owner = owner(node);
    let typed =
        ["compose.yaml", "jobs/compose.yaml"].map(|it| fs::read(owner.path(it)).expect("a file"));
    owner.edit("compose.yaml", "# the shop", "# a shop");
    assert_has(&owner.expect(0, node, "deploy"), &["no changes"]);
    // Nothing is read from the project's directory, or from the shell.
    owner.write("compose.yaml", "broken");
    owner.write("jobs/notes.txt", "changed");

    let nobody = Workstation::new();
    let mut deploy = nobody.command("deploy -p shop --stored");
    let (code, text) = outcome(
        deploy
            .env("MAEL_NODE", maelctl::address(node))
            .env("REGION", "south"),
    );
    assert_eq!(code, 0, "{text}");
    assert_has(&text, &["no changes"]);

    nobody.expect(0, node, "deploy -p shop --stored --host www.test");
    assert_has(&nobody.expect(0, node, "run -p shop sign"), &["uploaded"]);

    nobody.expect(0, node, "project show shop --save-files shop --release 1");
    let written = ["compose.yaml", "jobs/compose.yaml"]
        .map(|it| fs::read(nobody.path("shop").join(it)).expect("a file"));
    let edited = String::from_utf8_lossy(&typed[0]).replace("# the shop", "# a shop");
    assert_eq!(written, [edited.into_bytes(), typed[1].clone()]);
    assert!(!nobody.path("shop/.env").exists());
    assert_has(
        &nobody.expect(1, node, "project show shop --save-files shop"),
        &["not empty"],
    );
}

#[test]
fn only_a_token_that_may_deploy_the_project_gets_its_checkout() {
    let node = &Daemon::start("process");
    let owner = owner(node);
    for (name, flags, expected) in [
        ("ci", "--role deploy --only shop --privileged", true),
        ("viewer", "--role view", false),
        (
            "previews",
            "--role deploy --only shop--* --privileged",
            false,
        ),
    ] {
        let mut create = owner.command(&format!("token create {name} {flags}"));
        let token = create
            .env("MAEL_NODE", maelctl::address(node))
            .output()
            .expect("it runs")
            .stdout;

        for line in ["secret ls -p shop", "deploy -p shop --stored"] {
            let mut command = Workstation::new().command(line);
            command
                .current_dir(owner.path(""))
                .env("MAEL_NODE", maelctl::address(node));
            let (code, text) =
                outcome(command.env("MAEL_TOKEN", String::from_utf8_lossy(&token).trim()));
            assert_eq!(code == 0, expected, "{name}: {line}: {text}");
            assert_eq!(
                text.contains("may not"),
                !expected,
                "{name}: {line}: {text}"
            );
        }
    }
}
