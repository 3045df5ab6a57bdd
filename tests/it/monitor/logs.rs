//! Historical log and event search across components and nodes, after restarts and on a full disk.
//! Uses real daemons.

use std::fs::{self, File};

use serde_json::{Value, json};

use crate::support::cluster::{self, Cluster};
use crate::support::daemon::Daemon;
use crate::support::disk::SmallDisk;
use crate::support::maelctl::{address, command, maelctl};
use crate::support::sample::testapp;

fn output(node: &Daemon, args: &[&str]) -> String {
    maelctl(node, args).1
}

#[test]
fn a_long_line_on_another_node_is_followed_and_found_whole() {
    let cluster = Cluster::start("long-line", 2);
    let node = &cluster.nodes[0];
    let document = json!({"command": [testapp()], "min": 1, "constraints": ["node=n1"]});
    node.deploy("api", &document);
    cluster.routed_everywhere("api");

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("followed");
    let mut follower = command(&address(node), &["logs", "api", "--follow"])
        .stdout(File::create(&file).expect("a file"))
        .spawn()
        .expect("maelctl starts");
    let followed = || fs::read_to_string(&file).expect("readable");
    cluster.until("the follower is connected", || {
        followed().contains("testapp listens")
    });
    assert_eq!(
        node.ask("api.localhost", "/log?text=x&repeat=1000000").0,
        200
    );
    let line = format!("out {} 0\n", "x".repeat(1_000_000));
    cluster.until("the line is followed", || followed().contains(&line));
    follower.kill().expect("killed");
    follower.wait().expect("reaped");
    cluster.until("the line is found", || {
        output(node, &["logs", "api", "--grep", "out x"]).contains(&line)
    });
    let around = |flags: &[&str]| {
        output(
            node,
            &[&["logs", "api", "--grep", "testapp listens"], flags].concat(),
        )
    };
    // Repeated like the search above, which leaves out a node that is too busy to respond in time.
    cluster.until("the line is in the context", || {
        around(&["-C", "100"]).contains(&line)
    });
    let before = cluster.until_found("the match is found", || {
        Some(around(&["-C", "100", "-A", "0"])).filter(|text| text.contains("testapp listens"))
    });
    assert!(!before.contains(&line));
    assert_eq!(node.api("GET", "/v1/logs?grep=x&after=101", "").0, 400);
}

#[test]
fn any_node_searches_logs_access_logs_and_events_even_after_all_nodes_were_down() {
    let mut cluster = Cluster::start("past", 2);
    let hello = [env!("CARGO_BIN_EXE_maelstromd"), "hello"];
    for (name, format) in [("shop-web", "combined"), ("api", "json")] {
        let document = json!({"command": hello, "access_log": format});
        cluster.deploy(name, &document);
    }
    let first = &cluster.nodes[0];
    let second = &cluster.nodes[1];
    let mut page = (0, String::new());
    first.until("the shop answers", || {
        page = first.ask("shop-web.localhost", "/cart");
        page.0 == 200
    });
    second.until("the API answers", || {
        second.ask("api.localhost", "/orders").0 == 200
    });

    let mut found = Vec::new();
    cluster.until("both lines are found", || {
        found = second.json_lines("/v1/logs?components=&since=&grep=GET+/(cart|orders)");
        let has = |name: &str| found.iter().any(|line| line["component"] == name);
        has("shop-web") && has("api")
    });
    assert!(
        found.iter().all(|line| line["stream"] != "access"),
        "{found:?}"
    );
    let at = found[0]["at"].as_str().expect("a time");
    cluster.until("a range of one moment has its line", || {
        let args = ["logs", "api", "shop-web", "--since", at, "--until", at];
        output(first, &args).contains("hello: GET /")
    });
    assert_eq!(output(first, &["logs", "--until", "2020-01-01"]), "");
    let (code, _, error) = maelctl(first, &["logs", "web"]);
    assert!(
        code != 0 && error.contains("did you mean shop-web?"),
        "{error}"
    );
    let (status, error) = first.api("GET", "/v1/logs?grep=(", "");
    assert!(
        status == 400 && error.contains("regular expression"),
        "{error}"
    );

    cluster.until("each request is in its access log", || {
        let combined = output(second, &["logs", "shop-web", "--access"]);
        let json = output(first, &["logs", "api", "--access", "-n", "1"]);
        let json: Value = serde_json::from_str(&json).unwrap_or_default();
        combined.starts_with("127.0.0.1 - - [")
            && combined.contains(&format!("\"GET /cart HTTP/1.1\" 200 {} ", page.1.len()))
            && json["request"]["uri"] == "/orders"
            && json["status"] == 200
    });

    // A search flushes each node's events to disk.
    let path = "/v1/events?since=2020-01-01T00:00:00Z&component=api";
    let count = |node: &Daemon, path: &str, kind: &str| {
        let is_it = |event: &&Value| event["kind"] == kind && event["what"] != "source";
        node.json_lines(path).iter().filter(is_it).count()
    };
    for node in &cluster.nodes {
        node.until("the start is stored", || count(node, path, "ready") > 0);
    }
    let second = cluster.kill_9(1);
    let first = cluster.kill_9(0);
    cluster.start_again(0, first);
    cluster.start_again(1, second);
    cluster.all_alive();
    for node in &cluster.nodes {
        node.until("each event is there, and once", || {
            count(node, path, "put") == 1 && count(node, path, "ready") > 0
        });
        assert_eq!(
            count(node, "/v1/events?until=2020-01-01T00:00:00Z", "put"),
            0
        );
    }
    cluster.until("the latest events have it too", || {
        count(&cluster.nodes[0], "/v1/events?component=api", "put") == 1
    });
}

