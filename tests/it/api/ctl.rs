//! `maelctl` against a real daemon, as a user runs it: its output on stdout and stderr, and its
//! exit codes, which scripts rely on.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use crate::support::daemon::Daemon;
use crate::support::maelctl::{expect, maelctl, maelctl_at, maelctl_with_input};
use crate::support::workstation::{Workstation, assert_has};

fn put_hello(daemon: &Daemon) {
    let command = format!("{} hello", env!("CARGO_BIN_EXE_maelstromd"));
    let (code, _, error) = maelctl(
        daemon,
        &[
            "comp",
            "put",
            "hello",
            "--command",
            &command,
            "--idle",
            "5m",
        ],
    );
    assert_eq!(code, 0, "{error}");
    expect(
        0,
        daemon,
        "es put web --component hello --http-host h.localhost",
    );
}

/// Starts a node of a newer version, which answers like `daemon` but calls a ready instance `paused`.
fn newer_node(daemon: &Daemon) -> String {
    let responses = ["/v1/instances", "/v1/projects"].map(|path| {
        let body = daemon.get_json(path).to_string();
        (path, body.replace(r#""ready""#, r#""paused""#))
    });
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}", listener.local_addr().expect("an address"));

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let response = responses.iter().find(|(path, _)| head.contains(path));
            let (_, body) = response.expect(&head);
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}"
            )
            .expect("a client");
        }
    });
    address
}

#[test]
fn an_unknown_instance_state_is_shown_as_it_is() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    assert_eq!(daemon.get("h.localhost"), 200);
    let node = newer_node(&daemon);

    let (code, table, errors) = maelctl_at(&node, &["ps"]);
    assert!(code == 0 && table.contains(" paused "), "{table}{errors}");

    let (_, json, errors) = maelctl_at(&node, &["ps", "-o", "json"]);
    let list: serde_json::Value = serde_json::from_str(&json).expect(&errors);
    assert_eq!(list["items"][0]["state"], "paused");
}

#[test]
fn a_component_can_be_managed_from_put_to_rm() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    assert_eq!(daemon.get("h.localhost"), 200);
    let (code, table, _) = maelctl(&daemon, &["ps"]);
    assert!(
        code == 0 && table.starts_with("INSTANCE") && table.contains("ready"),
        "{table}"
    );
    let (_, names, _) = maelctl(&daemon, &["comp", "ls", "-o", "name"]);
    assert_eq!(names.trim(), "hello");
    let (_, json, _) = maelctl(&daemon, &["es", "ls", "-o", "json"]);
    let sources: serde_json::Value = serde_json::from_str(&json).expect("stable JSON");
    assert_eq!(
        (&sources["api_version"], &sources["items"][0]["name"]),
        (&"v1".into(), &"web".into()),
        "{json}"
    );
    let (code, response, timing) = maelctl(&daemon, &["invoke", "hello", "--show-timing"]);
    assert!(
        code == 0 && response.starts_with("Hello from hello-"),
        "{response}"
    );
    assert!(
        timing.contains("handler") && timing.contains("total"),
        "chatter goes to stderr: {timing}"
    );
    daemon.until("its log has both sides of the start", || {
        let (_, log, _) = maelctl(&daemon, &["logs", "hello"]);
        log.contains("starting") && log.contains("hello: listening")
    });
    let (code, nodes, _) = maelctl(&daemon, &["node", "ls"]);
    assert!(code == 0 && nodes.contains("alive"), "{nodes}");
    assert_eq!(maelctl(&daemon, &["es", "pause", "web"]).0, 0);
    assert_eq!(daemon.get("h.localhost"), 404);
    assert_eq!(maelctl(&daemon, &["es", "resume", "web"]).0, 0);
    assert_eq!(daemon.get("h.localhost"), 200);
    assert_eq!(maelctl(&daemon, &["comp", "rm", "hello"]).0, 0);
    let (_, _, hint) = maelctl(&daemon, &["es", "ls"]);
    assert!(!hint.is_empty(), "an empty list says so");
    daemon.until("its logs are kept after it is gone", || {
        maelctl(&daemon, &["logs", "hello"]).1.contains("listening")
    });
}

