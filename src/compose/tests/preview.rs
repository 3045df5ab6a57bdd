//! Tests of the translation of previews.

use super::*;

const FILE: &str = "include: [sub/compose.yaml]
volumes: {data: {name: LIVE}}
networks: {default: {name: LIVE}}
secrets: {db-password: {file: password.txt}, shared: {external: true}}
services:
  web:
    image: registry.example/live
    build: .
    env_file: settings
    environment: [A=$A, FROM_SHELL]
    secrets: [db-password, shared]
    volumes: ['data:/data', './uploads:/uploads', './sub:/sub:ro', './password.txt:/p:ro']
    x-maelstrom:
      http: {host: shop.example, port: 80}
      sources: {www: {http: {host: www.shop.example, redirect: shop.example}}}
  admin:
    image: registry.example/live:latest
    expose: [80]
    x-maelstrom: {http: {host: backoffice.example}}
";

#[test]
fn preview_inherits_no_local_secret_or_name() {
    let mut files = vec![
        ("compose.yaml", FILE),
        ("Dockerfile", "FROM scratch"),
        (
            "sub/compose.yaml",
            "services: {sub: {image: sub, environment: [A]}}",
        ),
        (".gitignore", "*.db"),
        ("preview.env", "DB_PASSWORD=own\nSHARED=own"),
    ];
    files.extend(
        [
            ".env",
            "sub/.env",
            "settings",
            "password.txt",
            "uploads/app.db",
        ]
        .map(|name| (name, "A=LIVE")),
    );
    let options = Options {
        preview: Some("pr".to_owned()),
        env_files: vec!["preview.env".into()],
        ..Options::default()
    };
    let dir = tempfile::tempdir().expect("a directory");
    let (project, text) = read_in(dir.path(), &files, options.clone());
    assert!(
        project.is_none() && text.contains("could copy password.txt"),
        "{text}"
    );

    files.push((".dockerignore", "**/.env\n./settings\n*.txt"));
    let (project, text) = read_in(dir.path(), &files, options);
    let project = project.expect(&text);
    let mut sent = serde_json::to_vec(&project.spec).unwrap();
    for blob in &project.blobs {
        std::io::copy(&mut blob.open().unwrap(), &mut sent).unwrap();
    }
    let sent = String::from_utf8_lossy(&sent);
    for leak in ["LIVE", "\"FROM_SHELL\":", "registry.example"] {
        assert!(!sent.contains(leak), "{leak} is in {sent}");
    }
    assert!(
        project.folders["p--pr_uploads"]
            .list()
            .unwrap()
            .files()
            .is_empty()
    );
    for secret in ["secrets.db-password", "shared", "DB_PASSWORD"] {
        assert_eq!(
            project.spec.components["p--pr-web"].secrets[secret].as_deref(),
            Some("b3du")
        );
    }
    let sources = &project.spec.sources;
    let hosts: BTreeSet<_> = sources
        .values()
        .filter_map(|source| source["http"]["host"].as_str())
        .collect();
    assert_eq!(
        hosts,
        BTreeSet::from([
            "pr.shop.example",
            "www.pr.shop.example",
            "backoffice.example.pr.shop.example"
        ])
    );
    assert_eq!(
        sources["p--pr-web-www"]["http"]["redirect"],
        "pr.shop.example"
    );
}

#[test]
fn preview_is_a_subdomain_of_the_default_host_and_does_not_upload_its_env_file() {
    let file =
        "services: {web: {image: web, x-maelstrom: {http: {port: 80}}, volumes: ['./app:/app']}}";
    let options = Options {
        preview: Some("pr".to_owned()),
        env_files: vec!["app/vars".into()],
        ..Options::default()
    };
    let dir = tempfile::tempdir().expect("a directory");
    let (project, text) = read_in(
        dir.path(),
        &[("compose.yaml", file), ("app/vars", "A=1")],
        options,
    );
    let project = project.expect(&text);
    assert_eq!(
        project.spec.sources["p--pr-web"]["http"]["host"],
        "pr.p.localhost"
    );
    assert!(
        project.folders["p--pr_app"]
            .list()
            .unwrap()
            .files()
            .is_empty()
    );
}

#[test]
fn a_secret_in_a_build_context_fails_the_build_unless_it_is_ignored() {
    for (name, content, ignored, is_reported) in [
        ("prod.env", "", "", true),
        ("example.com.env", "", "", true),
        (".env.production", "", ".env", true),
        (".env.production", "", "# secrets\n\n.env*", false),
        (".env.production", "", ".env.{production,staging}", true),
        ("app/.env", "", ".env", true),
        ("app/.env", "", "app/", false),
        ("app/.env", "", "**/.env\n!app", true),
        ("app/.env", "", "*\n!app\n**/.env", false),
        ("app/web/.env", "", "*\n!app/web", true),
        (".env.example", "", "", false),
        ("example.env", "", "", false),
        ("node_modules/psl/.env", "", "", false),
        (
            ".npmrc",
            "save-exact=true\n@a:registry=https://r.test",
            "",
            false,
        ),
        (".npmrc", "//r.test/:_authToken=${TOKEN}", "", false),
        (".npmrc", "//r.test/:_authToken=abc", "", true),
        (".npmrc", "registry=https://a:b@r.test", "", true),
    ] {
        // Which of the two files applies depends on the builder.
        for (preview, ignore_file, other) in [
            (None, ".dockerignore", "unused"),
            (Some("pr"), ".dockerignore", "unused"),
            (Some("pr"), ".dockerignore", "Dockerfile.dockerignore"),
            (Some("pr"), "Dockerfile.dockerignore", ".dockerignore"),
        ] {
            let files = [
                ("compose.yaml", "services: {web: {build: .}}"),
                ("Dockerfile", "FROM scratch\nCOPY . ."),
                (ignore_file, ignored),
                (other, "*"),
                (
                    name,
                    if content.is_empty() {
                        "TOKEN=a"
                    } else {
                        content
                    },
                ),
            ];
            let options = Options {
                preview: preview.map(str::to_owned),
                ..Options::default()
            };
            let dir = tempfile::tempdir().expect("a directory");
            let (project, text) = read_in(dir.path(), &files, options);
            assert_eq!(
                text.contains(&format!("could copy {name}")),
                is_reported,
                "{files:?}: {text}"
            );
            assert_eq!(project.is_none(), is_reported);
        }
    }
}

#[test]
fn the_host_is_not_given_to_a_console_beside_a_routed_site() {
    let file = "x-maelstrom: {host: other.example}
services:
  web: {image: web, expose: [80], x-maelstrom: {http: {host: shop.example}}}
  console: {image: console, ports: ['8080:8080']}";
    for (preview, host) in [(None, "shop.example"), (Some("pr"), "pr.other.example")] {
        let options = Options {
            preview: preview.map(str::to_owned),
            ..Options::default()
        };
        let dir = tempfile::tempdir().expect("a directory");
        let (project, text) = read_in(dir.path(), &[("compose.yaml", file)], options);
        let sources = project.expect(&text).spec.sources;
        let hosts: Vec<_> = sources.values().map(|it| &it["http"]["host"]).collect();
        assert_eq!(hosts, [host]);
        assert_eq!(text.contains("is not served"), preview.is_none(), "{text}");
    }
}