#[test]
fn slow_and_failed_requests_are_kept_without_their_secrets_and_at_a_bounded_rate() {
    let cluster = Cluster::start("requests", 2);
    let node = &cluster.nodes[0];
    node.deploy(
        "api",
        &json!({"command": [testapp()], "min": 1, "constraints": ["node=n1"]}),
    );
    cluster.routed_everywhere("api");
    let kept = || {
        output(
            &cluster.nodes[1],
            &["logs", "api", "--requests", "-n", "all"],
        )
    };

    assert_eq!(node.ask("api.localhost", "/status/404").0, 404);
    assert_eq!(
        node.ask("api.localhost", "/sleep?ms=1000&key=hunter2").0,
        200
    );
    assert_eq!(node.ask("api.localhost", "/status/503?key=hunter2").0, 503);
    let text = cluster.until_found("both are listed", || {
        Some(kept()).filter(|text| text.contains("GET /sleep ") && text.contains(" 503 "))
    });
    let failed = text.lines().last().expect("a line");
    assert!(
        failed.contains("GET /status/:id route=api instance=api-") && failed.ends_with(" node=n1"),
        "{text}"
    );
    assert!(!text.contains("hunter2"), "{text}");

    // However slow the machine is, each request is listed or counted.
    for _ in 0..50 {
        node.ask("api.localhost", "/status/500");
    }
    cluster.until("the others are counted", || {
        let (_, listed, notices) = maelctl(node, &["logs", "api", "--requests", "-n", "all"]);
        let counts = notices
            .lines()
            .filter_map(|line| line.split_once(" more failed requests from "));
        let omitted: usize = counts
            .map(|(count, _)| count.parse::<usize>().expect("a number"))
            .sum();
        listed.matches(" api 500 ").count() + omitted == 50
    });
}

#[test]
fn logs_can_be_filtered_by_run() {
    let node = Daemon::start("process");
    let job = json!({"kind": "job", "command": ["sh", "-c", "echo I am $MAELSTROM_RUN_ID"]});
    node.put("components", "backup", &job);
    let schedule = json!({"component": "backup", "cron": {"schedule": "0 0 29 2 *"}});
    node.put("sources", "nightly", &schedule);
    let mut runs = Vec::new();
    for _ in 0..2 {
        let run = output(&node, &["es", "run", "nightly", "-o", "name"])
            .trim()
            .to_owned();
        node.until("the run has ended", || {
            let log = output(&node, &["logs", "backup"]);
            let history = output(&node, &["es", "show", "nightly"]);
            log.contains(&format!("I am {run}\n"))
                && log.contains(&format!("run {run} ended"))
                && !history.contains("running")
        });
        runs.push(run);
    }
    let check = |run: &String| {
        let args = ["logs", "--run", run, "--stream", "stdout", "--raw"];
        assert_eq!(output(&node, &args), format!("I am {run}\n"));
    };
    runs.iter().for_each(check);
    // Remove the schedule, so that its runs exist only in the log.
    assert_eq!(maelctl(&node, &["es", "rm", "nightly"]).0, 0);
    runs.iter().for_each(check);
    let (code, _, error) = maelctl(&node, &["logs", "--run", "nightly/never"]);
    assert!(code != 0 && error.contains("does not exist"), "{error}");
}

#[test]
#[ignore = "requires root"]
fn disk_pressure_evicts_old_logs_and_emits_an_event() {
    let disk = SmallDisk::mount(&cluster::dir("full-logs"), "96m");
    let node = Daemon::start_in(disk.path().join("data"), "process", &[]);
    let script =
        "echo first; head -c 3000000 /dev/urandom | base64 -w 4000; echo last; exec sleep 600";
    let worker =
        json!({"kind": "worker", "command": ["sh", "-c", script], "stop": {"grace": "1s"}});
    node.put("components", "loud", &worker);
    let search = || {
        maelctl(
            &node,
            &["logs", "--since", "1d", "--grep", "^(first|last)$", "--raw"],
        )
    };
    node.until("all is logged", || search().1 == "first\nlast\n");
    assert_eq!(search().2, "");

    disk.fill();
    node.until("the node tells", || {
        let events = output(&node, &["events"]);
        events.contains("the disk is nearly full") && events.contains("missing logs from before")
    });
    node.until("only the newest lines are left", || {
        let (_, left, printed) = search();
        left == "last\n" && printed.contains("the log of loud begins at")
    });
}
