//! Monitoring on real nodes: metrics and problems from any node, automatic rollback on errors, and
//! a real Prometheus.

mod alerts;
mod doctor;
mod event_log;
mod logs;
mod outages;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use maelstrom_testing::reference;
use serde_json::{Value, json};

use crate::support::cluster::{self, Cluster};
use crate::support::components::merged;
use crate::support::daemon::{
    Daemon, KillOnDrop, TEST_TIMEOUT, consistently, exchange, free_port, request,
};
use crate::support::load::under_load;
use crate::support::maelctl::code_and_text as maelctl;
use crate::support::queue::{self, Kind, REGION, Server};
use crate::support::sample::testapp;

/// Deploys the component `api`, which responds to `/release` with this status.
fn put(node: &Daemon, status: u16, more: Value) {
    let mut base = json!({"command": [testapp()], "min": 1, "max": 3, "concurrency": 100});
    base["env"] = json!({"STATUS": status.to_string()});
    node.put("components", "api", &merged(base, &more));
}

fn start(test: &str, nodes: usize, more: Value) -> Cluster {
    let cluster = Cluster::start(test, nodes);
    put(&cluster.nodes[0], 200, more);
    cluster.nodes[0].route("api", "api.localhost");
    cluster.routed_everywhere("api");
    cluster
}

/// Sends a request with a forwarded address for `client`, and returns the status.
fn send_request(node: &Daemon, method: &str, path: &str, client: u32) -> u16 {
    let line = format!("{method} {path}");
    let headers = format!("X-Forwarded-For: 127.0.0.{client}\r\n");
    node.send(&line, "api.localhost", &headers).0
}

fn rollout(node: &Daemon) -> Value {
    node.get_json("/v1/components/api/rollout")
}

fn until_replaced(node: &Daemon, revision: u32) {
    node.until("the new revision serves", || {
        let rollout = rollout(node);
        rollout["state"] == "done" && rollout["release"] == revision && rollout["ready"] != 0
    });
}

fn problems(node: &Daemon) -> Value {
    node.get_json("/v1/overview")["problems"].clone()
}

#[test]
fn release_returning_500_is_rolled_back_and_leaves_no_open_problem() {
    let cluster = start("bake-bad", 3, json!({}));
    let node = &cluster.nodes[0];
    until_replaced(node, 1);
    let ingresses = cluster.ingresses();
    under_load(&ingresses, "/release", || {
        put(node, 500, json!({}));
        cluster.until("it is rolled back", || {
            rollout(node)["state"] == "rolled-back"
        });
    });
    let problem = rollout(node)["problem"].to_string();
    assert!(problem.contains("failed (5xx"), "{problem}");
    // The key of a resolved problem ends with its start time.
    cluster.until("another node lists the rollback as resolved", || {
        let problems = problems(&cluster.nodes[2]).to_string();
        problems.contains("rollback/api@")
    });
    assert!(problems(&cluster.nodes[2])["rollback/api"].is_null());
    let history = node.get_json("/v1/projects/api/releases");
    assert_eq!(history["items"][0]["state"], "failed", "{history}");
}

#[test]
fn every_node_shows_the_counters_that_only_the_owner_is_sent() {
    let cluster = start("bake-shown", 3, json!({"max": 1}));
    let first = &cluster.nodes[0];
    until_replaced(first, 1);
    put(
        first,
        500,
        json!({"max": 1, "rollout": {"bake_time": "5m"}}),
    );
    first.until("the new revision fails a request", || {
        send_request(first, "POST", "/release", 1) == 500
    });
    let mut open = TcpStream::connect(first.http).expect("connected");
    let head = b"GET /sleep?ms=600000 HTTP/1.1\r\nHost: api.localhost\r\n\r\n";
    std::io::Write::write_all(&mut open, head).expect("sent");
    for node in &cluster.nodes {
        cluster.until("the failure is shown", || {
            rollout(node)["bake"]["failed"] == 1
        });
        cluster.until("the request in flight is shown", || {
            let plan = node.get_json("/v1/components/api/explain");
            let mut nodes = plan["nodes"].as_array().into_iter().flatten();
            nodes.any(|node| node["events"] == 1)
        });
    }
}

