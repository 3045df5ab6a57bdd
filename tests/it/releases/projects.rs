//! Project releases with the process runtime: planning, undo and failure handling.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::full_disk::ClusterDisks;
use crate::support::workstation::{Workstation, assert_has, outcome};
use crate::support::{line_count, maelctl, sample};

/// Creates a client workstation with a project whose migration job waits for the file `go` and logs
/// each run to the file `runs`.
fn shop() -> Workstation {
    let laptop = Workstation::new();
    let app = sample::testapp();
    let dir = laptop.path("");
    let app = app.display();
    let dir = dir.display();
    laptop.write(
        "compose.yaml",
        &format!(
            "name: shop
services:
  api:
    command: [{app}]
    expose: [8080]
    environment: {{VERSION: '1', API_TOKEN: '${{TOKEN}}'}}
  migrate:
    command: [sh, -c, 'echo run >> {dir}/runs; until test -e {dir}/go; do sleep 0.05; done']
    depends_on: [api]
  web:
    command: [{app}]
    environment: {{VERSION: '1'}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    x-maelstrom: {{http: {{host: shop.example}}}}
"
        ),
    );
    laptop.write(".env", "TOKEN=first-secret\n");
    laptop.write("go", "");
    laptop
}

fn version(node: &Daemon, component: &str) -> serde_json::Value {
    node.get_json(&format!("/v1/components/{component}"))["definition"]["env"]["VERSION"].clone()
}

fn runs(laptop: &Workstation) -> usize {
    line_count(&laptop.path("runs"))
}

#[test]
fn checkout_with_empty_or_deleted_variables_does_not_replace_stored_values() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    laptop.write(
        "compose.yaml",
        "name: shop
services:
  job:
    command: [echo, '${IN_COMMAND}', '${ONE_OFF:-1}', '${NEVER_SET:-}']
    env_file: [{path: extra.env, required: false}]
    environment:
      DATABASE: postgres://shop:${IN_URL}@db
      SECRET_KEY: ${WITH_DEFAULT:-insecure}
      PASSED:
    x-maelstrom: {kind: job, run: false}
",
    );
    laptop.write(".env", "IN_COMMAND=a\nWITH_DEFAULT=b\nPASSED=c\n");
    laptop.write("extra.env", "API_TOKEN=d\n");
    let mut first = laptop.command("deploy");
    first.env("MAEL_NODE", maelctl::address(node));
    let (code, text) = outcome(first.envs([("IN_URL", "hush"), ("ONE_OFF", "2")]));
    assert_eq!(code, 0, "{text}");

    laptop.write("extra.env", "API_TOKEN=\n");
    assert_has(&laptop.expect(1, node, "deploy"), &["--unset API_TOKEN"]);
    laptop.write(".env", "WITH_DEFAULT=\n");
    laptop.write("extra.env", "");
    let mut second = laptop.command("deploy --yes --unset API_TOKEN");
    let (code, refusal) = outcome(
        second
            .env("MAEL_NODE", maelctl::address(node))
            .env("IN_URL", ""),
    );
    assert_eq!(code, 1, "{refusal}");
    assert_has(
        &refusal,
        &[
            ":4: IN_COMMAND was",
            ":5: extra.env was",
            ":7: IN_URL was",
            ":8: WITH_DEFAULT was",
            "--unset PASSED",
        ],
    );
    assert_eq!(node.get_json("/v1/projects/shop")["number"], 1);

    laptop.expect(
        0,
        node,
        "deploy --unset IN_COMMAND,extra.env,IN_URL,WITH_DEFAULT,PASSED",
    );
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
    laptop.expect(0, node, "rollback shop --yes");
    assert_has(&laptop.expect(1, node, "deploy"), &["--unset API_TOKEN"]);
    let refusal = laptop.expect(1, node, "deploy --unset API_TOKEN");
    assert_has(&refusal, &["--unset IN_COMMAND"]);
}

#[test]
fn variables_with_unusual_names_reach_the_program() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    laptop.write(
        "compose.yaml",
        "name: shop
services:
  job:
    command: [env]
    env_file: job.env
    environment: {'Logging:Level': debug, 'ConnectionStrings:Default': 'Password=hush'}
    x-maelstrom: {kind: job, run: false}
",
    );
    laptop.write("job.env", "2FA_ENABLED=1\n2FA_KEY=hush hush\nkeys[0]=a\n");
    laptop.expect(0, node, "deploy");

    assert_has(
        &laptop.expect(0, node, "run job"),
        &[
            "Logging:Level=debug",
            "ConnectionStrings:Default=Password=hush",
            "2FA_ENABLED=1",
            "2FA_KEY=hush hush",
            "keys[0]=a",
        ],
    );
    let shown = laptop.expect(0, node, "comp show shop-job");
    assert!(!shown.contains("hush"), "{shown}");
}