#[test]
fn lists_show_which_components_and_sources_fail() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    assert_eq!(
        maelctl(&daemon, &["comp", "put", "broken", "--command", "false"]).0,
        0
    );
    for (name, component) in [("well", "hello"), ("ill", "broken")] {
        let args = [
            "es",
            "put",
            name,
            "--component",
            component,
            "--cron",
            "@yearly",
            "--path",
            "/",
        ];
        assert_eq!(maelctl(&daemon, &args).0, 0);
        assert_eq!(maelctl(&daemon, &["es", "run", name]).0, 0);
    }
    let has = |args: &[&str], name: &str, parts: &[&str]| {
        let (_, table, _) = maelctl(&daemon, args);
        table
            .lines()
            .any(|line| line.starts_with(name) && parts.iter().all(|part| line.contains(part)))
    };
    daemon.until("schedules and their last runs are listed", || {
        has(
            &["es", "ls"],
            "well",
            &["@yearly", "hello", "enabled", "ok", "in "],
        ) && has(&["es", "ls"], "ill", &["broken", "failing", "failed"])
    });
    assert!(
        has(
            &["comp", "ls", "-o", "wide"],
            "broken",
            &["failing", "exited"]
        ),
        "{:?}",
        maelctl(&daemon, &["comp", "ls"])
    );
}

#[test]
fn exit_codes_reflect_the_outcome() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    let (_, shown, _) = maelctl(&daemon, &["comp", "show", "hello", "-o", "json"]);
    let shown: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
    let version = shown["version"].as_str().expect("a version").to_owned();
    let put = ["comp", "put", "hello", "--command", "true", "--if-version"];
    assert_eq!(maelctl(&daemon, &[&put[..], &[&version]].concat()).0, 0);
    for (code, args, part) in [
        (6, [&put[..], &[&version]].concat(), "version"),
        (5, vec!["comp", "show", "helo"], "did you mean hello?"),
        (2, vec!["comp", "put"], "--help"),
        (
            1,
            vec!["comp", "put", "x", "--command", "true", "--memory", "much"],
            "memory",
        ),
        (
            5,
            vec![
                "es",
                "put",
                "x",
                "--component",
                "helo",
                "--http-host",
                "x.localhost",
            ],
            "hello",
        ),
    ] {
        let (found, _, error) = maelctl(&daemon, &args);
        assert_eq!(found, code, "{args:?}: {error}");
        assert!(error.contains(part), "{args:?}: {part:?} is not in {error}");
    }
    let (code, _, error) = maelctl_at("http://127.0.0.1:1", &["ps"]);
    assert!(code == 8 && error.contains("127.0.0.1:1"), "{code} {error}");
    let socket = format!("unix:{}", daemon.dir.join("maelstrom.sock").display());
    assert_eq!(maelctl_at(&socket, &["ps"]).0, 0);
}