#[test]
fn release_that_fails_only_the_posts_of_one_client_is_rolled_back() {
    let cluster = start("bake-posts", 1, json!({"max": 1}));
    let node = &cluster.nodes[0];
    until_replaced(node, 1);
    put(node, 500, json!({"max": 1}));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| maelctl(node, &["project", "show", "api", "--wait"]));
        while !waiting.is_finished() {
            send_request(node, "GET", "/status/200", 1);
            send_request(node, "POST", "/release", 1);
            std::thread::sleep(Duration::from_millis(50));
        }
        let (code, text) = waiting.join().expect("it ends");
        assert!(
            code == 1 && text.contains("release 2") && text.contains("was rolled back"),
            "{text}"
        );
    });
    node.until("the old revision serves", || {
        send_request(node, "POST", "/release", 1) == 200
    });
}

#[test]
fn consecutive_bad_releases_roll_back_to_the_good_one() {
    let cluster = start("bake-twice", 1, json!({}));
    let node = &cluster.nodes[0];
    until_replaced(node, 1);
    for (status, release) in [(500, 2), (503, 3)] {
        put(node, status, json!({}));
        node.until("it is rolled back", || {
            send_request(node, "GET", "/release", 1);
            let rollout = rollout(node);
            rollout["state"] == "rolled-back" && rollout["release"] == release
        });
        node.until("only the first definition serves", || {
            send_request(node, "GET", "/release", 1) == 200 && node.states() == ["ready"]
        });
    }
}

#[test]
fn job_with_failing_runs_is_reported_but_not_rolled_back() {
    let node = Daemon::start("process");
    let put = |command| {
        node.put(
            "components",
            "api",
            &json!({"kind": "job", "command": [command]}),
        )
    };
    put("true");
    let source = json!({"component": "api", "cron": {"schedule": "@every 1s", "retries": 0}});
    node.put("sources", "often", &source);
    node.until("a run has succeeded", || {
        node.get_json("/v1/overview")["schedules"]["often"]["last_ok"].is_u64()
    });
    put("false");
    node.until("the failed run is a problem", || {
        problems(&node)["failed-run/often"].is_object()
    });
    consistently(Duration::from_secs(8), "the revision stays", || {
        rollout(&node)["release"] == 2
    });
}

#[test]
fn preexisting_errors_cause_no_rollback() {
    let cluster = start("bake-outage", 1, json!({}));
    let node = &cluster.nodes[0];
    until_replaced(node, 1);
    under_load(&[node.http], "/status/500", || {
        put(node, 201, json!({}));
        until_replaced(node, 2);
    });
    assert_eq!(send_request(node, "GET", "/release", 1), 201);
}

#[test]
fn shed_and_abandoned_requests_count_for_their_paths() {
    let cluster = start(
        "paths-shed",
        1,
        json!({"max": 1, "concurrency": 1, "queue": 0}),
    );
    let node = &cluster.nodes[0];
    until_replaced(node, 1);
    let mut hung = TcpStream::connect(node.http).expect("connected");
    hung.write_all(b"GET /sleep?ms=600000 HTTP/1.1\r\nHost: api.localhost\r\n\r\n")
        .expect("sent");
    node.until("the only permit is taken", || {
        node.get_json("/v1/rates")["rates"]["api"]["in_flight"] == 1
    });
    assert_eq!(send_request(node, "GET", "/count", 1), 503);
    node.until("status reports the failures before a problem opens", || {
        (0..20).for_each(|_| assert_eq!(send_request(node, "GET", "/count", 1), 503));
        let (code, text) = maelctl(node, &["status"]);
        code == 11 && text.contains("of requests to api failed")
    });
    // An earlier disconnect would be a cancellation.
    std::thread::sleep(Duration::from_millis(600));
    drop(hung);
    node.until("both paths have an error", || {
        let failing = node.get_json("/v1/components/api/paths")["failing"].to_string();
        failing.contains("GET /sleep") && failing.contains("GET /count")
    });
}

/// Returns request counts of `api` by status class from a node's history, and the missing nodes.
fn history(node: &Daemon) -> (Vec<u64>, Value) {
    let history = node.get_json("/v1/history?component=api");
    let points = history["points"].as_array().expect("points");
    let sum = |class: usize| {
        points
            .iter()
            .filter_map(|point| point["statuses"][class].as_u64())
            .sum()
    };
    ((0..5).map(sum).collect(), history["missing"].clone())
}