#[test]
fn a_project_beyond_the_size_of_a_request_is_refused_with_the_limit() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let value = "x".repeat(100_000);
    let services: String = (0..50).map(|at| format!("  s{at}: *a\n")).collect();
    laptop.write(
        "compose.yaml",
        &format!("name: shop\nx-a: &a {{command: [env, {value}]}}\nservices:\n{services}"),
    );

    let refusal = laptop.expect(1, node, "deploy");
    assert_has(&refusal, &["exceeds the limit of 1048576 bytes"]);
}

#[test]
fn everyday_commands_take_a_project_and_follow_its_dependencies() {
    let node = &Daemon::start("process");
    let laptop = shop();
    // Make the dependency order differ from the alphabetical one.
    laptop.edit("compose.yaml", "api:", "zone:");
    laptop.edit("compose.yaml", "[api]", "[zone]");
    laptop.expect(0, node, "deploy");
    let other = serde_json::json!({"command": [sample::testapp()]});
    node.put("components", "shop-other", &other);
    laptop.expect(0, node, "start shop-other --wait");
    let run = |line: &str| maelctl::expect(0, node, line);
    for line in ["ps shop", "logs shop"] {
        node.until(line, || {
            let text = run(line);
            assert!(!text.contains("shop-other"), "{text}");
            text.contains("shop-zone-") && text.contains("shop-web-")
        });
    }
    assert_has(
        &run("stop shop -o name"),
        &["shop-web\nshop-migrate\nshop-zone\n"],
    );
    assert_eq!(node.get("shop.example"), 503);
    assert_has(
        &laptop.expect(3, node, "deploy --dry-run"),
        &["is no longer stopped"],
    );
    for line in ["start shop --wait", "restart shop --wait"] {
        let text = run(line);
        let positions = ["shop-zone", "shop-web"].map(|name| text.find(name).expect(name));
        assert!(positions.is_sorted(), "{text}");
        assert_eq!(node.get("shop.example"), 200);
    }
    assert_eq!(runs(&laptop), 1);
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
}

#[test]
fn a_start_from_zero_wakes_dependencies_first_and_reruns_no_job() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let app = sample::testapp();
    let order = laptop.path("order");
    let app = app.display();
    let log = order.display();
    for (name, delay, next) in [("api", 1, "expose"), ("web", 0, "environment")] {
        let script = format!("sleep {delay}; echo {name} >> {log}; exec {app}");
        laptop.edit(
            "compose.yaml",
            &format!("[{app}]\n    {next}"),
            &format!("[sh, -c, '{script}']\n    {next}"),
        );
    }
    laptop.expect(0, node, "deploy");
    for name in ["shop-web", "shop-api"] {
        let patch = r#"{"instances": {"min": 0}, "idle": {"stop": "2s"}}"#;
        let (status, text) = node.api("PATCH", &format!("/v1/components/{name}"), patch);
        assert_eq!(status, 200, "{text}");
    }
    node.until("both services sleep", || {
        let instances = node.instances();
        instances
            .iter()
            .all(|instance| instance["component"] == "shop-migrate")
    });
    laptop.write("order", "");

    assert_eq!(node.get("shop.example"), 200);

    let started = std::fs::read_to_string(&order).expect("a file");
    assert_eq!((started.as_str(), runs(&laptop)), ("api\nweb\n", 1));
}

#[test]
fn release_is_planned_applied_once_and_undone_but_keeps_its_current_secrets() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let arguments = laptop.path("arguments");
    let check = format!(
        "healthcheck: {{test: 'echo ${{TOKEN}} >> {}'}}",
        arguments.display()
    );
    laptop.edit(
        "compose.yaml",
        "expose: [8080]",
        &format!("expose: [8080]\n    {check}"),
    );
    assert_has(
        &laptop.expect(3, node, "deploy --dry-run"),
        &["+ create component shop-web", "http://shop.example/"],
    );
    laptop.expect(5, node, "project show shop");
    laptop.expect(0, node, "deploy");
    assert_eq!(node.get("shop.example"), 200);
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
    assert_has(
        &laptop.expect(5, node, "rollback shop --yes"),
        &["no earlier release"],
    );
    assert_eq!(runs(&laptop), 1);

    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    laptop.write(".env", "TOKEN=second-secret\n");
    let mut output = laptop.expect(0, node, "deploy");
    assert_has(
        &output,
        &[
            "secret API_TOKEN",
            "> run    shop-migrate",
            "the new one starts first",
        ],
    );
    let token = || laptop.expect(0, node, "exec shop-api -- printenv API_TOKEN");
    assert_eq!((token(), runs(&laptop)), ("second-secret\n".to_owned(), 2));
    let has_argument = |text: String| text.contains("second-secret");
    node.until("its check gets the secret", || {
        std::fs::read_to_string(&arguments).is_ok_and(has_argument)
    });
    output += &laptop.expect(0, node, "rollback shop --yes");
    assert_has(&output, &["keep their current values: API_TOKEN"]);
    assert_eq!((token(), runs(&laptop)), ("second-secret\n".to_owned(), 2));
    assert_eq!(
        [version(node, "shop-api"), version(node, "shop-web")],
        ["1", "1"]
    );

    for command in [
        "events",
        "project show shop -o json",
        "comp show shop-api",
        "cfg ls",
    ] {
        output += &laptop.expect(0, node, command);
    }
    assert!(!output.contains("-secret"), "{output}");
    assert_has(
        &laptop.expect(0, node, "cfg put --secret API_TOKEN=third"),
        &["project shop sets API_TOKEN itself, and ignores this value"],
    );
    laptop.expect(0, node, "project rm --yes");
    assert_has(&laptop.expect(0, node, "comp ls"), &["no components"]);
}

