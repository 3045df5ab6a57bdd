//! Tests of the translation of projects that sleep.

use serde_json::json;

use super::*;

const SERVICES: &str = "services:
  web: {image: web, ports: ['8000:8000'], x-maelstrom: {http: {host: shop.example}}}
  mail: {image: mail, ports: ['2525:25']}
  tasks: {image: tasks}
";

fn read_with(file: &str, idle: Option<&str>, preview: bool) -> (Option<Project>, String) {
    translate(file, preview, |files| files.idle = idle.map(str::to_owned))
}

fn translate(
    file: &str,
    preview: bool,
    set_flags: impl FnOnce(&mut ComposeFiles),
) -> (Option<Project>, String) {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("compose.yaml"), file).expect("written");
    let options = Options {
        name: Some("p".to_owned()),
        preview: preview.then(|| "pr".to_owned()),
        working_dir: dir.path().to_owned(),
        ..Options::default()
    };
    let diagnostics = Diagnostics::default();
    let mut files = ComposeFiles::open(&options, &diagnostics).expect("a valid file");
    set_flags(&mut files);
    let project = files.translate(true, &diagnostics);
    let notes = diagnostics.take();
    (
        project,
        notes.iter().map(|note| format!("{note}\n")).collect(),
    )
}

#[test]
fn the_flag_overrides_the_file_which_overrides_the_default() {
    let times = [None, Some("never"), Some("7m"), Some("2h")];
    for (in_file, flag, preview) in times
        .iter()
        .flat_map(|in_file| times.map(|flag| (*in_file, flag)))
        .flat_map(|(in_file, flag)| [false, true].map(|preview| (in_file, flag, preview)))
    {
        let top = in_file.map(|time| format!("x-maelstrom: {{idle: {time}}}\n"));
        let (project, text) = read_with(&(top.unwrap_or_default() + SERVICES), flag, preview);
        let default = preview.then_some("5m");
        let expected = flag.or(in_file).or(default).filter(|time| *time != "never");
        for component in project.expect(&text).spec.components.values() {
            let doc = &component.definition;
            assert_eq!(doc["sleep_after"], json!(expected), "{in_file:?} {flag:?}");
            assert!(doc["publish"].is_null() || (expected.is_none() && !preview));
        }
    }
}

#[test]
fn a_port_that_is_not_published_names_its_tcp_source() {
    let (_, text) = read_with(SERVICES, Some("1m"), false);
    assert!(text.contains("{tcp: {listen: 2525, port: 25}}"), "{text}");
}

#[test]
fn with_consent_public_ports_become_tcp_sources_if_docker_cannot_publish_them() {
    let file = "services:
  git: {image: git, ports: ['2222:22', '127.0.0.1:81:81', '53:53/udp', '82', '80:83', '443:84']}
  mail: {image: mail, ports: ['2525:25', '587:5870']}
  db: {image: postgres, ports: ['7000:7000']}
  pooler: {image: pooler, ports: ['5432:6543']}
";
    let converted = |top: &str, allow: &str, preview: bool| {
        let (project, text) = translate(&format!("{top}\n{file}"), preview, |files| {
            files.consent.rules = vec![allow.parse().expect("a rule")];
        });
        Vec::from_iter(project.expect(&text).spec.optional_sources)
    };

    for top in ["x-maelstrom: {idle: 1m}", "x-maelstrom: {failover: 5m}"] {
        assert_eq!(converted(top, "tcp-ports", false), ["p-git-tcp-2222"]);
        assert!(converted(top, "tcp-ports=2222:23", false).is_empty());
        assert!(converted(top, "database-ports", false).is_empty());
        assert!(converted(top, "all", true).is_empty());
    }
    assert!(converted("", "all", false).is_empty());
}

#[test]
fn what_cannot_sleep_on_one_node_is_refused() {
    for (more, idle, problem) in [
        ("deploy: {mode: global}", "1m", "global"),
        (
            "deploy: {placement: {constraints: [node.labels.a==b]}}",
            "1m",
            "same constraints",
        ),
        ("x-maelstrom: {publish: ['53:53']}", "1m", "publish"),
        ("network_mode: host", "1m", "cannot wake it"),
        ("x-maelstrom: {queue: 0}", "1m", "too small"),
        ("", "15 minutes", "invalid idle time"),
        ("", "0s", "invalid idle time"),
    ] {
        let file = format!("{SERVICES}  other: {{image: other, {more}}}");
        let (project, text) = read_with(&file, Some(idle), false);
        assert!(
            project.is_none() && text.contains(problem),
            "{more}: {text}"
        );
    }
}

#[test]
fn a_mistyped_extension_is_not_ignored_silently() {
    let file = format!("x-maelstorm: {{idle: 1m}}\nx-mail: {{}}\n{SERVICES}");
    let (_, text) = read_with(&file, None, false);
    assert_eq!(
        text.matches("did you mean x-maelstrom").count(),
        1,
        "{text}"
    );
}