#[test]
fn history_counts_requests_once_reports_dead_nodes_and_survives_restart() {
    let on_n1 = json!({"constraints": ["node=n1"]});
    let mut cluster = start("numbers", 3, on_n1);
    until_replaced(&cluster.nodes[0], 1);
    for (node, path, count) in [
        (0, "/", 7),
        (1, "/status/302", 2),
        (2, "/status/404", 3),
        (2, "/status/500", 6),
    ] {
        (0..count).for_each(|_| _ = cluster.nodes[node].ask("api.localhost", path));
    }
    assert_eq!(send_request(&cluster.nodes[0], "POST", "/exit", 1), 502);
    let all = (vec![7, 2, 3, 6, 1], json!([]));
    cluster.until("all are in the history", || {
        history(&cluster.nodes[2]) == all
    });
    cluster.until("`comp ls` counts them", || {
        let (_, table) = maelctl(&cluster.nodes[2], &["comp", "ls"]);
        table
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .contains(" 0 19 7 ")
    });

    let mut live = TcpStream::connect(cluster.nodes[0].api).expect("connected");
    live.set_read_timeout(Some(TEST_TIMEOUT))
        .expect("a timeout");
    live.write_all(request("GET", "/v1/live", "").as_bytes())
        .expect("sent");
    let lines = BufReader::new(live)
        .lines()
        .map_while(Result::ok)
        .take(10_000);
    let mut messages =
        lines.filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    assert_eq!(
        messages.next().expect("the initial snapshot")["components"]["api"]["revision"],
        1
    );
    let stopped = cluster.nodes.remove(1);
    let site = stopped.site.clone();
    cluster.start_again(1, (stopped.stop(), site));
    cluster.all_alive();
    cluster.until("the numbers are on its disk", || {
        history(&cluster.nodes[0]) == all
    });
    let _dead = cluster.kill_9(1);
    let down = messages
        .find(|patch| patch["problems"]["node/n1"].is_object())
        .expect("a patch that reports the node");
    assert_eq!(down["problems"]["node/n1"]["title"], "Node n1 is down");
    assert_eq!(
        history(&cluster.nodes[0]),
        (vec![0, 0, 0, 0, 1], json!(["n1"]))
    );
}

#[test]
fn a_stopped_node_is_one_problem_that_lists_what_it_takes_down() {
    let mut cluster = start(
        "root-cause",
        2,
        json!({"constraints": ["node=n0"], "uses": ["db"]}),
    );
    let db = json!({"command": [testapp()], "min": 1, "constraints": ["node=n1"]});
    cluster.nodes[0].put("components", "db", &db);
    cluster.until("the cluster is healthy", || {
        cluster.nodes[0].states() == ["ready"; 2] && maelctl(&cluster.nodes[0], &["status"]).0 == 0
    });

    cluster.nodes.remove(1).stop();
    let node = &cluster.nodes[0];
    node.until("the node's problem lists both components", || {
        assert_eq!(send_request(node, "GET", "/status/500", 1), 500);
        let text = problems(node)["node/n1"]["text"].to_string();
        text.contains("It affects api, db.")
    });
    let all = problems(node);
    assert!(
        all["errors/api"].is_null() && all["unavailable/db"].is_null(),
        "{all}"
    );
    let (code, text) = maelctl(node, &["status"]);
    assert_eq!(code, 10, "{text}");
    assert!(
        text.contains("It affects api, db.") && text.contains("maelctl help runbook node"),
        "{text}"
    );
    let (code, text) = maelctl(node, &["help", "runbook", "node"]);
    assert!(code == 0 && text.starts_with("A node is down"), "{text}");

    let node = Daemon::start_in(cluster.nodes.remove(0).stop(), "process", &["--name", "n0"]);
    assert_eq!(
        node.get_json("/v1/overview")["nodes"]["n1"]["state"],
        "left"
    );
    assert_eq!(node.api("DELETE", "/v1/nodes/n1", "").0, 200);
    node.until("the node is no problem", || {
        problems(&node)["node/n1"].is_null()
    });
}

#[test]
fn the_cluster_health_check_fails_only_in_a_minority() {
    let mut cluster = Cluster::start("minority", 3);
    let check = |cluster: &Cluster, query: &str| {
        let path = format!("/.well-known/maelstrom/health{query}");
        cluster.nodes[0].ask("localhost", &path).0
    };
    let _dead = cluster.kill_9(2);
    cluster.until("two of three nodes pass", || {
        cluster::count(&cluster.nodes[0], "down") == 1 && check(&cluster, "?cluster") == 200
    });
    let _dead = cluster.kill_9(1);
    cluster.until("one of three fails", || check(&cluster, "?cluster") == 503);
    assert_eq!(check(&cluster, ""), 200);
}