#[test]
fn a_release_prints_one_line_per_service_and_only_new_notes() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let db =
        "  db: {command: sleep 600, ports: ['5432:5432'], x-maelstrom: {kind: worker}}\n  web:";
    laptop.edit("compose.yaml", "  web:", db);
    let note = "port 5432 is not published";
    assert_has(&laptop.expect(0, node, "deploy"), &[note]);

    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    assert_has(&laptop.expect(3, node, "deploy --dry-run"), &[note]);
    let output = laptop.expect(0, node, "deploy");

    assert!(!output.contains("note:"), "{output}");
    assert!(!output.contains("shop-db"), "{output}");
    for service in ["shop-api: ", "shop-migrate: ", "shop-web: "] {
        let lines = output.lines().filter(|line| line.starts_with(service));
        assert_eq!(lines.count(), 1, "{output}");
    }
    assert!(output.lines().count() <= 12, "{output}");
    let last = output.lines().next_back().expect("a line");
    assert_has(last, &["http://shop.example"]);

    laptop.edit("compose.yaml", "5432:5432", "6379:6379");
    assert_has(&laptop.expect(0, node, "deploy"), &["port 6379 is not"]);
}

#[test]
fn a_warning_about_the_cluster_is_repeated_by_each_deployment() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let deploy = |service: &str, version: u32| {
        let job = format!("{{command: echo {version}, x-maelstrom: {{kind: job}}}}");
        laptop.write(
            "compose.yaml",
            &format!("name: p\nservices: {{{service}: {job}}}"),
        );
        laptop.expect(0, node, "deploy")
    };
    deploy("old", 1);
    for version in [2, 3] {
        assert_has(&deploy("new", version), &["p-old is no longer in"]);
    }
}

#[test]
fn a_slow_start_is_not_called_failing() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let check = format!(
        "healthcheck: {{test: 'test -e {}'}}",
        laptop.path("up").display()
    );
    laptop.edit("compose.yaml", "expose: [8080]", &check);
    laptop.expect(0, node, "deploy --detach");
    node.until("the reason is shown", || {
        let view = node.get_json("/v1/projects/shop");
        let status = &view["components"]["shop-api"];
        assert_ne!(status["phase"], "failing", "{view}");
        status["phase"] == "starting" && status["problem"].is_string()
    });
}

#[test]
fn one_failing_component_rolls_back_all_and_prints_its_log_tail() {
    let node = &Daemon::start("process");
    let laptop = shop();
    laptop.expect(0, node, "deploy");
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    let broken = "  late:\n    command: [sh, -c, 'seq 50; echo no database; exit 3']\n    depends_on: [web]\n  web:";
    laptop.edit("compose.yaml", "  web:", broken);
    let output = laptop.expect(1, node, "deploy");
    assert!(output.lines().count() <= 24, "{output}");
    assert_has(
        &output,
        &[
            "maelctl logs shop-late",
            "| no database",
            "shop-late",
            "exited with code 3",
            "rolled back",
        ],
    );
    assert_eq!(
        [version(node, "shop-api"), version(node, "shop-web")],
        ["1", "1"]
    );
    laptop.expect(5, node, "comp show shop-late");
    assert_eq!(node.get("shop.example"), 200);
    node.until("the rollback is a resolved problem", || {
        let problems = node.get_json("/v1/overview")["problems"].to_string();
        problems.contains("rollback/shop-late@")
    });
}

#[test]
fn a_failed_first_release_stays_in_place_and_the_next_one_completes_it() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let setup = laptop.path("setup");
    let needs_setup = format!("'test -e {} || exit 3; echo run", setup.display());
    laptop.edit("compose.yaml", "'echo run", &needs_setup);
    assert_has(
        &laptop.expect(1, node, "deploy"),
        &["failed and was left in place", "shop-migrate"],
    );
    assert_has(&maelctl::expect(0, node, "ps shop"), &["shop-api-"]);
    assert_eq!(node.get("shop.example"), 404, "web waits for the job");

    laptop.write("setup", "");
    laptop.expect(0, node, "deploy");
    assert_eq!((node.get("shop.example"), runs(&laptop)), (200, 1));
}

