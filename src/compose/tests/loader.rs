//! Tests of multi-file projects, env files and build options.

use serde_json::json;

use super::{doc, good, read};
use crate::{ComposeFiles, Diagnostics, Options, loader, read_env_file};

#[test]
fn included_projects_have_their_own_directory_and_variables() {
    let main = "include: [{path: [db/a.yaml, b.yaml]}]
services: {db: {environment: {MAIN: '${INNER:-unset}'}}}";
    let part = "name: other
include: [deep/c.yaml]
services: {db: {image: x, env_file: $FILE, environment: [INNER, BOTH=$BOTH, URL=x$PASSWORD], secrets: [s, e]}}
secrets: {s: {file: s.txt}, e: {environment: INNER}}";
    let project = good(&[
        ("compose.yaml", main),
        (".env", "BOTH=main"),
        ("b.yaml", "services: {db: {user: $INNER}}"),
        ("db/a.yaml", part),
        ("db/.env", "BOTH=db\nINNER=db\nFILE=db.env\nPASSWORD=hush"),
        ("db/db.env", "FILE=1"),
        ("db/s.txt", "s"),
        ("db/deep/c.yaml", "services: {c: {image: x, user: $INNER}}"),
        ("db/deep/.env", "INNER=deep"),
    ]);
    assert_eq!(
        doc(&project, "db")["env"],
        json!({"MAIN": "unset", "INNER": "db", "BOTH": "main", "FILE": "1"})
    );
    assert_eq!(doc(&project, "db")["user"], "db");
    assert_eq!(doc(&project, "c")["user"], "db");
    assert!(project.spec.components["p-db"].secrets.contains_key("URL"));
}

#[test]
fn extended_paths_are_relative_to_the_file_that_names_them() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("x/y")).unwrap();
    for (name, service) in [
        (
            "compose.yaml",
            "{extends: {file: $DIR/b.yaml, service: a}, env_file: e}",
        ),
        (
            "x/b.yaml",
            "{extends: {file: y/c.yaml, service: a}, env_file: e, build: .}",
        ),
        (
            "x/y/c.yaml",
            "{volumes: ['${D:-../d}:/d:ro', 'v:/v', '/h:/h', {type: bind, source: ../../../o}]}",
        ),
    ] {
        std::fs::write(dir.path().join(name), format!("services: {{a: {service}}}")).unwrap();
    }
    std::fs::write(dir.path().join("listed.env"), "DIR=x").unwrap();
    let options = Options {
        name: Some("p".to_owned()),
        environment: [("COMPOSE_ENV_FILES".to_owned(), "listed.env".to_owned())].into(),
        working_dir: dir.path().to_owned(),
        ..Options::default()
    };
    let diagnostics = &Diagnostics::default();
    let files = ComposeFiles::open(&options, diagnostics).unwrap();
    let (root, _) = loader::load(&files, diagnostics).unwrap();
    let mut service = files
        .variables
        .interpolated(root.get("services.a").unwrap(), diagnostics);
    loader::rebase(&mut service, &files.dir, diagnostics);
    let volumes = json!(["./x/d:/d:ro", "v:/v", "/h:/h", {"type": "bind", "source": "../o"}]);
    assert_eq!(
        service.json(),
        json!({"volumes": volumes, "env_file": ["./x/e", "e"], "build": "./x"})
    );
}

#[test]
fn include_cycles_and_fan_out_are_bounded() {
    let errors = read(&[("compose.yaml", "include: [compose.yaml]")]).1;
    assert!(
        errors.contains("compose.yaml:1: `include` forms a cycle"),
        "{errors}"
    );
    let many = |name: &str| json!({"include": vec![name; 1000]}).to_string();
    let errors = read(&[("compose.yaml", &many("a")), ("a", &many("b")), ("b", "{}")]).1;
    assert!(errors.contains("the project expands"), "{errors}");
}