#[test]
fn top_paths_are_normalized_merged_across_nodes_and_shown_with_resource_usage() {
    let cluster = start("paths", 2, json!({}));
    until_replaced(&cluster.nodes[0], 1);
    for (node, status) in cluster.nodes.iter().zip([500, 503]) {
        let path = format!("/status/{status}?token=hunter");
        assert_eq!(send_request(node, "POST", &path, 1), status);
        assert_eq!(send_request(node, "GET", "/sleep?ms=300", 1), 200);
    }
    let node = &cluster.nodes[0];
    let mut top = Value::Null;
    cluster.until("both nodes respond", || {
        top = node.get_json("/v1/components/api/paths");
        top["missing"] == json!([])
    });
    let rows = |list: &str| top[list].as_array().expect("a list").iter();
    let counts = |row: &Value| json!([row["path"], row["requests"], row["errors"]]);
    assert_eq!(
        rows("failing").map(counts).collect::<Vec<_>>(),
        [json!(["POST /status/:id", 2, 2])]
    );
    let sleep = rows("slowest")
        .find(|row| row["path"] == "GET /sleep")
        .expect("listed");
    assert!(
        sleep["requests"] == 2 && sleep["p50_ms"].as_f64() >= Some(250.0),
        "{top}"
    );
    assert!(
        rows("slowest")
            .rev()
            .is_sorted_by_key(|row| row["p95_ms"].as_f64()),
        "{top}"
    );
    cluster.until("`comp show` has the paths and a memory chart", || {
        let (_, shown) = maelctl(node, &["comp", "show", "api"]);
        let is_chart = |line: &str| line.starts_with("memory usage") && line.contains('█');
        shown.contains("POST /status/:id")
            && shown.contains("cpu usage")
            && shown.lines().any(is_chart)
    });
}

#[test]
fn trace_context_is_propagated_or_generated() {
    let cluster = start("trace", 1, json!({}));
    let seen = |sent: &str| {
        let (_, echo) = cluster.nodes[0].send("GET /", "api.localhost", sent);
        let value = |name| {
            echo.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::to_owned)
        };
        (
            value("traceparent: ").expect("a trace"),
            value("maelstrom-request-id: ").expect("an id"),
        )
    };
    let valid = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
    assert_eq!(seen(&format!("traceparent: {valid}\r\n")).0, valid);
    for sent in [
        "",
        "traceparent: 00-00000000000000000000000000000000-00f067aa0ba902b7-01\r\n",
    ] {
        let (trace, id) = seen(sent);
        assert_eq!(trace, format!("00-{id}{id}-{id}-01"));
    }
}

/// A Prometheus server that scrapes its targets every second. Killed on drop.
struct Prometheus {
    _server: KillOnDrop,
    port: u16,
    dir: tempfile::TempDir,
}

impl Prometheus {
    fn start(targets: &[String]) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let port = free_port();
        let job = json!({"job_name": "maelstrom", "static_configs": [{"targets": targets}]});
        let config = json!({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]});
        std::fs::write(dir.path().join("config.yml"), config.to_string()).expect("written");
        let child = Command::new("prometheus")
            .args([
                "--config.file=config.yml",
                "--storage.tsdb.path=data",
                "--log.level=error",
            ])
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .current_dir(dir.path())
            .spawn();
        let _server = KillOnDrop(child.expect("Prometheus starts"));
        Self { _server, port, dir }
    }

    /// Returns the finite values of a query.
    fn values(&self, query: &str) -> Vec<f64> {
        let query = query
            .replace("$__rate_interval", "5m")
            .replace("$component", ".*");
        let path = format!(
            "/api/v1/query?{}",
            serde_urlencoded::to_string([("query", query)]).expect("a query")
        );
        let asked = |stream| exchange(stream, &format!("GET {path} HTTP/1.0\r\n\r\n")).1;
        let response = TcpStream::connect(("127.0.0.1", self.port))
            .map(asked)
            .unwrap_or_default();
        let response: Value = serde_json::from_str(&response).unwrap_or_default();
        let series = response["data"]["result"].as_array().into_iter().flatten();
        let values = series.filter_map(|series| series["value"][1].as_str()?.parse::<f64>().ok());
        values.filter(|value| value.is_finite()).collect()
    }
}