#[test]
fn set_changes_one_value_and_put_lists_the_values_that_it_removes() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    let shown = |daemon: &Daemon| {
        let (_, json, _) = maelctl(daemon, &["comp", "show", "hello", "-o", "json"]);
        serde_json::from_str::<serde_json::Value>(&json).expect("JSON")["definition"].clone()
    };
    let before = shown(&daemon);
    assert_eq!(
        before.as_object().map(serde_json::Map::len),
        Some(1),
        "defaults are left out: {before}"
    );
    let (code, _, notes) = maelctl(
        &daemon,
        &["comp", "set", "hello", "--env", "LEVEL=debug", "--dry-run"],
    );
    assert!(
        code == 0
            && notes.contains("env.LEVEL")
            && notes.contains("running instances will be replaced"),
        "{notes}"
    );
    assert_eq!(shown(&daemon), before);
    assert_eq!(
        maelctl(&daemon, &["comp", "set", "hello", "--env", "LEVEL=debug"]).0,
        0
    );
    assert_eq!(maelctl(&daemon, &["scale", "hello", "1-3"]).0, 0);
    let after = shown(&daemon);
    assert_eq!(
        (&after["command"], &after["env"]["LEVEL"]),
        (&before["command"], &"debug".into())
    );
    assert_eq!(
        (&after["instances"]["min"], &after["instances"]["max"]),
        (&1.into(), &3.into())
    );
    daemon.until("one runs", || daemon.states() == ["ready"]);
    let first = daemon.instances()[0]["id"].clone();
    let (code, _, error) = maelctl(&daemon, &["restart", "hello", "--wait"]);
    assert_eq!(code, 0, "{error}");
    assert!(
        daemon
            .instances()
            .iter()
            .any(|instance| instance["id"] != first && instance["state"] == "ready")
    );
    let command = format!("{} hello", env!("CARGO_BIN_EXE_maelstromd"));
    let (code, _, notes) = maelctl(&daemon, &["comp", "put", "hello", "--command", &command]);
    assert!(
        code == 0 && notes.contains("removed fields") && notes.contains("env.LEVEL"),
        "{notes}"
    );
}

#[test]
fn put_with_wait_starts_an_instance_and_fails_if_it_exits_early() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    let (code, _, error) = maelctl(&daemon, &["comp", "set", "hello", "--env", "A=1", "--wait"]);
    assert_eq!(code, 0, "{error}");
    assert_eq!(daemon.states(), ["ready"]);
    let fails = format!(
        "{} hello & sleep 1; kill $!; exit 1",
        env!("CARGO_BIN_EXE_maelstromd")
    );
    let command = format!("sh -c '{fails}'");
    let (code, _, error) = maelctl(
        &daemon,
        &["comp", "put", "new", "--command", &command, "--wait"],
    );
    assert_eq!(code, 1, "{error}");
}

#[test]
fn put_with_wait_succeeds_if_the_instance_stops_again_because_it_is_idle() {
    let daemon = Daemon::start("process");
    let command = format!("{} hello", env!("CARGO_BIN_EXE_maelstromd"));
    let put = [
        "comp",
        "put",
        "brief",
        "--command",
        &command,
        "--idle",
        "300ms",
    ];
    let (code, _, error) = maelctl(
        &daemon,
        &[&put[..], &["--wait", "--timeout", "30s"]].concat(),
    );
    assert_eq!(code, 0, "{error}");
}

#[test]
fn query_fails_over_if_a_node_hangs() {
    let hangs = Daemon::start("process");
    let responses = Daemon::start("process");
    hangs.signal("STOP");
    let nodes = format!("http://{},http://{}", hangs.api, responses.api);
    let (code, _, error) = maelctl_at(&nodes, &["ps"]);
    hangs.signal("CONT");
    assert_eq!(code, 0, "{error}");
}

#[test]
fn a_list_shows_which_components_have_too_few_instances() {
    let daemon = Daemon::start("process");
    let document = r#"{"command": ["true"], "min": 2, "constraints": ["gpu=yes"]}"#;
    daemon.put("components", "model", document);
    let (_, list, _) = maelctl(&daemon, &["comp", "ls"]);
    assert!(
        list.contains("pending") && list.contains("2 missing"),
        "{list}"
    );
}