#[test]
fn values_are_resolved_as_by_docker_compose() {
    let file = "services:
  a:
    image: x
    profiles: ['${PROFILE:-}']
    healthcheck: {test: echo, interval: 24h}
    env_file: [one, two]
    label_file: one
    labels: [L=own]
    environment: {NAME: shop, GONE: 1, T: True, O: 022, Q: '022', F: 1e7, V: 1.2.3, I: inf}";
    let project = good(&[
        ("compose.yaml", file),
        (
            "compose.override.yaml",
            "services: {a: {environment: {GONE: !reset null}}}",
        ),
        (".env", "GONE=back"),
        ("one", "HOST=db\nL=file"),
        ("two", "URL=$HOST/$NAME"),
    ]);
    let env = json!({
        "NAME": "shop", "HOST": "db", "L": "file", "URL": "db/shop",
        "T": "true", "O": "18", "Q": "022", "F": "1e+07", "V": "1.2.3", "I": "inf",
    });
    assert_eq!(doc(&project, "a")["env"], env);
    assert_eq!(
        doc(&project, "a")["labels"],
        json!({"HOST": "db", "L": "own"})
    );
}

#[test]
fn env_file_names_and_escapes_match_docker_compose() {
    let text = "export\tA=\"\\a\\0123\\x\"\nÄ='\\\\'\nC= #fff # color";
    let values = read_env_file(&text.into(), ".env", [].into(), &Diagnostics::default());
    assert_eq!(
        json!(values),
        json!({"A": "\x07S\\x", "Ä": r"\\", "C": "#fff"})
    );
}

#[test]
fn build_options_need_consent_and_cannot_inject_a_secret_source() {
    let translate = |build| {
        let file = json!({"services": {"a": {"build": build}}, "secrets": {"s": {"environment": "FROM_SHELL"}}});
        good(&[("compose.yaml", &file.to_string()), ("Dockerfile", "")])
    };
    for (build, value) in [
        (json!({"ssh": ["default"]}), "ssh:default"),
        (json!({"privileged": true}), "entitlement:security.insecure"),
        (
            json!({"entitlements": ["network.host"]}),
            "entitlement:network.host",
        ),
        (
            json!({"additional_contexts": ["c=https://token@host/x"]}),
            "host/x",
        ),
    ] {
        let project = translate(build);
        assert_eq!(project.permissions.first().unwrap().value, value);
        assert!(project.builds.is_empty());
    }
    let project = translate(json!({"secrets": [{"source": "s", "target": "x\",src=/etc/passwd"}]}));
    assert_eq!(
        project.builds["p-a"].arguments[0],
        r#"--secret="id=x"",src=/etc/passwd","env=MAEL_BUILD_SECRET_0""#
    );
}

#[test]
fn an_env_file_that_names_the_compose_file_applies_in_full() {
    let file = "services: {a: {image: x, profiles: [on], environment: [A, B]}}";
    let project = good(&[
        (
            ".env",
            "COMPOSE_FILE=docker/compose.yaml\nCOMPOSE_PROFILES=on\nA=outer",
        ),
        ("docker/.env", "A=inner\nB=${A}"),
        ("docker/compose.yaml", file),
    ]);
    assert_eq!(
        doc(&project, "a")["env"],
        json!({"A": "outer", "B": "outer"})
    );
}

#[test]
fn variables_without_a_value_are_unset_with_one_note() {
    let file = "services: {a: {image: x, environment: [DEBUG, FROM_SHELL, VIRTUAL_HOST]}}";
    let (project, text) = read(&[("compose.yaml", file)]);

    let unset = &doc(project.as_ref().expect(&text), "a")["unset_env"];
    assert_eq!(unset, &json!(["DEBUG", "VIRTUAL_HOST"]));
    assert_eq!(
        text,
        "note: variables without a value, which are left unset: DEBUG, VIRTUAL_HOST\n"
    );
}