#[test]
fn more_services_than_fit_in_memory_are_verified_in_turn() {
    let cluster = Cluster::start_with("in-turn", 1, &["--memory", "2GiB"]);
    let laptop = Workstation::new();
    let service = serde_json::json!({
        "command": [sample::testapp()], "expose": [8080], "environment": {"START_DELAY_MS": "500"},
        "x-maelstrom": {"instances": {"min": 0}, "memory": {"reserve": "1GiB"}},
    });
    let services = serde_json::json!({"a": service, "b": service, "c": service});
    laptop.write("compose.yaml", &format!("services: {services}"));
    laptop.expect(0, &cluster.nodes[0], "deploy -p shop");
    let log = cluster.nodes[0].log();
    assert_eq!(log.matches("ready after").count(), 3, "{log}");
}

#[test]
fn apply_runs_the_before_job_ahead_of_each_new_version() {
    let node = &Daemon::start("process");
    let laptop = shop();
    laptop.edit(
        "compose.yaml",
        "depends_on: [api]",
        "x-maelstrom: {kind: job, run: false}",
    );
    laptop.edit(
        "compose.yaml",
        "    depends_on: {migrate: {condition: service_completed_successfully}}\n",
        "",
    );
    laptop.edit("compose.yaml", "{http:", "{before: shop-migrate, http:");
    laptop.expect(0, node, "deploy");
    assert_eq!(runs(&laptop), 1);

    std::fs::remove_file(laptop.path("go")).expect("removed");
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    assert_has(
        &laptop.expect(0, node, "deploy --detach"),
        &["> run    shop-migrate"],
    );
    node.until("the job runs", || runs(&laptop) == 2);
    assert_eq!(version(node, "shop-web"), "1");
    laptop.write("go", "");
    laptop.expect(0, node, "project show shop --wait");

    laptop.edit("compose.yaml", "VERSION: '2'", "VERSION: '3'");
    laptop.edit("compose.yaml", "before: shop-migrate", "before: external");
    assert_has(&laptop.expect(1, node, "deploy"), &["does not exist"]);
    laptop.expect(0, node, "comp put external --kind job --command false");
    assert_has(
        &laptop.expect(1, node, "deploy --allow other-projects"),
        &["external: the job exited with code 1"],
    );
    assert_eq!(version(node, "shop-web"), "2");
}

#[test]
fn the_services_of_a_project_have_no_releases_of_their_own() {
    let node = &Daemon::start("process");
    let laptop = shop();
    laptop.expect(0, node, "deploy");
    let note = "the next `maelctl deploy` of project shop overwrites this change";
    assert_has(
        &laptop.expect(0, node, "comp set shop-api --env VERSION=3"),
        &[note],
    );
    assert!(!laptop.expect(0, node, "restart shop-api").contains(note));
    for command in ["rollback", "project show", "project rm"] {
        let refusal = laptop.expect(5, node, &format!("{command} shop-api"));
        assert_has(&refusal, &["is a service of project shop"]);
        assert!(!refusal.contains("rollback"), "{refusal}");
    }

    // This is the component's fourth definition.
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    laptop.expect(0, node, "deploy");
    let events = laptop.expect(0, node, "events --component shop-api");
    assert_has(&events, &["rolling out release 2"]);
    assert!(
        !events.contains("release 4") && !events.contains("revision"),
        "{events}"
    );

    // The project is implied by the directory.
    laptop.expect(0, node, "rollback --yes");
    assert_has(
        &laptop.expect(0, node, "project show"),
        &[
            "http://shop.example",
            "shop-web",
            "current, done (rollback to 1)",
        ],
    );
}

#[test]
fn the_history_shows_the_commit_of_a_release() {
    let node = &Daemon::start("process");
    let doc = serde_json::json!({"command": "sleep 600", "kind": "worker"});
    let spec = serde_json::json!({"components": {"p-a": {"definition": doc}}});
    let path = "/v1/projects/p?commit=c0ffee";
    assert_eq!(node.api("PUT", path, &spec.to_string()).0, 200);
    assert_has(&maelctl::expect(0, node, "project show p"), &["c0ffee"]);
}