#[test]
fn show_output_round_trips_through_put_and_keeps_redacted_password() {
    let daemon = Daemon::start("process");
    let login = [
        "--image",
        "registry.example/shop:1",
        "--pull",
        "never",
        "--username",
        "u",
    ];
    let args = [&["comp", "put", "shop", "--password-stdin"][..], &login].concat();
    let (code, _, error) = maelctl_with_input(&daemon, &args, "hunter2");
    assert_eq!(code, 0, "{error}");
    let source = [
        "es",
        "put",
        "web",
        "--component",
        "shop",
        "--http-host",
        "shop.example",
    ];
    assert_eq!(maelctl(&daemon, &source).0, 0);
    for (kind, name) in [("comp", "shop"), ("es", "web")] {
        for format in ["yaml", "json"] {
            let (_, shown, _) = maelctl(&daemon, &[kind, "show", name, "-o", format]);
            assert!(!shown.contains("hunter2"), "{shown}");
            let put = [kind, "put", name, "-f", "-"];
            let (code, output, error) = maelctl_with_input(&daemon, &put, &shown);
            assert_eq!(code, 0, "{error}{shown}");
            assert!(
                format!("{output}{error}").contains("unchanged"),
                "{output}{error}"
            );
        }
    }
    let (_, shown, _) = maelctl(&daemon, &["comp", "show", "shop", "-o", "yaml"]);
    let (code, _, error) = maelctl_with_input(&daemon, &["comp", "put", "twin", "-f", "-"], &shown);
    assert!(
        code != 0 && error.contains("credentials.password"),
        "{error}"
    );
}

#[test]
fn project_rm_of_a_component_names_the_right_command() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    let (code, _, error) = maelctl(&daemon, &["project", "rm", "hello", "--yes"]);
    assert!(code == 5 && error.contains("comp rm hello"), "{error}");
}

#[test]
fn service_names_are_implied_in_the_directory_of_a_project() {
    let daemon = Daemon::start("process");
    let laptop = Workstation::new();
    let run = |code: i32, line: &str| laptop.expect(code, &daemon, line);
    laptop.write(
        "compose.yaml",
        "name: shop\nservices: {web: {image: nginx}}",
    );
    run(0, "comp put shop-web --command true");
    assert_has(&run(0, "comp show web"), &["shop-web"]);
    assert_has(&run(0, "scale web 0-3"), &["shop-web: "]);
    assert_has(&run(0, "explain web"), &["shop-web"]);
    run(0, "secret put KEY=1 --component web");
    assert_has(&run(0, "secret ls"), &["shop-web"]);

    // Creating takes a full name, which makes the short one ambiguous.
    run(0, "comp put web --command true");
    assert_has(&run(6, "scale web 0-2"), &["shop-web, component/web"]);
    assert!(run(0, "scale component/web 0-2").starts_with("web: "));
    assert!(run(0, "-p shop scale web=0-2").starts_with("shop-web: "));
}

#[test]
fn every_command_takes_short_names_also_from_included_files() {
    let daemon = Daemon::start("process");
    let laptop = Workstation::new();
    let run = |code: i32, line: &str| laptop.expect(code, &daemon, line);
    let program = env!("CARGO_BIN_EXE_maelstromd");
    laptop.write("compose.yaml", "name: shop\ninclude: [more.yaml]");
    let services = format!(
        "services:
  web: {{x-maelstrom: {{command: [{program}, hello], http: {{host: h.localhost}}}}}}
  nightly: {{x-maelstrom: {{kind: job, command: ['true'], cron: {{schedule: '0 3 1 6 *'}}}}}}"
    );
    laptop.write("more.yaml", &services);
    run(0, "deploy");
    for line in [
        "ps web",
        "logs web",
        "events --component web",
        "explain web",
    ] {
        assert_has(&run(0, line), &["shop-web"]);
    }
    // A prefix alone does not make a name the project's.
    run(0, "comp put shop-other --command true");
    run(
        0,
        "es put shop-other --component shop-other --http-path /other",
    );
    run(5, "es rm other");
    run(5, "comp rm other");
    // A service with two event sources stands only for the one that the command can act on.
    run(0, "es put second --component nightly --http-path /second");
    assert_has(&run(6, "es rm nightly"), &["second, shop-nightly-cron"]);
    run(0, "es run nightly");
    run(0, "es rm second");
    for line in [
        "invoke web",
        "exec web true",
        "cp web:/etc/passwd copy",
        "run nightly",
        "comp show web",
        "cfg put A=1 -c web",
        "cfg show A -c shop-web",
        "cfg show A -c web",
        "cfg ls -c web",
        "cfg rm A -c web --yes",
        "queue peek web.async",
        "queue redrive web.async --yes",
        "queue purge web.async --yes",
        "es show web",
        "es show nightly-cron",
        "es run nightly",
        "es pause nightly web",
        "es resume nightly web",
        "es rm nightly",
        "comp set web --env A=1",
        "scale web 0-2",
        "restart web",
        "stop web",
        "start web",
        "comp rm nightly",
    ] {
        run(0, line);
    }
}