const RULES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../packaging/monitoring/rules.yml"
);

/// Returns the PromQL queries of the packaged dashboard and alert rules, the latter without their
/// threshold comparisons.
fn queries() -> Vec<String> {
    let dashboard: Value =
        serde_json::from_str(include_str!("../../packaging/monitoring/dashboard.json"))
            .expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let shown = targets.map(|target| target["expr"].as_str().expect("a query"));
    let rules = std::fs::read_to_string(RULES).expect("the rules");
    let alert_queries = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("expr: ")?.rsplit_once(['<', '>']));
    shown
        .chain(alert_queries.map(|(query, _)| query))
        .map(str::to_owned)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Prometheus and fauxqs"]
async fn prometheus_scrapes_three_nodes_and_has_data_for_the_dashboard_and_the_rules() {
    let server = Server::start(Kind::Fauxqs);
    queue::create(&queue::clients(server.address).await.calls, "jobs", &[]).await;
    let port = free_port();
    let cluster = Cluster::start_with(
        "prometheus",
        3,
        &["--metrics", &format!("127.0.0.1{{index}}:{port}")],
    );
    let targets: Vec<String> = (0..3)
        .map(|index| format!("127.0.0.1{index}:{port}"))
        .collect();
    let node = &cluster.nodes[0];
    let prometheus = Prometheus::start(&targets);
    put(node, 200, json!({"min": 0}));
    for (name, section) in [
        ("http", json!({"host": "api.localhost"})),
        ("cron", json!({"schedule": "@every 2s"})),
        (
            "sqs",
            json!({"queue": "jobs", "region": REGION, "endpoint": server.endpoint(), "wait": "2s"}),
        ),
    ] {
        node.put("sources", name, &json!({"component": "api", name: section}));
    }
    cluster.routed_everywhere("http");
    let queries = queries();
    assert!(queries.len() > 20, "{queries:?}");
    for query in &queries {
        cluster.until(query, || {
            cluster
                .nodes
                .iter()
                .for_each(|node| _ = node.ask("api.localhost", "/status/404"));
            !prometheus.values(query).is_empty()
        });
    }
    cluster.until("it reaches all nodes", || {
        prometheus.values("sum(up)") == [3.0]
    });
    (0..5).for_each(|_| _ = node.ask("api.localhost", "/status/302"));
    let redirects = "sum(maelstrom_http_requests_total{code=\"3xx\"})";
    cluster.until("it has each request once", || {
        prometheus.values(redirects) == [5.0]
    });

    let scraped = prometheus.dir.path().join("scraped");
    for target in &targets {
        let (_, text) = exchange(
            TcpStream::connect(target).expect("connected"),
            &request("GET", "/metrics", ""),
        );
        std::fs::write(&scraped, text).expect("written");
        let input = std::fs::File::open(&scraped).expect("a file");
        let found = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(input)
            .output()
            .expect("promtool");
        assert!(found.status.success(), "{found:?}");
    }
    let found = Command::new("promtool")
        .args(["check", "rules", RULES])
        .stdin(Stdio::null())
        .output()
        .expect("promtool");
    assert!(found.status.success(), "{found:?}");
    assert_eq!(cluster::count(node, "alive"), 3);
}

const METRICS_INTRODUCTION: &str = "# Metrics reference

A node exports these Prometheus metrics at `/metrics` when `metrics` is set in its
[node configuration](configuration.md). Scrape every node. Cluster-wide metrics are reported by all nodes, so aggregate
them with `max` rather than `sum`.

";

#[test]
fn metrics_reference_is_up_to_date() {
    let address = format!("127.0.0.1:{}", free_port());
    let _cluster = Cluster::start_with("metrics", 1, &["--metrics", &address]);
    let stream = TcpStream::connect(&address).expect("the metrics port is open");
    let scrape = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let (status, text) = exchange(stream, scrape);
    assert_eq!(status, 200, "{text}");
    let rows = text
        .lines()
        .zip(text.lines().skip(1))
        .filter_map(|(help, kind)| {
            let (name, help) = help.strip_prefix("# HELP ")?.split_once(' ')?;
            let (_, kind) = kind.rsplit_once(' ')?;
            Some([format!("`{name}`"), kind.to_owned(), help.to_owned()])
        });
    let table = reference::table(["Metric", "Type", "Description"], rows);
    reference::check_page("metrics", &format!("{METRICS_INTRODUCTION}{table}"));
}