#[test]
fn a_waiting_release_names_its_job_and_an_unchanged_service_without_a_node() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let db = "  db:\n    command: sleep 600\n    x-maelstrom: {kind: worker, instances: {min: 0}, constraints: [disk=ssd]}\n  web:";
    laptop.edit("compose.yaml", "  web:", db);
    laptop.expect(0, node, "deploy");
    std::fs::remove_file(laptop.path("go")).expect("removed");
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    laptop.expect(0, node, "deploy --detach");
    let mut command = laptop.command("project show shop --wait --timeout 2m");
    command.env("MAEL_NODE", maelctl::address(node));
    let mut child = command.stderr(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let mut missing = vec![
        "waiting: shop-migrate: the job is running",
        "waiting: shop-db: no instance: no node can run the component",
    ];
    while !missing.is_empty() {
        let line = lines.next().expect("both reasons").expect("text");
        missing.retain(|reason| !line.starts_with(reason));
    }
    child.kill().expect("killed");
    child.wait().expect("it ends");
    laptop.write("go", "");
}

/// Writes a project whose `web` service responds to `/release` with `status`. The status is also in
/// every service's environment, so changing it updates them all.
fn write_site(laptop: &Workstation, status: u16, workers: &[&str]) {
    let environment =
        serde_json::json!({"VERSION": status.to_string(), "STATUS": status.to_string()});
    let mut services = serde_json::json!({
        "migrate": {"command": ["true"], "x-maelstrom": {"kind": "job"}},
        "web": {
            "command": ["sh", "-c", "echo output of $$STATUS; exec $$0", sample::testapp()],
            "environment": environment,
            "x-maelstrom": {"before": "shop-migrate", "update_order": "stop-first", "http": {"host": "api.localhost"}},
        },
    });
    for worker in workers {
        services[worker] = serde_json::json!({"command": "sleep 600", "environment": environment});
    }
    let file = serde_json::json!({"name": "shop", "services": services});
    laptop.write("compose.yaml", &format!("{file:#}"));
}

#[test]
fn errors_after_a_release_is_done_roll_nothing_back_and_the_problem_names_the_release() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    for status in [200, 500] {
        write_site(&laptop, status, &[]);
        laptop.expect(0, node, "deploy");
    }

    node.until("the errors are a problem", || {
        assert_eq!(node.ask("api.localhost", "/release").0, 500);
        node.get_json("/v1/overview")["problems"]["errors/shop-web"].is_object()
    });

    let status = laptop.expect(10, node, "status");
    assert_has(
        &status.split_whitespace().collect::<Vec<_>>().join(" "),
        &["release 2 of project shop", "`maelctl rollback shop`"],
    );
    assert_eq!(version(node, "shop-web"), "500");

    // After a failed release, a rollback would revert one that nobody has asked about.
    laptop.edit("compose.yaml", "\"true\"", "\"false\"");
    laptop.expect(1, node, "deploy");
    node.until("the problem suggests no rollback", || {
        node.ask("api.localhost", "/release");
        let problem = &node.get_json("/v1/overview")["problems"]["errors/shop-web"];
        problem.is_object() && problem["release"].is_null()
    });
}

#[test]
fn apply_fails_if_the_release_fails_every_request_of_a_busy_site() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    write_site(&laptop, 200, &["worker", "pruned"]);
    laptop.expect(0, node, "deploy");
    write_site(&laptop, 500, &["worker", "added"]);
    std::thread::scope(|scope| {
        let apply = scope.spawn(|| laptop.expect(1, node, "deploy --prune"));
        while !apply.is_finished() {
            node.ask("api.localhost", "/release");
            std::thread::sleep(maelstrom_deploy::release::MIN_READY_TIME / 30);
        }
        let text = apply.join().expect("it fails");
        assert_has(&text, &["failed (5xx", "output of 500"]);
        assert!(!text.contains("output of 200"), "{text}");
    });
    let versions = ["shop-web", "shop-worker", "shop-pruned"].map(|name| version(node, name));
    assert_eq!(versions, ["200"; 3]);
    laptop.expect(5, node, "comp show shop-added");
}

#[test]
fn apply_fails_if_the_release_hangs_and_clients_give_up() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    write_site(&laptop, 200, &[]);
    laptop.expect(0, node, "deploy");
    assert_eq!(node.ask("api.localhost", "/release").0, 200);
    write_site(&laptop, 0, &[]);
    std::thread::scope(|scope| {
        let apply = scope.spawn(|| laptop.expect(1, node, "deploy"));
        let mut clients = VecDeque::new();
        while !apply.is_finished() {
            let mut client = TcpStream::connect(node.http).expect("a connection");
            let request = b"GET /release HTTP/1.1\r\nHost: api.localhost\r\n\r\n";
            client.write_all(request).expect("sent");
            clients.push_front(client);
            // Each client disconnects after about three seconds.
            clients.truncate(30);
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_has(&apply.join().expect("it fails"), &["or no response"]);
    });
    assert_eq!(version(node, "shop-web"), "200");
}