#[test]
fn a_habit_of_compose_works_or_changes_nothing() {
    let daemon = Daemon::start("process");
    let laptop = Workstation::new();
    let run = |code: i32, line: &str| laptop.expect(code, &daemon, line);
    let program = env!("CARGO_BIN_EXE_maelstromd");
    let file = format!(
        "name: shop
services:
  db: {{x-maelstrom: {{command: [{program}, hello], kind: service}}}}
  web:
    depends_on: [db]
    environment: {{MODE: '${{MODE}}', TOKEN: written, URL: 'db://u:${{PASSWORD}}@db'}}
    x-maelstrom: {{command: [{program}, hello], http: {{host: h.localhost}}}}
"
    );
    laptop.write("compose.yaml", &file);
    laptop.write(".env", "MODE=fast\nPASSWORD=hunter2");
    laptop.write("web/Dockerfile", "FROM scratch");

    let printed = run(0, "deploy --print");
    assert_has(&printed, &["${MODE}"]);
    assert!(!printed.contains("hunter2") && !printed.contains("written"));
    assert_has(&run(2, "deploy web"), &["web is a service of project shop"]);
    run(0, "deploy");
    assert_has(&run(2, "rollback web --yes"), &["maelctl rollback shop"]);
    assert_has(&run(0, "es rm web"), &["the next `maelctl deploy`"]);

    assert_has(&run(2, "stop"), &["project shop", "--yes"]);
    run(5, "stop web typo");
    assert_eq!(run(0, "ps -q").lines().count(), 2);
    run(0, "stop --yes");
    assert_eq!(run(0, "restart web"), "shop-web: 1 ready\n");
    assert_eq!(run(0, "ps -q").lines().count(), 1);
    assert_has(&run(0, "start web"), &["shop-db: 1 ready"]);

    run(0, "restart db");
    assert_has(&run(0, "events"), &["restarted"]);
    run(0, "comp set web --unset MODE");
    run(2, "comp set web --unset MODE");

    // Each of these would act on something other than the project.
    run(2, "-p shop secret rm TOKEN");
    laptop.write("compose.yaml", "services: [");
    assert_has(&run(1, "stop web"), &["compose.yaml", "-p"]);
    run(0, "-p shop stop web");
}

#[test]
fn start_fails_if_the_service_exits_soon_after_it_is_ready() {
    let daemon = Daemon::start("process");
    let laptop = Workstation::new();
    let program = env!("CARGO_BIN_EXE_maelstromd");
    laptop.write(
        "web.yaml",
        &format!("command: [timeout, '1', {program}, hello]\nmin: 1"),
    );
    laptop.expect(0, &daemon, "comp put web -f web.yaml");
    laptop.expect(0, &daemon, "stop web");

    assert_has(&laptop.expect(1, &daemon, "start web"), &["fails to start"]);
}

#[test]
fn destructive_commands_need_yes_without_a_terminal() {
    let daemon = Daemon::start("process");
    for line in [
        "volume rm data",
        "volume move data n1",
        "node rm n1",
        "queue purge web.async",
        "backup rm",
        "cluster rotate",
    ] {
        assert_has(&expect(2, &daemon, line), &["add --yes"]);
    }
}

#[test]
fn resume_ends_both_a_pause_and_a_hold() {
    let daemon = Daemon::start("process");
    put_hello(&daemon);
    expect(0, &daemon, "es pause --hold web");
    assert_has(&expect(0, &daemon, "es ls"), &["held"]);
    expect(0, &daemon, "es pause web");
    assert_has(&expect(0, &daemon, "es ls"), &["paused"]);
    expect(0, &daemon, "es resume web");
    assert_eq!(daemon.get("h.localhost"), 200);
}