#[test]
fn a_project_release_and_a_component_change_with_a_migration_exclude_each_other() {
    let node = &Daemon::start("process");
    let laptop = shop();
    let change = || {
        let patch = r#"{"before": "shop-migrate", "env": {"VERSION": "2"}}"#;
        node.api("PATCH", "/v1/components/shop-api", patch)
    };
    std::fs::remove_file(laptop.path("go")).expect("removed");
    laptop.expect(0, node, "deploy --detach");
    node.until("the job runs", || runs(&laptop) == 1);
    assert_has(
        &change().1,
        &["release 1 of project shop has been in progress"],
    );
    assert_has(
        &laptop.expect(6, node, "stop shop"),
        &["while release 1 is in progress", "maelctl rollback shop"],
    );
    for (method, body) in [("PATCH", r#"{"env": {"HOTFIX": "1"}}"#), ("DELETE", "")] {
        let (_, response) = node.api(method, "/v1/components/shop-api", body);
        assert_has(
            &response,
            &["release 1 of project shop has been in progress"],
        );
    }
    laptop.write("go", "");
    laptop.expect(0, node, "project show shop --wait");

    std::fs::remove_file(laptop.path("go")).expect("removed");
    std::thread::scope(|scope| {
        let change = scope.spawn(change);
        node.until("the job runs again", || runs(&laptop) == 2);
        assert_has(
            &laptop.expect(6, node, "deploy"),
            &["component shop-api is locked by another deploy"],
        );
        laptop.write("go", "");
        assert_eq!(change.join().expect("a response").0, 200);
    });
}

#[test]
fn a_project_touches_only_what_it_has_put_and_prunes_only_if_asked() {
    let node = &Daemon::start("process");
    let laptop = shop();
    laptop.expect(0, node, "comp put shop-api --command by-hand");
    assert_has(
        &laptop.expect(6, node, "deploy"),
        &["shop-api already exists"],
    );
    laptop.expect(0, node, "comp rm shop-api");
    laptop.expect(0, node, "comp put shop-other --command by-hand");
    laptop.edit(
        "compose.yaml",
        "  web:",
        "  old-x:\n    command: sleep 600\n  web:",
    );
    laptop.expect(0, node, "deploy");
    laptop.write(
        "other.yaml",
        "name: shop-old\nservices: {x: {command: sleep 600}}",
    );
    assert_has(
        &laptop.expect(6, node, "deploy -f other.yaml"),
        &["shop-old-x belongs to project shop"],
    );
    assert_has(
        &laptop.expect(6, node, "deploy -p second"),
        &["http://shop.example/ is already used"],
    );

    laptop.edit("compose.yaml", "  old-x:\n    command: sleep 600\n", "");
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &["remove it with `--prune`", "no changes"],
    );
    assert_has(
        &laptop.expect(0, node, "deploy --prune"),
        &["- remove shop-old-x"],
    );
    let names = laptop.expect(0, node, "comp ls -o name");
    assert_eq!(names, "shop-api\nshop-migrate\nshop-other\nshop-web\n");
}

#[test]
fn stale_plan_is_rejected() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let spec = |version: &str| {
        let doc = serde_json::json!({"command": "sleep 600", "kind": "worker", "min": 0, "env": {"V": version}});
        serde_json::json!({"components": {"p-a": {"service": "a", "definition": doc}}}).to_string()
    };
    assert_eq!(node.api("PUT", "/v1/projects/p", &spec("1")).0, 200);
    laptop.expect(0, node, "project show p --wait");
    let plan = node.api("PUT", "/v1/projects/p?dry_run=true", &spec("2")).1;
    let plan: serde_json::Value = serde_json::from_str(&plan).expect("JSON");
    laptop.expect(0, node, "comp set p-a --env V=3");
    let path = format!(
        "/v1/projects/p?base={}",
        plan["base"].as_str().expect("a base")
    );
    assert_eq!(node.api("PUT", &path, &spec("2")).0, 409);
}

#[test]
fn release_survives_loss_of_client_and_node_and_excludes_a_second_client() {
    let mut cluster = Cluster::start("release", 3);
    let laptop = shop();
    std::fs::remove_file(laptop.path("go")).expect("removed");
    // Pin the job to a surviving node.
    laptop.edit(
        "compose.yaml",
        "    depends_on: [api]",
        "    depends_on: [api]\n    x-maelstrom: {constraints: [node=n2]}",
    );
    laptop.expect(0, &cluster.nodes[0], "deploy --detach");
    cluster.nodes[0].until("the job runs", || runs(&laptop) == 1);
    assert_has(
        &laptop.expect(6, &cluster.nodes[1], "deploy"),
        &["release 1 of project shop has been in progress"],
    );
    let _data = cluster.nodes.remove(0).kill_9();
    cluster.until("another node waits for the job", || {
        let mut logs = cluster.nodes.iter().map(Daemon::log);
        logs.any(|log| log.contains("waiting for its result"))
    });
    laptop.write("go", "");
    laptop.expect(0, &cluster.nodes[0], "project show shop --wait");
    assert_eq!(
        (cluster.nodes[0].get("shop.example"), runs(&laptop)),
        (200, 1)
    );

    std::fs::remove_file(laptop.path("go")).expect("removed");
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    laptop.expect(0, &cluster.nodes[0], "deploy --detach");
    cluster.nodes[0].until("the job runs again", || runs(&laptop) == 2);
    assert_has(
        &laptop.expect(0, &cluster.nodes[1], "rollback shop --yes"),
        &["release 2 was rolled back"],
    );
    assert_eq!(version(&cluster.nodes[1], "shop-api"), "1");
}

#[test]
#[ignore = "requires root"]
fn a_release_fails_over_when_the_disk_of_its_node_is_full() {
    let disks = ClusterDisks::mount("release-full", 2);
    let cluster = Cluster::start("release-full", 2);
    let laptop = shop();
    let full = &cluster.nodes[0];
    let healthy = &cluster.nodes[1];
    laptop.expect(0, full, "node cordon n0");
    std::fs::remove_file(laptop.path("go")).expect("removed");
    laptop.expect(0, full, "deploy --detach");
    cluster.until("the job runs", || runs(&laptop) == 1);

    disks.fill(&cluster, 0);

    cluster.until("the other node waits for the job", || {
        healthy.log().contains("waiting for its result")
    });
    laptop.write("go", "");
    laptop.expect(0, healthy, "project show shop --wait");
    assert_eq!((healthy.get("shop.example"), runs(&laptop)), (200, 1));
    laptop.edit("compose.yaml", "VERSION: '1'", "VERSION: '2'");
    laptop.expect(0, healthy, "deploy");
    laptop.expect(0, healthy, "rollback shop --yes");
    assert_eq!(version(healthy, "shop-web"), "1");
}

#[test]
#[ignore = "requires root"]
fn instances_leave_a_node_with_a_full_disk_so_that_releases_finish() {
    let disks = ClusterDisks::mount("evict-full", 3);
    let cluster = Cluster::start("evict-full", 3);
    let laptop = Workstation::new();
    let hosts = |node: &Daemon| {
        let list = node.get_json("/v1/instances?component=shop-worker");
        let instances = list["items"].as_array().expect("a list").iter();
        instances
            .map(|instance| instance["node"].clone())
            .collect::<Vec<_>>()
    };
    write_site(&laptop, 200, &["worker"]);
    laptop.expect(0, &cluster.nodes[0], "deploy");
    let host = hosts(&cluster.nodes[0]).remove(0);
    let full = ["n0", "n1", "n2"]
        .iter()
        .position(|name| host == *name)
        .expect("a node");
    let healthy = &cluster.nodes[(full + 1) % 3];

    disks.fill(&cluster, full);

    cluster.until("the worker has moved", || !hosts(healthy).contains(&host));
    cluster.until("the drain is listed", || {
        healthy.get_json(&format!("/v1/nodes/n{full}"))["disk_pressure"] == true
    });
    write_site(&laptop, 204, &["worker"]);
    laptop.expect(0, healthy, "deploy");
    for node in &cluster.nodes {
        assert_eq!(node.ask("api.localhost", "/release").0, 204);
    }
}

#[test]
fn a_global_service_runs_on_each_node_also_on_one_that_joins() {
    let cluster = Cluster::start("global", 2);
    let laptop = Workstation::new();
    let file = "name: each
services:
  agent: {command: sleep 600, deploy: {mode: global}}
";
    laptop.write("compose.yaml", file);
    let first = &cluster.nodes[0];
    laptop.expect(0, first, "deploy");
    let agents = || {
        let all = first.instances().into_iter();
        let all = all.filter(|instance| {
            instance["component"] == "each-agent" && instance["state"] == "ready"
        });
        let mut nodes: Vec<_> = all.map(|instance| instance["node"].to_string()).collect();
        nodes.sort();
        nodes.join(" ").replace('"', "")
    };
    assert_eq!(agents(), "n0 n1");
    let token = first.token();
    let dir = laptop.path("third");
    let seed = first.peer.to_string();
    let join = ["--name", "n2", "--join", &seed, "--token", &token];
    let third = Daemon::start_in(dir, "process", &join);
    first.until("the new node has one", || agents() == "n0 n1 n2");
    let _third = Daemon::start_in(third.stop(), "process", &join);
    first.until("it has its agent again", || agents() == "n0 n1 n2");
}

#[test]
fn env_file_import_is_all_or_nothing() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    laptop.write("bad.env", "A=1\nnot a line\n");
    assert_has(
        &laptop.expect(1, node, "cfg put --env-file bad.env"),
        &["bad.env:2"],
    );
    laptop.write(
        ".env",
        "# settings\nKEY=base64:abc=\n\nexport NAME='two words'\n",
    );
    laptop.expect(0, node, "cfg put --env-file .env");
    assert_eq!(laptop.expect(0, node, "cfg ls -o name"), "KEY\nNAME\n");
    assert_eq!(node.get_json("/v1/cfg/NAME")["value"], "two words");
}

/// Installs an `ssh` wrapper that logs its calls and connects to a private `sshd`. Remote commands
/// take their `PATH` from the file `path`.
fn with_sshd(laptop: &Workstation) -> String {
    crate::support::assert_root();
    let dir = laptop.path("ssh");
    let dir = dir.display();
    laptop.write(
        "ssh/sshd_config",
        &format!(
            "HostKey {dir}/key\nAuthorizedKeysFile {dir}/key.pub\nStrictModes no\nUsePAM yes\nPidFile none\n\
             ForceCommand echo Welcome; PATH=$(cat {dir}/path) /bin/sh -c \"$SSH_ORIGINAL_COMMAND\"\n"
        ),
    );
    laptop.write(
        "ssh/ssh",
        &format!(
            "#!/bin/sh\necho \"$*\" >> {dir}/calls\ncase \"$*\" in *down.example*) echo 'ssh: No route to host' >&2; exit 255; esac\n\
             exec /usr/bin/ssh -F none -i {dir}/key -o UserKnownHostsFile={dir}/known -o StrictHostKeyChecking=no \
             -o 'ProxyCommand=/usr/sbin/sshd -i -f {dir}/sshd_config' \"$@\"\n"
        ),
    );
    std::fs::set_permissions(
        laptop.path("ssh/ssh"),
        std::fs::Permissions::from_mode(0o755),
    )
    .expect("executable");
    std::fs::create_dir_all("/run/sshd").expect("the folder of sshd");
    let made = outcome(Command::new("ssh-keygen").args([
        "-q",
        "-t",
        "ed25519",
        "-N",
        "",
        "-f",
        &format!("{dir}/key"),
    ]));
    assert_eq!(made.0, 0, "{}", made.1);
    format!("{dir}:/usr/bin:/bin")
}

#[test]
#[ignore = "requires root and sshd"]
fn context_uses_first_reachable_node_with_one_ssh_session_per_release() {
    let node = Daemon::start("process");
    let laptop = shop();
    let path = with_sshd(&laptop);
    let run = |line: &str| outcome(laptop.command(line).env("PATH", &path));
    let url = format!(
        "ssh://root@n1.example{}",
        node.dir.join("maelstrom.sock").display()
    );
    laptop.write("ssh/path", "/nowhere");
    let (code, text) = run(&format!("context add prod {url}"));
    assert!(
        code == 8 && text.contains("`maelctl` is not installed on the remote host"),
        "{code} {text}"
    );
    let programs = std::path::Path::new(env!("CARGO_BIN_EXE_maelctl")).with_file_name("");
    laptop.write("ssh/path", &programs.to_string_lossy());
    assert_has(
        &run("context add prod ssh://root@n1.example/no.sock").1,
        &["maelstromd is not running on the remote host"],
    );

    assert_has(
        &run(&format!("context add prod ssh://down.example {url}")).1,
        &["No route to host", "added"],
    );
    assert_eq!(run("context use prod").0, 0);
    laptop.write("ssh/calls", "");
    assert_has(&run("deploy").1, &["release 1 is done"]);
    let calls = std::fs::read_to_string(laptop.path("ssh/calls")).expect("a file");
    assert_eq!(calls.matches("n1.example").count(), 1, "{calls}");
    assert_eq!(
        run("exec shop-api -- printenv VERSION"),
        (0, "1\n".to_owned())
    );
    assert_eq!(
        run(&format!(
            "--node {} project ls -o name",
            maelctl::address(&node)
        ))
        .1,
        "shop\n"
    );
    assert_eq!(run("context rm --yes prod").0, 0);
    assert_eq!(run("context ls -o name").1, "default\n");
}

#[test]
fn a_hostname_loses_its_root_only_with_prune() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let app = sample::testapp();
    let file = format!(
        "name: shop
services:
  web:
    command: [{}]
    x-maelstrom: {{http: [{{host: shop.example, path: /}}, {{host: shop.example, path: /api}}]}}
",
        app.display()
    );
    laptop.write("compose.yaml", &file);
    laptop.expect(0, node, "deploy");

    laptop.edit("compose.yaml", "path: /}", "path: /app}");
    let (code, text) = laptop.run(node, "deploy");
    assert_ne!(code, 0, "{text}");
    assert_has(&text, &["shop.example/ would no longer be served"]);
    assert_eq!(node.get("shop.example"), 200);

    laptop.expect(0, node, "deploy --prune");
    assert_eq!(node.get("shop.example"), 404);
}
